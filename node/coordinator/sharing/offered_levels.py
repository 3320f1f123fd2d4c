"""How urgent the tasks must be that a node asks another one to lend (no I/O).

Nodes *offer* the tasks for which they have no room, and each offer says how urgent its first task is. That task may
have left since. If the offering node (the *owner*) then lent its next task, that task could pass more urgent ones
of a third node. So a request names the least *level* of urgency that it accepts: that of the next best offer. Among
the other offers of the same queue (of all queues if ``is_strict``), this is the highest level that is not above the
level of the requested offer. An owner that has nothing so urgent lends nothing, and answers with what it offers
now.

A higher level is more urgent. It comes first from the task's priority. Next comes the order in which workers of
Celery, another task system, want to empty their queues, if they name one. The level's lowest bit says that the task
goes ahead of the others in its queue, as a delayed one does when it is due. An offer's ``waited_ms`` is how long
its first task has waited, plus a fixed amount for each level. That amount is far above any real wait.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable

from oncekeeper.node.coordinator.base.loans import Offer
from oncekeeper.node.coordinator.scheduling.urgency import between_queues, least_waited_ms, level_of


class OfferedLevels:
    def __init__(self, offers: Iterable[Offer], is_strict: bool) -> None:
        """``is_strict``: whether levels count between queues, which Celery's workers may ask for. Otherwise even a
        priority counts only within its queue."""
        self._in_queue: defaultdict[str, list[int]] = defaultdict(list)
        """The level of each offer, by queue, in rising order."""
        self._in_all: list[int] = []
        """The levels of the offers of all queues together, in rising order. Their lowest bit (the task goes ahead)
        is cleared, because it counts only within a queue. Empty unless ``is_strict``."""
        for offer in sorted(offers, key=lambda each: each.waited_ms):
            level = _level_of(offer)
            self._in_queue[offer.queue].append(level)
            if is_strict:
                self._in_all.append(2 * between_queues(level))

    def least_ms(self, offer: Offer, own_ms: int | None) -> int | None:
        """Returns the least urgency that a request for ``offer`` must name, counted as in ``Offer.waited_ms``;
        None: any. ``offer`` must be one of those given to the constructor. ``own_ms``: the urgency needed to go
        ahead of the asking node's own tasks; None: any will do."""
        needed = [] if own_ms is None else [own_ms]
        for levels in (self._in_queue[offer.queue], self._in_all):
            # ``count`` offers have at most this offer's level. The last of them stands for this offer itself, so
            # the one before it, if there is one, is the next best.
            count = bisect_right(levels, _level_of(offer))
            if count > 1:
                needed.append(least_waited_ms(levels[count - 2]))
        return max(needed, default=None)


def _level_of(offer: Offer) -> int:
    # ``level_of`` takes a sort key: (a time that is lower for more urgent tasks, a number that breaks ties).
    return level_of((-offer.waited_ms, 0))
