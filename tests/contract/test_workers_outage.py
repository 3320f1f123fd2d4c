"""Real workers whose handlers return while the task log is away. This file is also their application.

The log is a real one. It is away while a file in the test's folder says so, for the workers and for this process.
"""

from __future__ import annotations

import asyncio
import subprocess
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from oncekeeper import App, Client, workflows
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.host.systems import boot_ns
from oncekeeper.log.embedded.log import open_log
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.pools.adopted_tasks import NOT_STORED
from oncekeeper.runs.names import STEP_KEY
from oncekeeper.worker.messages import Ended
from tests.support.recorder import home, lines, record
from tests.support.worker_pool import LEASE_FOR_EVER, Bench, bench, body, is_running

APP = f"{__name__}:app"
KINDS = ("io", "cpu", "async")
LONG_MS = 600_000

app = App("away")


def wait_for(name: str) -> None:
    while not (home() / name).exists():
        time.sleep(0.01)


@app.task
def follow(n: int) -> None: ...


def act(n: int, submits: bool) -> int:
    if submits:
        follow.options(key=str(n)).submit(n)
    record("began", n)
    wait_for("away")
    record("effects", n)
    return n


async def act_async(n: int, submits: bool) -> int:
    if submits:
        await follow.options(key=str(n)).submit_async(n)
    return await asyncio.to_thread(act, n, False)


app.task(name="io", keep_result=True)(act)
app.task(name="cpu", kind="cpu", keep_result=True)(act)
app.task(name="async", keep_result=True)(act_async)


@app.task
def export() -> None:
    record("began", 0)
    wait_for("go-on")


@app.task
def order(n: int, beside: str = "") -> None:
    if beside == "thread":
        threading.Thread(target=wait_for, args=("go-on",), daemon=True).start()
    elif beside == "program":
        subprocess.Popen(["sleep", "60"])
    elif beside == "daemon":
        subprocess.run(["sh", "-c", "sleep 60 &"], check=True)
    record("began", n)
    wait_for("away")
    record("effects", n)
    follow.options(key=str(n)).submit(n)
    record("went on", n)


@app.task
async def order_async(n: int, beside: str) -> None:
    record("began", n)
    await asyncio.to_thread(wait_for, "away")
    record("effects", n)
    await follow.options(key=str(n)).submit_async(n)


def speak(n: int) -> int:
    workflows.emit(n)  # no node runs, so the item stays unsent
    record("began", n)
    record("effects", n)
    return n


async def speak_async(n: int) -> int:
    return await asyncio.to_thread(speak, n)


app.task(name="speak", keep_result=True)(speak)
app.task(name="speak-async", keep_result=True)(speak_async)
app.task(name="speak-again", on_doubt="rerun")(speak)


def with_log_unless_away(client: Client, work, with_log=Client.with_log):
    if (home() / "away").exists():
        record("refused", 1)
        raise LogUnusable("the log is away")
    return with_log(client, work)


@app.worker_start
def use_a_log_with_faults() -> None:
    Client.with_log = with_log_unless_away


@asynccontextmanager
async def workers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, **settings) -> AsyncIterator[Bench]:
    cluster = create(tmp_path / "cluster", nodes=1, hosts=[], app=APP, app_dir=tmp_path)
    open_log(cluster.dir / "log/tasks.db", create=True, cluster_id=cluster.cluster_id).close()
    monkeypatch.setenv("ONCE_TEST_HOME", str(tmp_path))
    monkeypatch.setenv("ONCEKEEPER_CLUSTER", str(cluster.dir))
    monkeypatch.setattr(Client, "with_log", with_log_unless_away)
    async with bench(tmp_path / "work", app=APP, **settings) as it:
        yield it


async def begin_outage(it: Bench, began: int, ended: int) -> None:
    await eventually_async("the handlers run", lambda: len(lines("began")) == began)
    (home() / "away").touch()
    await eventually_async("the node knows that they have ended", lambda: it.pools.storing == ended)
    it.pools.set_lease(boot_ns())


