"""The limits of real workers, and their ends, make no handler fail and hold up no task."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from oncekeeper import App
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.pools.events import HandlerMoved, WorkerEnded
from oncekeeper.worker import strays
from oncekeeper.worker.messages import Ended
from tests.support.programs import run_program
from tests.support.recorder import lines, wait_for_file
from tests.support.worker_pool import bench, body, ended_workers, is_running

APP = f"{__name__}:app"
app = App("limits", absent_after=0, ttr=60)
leaked: list[bytes] = []


@app.task(kind="io")
def many_threads(count: int) -> int:
    """Needs little memory, but much room for the stacks of threads, and for a program."""
    all_of_them = threading.Barrier(count, timeout=50)
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(lambda _: all_of_them.wait(), range(count)))
    reserve = "import mmap; mmap.mmap(-1, 1 << 30, flags=mmap.MAP_PRIVATE)"
    return subprocess.run([sys.executable, "-S", "-c", reserve], check=False).returncode


@app.task(kind="io")
def leak(mebibytes: int) -> None:
    leaked.append(b"x" * (mebibytes << 20))


@app.task(isolate=True, memory="400MB")
def need(mebibytes: int) -> int:
    held = b"x" * (mebibytes << 20)
    time.sleep(1.5)
    return len(held) >> 20


@app.task(kind="io")
def export(until: str) -> None:
    wait_for_file(until)


@app.task(ttr=0.2)
async def call(until: str = "", leaves: str = "") -> None:
    if leaves == "a thread":
        await asyncio.to_thread(wait_for_file, until)
    if leaves == "a subtask":
        await asyncio.shield(asyncio.create_task(poll(until)))
    await asyncio.sleep(600)


async def poll(until: str) -> None:
    while not os.path.exists(until):
        await asyncio.sleep(0.02)


@app.task(kind="io", ttr=0.2)
def spin() -> None:
    while True:
        time.sleep(0.02)


@app.task(ttr=0.2, on_doubt="check")
async def checked() -> None:
    await asyncio.sleep(600)


@checked.check
def has_happened() -> bool:
    return False


@app.task(kind="io")
def start_daemon(path: str) -> None:
    """The daemon has another environment. Its effect is a line in ``path``, once the pipe ``path.go`` has one."""
    script = ["/bin/sh", "-c", 'read go <> "$0.go"; echo effect >> "$0"', path]
    daemon = subprocess.Popen(script, start_new_session=True, env={})
    Path(path).write_text(f"{os.getppid()}\n{daemon.pid}\n")
    time.sleep(100)


@app.task(kind="io")
def say() -> None:
    print("it has taken effect")


async def test_a_handler_can_print_when_its_node_reads_no_more_as_in_the_moment_after_its_death(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path, app=APP) as it:
        process = it.pools._supervisor.slots["io"][0].process
        assert process is not None
        await eventually_async("the node reads", lambda: process._output)
        assert process._output is not None
        process._output.close()
        assert await it.states("limits.say", b"{}") == [Ended.DONE]


@pytest.mark.nightly
async def test_memory_that_is_only_reserved_does_not_count(tmp_path: Path) -> None:
    async with bench(tmp_path, app=APP, memory_bytes_max=200 << 20) as it:
        (end,) = await it.run("limits.many_threads", body(count=150))
        assert (end.ended, end.error, end.results) == (Ended.DONE, "", (b"0",))


@pytest.mark.nightly  # tests/contract/test_workers_faults.py replaces a worker that grows
async def test_a_worker_whose_quick_tasks_leak_is_replaced_with_no_task_in_doubt(tmp_path: Path) -> None:
    async with bench(tmp_path, app=APP, memory_bytes_max=120 << 20) as it:
        ends: set[Ended] = set()
        for _ in range(100):
            ends |= set(await it.states("limits.leak", body(mebibytes=2)))
        assert ends <= {Ended.DONE, Ended.NOT_STARTED}
        first, *_ = await ended_workers(it)
        assert (first.in_doubt, first.killed_for, "come near memory_bytes_max" in first.why) == (0, "", True)


@pytest.mark.nightly
async def test_a_task_gets_the_memory_that_its_handler_declares_above_the_setting(tmp_path: Path) -> None:
    async with bench(tmp_path, app=APP, memory_bytes_max=100 << 20) as it:
        (end,) = await it.run("limits.need", body(mebibytes=200))
        assert (end.ended, end.results) == (Ended.DONE, (b"200",))


@pytest.mark.nightly
async def test_a_task_that_is_out_of_time_waits_for_what_it_has_started_and_not_for_a_long_neighbour(
    tmp_path: Path,
) -> None:
    exported = tmp_path / "exported"
    left = tmp_path / "left"
    async with bench(tmp_path / "work", app=APP) as it:
        neighbour = it.submit("limits.export", [body(until=str(exported))])
        leaving = it.submit(
            "limits.call", [body(until=str(left), leaves=what) for what in ("a thread", "a subtask")]
        )
        with_check = it.submit("limits.checked", [b"{}"])
        tidy = [it.submit(f"limits.{name}", [b"{}"], start=9, ttr_ms=500) for name in ("call", "spin")]
        for number in tidy:
            (end,) = await it.ends(number, 1)
            assert (end.ended, end.error) == (Ended.TIMED_OUT, "stopped at its time limit (time_limit=0.5s)")
        assert leaving not in it.ended
        left.touch()
        assert [end.ended for end in await it.ends(leaving, 2)] == [Ended.TIMED_OUT] * 2
        assert with_check not in it.ended
        assert not [event for event in it.events if isinstance(event, WorkerEnded)]
        exported.touch()
        assert [end.ended for end in await it.ends(neighbour, 1)] == [Ended.DONE]
        assert [end.ended for end in await it.ends(with_check, 1)] == [Ended.TIMED_OUT]


def test_a_program_counts_as_left_behind_while_it_runs() -> None:
    script = """if True:
        import subprocess, time
        from oncekeeper.context import CurrentTask
        from oncekeeper.worker.left_behind import LeftBehind
        time.sleep(0.02)  # the kernel tells the start of a process in hundredths of a second
        task, began = CurrentTask(1, "shop.pay", 1), time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        program = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
        print(LeftBehind().scan()(task, began))
        program.communicate()
        print(LeftBehind().scan()(task, began))
    """
    said = run_program([sys.executable, "-c", script])
    assert said.stdout.split() == ["True", "False"]


async def test_the_programs_of_a_task_have_ended_before_it_is_in_doubt_also_if_its_reaper_is_killed(
    tmp_path: Path,
) -> None:
    pids = tmp_path / "pids"
    os.mkfifo(go := tmp_path / "pids.go")
    async with bench(tmp_path / "work", app=APP) as it:
        number = it.submit("limits.start_daemon", [body(path=str(pids))])
        await eventually_async("the program runs", lambda: len(lines(pids)) == 2)
        reaper, daemon = map(int, lines(pids))
        os.kill(reaper, signal.SIGKILL)
        assert [end.ended for end in await it.ends(number, 1)] == [Ended.CRASHED]
        with open(go, "r+b", buffering=0) as pipe:
            pipe.write(b"\n")
            await eventually_async("the program has ended", lambda: not is_running(daemon))
        assert lines(pids)[2:] == []


@pytest.mark.nightly
async def test_the_node_says_once_that_a_handler_moves_to_other_processes(tmp_path: Path) -> None:
    async with bench(tmp_path, app=APP) as it:
        for computes in (False, True, True, False):
            await it.ends(it.submit("limits.leak", [body(mebibytes=0)], computes=computes), 1)
        moves = [event for event in it.events if isinstance(event, HandlerMoved)]
        assert moves == [HandlerMoved("limits.leak", True), HandlerMoved("limits.leak", False)]


def test_a_marked_program_that_nobody_reaps_does_not_hold_up_the_node() -> None:
    variable = f"test:{os.getpid()}"
    mark = partial(strays.set_limit, strays.limit_of(variable))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={}, preexec_fn=mark) as program:
        assert [strays.kill_strays(variable, wait_s) for wait_s in (60, 0)] == [True, True]
    assert program.returncode == -signal.SIGKILL
