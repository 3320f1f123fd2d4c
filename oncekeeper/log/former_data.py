"""Tells the tasks that came with a restored or promoted database from those that were submitted to it (no I/O)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.port import Fetched

SKEW_MS: Final = 1_000
"""By how much a program's clock may be ahead of the database's."""
CONNECT_MS: Final = 10_000
"""How long before the change was noticed a program may have begun its first submit."""


@dataclass(frozen=True, slots=True)
class FormerData:
    """What the database had from its predecessor. Only that can have run there."""

    ends: Mapping[int, int]
    """The offset at which each partition ended. Offsets are valid only in one life of the log."""
    life: str
    written_ms: int
    """All of it was written before this time of the database."""
    noticed_ms: int
    """When a process of ours first looked at the new database."""
    submitted_ms: int | None
    """When it got its first task, if it has one."""
    recovery_ms: int = 0
    """When the recovery began."""
    outbox_ms: float = inf
    """From this time on, workers have moved the rows of an outbox. Most rows have no time, so each may be old."""

    def among(self, item: Fetched) -> Ids:
        """Returns those of the tasks that the predecessor had, too."""
        batch = item.batch
        if batch.keys and item.stored_ms >= self.outbox_ms - SKEW_MS:
            return batch.ids
        # A container may have moved an old task to a new place before it noticed the change.
        has_waited = item.stored_ms - batch.submitted_ms > SKEW_MS
        if has_waited and batch.submitted_ms < self.written_ms + SKEW_MS:
            return batch.ids
        return batch.ids.part(0, max(0, min(len(batch), self.ends[item.partition] - item.base)))

    def due_before(self, now_ms: int) -> int:
        """Returns the time after which no task came due on the predecessor. A mere look does not show that this has
        stopped: people try a copy before they switch to it."""
        if self.submitted_ms is None:
            return now_ms
        return min(now_ms, max(self.submitted_ms, self.noticed_ms) + SKEW_MS)

    @property
    def ids_ms(self) -> int:
        """The time from which new ids are made. It also tells old runs of workflows from new ones
        (raft/ledger/run_doubts.py). Two copies of one database must not get the same time."""
        return max(self.written_ms + 1_000, self.noticed_ms - CONNECT_MS)
