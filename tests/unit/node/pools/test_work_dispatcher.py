"""Which process gets the next work."""

from types import SimpleNamespace

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.node.pools.work_dispatcher import WorkDispatcher
from oncekeeper.worker.messages import HandlerInfo, Mode, Work

LONG = HandlerInfo("t.act", "io", "long", False, 60_000, 0, 0, 0, "hold", "default")


@pytest.mark.parametrize(
    ("tasks_and_rooms", "chosen"),
    [
        ([(9, 32), (8, 32)], 1),
        ([(8, 8), (16, 32)], 1),  # the first is held down, as by its throttle
        ([(8, 8), (32, 32)], None),
    ],
)
def test_a_long_task_goes_to_the_least_busy_process_that_has_room(tasks_and_rooms, chosen):
    slots = [
        SimpleNamespace(ready=True, is_recalling=False, is_single=False, coroutines=0, tasks=tasks, room=room)
        for tasks, room in tasks_and_rooms
    ]
    dispatcher = WorkDispatcher(SimpleNamespace(slots={"io": slots}), None, print, print)
    work = Work(1, Mode.RUN, "t.act", Ids(((1, 1),)), 1, 1, 0, (b"{}",))
    assert dispatcher._choose(dispatcher.lanes["io"], work, LONG) is (
        None if chosen is None else slots[chosen]
    )
