"""Makes proposals idempotent: remembers the first answers to each token (proposer, sequence).

A *proposal* is a batch of commands for the *ledger*, the cluster's replicated state machine. *Ledger time* is its
own clock. Each *proposer* has a random id, and numbers its proposals (*sequence*). The size of answers is counted
in *spans*, each of which is the outcome for some neighbouring ids. Each proposal, and each answer without spans,
counts as one further span.

A node that got no answer proposes the same again. It must then get the first answers, and the commands must not
take effect twice. The remembered answers have three limits: on the number of sequences for each proposer, on the
number of proposers, and on the total size. A sequence so old that its answers may be forgotten is refused, because
it may have been applied before. So while one of its proposals is unanswered, a proposer must not send so many newer
ones that a repeat would be refused (node/effects/proposer.py). It takes a new random id at each start, because its
sequences begin at 1 again.

A proposer is forgotten after ``idle_ms`` of ledger time (by default an hour) without a new proposal. So is the
least recently used one if there are too many proposers or spans. In both cases the ledger takes its next proposal
for that of a new proposer, and applies it even if it is a repeat. Nothing prevents that; the limits are only so
large that it is unlikely. So commands that a node repeats without a time limit must be safe to apply twice.
"""

from __future__ import annotations

import msgspec

from oncekeeper.raft.ledger.answers import Answer, Answered, Rejected
from oncekeeper.raft.ledger.events import Effects

UINT64_MAX = 2**64 - 1  # the largest proposer id, and the largest sequence, that the ledger accepts
_FORGOTTEN = ": older answers are forgotten"  # ends a refusal's text, by which ``is_forgotten`` knows it


def is_forgotten(effects: Effects) -> bool:
    """Whether the proposal was refused because its sequence is too old. It may have been applied before."""
    first = effects.answers[0] if effects.repeated and effects.answers else None
    return isinstance(first, Rejected) and first.reason.endswith(_FORGOTTEN)


class ProposerRow(msgspec.Struct, frozen=True, array_like=True):
    """A ``_Proposer`` as it is stored in a snapshot, with its id (``proposer``). See that class for the other
    fields. The least recently used proposer's row comes first."""

    proposer: int
    highest: int
    floor: int
    used_ms: int
    window: tuple[tuple[int, tuple[Answer, ...]], ...]


class _Proposer(msgspec.Struct, eq=False):
    highest: int
    """The highest sequence that was applied."""
    floor: int
    """Sequences up to this one are refused: ``window`` no longer has them, so the ledger cannot tell whether they
    were applied. 0: none is refused yet."""
    used_ms: int = 0
    """The ledger time of its last new proposal; the proposer is forgotten ``idle_ms`` later. When ledger time leaps
    ahead after an outage, ``Tokens.prolong`` adds the leap, so that it does not count as idle time."""
    spans: int = 0
    """The size of the answers in ``window``."""
    window: dict[int, tuple[Answer, ...]] = {}
    """The answers to its last proposals, by sequence, ascending."""


