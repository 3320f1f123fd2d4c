"""The permit of one task. It also says when a debounced task is due, and which of two tasks was submitted first.

A handler's option ``per`` names some of its arguments. What a task has there is its *value*, such as one customer,
and a *rule* limits or orders the tasks of each value. The *ledger* is the replicated record of tasks, and *ledger
time* is its own clock. Nodes ask it for such a task's *claim* (the right to run) on the condition that the task has
a *permit*. raft/ledger/value_table.py keeps all permits.

With ``unique`` or ``debounce``, tasks of one value are *merged*: one runs in place of the others. With ``unique``
that is the first, and with ``debounce`` the newest, which waits until no newer one has come for a time. A task is
*dead* if it has failed for good, and *in doubt* if nobody knows whether it took effect. A *recovery* rebuilds the
ledger after its last changes were lost. *The log* is the task log, not Raft's.
"""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.submits import SubmitOrder, SubmitTimes
from oncekeeper.dedup.value_rules import ValueRule

CLOCKS_APART_MS = 5_000
"""By how much two clocks may differ without harm. This margin is added in ``is_surely_before``, and when ledger
time is used to end a debounce. Ledger time moves in steps of usually at most a second, so this covers a step,
too."""


class Permit(msgspec.Struct, array_like=True, gc=False):
    """Lets one task be claimed under the rule for its value."""

    id: TaskId
    key: bytes
    """The key of the value: a hash of it and of the handler's name, so each handler has its own limits for a
    customer. An ordered rule hashes the order's name instead, so handlers that name one order share the key."""
    handler: str
    rule: ValueRule
    partition: int  # with ``offset``: where the task stood in the log when it got the permit
    offset: int
    """A recovery also gives permits to dead tasks and tasks in doubt, if they must hold back the later tasks of
    their value. These tasks are stored outside of the log's partitions, so they get a stand-in partition and the
    offset 0. But a task in the log can have the offset 0, too."""
    since_ms: int
    """When the permit was given (ledger time). With debounce, a newer task that replaces this one keeps this time,
    so that a stream of new tasks cannot prolong the wait (``debounce_left_ms``)."""
    is_open: bool = False
    """Whether further tasks of the value are merged into this one. A value has at most one open permit. The first
    claim closes it, unless the rule is ``unique="unfinished"``."""
    is_running: bool = False
    """Whether the task is claimed now."""
    was_claimed: bool = False
    """Whether the task was claimed under this permit, or was already dead or in doubt when it got it. A retry that
    needs a new permit begins with False again."""
    merge: int = 0
    """The tasks that were merged into this one refer to it by this number, and not by its id. So with debounce, a
    newer task can take them all over at once, by taking the number. 0: there are none."""
    first_ms: int = 0
    """With debounce, each task is *ready* from its arrival in the log, or from the end of its delay or of its wait
    for other tasks. This is the earliest such time (wall clock) of this task and those that it has replaced. The
    longest wait (``debounce_max_ms``) counts from here. An older task that comes late, and is merged into this one,
    changes neither this nor ``last_ms``. 0 without debounce."""
    last_ms: int = 0
    """The latest of these times. The wait for a newer task (``debounce_ms``) counts from here. 0 without
    debounce."""

    @property
    def due_ms(self) -> int:
        """The time before which a debounced task must not start (wall clock); 0 for other tasks."""
        rule = self.rule
        return min(self.last_ms + rule.debounce_ms, self.first_ms + rule.debounce_max_ms)

    def debounce_left_ms(self, wall_ms: int, ledger_ms: int) -> int:
        """Returns how much longer a debounced task must wait.

        ``due_ms`` may come from a submitter's clock that was far ahead. So the wait also ends when ledger time
        shows that the permit is older than the longest debounce."""
        if self.was_claimed or ledger_ms > self.since_ms + self.rule.debounce_max_ms + CLOCKS_APART_MS:
            return 0
        return max(0, self.due_ms - wall_ms)


def order_of(permit: Permit, submit: SubmitTimes) -> SubmitOrder:
    """Returns the data by which to tell which of two tasks was submitted first. It lacks the offset if the task was
    appended to the log again (``has_moved``), because the new offset says nothing about the submit."""
    return SubmitOrder(permit.id, submit.at_ms, permit.partition, None if submit.has_moved else permit.offset)


def is_surely_before(task: SubmitOrder, other: SubmitOrder) -> bool:
    """Like ``SubmitOrder.is_before``, but the clocks must not contradict the offsets by more than CLOCKS_APART_MS.
    Offsets begin at 0 again if Kafka's topic is created anew. And after a recovery, the ledger may not know that a
    task's offset is that of a person's retry."""
    return task.is_before(other) and task.at_ms <= other.at_ms + CLOCKS_APART_MS
