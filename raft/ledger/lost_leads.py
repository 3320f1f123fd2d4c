"""The possible leads of merged tasks, after a recovery. A part of the ledger's state from version 8 on.

With ``unique`` or ``debounce``, tasks of one *value* (the arguments that ``per`` names, such as one customer) are
*merged*: one of them, the *lead*, runs in place of the others. A *recovery* rebuilds the *ledger*, the replicated
record of tasks, after its last changes were lost, and may not know which task was the lead
(node/recovery/lost_merges.py). The merged task then counts as executed, although its lead may not have finished. So
the tasks that wait for the merged one also wait for each task that may be its lead."""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.claims import merged
from oncekeeper.dedup.ids import NO_IDS, Ids
from oncekeeper.dedup.runmap import RunMap


class LostMerge(msgspec.Struct, frozen=True, array_like=True):
    """Each of these tasks of one value may have been merged into one of the ``leads``."""

    key: bytes  # a hash of the value
    ids: Ids
    leads: Ids


class LostLeadsRow(msgspec.Struct, frozen=True, array_like=True):
    """``LostLeads`` as it stands in a snapshot, with the same fields."""

    merges: tuple[LostMerge, ...] = ()
    noted_ms: int = 0


class LostLeads:
    def __init__(self, row: LostLeadsRow) -> None:
        self._by_value: dict[bytes, LostMerge] = {}
        """The merged tasks and the possible leads of each value, by the value's key."""
        self._values: RunMap[bytes] = RunMap()
        """The key of each merged task's value."""
        self.noted_ms = row.noted_ms
        """When a recovery has last added something, by the ledger's own clock. The whole table is dropped when this
        is as old as the shortest time for which the ledger remembers ended tasks (retention.py). Otherwise a
        forgotten lead would look as if it had not ended."""
        for each in row.merges:
            self.add(each)

    def row(self) -> LostLeadsRow:
        return LostLeadsRow(tuple(self._by_value.values()), self.noted_ms)

    def __len__(self) -> int:
        return len(self._values)

    def add(self, lost: LostMerge) -> None:
        known = self._by_value.get(lost.key) or LostMerge(lost.key, NO_IDS, NO_IDS)
        ids = merged([known.ids, lost.ids])
        self._by_value[lost.key] = LostMerge(lost.key, ids, merged([known.leads, lost.leads]))
        self._values.set(lost.ids, lost.key)

    def of(self, ids: Ids) -> Ids:
        """Returns the possible leads of these tasks."""
        if not self._by_value:
            return NO_IDS
        keys = dict.fromkeys(key for _, key in self._values.spans(ids) if key is not None)
        return merged([self._by_value[key].leads for key in keys]) if keys else NO_IDS
