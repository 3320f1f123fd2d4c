"""What the coordinator shows to people of a partition that this node owns (no I/O). For nodes without a disk,
``frontier`` and ``waiting`` can also go into the estimate for an autoscaler (node/views/counts/backlog.py).

A *partition* is a part of the task log, in which each task has an *offset*. The *store* is a table of waiting tasks
beside the log, in which tasks have *rows*. A node *claims* a task before it runs, and *settles* it afterwards. A
*permit* lets a task run under the limits of one value of ``per``, such as one customer.
"""

from __future__ import annotations

import msgspec


class PartitionView(msgspec.Struct, frozen=True):
    """The state of a partition, as its owner knows it (``PartitionStatus`` in node/api.py has the same fields)."""

    partition: int
    position: int
    """All tasks below this offset have ended, were skipped as repeated submits, or are on disk elsewhere: in the
    store, parked for a person, or moved to another partition."""
    frontier: int
    """The next offset to be read."""
    waiting: int = 0
    """Each unfinished task that the node has read from the log, or has ``in_hand``, counts in one of ``waiting``,
    ``delayed``, ``running`` and ``suspect``. Other tasks in the store are not counted. ``waiting`` counts those
    that wait for a worker, other tasks, a permit, a paused queue or a node that can run them, and those that stay
    on disk for lack of memory."""
    delayed: int = 0
    """Those that wait for a time, as before a retry, or that have their permit and wait for a limit of their value.
    Also those that are being written to the store with a due time, or whose due time is being looked up there."""
    running: int = 0
    """All that the other three do not count: tasks that run here or on another node, are being claimed or settled,
    or are on their way from the store."""
    suspect: int = 0
    """Those whose attempt has no known result, so that they may or may not have taken effect."""
    in_hand: int = 0
    """How many tasks of the store the node is dealing with, because their wait there may be over, or their rows are
    to be deleted. It need not have fetched them yet. A count of the store still includes their rows."""
    in_hand_untimed: int = 0
    """The tasks of ``in_hand`` that did not wait for a time, but for a paused queue, room in memory, a permit or
    other tasks."""
