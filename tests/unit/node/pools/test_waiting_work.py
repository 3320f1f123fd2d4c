"""Work that waits for a worker: the handlers of each queue take turns."""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any, cast

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.pools.waiting_work import WaitingWork
from oncekeeper.worker.messages import HandlerInfo, Mode, Work

INFO = cast(HandlerInfo, cast(Any, None))


def work(number: int, handler: str, queue: str = "default", weight: int = 1, tasks: int = 10) -> Work:
    ids = Ids(((100 * number, tasks),))
    return Work(number, Mode.RUN, handler, ids, 1, 1, 0, (b"{}",) * tasks, queue=queue, weight=weight)


def taken(lane: WaitingWork, count: int) -> list[str]:
    return [lane.pop(task_us=1_000).handler for _ in range(count)]


def test_a_task_does_not_wait_for_all_work_of_a_busy_handler() -> None:
    lane = WaitingWork("io", needs_lease=True)
    for number in range(1, 50):
        lane.put(work(number, "busy"), INFO)
    assert taken(lane, 3) == ["busy"] * 3
    lane.put(work(50, "urgent", tasks=1), INFO)
    assert "urgent" in taken(lane, 2)


def test_a_handler_in_two_queues_has_two_lines_and_they_share_by_weight() -> None:
    lane = WaitingWork("io", needs_lease=True)
    for number in range(1, 101):
        lane.put(work(2 * number, "h", "heavy", weight=3), INFO)
        lane.put(work(2 * number + 1, "h", "light"), INFO)
    assert Counter(lane.pop(task_us=1_000).queue for _ in range(80)) == {"heavy": 60, "light": 20}


def test_each_line_keeps_its_order_and_nothing_is_lost() -> None:
    lane = WaitingWork("io", needs_lease=True)
    for number in range(1, 31):
        lane.put(work(number, f"h{number % 3}"), INFO)
    assert lane.remove(100 * 7 + 3) is not None
    assert lane.remove(100 * 7 + 3) is None
    found: dict[str, list[int]] = {}
    while lane:
        one = lane.pop(task_us=1_000)
        found.setdefault(one.handler, []).append(one.number)
    assert lane.tasks == 0
    assert all(numbers == sorted(numbers) for numbers in found.values())
    assert sorted(itertools.chain(*found.values())) == [number for number in range(1, 31) if number != 7]
