"""How many threads real workers use, and what becomes of those that are not needed."""

from __future__ import annotations

import json
from pathlib import Path

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.pools.events import RoomChanged, WorkerStartError
from oncekeeper.worker.held_up import BEHIND_SLOW
from oncekeeper.worker.messages import COMPUTING, Ended, Mode
from tests.support.postgres import not_as_guest, running_postgres
from tests.support.recorder import lines, write_module
from tests.support.worker_pool import bench, body

APP = """
import asyncio, os, threading, time
from oncekeeper import App, current_task
from recorder import record
from oncekeeper.worker import threads

threads.IDLE_S = 0.3
app = App("t", absent_after=0, ttr="none", threads=lambda: THREADS, on_doubt="rerun")
mine = threading.local()
BARRIER = threading.Barrier(50)


class Connection:
    def __init__(self):
        self.cycle = self
        record("opened", threading.get_ident())

    def __del__(self):
        record("closed")


@app.task
def work(seconds: float) -> None:
    if not hasattr(mine, "connection"):
        mine.connection = Connection()
    record("steps", 1, os.getpid())
    time.sleep(seconds)
    record("steps", -1, os.getpid())


@app.task
async def wait_for_child() -> None:
    child = asyncio.create_task(asyncio.sleep(3600))
    record("waits")
    await child


@app.task
async def cancel_all() -> None:
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        task.cancel()


@app.task
def meet() -> None:
    BARRIER.wait()


@app.task(on_doubt="check")
def limit(number: int, word: str = "a") -> int:
    if number < 0:
        raise ValueError
    return current_task().ttr_ms


@limit.check
def has_limit(number: int, word: str = "a") -> bool:
    return current_task().ttr_ms > 0 and current_task().arguments == {"number": number, "word": word}


@app.on_failure
def failed(task, error):
    record("failed", task.arguments)


@app.thread_stop
def stopped():
    record("stopped", threading.get_ident())
"""


def write_app(folder: Path, threads: int | None) -> dict:
    return write_module(folder, "t", APP.replace("THREADS", str(threads)))