def end_outage(it: Bench) -> None:
    (home() / "away").unlink()
    it.pools.set_lease(LEASE_FOR_EVER)


def stored() -> tuple[dict[object, bytes], list[bytes]]:
    """Returns the results in the log, and the arguments of its tasks."""
    with Client() as client:
        results = client.with_log(lambda log: log.kept_results(Ids(((1, 100),))))
        items = client.with_log(
            lambda log: [each for at in log.ends() for each in log.read(at, 0, 100, 1 << 20)]
        )
    return {each.id: each.text for each in results}, sorted(b for each in items for b in each.batch.bodies)


@pytest.mark.parametrize("submits", [False, pytest.param(True, marks=pytest.mark.nightly)])
async def test_neither_grace_nor_time_limit_kills_a_handler_that_has_returned(tmp_path, monkeypatch, submits):
    async with workers(tmp_path, monkeypatch) as it:
        long = it.submit("away.export", [body()], start=50, ttr_ms=10**9, grace_ms=LONG_MS)
        numbers = [
            it.submit(f"away.{kind}", [body(n=n, submits=submits)], start=n, ttr_ms=LONG_MS, grace_ms=1)
            for n, kind in enumerate(KINDS, 1)
        ]
        await begin_outage(it, began=4, ended=3)
        pids = it.pids()
        later_ns = boot_ns() + 10**14
        for slot in it.pools._supervisor.all:
            found = slot.scan(later_ns)
            assert (found.to_cancel, slot.ailing) == ([], "")
            assert slot.kill_at_deadline(boot_ns() + 10**10) > 0
        end_outage(it)
        (home() / "go-on").touch()
        ends = [(await it.ends(number, 1))[0] for number in (*numbers, long)]
        assert [(each.ended, each.results) for each in ends] == [
            *((Ended.DONE, (b"%d" % n,)) for n in (1, 2, 3)),
            (Ended.DONE, None),
        ]
        assert (it.pids(), it.pools.storing) == (pids, 0)
    assert stored() == ({1: b"1", 2: b"2", 3: b"3"}, [b'{"n":%d}' % n for n in (1, 2, 3) if submits])


@pytest.mark.nightly
async def test_finished_tasks_outlast_the_kill_of_their_process_for_one_that_still_runs(
    tmp_path, monkeypatch
):
    async with workers(tmp_path, monkeypatch, cpu_workers=0) as it:
        running = it.submit("away.export", [body()], start=50, grace_ms=1)
        numbers = [
            it.submit(f"away.{kind}", [body(n=n, submits=n > 1)], start=n, grace_ms=1)
            for n, kind in enumerate(("io", "io", "async"), 1)
        ]
        (worker,) = it.pids()
        await begin_outage(it, began=4, ended=3)
        assert [each.ended for each in await it.ends(running, 1)] == [Ended.CRASHED]
        assert (is_running(worker), it.pools.storing, set(it.ended)) == (False, 3, {running})
        it.pools.kill_all(spares_ended=True)  # the ledger has closed the session meanwhile
        end_outage(it)
        ends = [(await it.ends(number, 1))[0] for number in numbers]
        assert [(each.ended, each.results) for each in ends] == [
            (Ended.DONE, (b"%d" % n,)) for n in (1, 2, 3)
        ]
    assert sorted(lines("effects")) == ["1", "2", "3"]
    assert stored() == ({1: b"1", 2: b"2", 3: b"3"}, [b'{"n":2}', b'{"n":3}'])


