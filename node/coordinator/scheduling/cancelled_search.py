"""Finds cancelled tasks among those that wait in a node's memory (no I/O).

Tasks wait in *lanes*, one for each pool of workers, as *pieces*: groups of tasks that the node treats as one. The
*ledger* (the cluster's replicated record of tasks) does not let a cancelled task run. But it forgets after some
weeks that a task was cancelled, and a queue may be paused for longer. A cancelled task that waited in a lane all
that time would then run. So it is taken out soon after its cancellation.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable

from oncekeeper.dedup.claims import merged
from oncekeeper.dedup.ids import Ids
from oncekeeper.node.coordinator.base.slices import TaskSlice

CANCELLED_LOOK_MS = 1_000
"""A search for cancelled tasks goes over all pieces in the lanes. So it is made at most once in this time, for all
cancellations together."""


class CancelledSearch:
    """Collects cancellations, and searches the lanes for all of them together."""

    def __init__(self, take_out: Callable[[Callable[[TaskSlice], bool]], list[TaskSlice]]) -> None:
        self._take_out = take_out
        """Takes out of the lanes, and returns, all pieces for which the given function is true."""
        self._cancelled: list[Ids | None] = []
        """The ids of each cancellation since the last search. An entry None: the ids are unknown, so the next
        search takes out all pieces."""
        self._look_ms = 0
        """The next search is not made before this time (monotonic clock); 0: there has been none yet."""

    def note(self, ids: Ids | None) -> None:
        """The ledger has cancelled these tasks; None: perhaps any, because a snapshot has replaced its state."""
        self._cancelled.append(ids)

    def next_look_ms(self) -> int | None:
        """Returns when ``take_due`` will search next; None if nothing was cancelled since the last search."""
        return self._look_ms if self._cancelled else None

    def take_due(self, now_ms: int) -> list[TaskSlice]:
        """If a search is due, takes out and returns the pieces that may have cancelled tasks. After ``note(None)``,
        these are all pieces. The caller must put back the tasks that are not cancelled."""
        if not self._cancelled or now_ms < self._look_ms:
            return []
        named = [ids for ids in self._cancelled if ids is not None]
        ids = merged(named) if len(named) == len(self._cancelled) else None
        self._cancelled.clear()
        self._look_ms = now_ms + CANCELLED_LOOK_MS
        return self._take_out(_holds_some(ids) if ids is not None else lambda piece: True)


def _holds_some(ids: Ids) -> Callable[[TaskSlice], bool]:
    """Returns a function that tells whether a piece holds some of these ids. An id is a number or 16 bytes
    (``keys``). The numbers come as ranges (``runs``), each (start, count), which must be sorted and must not
    overlap."""
    keys = frozenset(ids.keys)
    runs = ids.runs

    def is_meant(piece: TaskSlice) -> bool:
        for start, count in piece.ids.runs:
            # The last of ``runs`` that begins before this range of the piece ends.
            at = bisect.bisect_left(runs, (start + count,)) - 1
            if at >= 0 and sum(runs[at]) > start:
                return True
        return not keys.isdisjoint(piece.ids.keys)

    return is_meant
