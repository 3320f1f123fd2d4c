"""How many synchronous tasks an I/O worker runs at once follows from what they need."""

from __future__ import annotations

import pytest

from oncekeeper.worker.pace import Pace
from oncekeeper.worker.room import QUIET_SAMPLES, ROOM_MIN, Room, SharedMemory

MOST = 128
MIB = 1 << 20


def used(room: Room, looks: int, *, computes_ms: float, waits_ms: float, needs_bytes: int = 0) -> list[int]:
    """Runs as many tasks as there is room for, and returns the room after each look."""
    seen = []
    for _ in range(looks):
        running = room.tasks
        share = min(1.0, running * computes_ms / (computes_ms + waits_ms))
        room.measured(running, share, running * needs_bytes)
        seen.append(room.tasks)
    return seen


def test_tasks_that_wait_get_twice_the_room_at_each_look_up_to_the_setting() -> None:
    assert used(Room(MOST, 0), 4, computes_ms=0.1, waits_ms=50) == [32, 64, 128, 128]


def test_tasks_that_compute_get_no_more_room_than_at_the_start() -> None:
    assert used(Room(MOST, 0), 5, computes_ms=10, waits_ms=1) == [ROOM_MIN] * 5


def test_the_room_is_what_keeps_the_interpreter_busy() -> None:
    assert used(Room(MOST, 0), 5, computes_ms=1, waits_ms=49)[-1] == 45  # 45 of 50 ms are computed


def test_room_that_tasks_took_who_waited_is_given_back_when_others_compute() -> None:
    room = Room(MOST, 0)
    used(room, 5, computes_ms=0.1, waits_ms=50)
    assert used(room, 30, computes_ms=10, waits_ms=0)[-1] == ROOM_MIN


def test_running_tasks_get_no_more_than_half_of_the_memory() -> None:
    assert used(Room(MOST, 1024 * MIB), 5, computes_ms=0.1, waits_ms=50, needs_bytes=16 * MIB)[-1] == 32


def test_room_that_is_not_used_for_long_is_halved() -> None:
    room = Room(MOST, 0)
    used(room, 5, computes_ms=0.1, waits_ms=50)
    for _ in range(QUIET_SAMPLES):
        assert room.tasks == MOST
        room.measured(1, 0.01, 0)
    assert room.tasks == MOST // 2


def test_a_process_for_handlers_that_compute_rests_at_its_least_room_again() -> None:
    room = Room(MOST, 0, least=1)
    used(room, 2, computes_ms=0.1, waits_ms=50)
    for _ in range(3 * QUIET_SAMPLES):
        room.measured(0, 0.0, 0)
    assert room.is_least  # otherwise it would be measured twenty times a second for ever


def test_a_setting_below_the_usual_start_is_obeyed() -> None:
    assert used(Room(3, 0), 5, computes_ms=0.1, waits_ms=50) == [3] * 5


def settled(pace: Pace, looks: int, *, computes: float) -> int:
    """Runs as many threads as the pace allows, at most 16. Each would compute for this share of its time if it were
    alone. Together they compute all the time at most, because they share one lock."""
    for _ in range(looks):
        awake = min(16, pace.threads)
        share = min(computes, 1 / awake)
        pace.measured(1_000_000, int(share * 1_000_000), awake)
    return pace.threads


@pytest.mark.parametrize(("computes", "threads"), [(1.0, 1), (0.8, 1), (0.1, 8), (0.001, 512)])
def test_a_handler_gets_as_many_threads_as_keep_the_interpreter_busy(computes: float, threads: int) -> None:
    pace = Pace()
    assert [settled(pace, 1, computes=computes) for _ in range(8)][-3:] == [threads] * 3


def test_a_handler_that_begins_to_wait_gets_more_threads_again() -> None:
    pace = Pace()
    assert settled(pace, 10, computes=1.0) == 1
    assert settled(pace, 10, computes=0.01) >= 16


def test_small_batches_of_quick_tasks_add_up_to_a_measurement():
    pace = Pace()
    threads = []
    for _ in range(5):
        pace.measured(100_000, 100_000, 2)
        threads.append(pace.threads)
    assert threads == [Pace().threads] * 4 + [1]


def test_the_memory_of_a_task_is_known_while_only_its_handler_runs() -> None:
    memory = SharedMemory(idle_bytes=100)
    memory.begins("app.one")
    assert memory.measured(running=4, bytes_now=500) == 400
    memory.begins("app.other")
    memory.measured(running=2, bytes_now=900)
    assert memory.needed == {"app.one": 100}
    assert memory.measured(running=0, bytes_now=300) == 0
    memory.begins("app.other")
    memory.measured(running=1, bytes_now=350)
    assert memory.needed == {"app.one": 100, "app.other": 50}