async def test_a_step_that_waits_for_its_items_outlasts_its_process_unless_it_may_run_again(
    tmp_path, monkeypatch
):
    async with workers(tmp_path, monkeypatch, cpu_workers=0) as it:
        it.submit("away.export", [body()], start=50, grace_ms=1)
        numbers = [
            it.submit(f"away.{name}", [body(n=n)], start=n, grace_ms=1, run_keys=(f"{STEP_KEY}k1/b/{n}/1",))
            for n, name in enumerate(("speak", "speak-async", "speak-again"), 1)
        ]
        await eventually_async(
            "the node knows why they wait",
            lambda: {each.task for each in it.pools.at_work().awaited_items if each.trouble} == {1, 2, 3},
        )
        await begin_outage(it, began=4, ended=2)
        assert [each.ended for each in await it.ends(numbers.pop(), 1)] == [Ended.CRASHED]
        end_outage(it)
        ends = [(await it.ends(number, 1))[0] for number in numbers]
        assert [(each.ended, each.results) for each in ends] == [(Ended.DONE, (b"%d" % n,)) for n in (1, 2)]
        assert all("its stream may lack its last items" in each.error for each in ends)
        assert it.pools.at_work().awaited_items == ()
    assert (sorted(lines("effects")), stored()) == (["1", "2", "3"], ({1: b"1", 2: b"2"}, []))


@pytest.mark.thinned(2)
@pytest.mark.parametrize("is_claimed", [True, False])
async def test_a_handler_outlasts_its_grace_in_a_submit_and_goes_on_only_under_its_claim(
    tmp_path, monkeypatch, is_claimed
):
    async with workers(tmp_path, monkeypatch, cpu_workers=0) as it:
        number = it.submit("away.order", [body(n=1)], start=7, fence=9, grace_ms=LONG_MS)
        await begin_outage(it, began=1, ended=0)
        await eventually_async("it is suspended", lambda: not it.pools.may_take_effect)
        assert all(slot.kill_at_deadline(boot_ns() + 10**14) for slot in it.pools._supervisor.all)
        end_outage(it)
        it.pools.resume_suspended(lambda *claim: is_claimed and claim == (7, 9))
        assert [each.ended for each in await it.ends(number, 1)] == [
            Ended.DONE if is_claimed else Ended.CRASHED
        ]
    assert (lines("effects"), lines("went on"), stored()[1]) == (
        (["1"], ["1"], [b'{"n":1}']) if is_claimed else (["1"], [], [])
    )


@pytest.mark.parametrize(
    ("beside", "grace_ms", "ended"),
    [
        ("thread", LONG_MS, Ended.DONE),
        ("thread", 1_400, Ended.RAISED),
        *(
            pytest.param(each, 1_400, Ended.RAISED, marks=pytest.mark.nightly)
            for each in ("program", "daemon", "loop")
        ),
    ],
)
async def test_if_more_of_a_handler_goes_on_its_submit_waits_but_not_until_a_kill(
    tmp_path, monkeypatch, beside, grace_ms, ended
):
    async with workers(tmp_path, monkeypatch, cpu_workers=0) as it:
        handler = "away.order_async" if beside == "loop" else "away.order"
        number = it.submit(handler, [body(n=1, beside=beside)], grace_ms=grace_ms)
        await begin_outage(it, began=1, ended=0)
        await eventually_async("it has tried", lambda: number in it.ended or len(lines("refused")) > 2)
        end_outage(it)
        assert [each.ended for each in await it.ends(number, 1)] == [ended]
    assert (lines("effects"), stored()[1]) == (["1"], [b'{"n":1}'] if ended is Ended.DONE else [])


async def test_tasks_that_wait_behind_finished_ones_go_back_and_a_stop_names_what_it_loses(
    tmp_path, monkeypatch, caplog
):
    async with workers(tmp_path, monkeypatch, cpu_workers=0, async_tasks_max=1) as it:
        number = it.submit("away.async", [body(n=n, submits=False) for n in (1, 2)], grace_ms=LONG_MS)
        await begin_outage(it, began=1, ended=1)
        await eventually_async("the second is back", lambda: number in it.ended)
        it.pools.kill_all(spares_ended=True)
        await it.pools.stop(grace_s=0.2)
        first, second = await it.ends(number, 2)
    assert (first.ended, first.error.partition(":")[0], second.ended) == (
        Ended.CRASHED,
        NOT_STORED,
        Ended.NOT_STARTED,
    )
    assert "these tasks had finished, but their results or submits are lost: 1" in caplog.messages
