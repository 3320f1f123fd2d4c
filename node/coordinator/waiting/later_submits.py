"""Keeps a later submit of an id from running in place of the first, if the log stores every submit (pure).

Until a task is first claimed, the log tells which of its records is the first (second_copies.py). From then
on the ledger does, because each claim names a fingerprint (dedup/first_submits.py). A later submit that differs
only in its options is skipped, as a log with an index would leave it out. One with another handler or other
arguments becomes a dead letter, where such a log would raise KeyConflict.

Another producer may also have invented the number in ``id``. Then two unrelated tasks have one id, and the one that
comes second becomes a dead letter. Tasks that Oncekeeper has numbered itself get no fingerprint, so that a large
batch costs nothing more.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto

from attrs import define

from oncekeeper.dedup.first_submits import FIRSTS_SINCE, RECENT_MS, Likeness, compared
from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.runmap import in_spans
from oncekeeper.log.fingerprints import fingerprints_of, has_own_number
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.pasts import divided
from oncekeeper.node.coordinator.base.slices import JoinedSlice, TaskSlice, is_keyed
from oncekeeper.raft.ledger.commands import Outcome


class Fate(Enum):
    GOES_ON = auto()
    SKIPPED = auto()
    REFUSED = auto()


def fate_of(piece: TaskSlice, task_id: TaskId, likeness: Likeness) -> Fate:
    """Returns what becomes of a task that is known to be a later submit."""
    if likeness is not Likeness.OTHER_ARGUMENTS:
        return Fate.SKIPPED
    # The cluster's notices and the adapter for Celery make their own keys, and ignore a conflict on every log.
    is_expected = piece.batch.submitted_by == "the cluster" or piece.batch.handler.startswith("celery.")
    return Fate.SKIPPED if is_expected and isinstance(task_id, bytes) else Fate.REFUSED


@define(eq=False, slots=False)
class LaterSubmits:
    _ledger: LedgerReads

    are_stored = False
    """Whether the log stores every submit of an id."""

    def is_compared(self, piece: TaskSlice) -> bool:
        """Entries that cannot be decoded have no handler, and each has an id of its own."""
        return self.are_stored and self._ledger.version >= FIRSTS_SINCE and bool(piece.batch.handler)

    def needs_fingerprints(self, piece: TaskSlice) -> bool:
        return is_keyed(piece) or not _has_own_numbers(piece) or self._ledger.firsts.has_any(piece.ids)

    def fingerprints(self, pieces: Sequence[TaskSlice]) -> tuple[bytes, ...] | None:
        """Returns the field ``fingerprints`` of a Claim or an Admit."""
        if not self.is_compared(pieces[0]):
            return None
        if not any(map(self.needs_fingerprints, pieces)):
            return ()
        return tuple([each for piece in pieces for each in fingerprints_of(piece.batch, piece.bodies)])

    def fates(self, piece: TaskSlice, outcome: Outcome, wall_ms: int) -> Iterable[tuple[TaskSlice, Fate]]:
        """Divides a piece for which the ledger has answered ``outcome``."""
        if not self.is_compared(piece):
            return ((piece, Fate.GOES_ON),)
        is_new = outcome in (Outcome.NEW, Outcome.UNALLOCATED)
        if not (self._ledger.firsts.has_any(piece.ids) if is_new else self.needs_fingerprints(piece)):
            return ((piece, Fate.GOES_ON),)
        return divided(piece, in_spans(self._each_fate(piece, outcome, wall_ms)))

    def _each_fate(self, piece: TaskSlice, outcome: Outcome, wall_ms: int) -> Iterator[Fate]:
        firsts = self._ledger.firsts
        fingerprints = fingerprints_of(piece.batch, piece.bodies)
        for at, task_id in enumerate(piece.ids):
            first = firsts.bound.get(task_id)
            if first is None and outcome is Outcome.EXECUTED:
                first = firsts.of_executed(task_id)
            likeness = compared(first, fingerprints[at])
            if likeness is Likeness.SAME:
                yield Fate.GOES_ON
            elif likeness is not Likeness.UNKNOWN:
                yield fate_of(piece.part(at, 1), task_id, likeness)
            elif isinstance(task_id, int) and self._is_of_another(piece.part(at, 1), task_id, wall_ms):
                yield Fate.REFUSED
            else:
                yield Fate.GOES_ON

    def _is_of_another(self, task: TaskSlice, number: int, wall_ms: int) -> bool:
        """Whether a number without a fingerprint may belong to another task than this one."""
        standing, firsts = self._ledger.describe(number), self._ledger.firsts
        age_ms = wall_ms - task.ready_ms
        if firsts.numbers.get(number):
            # A record as old as the forgotten fingerprint is read again, because the group was rewound.
            return standing.state == "executed" and age_ms < RECENT_MS
        if has_own_number(task.batch):
            return False
        if standing.state == "cancelled" and not standing.fence:
            has_waited = task.is_delayed or bool(task.batch.after)
            return not has_waited and age_ms < self._ledger.now_ms - standing.since_ms
        # A claim or a merge of this task would have left its fingerprint.
        return standing.state in ("executed", "merged") or standing.fence > firsts.unknown_until


def _has_own_numbers(piece: TaskSlice) -> bool:
    if isinstance(piece, JoinedSlice):
        return all(has_own_number(member.batch) for member in piece.members)
    return has_own_number(piece.batch)
