"""Keeps a later submit of an id from running in place of the first (no I/O).

A task's id is a *number*, or 16 bytes (``is_keyed``): the hash of its idempotency *key*, or random. Most kinds of
log refuse a second submit of a key, but some (Kafka) store each one. Until a task is first *claimed*, which is when
a node asks to run it, the log tells which of its submits is the first (node/coordinator/waiting/second_copies.py).
From then on the *ledger* (the cluster's replicated record of tasks) does, because the claim names a *fingerprint*:
a checksum of the submit's handler, arguments and four options (time limit, priority, ``after`` and ``if_fails``).
The ledger *binds* the id to the first fingerprint that it gets; a person's retry may bind it anew.

A later submit that differs only in these options is skipped, as the other logs would leave it out. One with another
handler or other arguments becomes a dead letter, where those logs would raise KeyConflict, unless its submitter
accepts that conflict.

In any log, a *foreign* producer (one that is not Oncekeeper's client) may have invented a task's number. Then two
unrelated tasks have one id, and the one that comes second becomes a dead letter. Tasks that Oncekeeper has numbered
itself need no fingerprint unless their number was ever bound, so that a large batch costs nothing more. If another
producer names a number that was used without a fingerprint, the node searches the log for the first task, and
compares the two. A *piece* is some neighbouring tasks of one batch, or a JoinedSlice: single tasks that the node
has joined. Each of its ``members`` is one task with its own batch, so some may be foreign and others not.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto

from attrs import define, field

from oncekeeper.dedup.claims import repeats
from oncekeeper.dedup.first_submits import FIRSTS_SINCE, RECENT_MS, Likeness, compared
from oncekeeper.dedup.ids import TaskId, ids_of, united
from oncekeeper.dedup.runmap import in_spans
from oncekeeper.log.fingerprints import (
    accepts_any_arguments,
    arguments_of,
    fingerprints_of,
    has_given_id,
    has_own_number,
)
from oncekeeper.message.envelope import Header
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.pasts import divided
from oncekeeper.node.coordinator.base.slices import JoinedSlice, SliceState, TaskSlice, gather_ids, is_keyed
from oncekeeper.raft.ledger.answers import Outcome


class Fate(Enum):
    """What becomes of a task that may be a later submit of its id."""

    GOES_ON = auto()
    """It is treated like any task: it matches the first submit's fingerprint, or nothing shows that it is a later
    one. The ledger keeps an exact repeat from running twice."""
    SKIPPED = auto()
    """It is dropped, without a run or a dead letter. That happens if it differs from the first submit only in its
    options, if the log shows that it repeats the first, or if its submitter accepts a conflict. It also happens to
    a task that is known to be a later submit, but whose first submit cannot be read, provided that it has a key or
    Oncekeeper has numbered it."""
    REFUSED = auto()
    """It becomes a dead letter under a new id: it has another handler or other arguments than the first, or
    Oncekeeper has numbered it and a foreign task has used that number."""
    TO_COMPARE = auto()
    """It is foreign, and its number was used before, but there is no fingerprint to compare. It waits while the
    node searches the log for the first task with that number. Then it is SKIPPED, REFUSED or INCOMPARABLE."""
    INCOMPARABLE = auto()
    """The ledger has forgotten the arguments of the first task with its number, or a search of the log has not
    found that task. So nobody can tell whether this is a repeat, and it becomes a dead letter under a new id, which
    cannot be retried."""


def fate_of(piece: TaskSlice, task_id: TaskId, likeness: Likeness) -> Fate:
    """Returns what becomes of a task that is known to be a later submit."""
    if likeness is not Likeness.OTHER_ARGUMENTS or accepts_any_arguments(piece.batch):
        return Fate.SKIPPED
    # The cluster's own tasks (such as notices of dead letters) and those of the adapter for Celery have keys that
    # Oncekeeper has made. On the other logs their conflicts are not reported, so here a conflict is no dead letter
    # either.
    is_expected = piece.batch.submitted_by == "the cluster" or piece.batch.handler.startswith("celery.")
    return Fate.SKIPPED if is_expected and isinstance(task_id, bytes) else Fate.REFUSED


@define(eq=False, slots=False)
class LaterSubmits:
    _ledger: m.LedgerReads
    """This node's replica of the ledger. Its ``firsts`` has the fingerprints of first submits: ``bound`` has them
    by id until the task is executed, ``of_executed`` keeps a fingerprint's part for handler and arguments a while
    longer, and ``numbers`` has all numbers that were ever bound."""

    are_stored = False
    """Whether the log stores every submit of an id (Kafka); set when partitions are assigned. Other producers may
    then write to it themselves."""
    tasks = 0
    """How many tasks wait for a search of the log (``Fate.TO_COMPARE``). They take memory, so the node reads that
    many fewer new ones."""
    _to_search: list[TaskSlice] = field(factory=list, init=False)
    """The pieces for the next search."""
    _searched: list[TaskSlice] = field(factory=list, init=False)
    """The pieces of the search that is under way."""

    def is_compared(self, piece: TaskSlice) -> bool:
        """Whether the log may have other submits of these ids, and the ledger's version keeps fingerprints. A
        piece without a handler stands for undecodable log entries, or for a refused submit. These get ids of their
        own, so they are not compared."""
        may_differ = self.are_stored or not is_keyed(piece)
        return may_differ and self._ledger.version >= FIRSTS_SINCE and bool(piece.batch.handler)

    def may_have_any(self, piece: TaskSlice) -> bool:
        """Whether some of the tasks may be later submits."""
        return self.is_compared(piece) and self.needs_fingerprints(piece)

    def needs_fingerprints(self, piece: TaskSlice) -> bool:
        """Whether a claim of the tasks must name their fingerprints, if ``is_compared`` holds: they have ids of 16
        bytes, foreign numbers, or numbers for which the ledger has ever had a fingerprint."""
        if is_keyed(piece) or self._ledger.firsts.has_any(piece.ids):
            return True
        if isinstance(piece, JoinedSlice):
            return any(self._is_foreign(member.batch) for member in piece.members)
        return self._is_foreign(piece.batch)

    def _is_foreign(self, header: Header) -> bool:
        """Whether a foreign producer has chosen the task's number, or may have. With ``are_stored``, that also
        holds for each message that lacks the submit time or the submitter, which Oncekeeper always writes."""
        return not has_own_number(header) if self.are_stored else has_given_id(header)

    def fingerprints(self, pieces: Sequence[TaskSlice]) -> tuple[bytes, ...] | None:
        """Returns the fingerprints for a command that claims the pieces, or asks for their *permits* (their turns
        under the option ``per``). None: the ledger need not compare. An empty tuple: no task names a fingerprint,
        and the ledger must refuse each id for which it knows one. ``b""`` in the tuple says the same of one
        task."""
        if not self.is_compared(pieces[0]):
            return None
        if not any(map(self.needs_fingerprints, pieces)):
            return ()
        # If a number occurs twice in these pieces, all tasks name their fingerprints, needed or not. Otherwise the
        # second task might bind the number, and take the place of the first.
        if is_keyed(pieces[0]) or repeats(gather_ids(pieces)):
            return tuple([each for piece in pieces for each in piece.fingerprints])
        return tuple([each for piece in pieces for each in self._needed_fingerprints(piece)])

    def _needed_fingerprints(self, piece: TaskSlice) -> Sequence[bytes]:
        """Returns each task's fingerprint, or an empty one if the task needs none. If such a task named its
        fingerprint, the ledger would note for good that its number was bound. Once the fingerprint itself is
        forgotten, a late copy of the task would then look like another task with that number
        (``_without_fingerprint``)."""
        if not self.needs_fingerprints(piece):
            return [b""] * piece.count
        members = piece.members if isinstance(piece, JoinedSlice) else [piece] * piece.count
        numbers = self._ledger.firsts.numbers
        return [
            each
            if self._is_foreign(member.batch) or (isinstance(number, int) and numbers.get(number))
            else b""
            for number, member, each in zip(piece.ids, members, piece.fingerprints, strict=True)
        ]

    def fates(self, piece: TaskSlice, outcome: Outcome, wall_ms: int) -> Iterable[tuple[TaskSlice, Fate]]:
        """Divides a piece into parts, each with the fate of its tasks. ``may_have_any`` must hold for the piece.
        ``outcome``: the state of its ids, as the ledger has reported it."""
        is_new = outcome in (Outcome.NEW, Outcome.UNALLOCATED)
        if is_new and not self._ledger.firsts.has_any(piece.ids):
            return ((piece, Fate.GOES_ON),)
        return divided(piece, in_spans(self._each_fate(piece, outcome, wall_ms)))

    def _each_fate(self, piece: TaskSlice, outcome: Outcome, wall_ms: int) -> Iterator[Fate]:
        firsts = self._ledger.firsts
        fingerprints = fingerprints_of(piece.batch, piece.bodies)
        for at, task_id in enumerate(piece.ids):
            first = firsts.bound.get(task_id)
            if first is None and self._is_executed(task_id, outcome):
                first = firsts.of_executed(task_id)
            likeness = compared(first, fingerprints[at])
            if likeness is Likeness.SAME:
                yield Fate.GOES_ON
            elif likeness is not Likeness.UNKNOWN:
                yield fate_of(piece.part(at, 1), task_id, likeness)
            elif isinstance(task_id, int):
                yield self._without_fingerprint(piece.part(at, 1), task_id, wall_ms)
            else:
                yield Fate.GOES_ON

    def _is_executed(self, task_id: TaskId, outcome: Outcome) -> bool:
        """``outcome`` may be outdated: a node that was running the task may have reported its success since."""
        return outcome is Outcome.EXECUTED or self._ledger.describe(task_id).state == "executed"

    def _without_fingerprint(self, task: TaskSlice, number: int, wall_ms: int) -> Fate:
        """Returns the fate of a task for whose number the ledger has no fingerprint.

        ``task.ready_ms`` is when the log got the task, or when its wait for a time or for other tasks ended (wall
        clock); 0: unknown."""
        standing = self._ledger.describe(number)
        firsts = self._ledger.firsts
        age_ms = wall_ms - task.ready_ms
        is_foreign = self._is_foreign(task.batch)
        if firsts.numbers.get(number):
            # The number had a fingerprint once, which the ledger has dropped. If the task is not executed, the
            # ledger has forgotten the task, too, so this one goes on. If it is executed, that was probably over
            # RECENT_MS (a day) ago: the ledger keeps the fingerprint so long, unless millions of such tasks follow.
            # So a message older than RECENT_MS may be the first submit itself, read again because somebody has set
            # Kafka's consumer group back. It goes on, and is then dropped as executed. A newer message is taken for
            # a later submit. If it is foreign, nobody can tell any more whether it repeats the first. If Oncekeeper
            # has numbered it, a foreign task has taken its number.
            if standing.state != "executed" or age_ms >= RECENT_MS:
                return Fate.GOES_ON
            return Fate.INCOMPARABLE if is_foreign else Fate.REFUSED
        if not is_foreign:
            return Fate.GOES_ON
        if standing.state == "cancelled" and not standing.fence:
            # The id was cancelled before any claim. This task is a later submit if it was stored after that cancel.
            # The two times are by different clocks (wall and ledger), so compare how long ago each was.
            has_waited = task.is_delayed or bool(task.batch.after)
            stored_ms = task.batch.submitted_ms if has_waited else task.ready_ms
            is_later = wall_ms - stored_ms < self._ledger.now_ms - standing.since_ms
        elif standing.state in ("executed", "merged"):
            # "merged": another task runs in its place (``unique``, ``debounce``).
            # If this very task had been claimed or merged, it would have left its fingerprint. So another task has
            # used the id, unless this one was ready by ``unknown_until_ms``. Until then claims may have lacked
            # their fingerprints: the ledger's version kept none, or a recovery from a backup made the claims.
            is_later = not 0 < task.ready_ms <= firsts.unknown_until_ms
        else:
            # In any other state, too, an earlier claim without a fingerprint must have been another task's, unless
            # it is from the time when claims could lack fingerprints. ``fence`` is the index of the ledger's entry
            # that granted the id's last claim (0: it has had none), and ``unknown_until`` is the last index of that
            # time.
            is_later = standing.fence > firsts.unknown_until
        return Fate.TO_COMPARE if is_later else Fate.GOES_ON

    # --- searching the log for the first task with a number -----------------------------------------------------

    def compare(self, piece: TaskSlice) -> None:
        """Keeps the piece for the next search. Meanwhile it has the state of pieces that wait for an answer of the
        log (STORING), although nothing is written. It gets there by way of SORTING, in which the node decides what
        comes next for a piece."""
        piece.enter(SliceState.SORTING)
        piece.enter(SliceState.STORING)
        self._to_search.append(piece)
        self.tasks += piece.count

    def pieces(self) -> list[TaskSlice]:
        return self._searched + self._to_search

    def searches(self) -> list[m.FindArguments]:
        """Returns the request for the next search, if tasks wait and none is under way. A search may read much of
        the log, so all tasks that have come since the last one share the next."""
        if self._searched or not self._to_search:
            return []
        self._searched = self._to_search
        self._to_search = []
        numbers = united(ids_of(task_id for piece in self._searched for task_id in piece.ids))
        return [m.FindArguments(numbers, self._ledger.firsts.unknown_until_ms)]

    def compared(self, event: m.ArgumentsFound) -> list[tuple[TaskSlice, Fate]]:
        searched = self._searched
        self._searched = []
        self.tasks -= sum(piece.count for piece in searched)
        return [each for piece in searched for each in divided(piece, in_spans(_by_log(piece, event)))]


def _by_log(piece: TaskSlice, event: m.ArgumentsFound) -> Iterator[Fate]:
    """Yields each task's fate after a search. ``event.checksums``: for each number, the checksums of handler and
    arguments of the tasks in the log that may have run under it."""
    for task_id, body in zip(piece.ids, piece.bodies, strict=True):
        if (firsts := event.checksums.get(task_id)) is None:
            yield Fate.INCOMPARABLE
        else:
            yield Fate.SKIPPED if arguments_of(piece.batch, body) in firsts else Fate.REFUSED