class Tokens:
    def __init__(self, per_proposer: int, spans_max: int, proposers_max: int, idle_ms: int) -> None:
        self.set_limits(per_proposer, spans_max, proposers_max, idle_ms)
        self._spans = 0  # of all remembered answers
        self._proposers: dict[int, _Proposer] = {}  # the least recently used first

    def set_limits(self, per_proposer: int, spans_max: int, proposers_max: int, idle_ms: int) -> None:
        """Changes the limits, but drops nothing yet. Later calls of ``retire`` enforce ``idle_ms``, and later calls
        of ``keep`` the other three."""
        self._per_proposer = per_proposer
        """How many of each proposer's last sequences are remembered."""
        self._spans_max = spans_max
        self._proposers_max = proposers_max
        self._idle_ms = idle_ms

    def __len__(self) -> int:
        return len(self._proposers)

    @property
    def spans(self) -> int:
        """The size of all remembered answers, in spans."""
        return self._spans

    def highest(self, proposer: int) -> int:
        """Returns the proposer's highest sequence that was applied; 0 if it is unknown or forgotten."""
        known = self._proposers.get(proposer)
        return 0 if known is None else known.highest

    def recall(self, proposer: int, sequence: int, commands: int) -> tuple[Answer, ...] | None:
        """Returns the first answers to this token, or None if the token is new. Returns refusals if the answers are
        forgotten, or if the number of ``commands`` differs from that of the first proposal."""
        known = self._proposers.get(proposer)
        if known is None:
            return None
        answers = known.window.get(sequence)
        if answers is None and sequence <= known.floor:
            refusal = Rejected(f"sequence={sequence} must be above {known.floor}{_FORGOTTEN}")
            return (refusal,) * commands
        if answers is not None and len(answers) != commands:
            refusal = Rejected(f"sequence={sequence} was used for a proposal of {len(answers)} commands")
            return (refusal,) * commands
        return answers

    def keep(self, proposer: int, sequence: int, answers: tuple[Answer, ...], now_ms: int) -> None:
        """Remembers the answers to a token for which ``recall`` returned None."""
        known = self._proposers.pop(proposer, None)
        if known is None:
            known = _Proposer(0, 0)
        self._proposers[proposer] = known
        known.used_ms = now_ms
        self._insert(known, sequence, answers)
        if sequence - self._per_proposer > known.floor:
            known.floor = sequence - self._per_proposer
            while (oldest := next(iter(known.window))) <= known.floor:
                self._drop_oldest(known, oldest)
        self._make_room()

    def retire(self, now_ms: int) -> None:
        """Forgets the proposers that have made no new proposal for ``idle_ms``."""
        while self._proposers:
            proposer = next(iter(self._proposers))
            if self._proposers[proposer].used_ms + self._idle_ms > now_ms:
                return
            self._forget(proposer)

    def prolong(self, by_ms: int) -> None:
        """Remembers all proposers so much longer. Call it when ledger time leaps ahead after an outage, because a
        node may still repeat a proposal from before."""
        for known in self._proposers.values():
            known.used_ms += by_ms

    def rows(self) -> tuple[ProposerRow, ...]:
        return tuple(
            ProposerRow(proposer, known.highest, known.floor, known.used_ms, tuple(known.window.items()))
            for proposer, known in self._proposers.items()
        )

    def load(self, rows: tuple[ProposerRow, ...]) -> None:
        self._proposers.clear()
        self._spans = 0
        for row in rows:
            known = self._proposers[row.proposer] = _Proposer(0, row.floor)
            known.used_ms = row.used_ms
            for sequence, answers in row.window:
                self._insert(known, sequence, answers)
            known.highest = row.highest

    def _insert(self, known: _Proposer, sequence: int, answers: tuple[Answer, ...]) -> None:
        weight = _weight(answers)
        known.spans += weight
        self._spans += weight
        known.window[sequence] = answers
        if sequence >= known.highest:
            known.highest = sequence
        else:
            # A proposal was lost, and applied after later ones when it was sent again. This is rare, so the cost of
            # sorting does not matter.
            known.window = dict(sorted(known.window.items()))

    def _make_room(self) -> None:
        """Forgets the least recently used proposers while a limit is exceeded.

        If only one proposer is left, its oldest answers are forgotten."""
        while len(self._proposers) > 1 and (
            len(self._proposers) > self._proposers_max or self._spans > self._spans_max
        ):
            self._forget(next(iter(self._proposers)))
        if self._spans > self._spans_max:
            (known,) = self._proposers.values()
            while self._spans > self._spans_max and len(known.window) > 1:
                self._drop_oldest(known, next(iter(known.window)))

    def _drop_oldest(self, known: _Proposer, oldest: int) -> None:
        weight = _weight(known.window.pop(oldest))
        known.spans -= weight
        self._spans -= weight
        known.floor = max(known.floor, oldest)

    def _forget(self, proposer: int) -> None:
        self._spans -= self._proposers.pop(proposer).spans


def _weight(answers: tuple[Answer, ...]) -> int:
    weight = 1
    for answer in answers:
        weight += len(answer.spans) if type(answer) is Answered else 1
    return weight