@pytest.mark.nightly
async def test_all_processes_of_a_node_share_the_threads_of_the_application(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", io_workers=2, **write_app(tmp_path, 3)) as it:
        await it.ends(it.submit("t.work", [body(seconds=0)], computes=True), 1)
        await eventually_async(
            "all are ready", lambda: it.pools.slots(COMPUTING) and it.pools.slots("io") == 4
        )
        works = [it.submit("t.work", [body(seconds=0.02)] * 5, computes=n % 4 == 3) for n in range(12)]
        for number in works:
            assert {end.ended for end in await it.ends(number, 5)} == {Ended.DONE}
        assert (
            max(each.slots for each in it.events if isinstance(each, RoomChanged) and each.lane == "io") == 3
        )
    steps = [line.split() for line in lines(tmp_path / "steps")]
    assert max(sum(int(step) for step, _ in steps[:end]) for end in range(len(steps))) in (2, 3)
    assert len({pid for _, pid in steps}) == 3


async def test_idle_threads_end_and_release_what_they_hold_although_some_tasks_still_come(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work", **write_app(tmp_path, None)) as it:
        await it.run("t.work", *[body(seconds=0.2)] * 12)
        burst = len(lines(tmp_path / "opened"))
        assert burst > 2

        def are_closed() -> bool:
            if not it.pools.at_work().handlers:
                it.submit("t.work", [body(seconds=0)])
            return len(lines(tmp_path / "closed")) >= burst - 2

        await eventually_async("the threads of the burst have ended", are_closed)
        await eventually_async(
            "the hook ran on each thread, and all is closed",
            lambda: (
                set(lines(tmp_path / "stopped")) >= set(lines(tmp_path / "opened"))
                and len(lines(tmp_path / "closed")) == len(lines(tmp_path / "opened"))
            ),
        )


async def test_a_task_has_no_limit_but_its_check_has_one_and_hooks_see_the_arguments(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", **write_app(tmp_path, None)) as it:
        done, raised = await it.run("t.limit", body(number=1), body(number=-1))
        assert (json.loads(done.results[0]), raised.ended) == (0, Ended.RAISED)
        assert lines(tmp_path / "failed") == ["{'number': -1, 'word': 'a'}"]
        assert await it.states("t.limit", body(number=1), mode=Mode.CHECK) == [Ended.TRUE]


async def test_a_coroutine_without_a_limit_is_in_doubt_if_another_cancels_what_it_waits_for(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work", **write_app(tmp_path, None)) as it:
        waiting = it.submit("t.wait_for_child", [body()])
        await eventually_async("it waits", (tmp_path / "waits").exists)
        await it.run("t.cancel_all", body())
        assert [end.ended for end in await it.ends(waiting, 1)] == [Ended.CRASHED]


async def test_a_worker_does_not_start_with_a_wrong_number_of_threads(tmp_path: Path) -> None:
    with pytest.raises(WorkerStartError, match="threads=0 must be"):
        async with bench(tmp_path / "work", **write_app(tmp_path, 0)):
            pass


SHOP = """
import threading
import psycopg
from oncekeeper import App

app = App("shop", on_doubt="rerun")
mine = threading.local()


@app.task
def order(url: str, number: int) -> None:
    if not hasattr(mine, "connection"):
        mine.connection = psycopg.connect(url, autocommit=True)
    mine.connection.execute("INSERT INTO orders SELECT %s FROM pg_sleep(0.1)", [number])
"""


@pytest.mark.nightly
@not_as_guest
async def test_a_pool_shrinks_and_gives_connections_back_when_the_database_refuses_more(
    tmp_path: Path,
) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    with (
        running_postgres() as port,
        psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as owner,
    ):
        owner.execute("CREATE ROLE shop LOGIN CONNECTION LIMIT 14; CREATE TABLE orders (number int)")
        owner.execute("GRANT ALL ON orders TO shop")
        url = f"postgresql://shop@127.0.0.1:{port}/postgres"

        def connections() -> int:
            return owner.execute("SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'").fetchone()[0]

        async with bench(tmp_path / "work", app="shop:app", app_dir=tmp_path) as it:
            burst = [body(url=url, number=number) for number in range(150)]
            ends = await it.run("shop.order", *burst)
            refused = [each for each, end in zip(burst, ends, strict=True) if end.ended is Ended.RAISED]
            assert all("too many connections" in end.error for end in ends if end.ended is not Ended.DONE)
            assert 0 < len(refused) < 75  # without the throttle, nearly all are refused
            assert any(each.slots < 14 for each in it.events if isinstance(each, RoomChanged))
            await eventually_async("others can connect again", lambda: connections() < 14)
            while refused:
                ends = await it.run("shop.order", *refused)
                refused = [
                    each for each, end in zip(refused, ends, strict=True) if end.ended is not Ended.DONE
                ]
        assert [row[0] for row in owner.execute("SELECT number FROM orders ORDER BY 1")] == list(range(150))


async def test_tasks_that_wait_for_each_other_all_get_a_thread(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", **write_app(tmp_path, None)) as it:
        assert set(await it.states("t.meet", *[body()] * 50)) == {Ended.DONE}


async def test_tasks_that_wait_behind_slow_ones_are_given_back_and_never_start(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", io_workers=1, **write_app(tmp_path, 2)) as it:
        await it.ends(it.submit("t.work", [body(seconds=0)]), 1)
        in_the_worker = it.submit("t.work", [body(seconds=3600)] * 2 + [body(seconds=0)] * 30)
        in_the_node = it.submit("t.work", [body(seconds=0)], is_long=True)
        await it.ends(in_the_node, 1)
        await eventually_async("the others are back", lambda: len(it.ended.get(in_the_worker, ())) == 30)
        ends = [*it.ended[in_the_worker].values(), *it.ended[in_the_node].values()]
        assert {(end.ended, end.error) for end in ends} == {(Ended.NOT_STARTED, BEHIND_SLOW)}
        assert RoomChanged(2, "io", keeps_spare=False) in it.events
        it.pools.kill_all()
    assert [line.split()[0] for line in lines(tmp_path / "steps")] == ["1", "-1", "1", "1"]
