"""The journal of doubts: copies of the records of tasks in doubt.

A record in the journal of a worker's slot is freed once its claim is settled. If the settlement says "in doubt",
the suspect still needs the evidence.
"""

from __future__ import annotations

from collections.abc import Callable

from oncekeeper.node.pools.handed import Handed
from oncekeeper.worker.messages import Mode, Part
from oncekeeper.worker.work_journal import Journal, Record, State

DOUBTS_KEPT = 256


class KeptDoubts:
    journal: Journal
    """It is made when the workers are started."""

    def __init__(self) -> None:
        self.dropped = False  # whether there was no room for some records
        self._kept: list[tuple[int, Record]] = []  # with their fences
        self._kept_max = DOUBTS_KEPT  # with this many records, look which of them are not needed any more

    def keep(self, handed: Handed, part: Part) -> None:
        ids = handed.work.ids.part(part.at, part.count)
        record = self.journal.put(Mode.RUN, handed.work.fence, ids, part.count, State.STARTED)
        if record is not None:
            self._kept.append((handed.work.fence, record))
        else:
            # From now on, a task without a record may have started, and the node cannot testify that it never did.
            # That costs checks or a person's time, but never a second effect.
            self.journal.set_lossy()
            self.dropped = True

    def forget(self, open_fences: Callable[[], set[int]]) -> None:
        """Once there are many records, frees those whose claims the ledger has closed.

        ``open_fences`` returns the fences of all claims that this node has, and of all suspects that it has left.
        """
        if len(self._kept) < self._kept_max:
            return
        fences = open_fences()
        for fence, record in self._kept:
            if fence not in fences:
                self.journal.free(record)
        self._kept = [(fence, record) for fence, record in self._kept if fence in fences]
        self._kept_max = max(DOUBTS_KEPT, 2 * len(self._kept))
