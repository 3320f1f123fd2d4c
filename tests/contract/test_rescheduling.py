"""What a reschedule makes of a task that takes its turn, where the clocks of the nodes differ."""

from __future__ import annotations

from typing import Any

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.delay_port import ENQUEUE, Deferral, LogPosition, WaitRow
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.operations.reschedule_rows import waits_for

OLD_MS = 1_900_000_000_000
NEW_MS = OLD_MS - 3_600_000
ID = 77


def waits(log: Any) -> WaitRow:
    batch = TaskBatch(
        queue="q", handler="h", ids=Ids(((ID, 1),)), bodies=(b"{}",), due_ms=OLD_MS, then=ENQUEUE
    )
    (place,) = log.append([batch])
    log.delays.defer([Deferral(place.partition, place.base, OLD_MS, ENQUEUE, batch)])
    return WaitRow(OLD_MS, place.partition, place.base, 1, ENQUEUE)


def test_a_moved_task_waits_for_its_new_time_and_for_no_other(log: Any) -> None:
    row = waits(log)
    log.delays.move([LogPosition(row.partition, row.offset)], NEW_MS)
    assert waits_for(log, ID, NEW_MS, NEW_MS - 50)
    assert not waits_for(log, ID, NEW_MS + 1, NEW_MS - 50)


def test_what_its_owner_enqueued_by_the_new_time_waits_for_it_though_it_is_not_due_by_our_clock(
    log: Any,
) -> None:
    """Found by the simulation: the clock of the owner was six milliseconds ahead."""
    row = waits(log)
    log.delays.move([LogPosition(row.partition, row.offset)], NEW_MS)
    (moved,) = log.delays.due(range(4), NEW_MS, None, 10)
    log.delays.enqueue([moved])
    assert waits_for(log, ID, NEW_MS, NEW_MS - 6)


def test_what_its_owner_enqueued_by_the_old_time_does_not_go_by_the_new_one(log: Any) -> None:
    log.delays.enqueue([waits(log)])
    assert not waits_for(log, ID, NEW_MS, NEW_MS - 6)
    assert waits_for(log, ID, NEW_MS, NEW_MS), "by whichever time it takes its turn, it starts after this one"
