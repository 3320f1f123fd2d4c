"""Tells which tasks may have started in the *lost time*: after the copy of the ledger was made from which a cluster
is recovered (node/recovery/recovery.py)."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from oncekeeper.dedup.ids import NO_IDS, Ids
from oncekeeper.log.former_data import FormerData
from oncekeeper.log.port import Fetched
from oncekeeper.log.reach import Reach, stream_of


@dataclass(frozen=True, slots=True)
class UnrecordedTime:
    """The lost time. Each field rules out that some tasks have started in it."""

    until_ms: int
    """Tasks that were submitted at this time or later have not started."""
    due_ms: int
    """Tasks that were due at this time or later have not started."""
    reach: Reach | None
    """For each handler and partition, the offset up to which the lost nodes may have claimed tasks. They wrote that
    into the log in advance. None: it is unknown, for example because the log may be a copy, too."""
    retries_ms: float = inf
    """Retries that were due at this time of the ledger, or later, have not started."""
    former: FormerData | None = None
    """For containers: which tasks the database had already when it went back to an older state. If that is known,
    it decides in place of ``until_ms`` and ``reach``."""
    has_reschedules: bool = False
    """Whether the log may have seen a reschedule in the lost time. If not, no task has started before the time
    that the ledger or its message has for it."""

    def reached(self, item: Fetched) -> Ids:
        """Returns those of the tasks that are within the reach."""
        batch = item.batch
        if self.former is not None:
            return self.former.among(item)
        if self.reach is None:
            return batch.ids
        end = self.reach.end(stream_of(batch.queue, batch.handler), item.partition, batch.submitted_ms)
        return batch.ids.part(0, int(max(0, min(len(batch), end - item.base))))

    def begun(self, item: Fetched) -> Ids:
        """Returns those of the tasks that may have started at this place, by the times in their message."""
        return self.submitted(item) if item.batch.due_ms < self.due_ms else NO_IDS

    def submitted(self, item: Fetched) -> Ids:
        """Like ``begun``, whatever due time the message has."""
        is_early = self.former is not None or item.batch.submitted_ms < self.until_ms
        return self.reached(item) if is_early else NO_IDS
