"""The last executed task of debounced values. A part of the ledger's state from version 8 on.

A task's *value* is the arguments that its handler's option ``per`` names, such as one customer. The *ledger* is the
replicated record of tasks. With the option ``debounce``, only a value's newest task shall run. But a task may ask
for its *permit* to run after a newer one was executed: it had a delay, it waited for other tasks, or a person has
retried it. Then it counts as executed without a run, because a run with its old arguments could undo the newer
task's work.

To notice that, the ledger must know the value's last run, but it cannot remember that of all values. So it keeps
two lists. One has the values for which a late task is *expected*: a task with a permit has failed for good or was
cancelled, so a person may retry it; or a node has reported that a task is perhaps overtaking an older one that
still waits. The other list has the values that have run most recently. It covers the retry of a task that was
cancelled before it asked for a permit. The ledger cannot expect such a task, because it learns a task's value only
from that request.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.submits import SubmitOrder
from oncekeeper.raft.ledger.permit import is_surely_before

EXPECTED_MAX = 131_072
"""How many values are remembered for which a late task is expected. The one that was expected longest ago is
forgotten first. A late task of a forgotten value may run after all."""
RECENT_MAX = 16_384
"""How many other values are remembered: those that have run most recently."""


class LastRunsRow(msgspec.Struct, frozen=True, array_like=True):
    """``LastRuns`` as it stands in a snapshot, with the same fields."""

    expected: tuple[tuple[bytes, SubmitOrder | None], ...] = ()
    recent: tuple[tuple[bytes, SubmitOrder], ...] = ()


class LastRuns:
    def __init__(self, row: LastRunsRow) -> None:
        self._expected = OrderedDict(row.expected)
        """For each expected value, by its hash (``key``): its last executed task (id, submit time and place in the
        task log), or None if no run of it is known yet. The value that is forgotten next comes first."""
        self._recent = OrderedDict(row.recent)
        """The same for the other values that have run lately."""

    def row(self) -> LastRunsRow:
        return LastRunsRow(tuple(self._expected.items()), tuple(self._recent.items()))

    def __len__(self) -> int:
        return len(self._expected) + len(self._recent)

    def of(self, key: bytes) -> SubmitOrder | None:
        return self._expected.get(key) or self._recent.get(key)

    def newer_than(self, key: bytes, task: SubmitOrder) -> TaskId | None:
        """Returns the value's last executed task, if that was submitted after ``task``."""
        run = self.of(key)
        return run.id if run is not None and is_surely_before(task, run) else None

    def expect(self, key: bytes) -> None:
        """Notes that a task of this value may ask for a permit much later. The value's last run is then kept until
        EXPECTED_MAX other values were expected, however many run meanwhile."""
        self._expected[key] = self._recent.pop(key, None) or self._expected.get(key)
        _keep_longest(self._expected, key, EXPECTED_MAX)

    def executed(self, key: bytes, task: SubmitOrder) -> None:
        if self.newer_than(key, task) is not None:
            return  # after a recovery from a backup, the ledger may learn of two runs in the wrong order
        if key in self._expected:
            self._expected[key] = task
        else:
            self._recent[key] = task
            _keep_longest(self._recent, key, RECENT_MAX)


def _keep_longest(values: OrderedDict[bytes, Any], key: bytes, values_max: int) -> None:
    """Makes this key the last to be forgotten, and forgets the first if there are too many."""
    values.move_to_end(key)
    if len(values) > values_max:
        values.popitem(last=False)
