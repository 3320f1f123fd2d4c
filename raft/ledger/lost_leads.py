"""The possible leads of merged tasks, after a recovery. A part of the ledger's state from version 8 on.

With ``unique`` or ``debounce``, tasks of one *value* (the arguments that ``per`` names, such as one customer) are
*merged*: one of them, the *lead*, runs in place of the others. A *recovery* rebuilds the *ledger*, the replicated
record of tasks, after its last changes were lost, and may not know which task was the lead
(node/recovery/lost_merges.py). The merged task then counts as executed, although its lead may not have finished. So
a task that waits for the merged one (a *dependent*) also waits for each task that may be its lead. But if a
dependent already exists at the recovery, and a possible lead has not ended, a person must decide about the
dependent instead. The lead may itself be waiting for that dependent, and then both would wait for ever."""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.claims import merged
from oncekeeper.dedup.ids import NO_IDS, Ids
from oncekeeper.dedup.runmap import RunMap


class LostMerge(msgspec.Struct, frozen=True, array_like=True):
    """A recovery's *note*: each task in ``ids`` may have been merged into one of the ``leads``. The tasks in both
    fields have the same value. Notes with the same ``key`` are pooled: the tasks of each may have been merged into
    the leads of any. So a note may bring only tasks or only leads, and leave the other field empty."""

    key: bytes  # a hash of the value
    ids: Ids
    leads: Ids


class LostLeadsRow(msgspec.Struct, frozen=True, array_like=True):
    """``LostLeads`` as it stands in a snapshot: its ``_notes``, from which the rest is built again."""

    notes: tuple[tuple[int, LostMerge], ...] = ()


class LostLeads:
    def __init__(self, row: LostLeadsRow) -> None:
        self._notes: list[tuple[int, LostMerge]] = []
        """What recoveries have noted, the oldest first, each with its time (ms) by the ledger's own clock. A note
        is dropped when it is as old as the shortest time for which the ledger remembers ended tasks
        (raft/ledger/retention.py). Otherwise a forgotten lead would look as if it had not ended, and tasks would
        wait for it for ever."""
        self._leads: dict[bytes, Ids] = {}
        """The possible leads of each value, from all notes, by the value's key."""
        self._values: RunMap[bytes] = RunMap()
        """By the id of each task that may have been merged: the key of its value, under which ``_leads`` has its
        possible leads."""
        for noted_ms, each in row.notes:
            self.add(each, noted_ms)

    def row(self) -> LostLeadsRow:
        return LostLeadsRow(tuple(self._notes))

    def __len__(self) -> int:
        return len(self._values)

    def add(self, lost: LostMerge, now_ms: int) -> None:
        self._notes.append((now_ms, lost))
        self._leads[lost.key] = merged([self._leads.get(lost.key, NO_IDS), lost.leads])
        self._values.set(lost.ids, lost.key)

    def newer_than(self, until_ms: int) -> LostLeads:
        """Returns the table without what was noted up to this time of the ledger's clock."""
        if not self._notes or self._notes[0][0] > until_ms:
            return self
        return LostLeads(LostLeadsRow(tuple(note for note in self._notes if note[0] > until_ms)))

    def of(self, ids: Ids) -> Ids:
        """Returns the possible leads of these tasks."""
        if not self._leads:
            return NO_IDS
        keys = dict.fromkeys(key for _, key in self._values.spans(ids) if key is not None)
        return merged([self._leads[key] for key in keys]) if keys else NO_IDS
