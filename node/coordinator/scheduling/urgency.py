"""How urgent a ready task is, as one value that nodes can compare: its *sort key*. The lowest is next (no I/O).

Each task has a *level*, which may be negative. Within a queue, a higher level goes first, however long the others
have waited. Between queues, levels count only if Celery workers that take their tasks from Oncekeeper ask for that
(``QueueOrder.is_strict``). Three things make the level, and the first one that differs decides:

1. the task's priority, the highest number first;
2. the *rank* of its queue: its place in the order in which Celery's workers want to empty their queues, if they
   name one (``QueueOrder``);
3. whether it *goes ahead* of the other tasks of its queue and priority, as a delayed task does when it is due. So
   may a task that has waited on disk for a pause to end, or for room in memory. A retry does not, nor a debounced
   task (which has waited in case a newer one replaces it), nor one whose submitter has asked for the end of the
   queue.

Queues of one level share the workers by their weights. Within a queue and level, the task that has been ready for
longest is next. The key is a pair: the time at which the task became ready (monotonic clock), less LEVEL_MS for
each level, and a number that breaks ties. So plain comparison of keys respects the levels. Where nodes queue up for
a limit of rate or concurrency (raft/ledger/limit_queue.py), they first convert their keys to the wall clock,
because the monotonic clocks of two machines cannot be compared.

Levels alone would let a steady stream of urgent tasks starve all others. So tasks that are passed again and again
get a share of the workers (``Overtaking``). It is counted in *slot time*: how long tasks take up a worker's room.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from oncekeeper.raft.ledger.limit_queue import SortKey

LEVEL_MS: Final = 1 << 44
"""What one level subtracts from a key. It is more than twice any time of a clock, so level and time can be told
apart again."""
AS_NEW: Final[SortKey] = (LEVEL_MS // 4, -1)
"""A placeholder for a retry's sort key; callers test for it with ``is``. Its numbers are chosen so that it has
level 0, and so does not go ahead. When the retry is queued, it gets the key of a task that is submitted at that
moment. If retries kept their age, or went ahead like delayed tasks, a task that polls by retrying would always be
first."""
RANKS: Final = 64
"""How many ranks of queues there are. If an order has more queues, the last ones share the last rank."""
PATIENCE_MS: Final = 10_000
"""The unit of the *patience*: how long more urgent tasks may pass a waiting task before it begins to earn credit
towards a *turn*, which raises it to their level. The patience is PATIENCE_MS times the difference of the two
priorities. At equal priorities it is RANK_STEPS times PATIENCE_MS if the queues' ranks differ. If the ranks are
equal, too, the tasks pass only because they go ahead, and the patience is PATIENCE_MS."""
RANK_STEPS: Final = 10
"""If a task is passed only because of its queue's rank, its patience is as long as if the priorities differed by
this much. That equals a difference of 1 in Celery's priorities, which Oncekeeper multiplies by 10 (by less if the
queue has an ``x-max-priority`` above 10)."""
PASSES: Final = 9
"""Once the patience is over, the urgent tasks get this many times as much slot time as the tasks that they pass."""


def level_for(priority: int, rank: int, is_ahead: bool) -> int:
    return 2 * (priority * RANKS - rank) + is_ahead


def level_of(sort_key: SortKey) -> int:
    return (LEVEL_MS // 2 - sort_key[0]) // LEVEL_MS


def ready_ms_of(sort_key: SortKey) -> int:
    return sort_key[0] + level_of(sort_key) * LEVEL_MS


def least_waited_ms(level: int) -> int:
    """Nodes tell each other a task's urgency as ``waited_ms``: the present time less the first number of its key.
    Returns a value that all tasks of this level exceed, and none of a lower level."""
    return level * LEVEL_MS - LEVEL_MS // 2


def at_level(sort_key: SortKey, level: int) -> SortKey:
    """Returns the sort key of a task that is ready since the same time, and has this level."""
    return ready_ms_of(sort_key) - level * LEVEL_MS, sort_key[1]


def goes_ahead(level: int) -> bool:
    return level % 2 == 1


def between_queues(level: int) -> int:
    """Returns the level without its lowest bit, which says whether the task goes ahead. That bit counts only within
    the task's own queue."""
    return level // 2


def _patience_ms(level: int, higher: int) -> int:
    low = between_queues(level)
    high = between_queues(higher)
    # The difference of the two priorities. Each quotient is a priority, negated, without the queue's rank.
    steps = -low // RANKS - -high // RANKS
    return PATIENCE_MS * (steps or (RANK_STEPS if high > low else 1))


class Overtaking(msgspec.Struct):
    """Counts the slot time of the tasks of higher levels that pass a waiting task. When the waiting task is owed a
    turn, the caller raises it to their level.

    A short burst of urgent tasks passes as a whole. The waiting task earns credit only from tasks that became ready
    at least the patience (``_patience_ms``) after the first one that passed. No clock is needed for that, because
    their keys have the times.
    """

    first_ms: int
    """The time at which the first passing task became ready (monotonic clock). The patience counts from here."""
    credit: float
    """The waiting task's progress towards a turn, in microseconds of slot time. It begins below 0, and from 0 on
    the turn is owed. When urgent tasks pass, their slot time is divided among all that they pass. Once the patience
    is over, this task's share is added here. The credit begins at -PASSES times the first share, or, after a turn,
    at -PASSES times the slot time of that turn (``after``)."""
    last: object = None
    """The ``tasks`` of the last call of ``passed``; None: no call yet. If a limit of rate or concurrency refuses
    the passing tasks, they are queued again, and pass again. This value keeps them from adding credit twice."""

    def passed(self, level: int, by: SortKey, slot_time: float, tasks: object) -> bool:
        """Returns whether the waiting task, which has ``level``, is owed a turn now. ``by``: the sort key of the
        passing tasks. ``slot_time``: the waiting task's share of their slot time. ``tasks``: any value that
        identifies them (see ``last``)."""
        is_new = tasks != self.last
        self.last = tasks
        if not is_new or ready_ms_of(by) - self.first_ms < _patience_ms(level, level_of(by)):
            return False
        self.credit += slot_time
        return self.credit >= 0

    def after(self, slot_time: float) -> Overtaking:
        """Returns the Overtaking for the next waiting task, after this one has got its turn and used ``slot_time``.
        The patience does not begin anew."""
        return Overtaking(self.first_ms, -PASSES * slot_time)


class QueueOrder:
    """Whether levels count between queues, and the ranks of the queues. All pools of workers of a node share
    one."""

    def __init__(self) -> None:
        self.is_strict = False
        """Whether levels count between queues. Otherwise the queues share the workers by their weights."""
        self.ranks: Mapping[str, int] = {}
        """The rank of each queue that a worker has named. Rank 0 goes first. A queue that none has named has
        rank 0, too."""

    def follow(self, orders: Iterable[Sequence[str]]) -> None:
        """Takes the orders in which the workers want to empty their queues. Any order, even an empty one, makes
        levels count between queues. A queue ranks after those that some worker wants before it. Queues about which
        the workers disagree get the same rank."""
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
