"""How urgent a ready task is, as one value that nodes can compare: its *sort key*. The lowest is next (pure).

Each task has a *level*. A higher level goes first, however long the others have waited. These make the level, and
the first one that differs decides:

1. the task's priority;
2. the rank of its queue, if Celery's workers want to empty their queues in an order (``QueueOrder``);
3. whether it goes ahead of its queue, as a delayed task does when it is due.

Within a level, the task that has been ready for longest is next. The key has that time, less LEVEL_MS for each
level. So the key of an ordinary task is just its time, as in every release, and the ledger's queue for limits
(raft/ledger/limit_queue.py) sorts by levels without knowing them.

Levels alone would let a steady stream of urgent tasks starve all others. So tasks that are passed again and again
get a share of the workers (``Overtaking``). It is counted in *slot time*: how long tasks take up a worker's room.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from oncekeeper.raft.ledger.limit_queue import SortKey

LEVEL_MS: Final = 1 << 44
"""More than twice any time of a clock."""
AS_NEW: Final[SortKey] = (LEVEL_MS // 4, -1)
"""Stands for the sort key of a task that is submitted at the moment when it is queued. A retry keeps neither its
age nor the lead of a delayed task, or tasks that poll would always be first."""
RANKS: Final = 64
"""How many ranks of queues there are."""
PATIENCE_MS: Final = 10_000
"""How long tasks let others pass them: for each step of priority between them, or for a due time."""
RANK_STEPS: Final = 10
"""For patience, an earlier queue counts like so many steps of priority, as one of Celery's priorities does."""
PASSES: Final = 9
"""After that, the tasks that pass get this multiple of the slot time of those that they pass."""


def level_for(priority: int, rank: int, is_ahead: bool) -> int:
    return 2 * (priority * RANKS - rank) + is_ahead


def level_of(sort_key: SortKey) -> int:
    return (LEVEL_MS // 2 - sort_key[0]) // LEVEL_MS


def ready_ms_of(sort_key: SortKey) -> int:
    return sort_key[0] + level_of(sort_key) * LEVEL_MS


def at_level(sort_key: SortKey, level: int) -> SortKey:
    """Returns the sort key of a task that is ready since the same time, and has this level."""
    return ready_ms_of(sort_key) - level * LEVEL_MS, sort_key[1]


def goes_ahead(level: int) -> bool:
    return level % 2 == 1


def between_queues(level: int) -> int:
    """Returns the part of a level that can count between queues. A task goes ahead only of its own queue."""
    return level // 2


def _patience_ms(level: int, higher: int) -> int:
    low = between_queues(level)
    high = between_queues(higher)
    steps = -low // RANKS - -high // RANKS
    return PATIENCE_MS * (steps or (RANK_STEPS if high > low else 1))


class Overtaking(msgspec.Struct):
    """Counts the tasks of higher levels that pass a waiting task. When it is owed a turn, it gets their level.

    A burst of urgent tasks passes as a whole. Only when the tasks that pass became ready over a longer time than
    the patience does the waiting task earn credit. No clock is needed for that, because their keys have the times.
    """

    first_ms: int
    """Since when the first task that passed had been ready."""
    credit: float
    """Slot time. It is negative until the task is owed a turn."""
    last: object = None
    """The tasks that passed last. Tasks that a limit refuses pass again and again, and count only once."""

    def passed(self, level: int, by: SortKey, slot_time: float, tasks: object) -> bool:
        """Returns whether the waiting task, which has ``level``, is owed a turn now. ``tasks``: any value that
        tells the passing tasks from the next ones."""
        is_new = tasks != self.last
        self.last = tasks
        if not is_new or ready_ms_of(by) - self.first_ms < _patience_ms(level, level_of(by)):
            return False
        self.credit += slot_time
        return self.credit >= 0

    def after(self, slot_time: float) -> Overtaking:
        """Returns what holds for the next task, when this one has got the turn that it was owed."""
        return Overtaking(self.first_ms, -PASSES * slot_time)


class QueueOrder:
    """Whether levels count between queues, and the ranks of the queues. The lanes of a node share one."""

    def __init__(self) -> None:
        self.is_strict = False
        """Whether levels count between queues. Otherwise the queues share the workers by their weights."""
        self.ranks: Mapping[str, int] = {}
        """The rank of each queue that a worker has named. Rank 0 goes first."""

    def follow(self, orders: Iterable[Sequence[str]]) -> None:
        """Follows the orders of all workers (``HandlerInfo.queue_orders``). A queue ranks after those that some
        worker wants before it. Queues about which the workers disagree get the same rank."""
        before: dict[str, set[str]] = {}
        self.is_strict = False
        for order in orders:
            self.is_strict = True
            for at, queue in enumerate(order):
                before.setdefault(queue, set()).update(order[:at])
        for between in before:  # Warshall's transitive closure
            for earlier in before.values():
                if between in earlier:
                    earlier |= before[between]
        self.ranks = {
            queue: min(RANKS - 1, sum(queue not in before[other] for other in earlier))
            for queue, earlier in before.items()
        }
