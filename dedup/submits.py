"""``SubmitTimes``: what the ledger must know of a submit before it lets another task stand for it.

The *ledger* is the replicated record of tasks. With a handler's option ``unique`` or ``debounce``, one task runs in
place of others that have the same *value*: they agree in the arguments that the option ``per`` names, such as the
customer. The task that runs *stands for* the others. With ``unique`` it is the first of them, and with ``debounce``
the newest. A task's *offset* is its place in its partition of the task log."""

from __future__ import annotations

import msgspec

from oncekeeper.dedup.ids import TaskId


class SubmitTimes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The times are by the wall clock. If the task's message lacks a time, or the time lies in the future, the node
    puts in the time at which it asks the ledger to let the task run."""

    at_ms: int
    """When the task was submitted."""
    expires_from_ms: int
    """The handler's option ``expires`` is a duration, which counts from this time: the task's submit, or its due
    time if that is later. A task that still waits at the end of it, even for a retry, is cancelled. If the task
    stands for others, the latest of all their times counts, including its own."""
    has_waited: bool = False
    """Whether the task had a delay or waited for other tasks (``after``), so that later submits may have overtaken
    it. With ``debounce``, this flag or ``has_moved`` makes the ledger look for a newer task that can stand for this
    one, so that old arguments do not run after newer ones."""
    has_moved: bool = False
    """Whether the task was appended to the task log again: by a person's retry, or by a node when the task's delay
    was over. Then its offset does not tell when it was submitted."""
    passes: bool = False
    """Whether this task may be overtaking an earlier one of its value, which is in doubt, or still waits for its
    time or for other tasks. With ``debounce`` the ledger remembers for a while which task of a value was executed
    last, so that an earlier one does not run after it. This flag makes the ledger remember that for longer
    (raft/ledger/last_runs.py)."""


class SubmitOrder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Tells which of two tasks of a value has the newer arguments."""

    id: TaskId
    at_ms: int
    """When the task was submitted (wall clock)."""
    partition: int
    offset: int | None
    """With ``partition``: where the task stands in the task log. None with ``SubmitTimes.has_moved``, because
    the new offset does not tell when it was submitted."""

    def is_before(self, other: SubmitOrder) -> bool:
        """Whether this task was submitted first. Offsets decide if both tasks have one in the same partition,
        because the clocks of two submitters may differ. Otherwise the times decide. If the times are equal, and
        both ids are numbers, the lower id is first."""
        if self.partition == other.partition and self.offset is not None and other.offset is not None:
            return self.offset < other.offset
        if self.at_ms == other.at_ms and isinstance(self.id, int) and isinstance(other.id, int):
            return self.id < other.id
        return self.at_ms < other.at_ms
