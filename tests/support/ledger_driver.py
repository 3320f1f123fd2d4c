"""A ledger with a hand on it: one command an entry, whole answers back."""

from __future__ import annotations

from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger.answers import Answer, Answered, Done, Joined, Outcome, Span
from oncekeeper.raft.ledger.codec import seal_pieces
from oncekeeper.raft.ledger.commands import (
    Advance,
    AllocateIds,
    Claim,
    Command,
    Join,
    Proposal,
    RaiseVersion,
    Result,
    Settle,
    Settlement,
)
from oncekeeper.raft.ledger.events import Effects, Event
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from oncekeeper.raft.ledger.versions import NEWEST


class Driver:
    """Entries get the indexes 1, 2, 3, …; ``check`` runs after each of them."""

    def __init__(self, settings: LedgerSettings | None = None, speaks: int = NEWEST) -> None:
        self.ledger = Ledger(3, settings, speaks)
        self.index = 0
        self.events: tuple[Event, ...] = ()

    def apply(
        self, *commands: Command, proposer: int = 1, sequence: int | None = None, wall_ms: int = 0
    ) -> Effects:
        self.index += 1
        token = self.index if sequence is None else sequence
        effects = self.ledger.apply_proposal(self.index, Proposal(proposer, token, commands, wall_ms))
        self.events = effects.events
        self.ledger.check_invariants()
        return effects

    def raise_version(self, version: int) -> None:
        """Bring in the rules of this version; all live sessions are said to speak it."""
        while self.ledger.version < version:
            answer = self.do(RaiseVersion(self.ledger.version + 1, tuple(self.ledger.sessions)))
            assert answer == Done(), answer

    def do(self, command: Command) -> Answer:
        (answer,) = self.apply(command).answers
        return answer

    def said(self, command: Command) -> list[tuple[int, Outcome, int, int]]:
        """The spans of an answer about ids, as (count, outcome, fence, detail)."""
        answer = self.do(command)
        assert isinstance(answer, Answered), answer
        return rows(answer.spans)

    def outcomes(self, command: Command) -> list[tuple[int, Outcome]]:
        return [(count, outcome) for count, outcome, _, _ in self.said(command)]

    def join(self, node: str = "n1", incarnation: int = 1, timeout_ms: int = 4000) -> int:
        answer = self.do(Join(node, incarnation, timeout_ms, speaks=self.ledger.speaks))
        assert isinstance(answer, Joined), answer
        return answer.session

    def allocate(self, count: int = 1000) -> None:
        self.do(AllocateIds(count))

    def claim(self, session: int, ids: Ids) -> int:
        """Claim what must be granted whole; the fence."""
        ((count, outcome, fence, _),) = self.said(Claim(session, ids))
        assert (count, outcome) == (len(ids), Outcome.GRANTED)
        return fence

    def settle(
        self, session: int, fence: int, ids: Ids, result: Result, delay_ms: int = 0
    ) -> list[tuple[int, Outcome]]:
        return self.outcomes(Settle(session, (Settlement(fence, ids, result, delay_ms),)))

    def pass_ms(self, elapsed_ms: int) -> None:
        while elapsed_ms > 0:
            self.do(Advance("t", min(elapsed_ms, 1000)))
            elapsed_ms -= 1000


def rows(spans: tuple[Span, ...]) -> list[tuple[int, Outcome, int, int]]:
    return [(span.count, span.outcome, span.fence, span.detail) for span in spans]


def run_of(start: int, count: int = 1) -> Ids:
    return Ids(((start, count),))


KEY = b"k" * 16


def seal_snapshot(body: bytes, version: int) -> bytes:
    return b"".join(seal_pieces(version, lambda: iter((body,))))
