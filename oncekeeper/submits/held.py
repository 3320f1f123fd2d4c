"""A submit that is held back until a handler or a ``together`` block has ended, and functions on lists of them.

oncekeeper/submits/owned.py says when its state changes.
"""

from __future__ import annotations

import logging
import threading
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from enum import Enum
from itertools import count

from oncekeeper.message.envelope import TaskBatch
from oncekeeper.submits import inherited
from oncekeeper.submits.owned_records import OwnedStore

_THREADS_END_S = 1.0  # how long the threads of a handler or block that has raised may take to end
_NAMES_MAX = 3

_log = logging.getLogger("oncekeeper.client")
_order = count()


def next_order() -> int:
    """Returns a number above all that this process has got before. It orders submits and savepoints."""
    return next(_order)


Numbers = list[tuple[list[int], int]]
"""The numbers in the keys of some tasks, and the heaps from which they were taken."""


class SubmitState(Enum):
    HELD = 1
    UNKNOWN = 2
    STORED = 3
    DROPPED = 4


class Submit:
    """The tasks of one call of ``submit`` or ``submit_many``."""

    __slots__ = ("batches", "client", "is_given_back", "note", "numbers", "order", "state", "thread")

    def __init__(self, client: OwnedStore, batches: Sequence[TaskBatch], numbers: Numbers) -> None:
        self.client = client
        self.batches = batches
        self.numbers = numbers
        self.state = SubmitState.HELD
        self.is_given_back = False
        self.order = next_order()
        self.note: int | None = None
        self.thread = inherited.started_thread.get()
        """The thread that submitted, if the handler or block started it: it may outlive them. Otherwise None."""

    @property
    def tasks(self) -> int:
        return sum(map(len, self.batches))

    @property
    def size(self) -> int:
        return sum(sum(map(len, batch.bodies)) for batch in self.batches)


def batches_of(submits: Iterable[Submit]) -> list[TaskBatch]:
    return [batch for each in submits for batch in each.batches]


def outliving(submits: Iterable[Submit], own_thread: threading.Thread | None = None) -> list[Submit]:
    """After a handler or block has raised: returns the submits of its threads that are still alive.

    Such a thread may submit for all handlers, so its tasks must not be dropped."""
    until = time.monotonic() + _THREADS_END_S
    found = []
    for each in submits:
        if each.thread is not None and each.thread is not own_thread:
            each.thread.join(max(0.0, until - time.monotonic()))
            if each.thread.is_alive():
                found.append(each)
    return found


def drop_late(submits: Sequence[Submit]) -> None:
    _log.warning(
        "dropped %s that a pool submitted after its handler or block had raised",
        named(count_by_handler(submits)),
    )


def named(tasks: Counter[str]) -> str:
    """Returns a text such as "3 tasks (shop.pack, shop.mail)"."""
    names = [name for name, _ in tasks.most_common(_NAMES_MAX)] + ["…"] * (len(tasks) > _NAMES_MAX)
    return f"{tasks.total()} task{'s' * (tasks.total() != 1)} ({', '.join(names)})"


def pop_after(submits: list[Submit], order: int) -> list[Submit]:
    at = bisect_right(submits, order, key=lambda each: each.order)
    popped = submits[at:]
    del submits[at:]
    return popped


def count_by_handler(submits: Iterable[Submit]) -> Counter[str]:
    found: Counter[str] = Counter()
    for batch in batches_of(submits):
        found[batch.handler] += len(batch)
    return found


def cluster_of(client: OwnedStore) -> object:
    """Returns the cluster's id, or the client's identity if the client has only addresses and knows no id."""
    return client.cluster_id or id(client)


def by_cluster(submits: Iterable[Submit]) -> list[list[Submit]]:
    found: dict[object, list[Submit]] = {}
    for each in submits:
        found.setdefault(cluster_of(each.client), []).append(each)
    return list(found.values())
