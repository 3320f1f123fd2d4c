"""When a worker process is replaced or killed for its size."""

from __future__ import annotations

from oncekeeper.node.pools.memory_bound import MemoryBound, Size

MIB = 1 << 20


def test_a_process_above_its_bound_gets_a_second_to_end_its_tasks() -> None:
    bound = MemoryBound(1000 * MIB, 50 * MIB)
    sizes = [(900, 0), (901, 1), (1001, 2), (950, 2.5), (1001, 3), (1001, 3.9), (1001, 4)]
    judged = [bound.judge(size * MIB, 0, now_s).name for size, now_s in sizes]
    assert judged == ["FITS", "NEAR", "OVER", "NEAR", "OVER", "OVER", "KILL"]


def test_a_process_far_above_its_bound_is_killed_at_once() -> None:
    assert MemoryBound(1000 * MIB, 50 * MIB).judge(2513 * MIB, 0, 0) is Size.KILL


def test_what_a_running_task_has_declared_comes_on_top() -> None:
    bound = MemoryBound(1000 * MIB, 50 * MIB)
    assert [bound.judge(4000 * MIB, declared * MIB, 0) for declared in (4000, 0)] == [Size.FITS, Size.KILL]


def test_an_application_that_is_larger_than_the_bound_has_room_for_its_tasks() -> None:
    bound = MemoryBound(1000 * MIB, 1500 * MIB)
    assert [bound.judge(size * MIB, 0, 0) for size in (1800, 1900, 2001)] == [Size.FITS, Size.NEAR, Size.OVER]


def test_a_process_is_looked_at_more_often_the_nearer_it_is_to_its_bound() -> None:
    bound = MemoryBound(2000 * MIB, 50 * MIB)
    assert [bound.next_scan_s(size * MIB) for size in (50, 1288, 1700, 3000)] == [0.25, 0.125, 0.05, 0.05]
