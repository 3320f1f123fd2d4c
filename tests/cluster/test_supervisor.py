"""The supervisor's duty, with real processes that stand in for nodes."""

import asyncio
import ctypes
import os
import shutil
import signal
import subprocess
from contextlib import asynccontextmanager

import psutil
import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.supervisor import Event, Supervisor, drain_s
from tests.support.cli_nodes import HOPELESS, OBEDIENT, STUBBORN, stand_in


@pytest.fixture
def cluster(tmp_path):
    return create(tmp_path / "data", nodes=2, app="shop:app", app_dir=tmp_path)


@asynccontextmanager
async def supervised(cluster, source=OBEDIENT, **options):
    events: list[Event] = []
    supervisor = Supervisor(cluster, command=stand_in(source), on_event=events.append, **options)
    running = asyncio.create_task(supervisor.run())
    try:
        yield supervisor, running, events
        supervisor.stop()
        await running
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def of(events, what):
    return [event for event in events if event.what == what]


async def test_nodes_are_started_and_drained_at_the_end(cluster):
    async with supervised(cluster) as (_, _, events):
        await eventually_async("both run", lambda: len(cluster.running()) == 2)
        started = {event.node: event.pid for event in of(events, "started")}
        assert cluster.running() == started
    assert [event.exit_code for event in of(events, "exited")] == [0, 0]
    assert not of(events, "killed")
    assert cluster.running() == {}


async def test_nodes_of_a_killed_supervisor_are_adopted_and_drained(cluster):
    orphan = await asyncio.create_subprocess_exec(*stand_in(OBEDIENT)(cluster, "n2", 0))
    await eventually_async("n2 runs", lambda: cluster.running() == {"n2": orphan.pid})
    async with supervised(cluster) as (_, _, events):
        await eventually_async("n1 joined it", lambda: len(cluster.running()) == 2)
        assert [event.node for event in of(events, "started")] == ["n1"]
    assert await orphan.wait() == 0


@pytest.mark.parametrize(("limit", "short"), [("drain_s", lambda *_: 0.1), ("SILENT_S_MAX", 0.1)])
async def test_a_node_that_does_not_drain_in_time_or_shows_no_life_is_killed(
    cluster, monkeypatch, limit, short
):
    monkeypatch.setattr(f"oncekeeper.node.cluster.supervisor.{limit}", short)
    async with supervised(cluster, STUBBORN) as (_, _, events):
        await eventually_async("both run", lambda: len(cluster.running()) == 2)
    assert {event.node for event in of(events, "killed")} == {"n1", "n2"}
    assert cluster.running() == {}


async def test_only_a_person_in_a_hurry_cuts_the_drain_short(cluster):
    async with supervised(cluster, STUBBORN) as (supervisor, _, events):
        await eventually_async("both run", lambda: len(cluster.running()) == 2)
        supervisor.stop()
        await eventually_async("they are asked to drain", lambda: len(of(events, "draining")) == 2)
        supervisor.stop()
        await asyncio.sleep(0.2)  # several looks at the nodes
        assert not of(events, "killed")
        supervisor.kill()
    assert len(of(events, "killed")) == 2


def test_a_node_may_drain_as_long_as_its_setting_says(cluster):
    with cluster.config_path("n2").open("a") as settings:
        settings.write("drain_ms_max = 10000\n")
    assert drain_s(cluster, "n1") - drain_s(cluster, "n2") == 3600 - 10


async def test_a_node_that_cannot_be_started_costs_no_other_node(cluster):
    async with supervised(cluster) as (_, _, events):
        await eventually_async("both run", lambda: len(cluster.running()) == 2)
        healthy = cluster.running()["n1"]
        shutil.move(cluster.node_dir("n2"), cluster.dir / "lost")
        os.kill(next(event.pid for event in of(events, "started") if event.node == "n2"), signal.SIGKILL)
        await eventually_async("a start has failed", lambda: of(events, "refused"))
        assert "No such file or directory" in of(events, "refused")[0].detail
        shutil.move(cluster.dir / "lost", cluster.node_dir("n2"))
        await eventually_async("both run again", lambda: len(cluster.running()) == 2)
        assert cluster.running()["n1"] == healthy


async def test_a_supervisor_that_fails_leaves_the_nodes_to_the_next_one(cluster):
    def fail(event):
        if event.what == "exited":
            raise RuntimeError("a defect of ours")

    running = asyncio.create_task(Supervisor(cluster, command=stand_in(OBEDIENT), on_event=fail).run())
    await eventually_async("both run", lambda: len(cluster.running()) == 2)
    os.kill(cluster.running()["n2"], signal.SIGKILL)
    with pytest.raises(RuntimeError, match="a defect of ours"):
        await running
    assert cluster.running().keys() == {"n1"}
    async with supervised(cluster) as (_, _, events):
        await eventually_async("n1 is adopted", lambda: of(events, "adopted"))


async def test_process_1_of_a_container_reaps_orphans(cluster):
    inherit_orphans = 36  # PR_SET_CHILD_SUBREAPER of linux/prctl.h: as if we were process 1
    libc = ctypes.CDLL(None)
    libc.prctl(inherit_orphans, 1, 0, 0, 0)
    try:
        async with supervised(cluster, reaps_orphans=True) as (_, _, events):
            await eventually_async("both run", lambda: len(cluster.running()) == 2)
            orphan = int(subprocess.check_output(["sh", "-c", "sleep 0.1 >&- & echo $!"]))
            assert psutil.Process(orphan).ppid() == os.getpid()
            await eventually_async("it is reaped", lambda: not psutil.pid_exists(orphan))
        assert [event.exit_code for event in of(events, "exited")] == [0, 0]
    finally:
        libc.prctl(inherit_orphans, 0, 0, 0, 0)


async def test_a_bad_configuration_is_not_tried_again(cluster):
    async with supervised(cluster, HOPELESS) as (_, running, events):
        await eventually_async("both ended", lambda: len(of(events, "exited")) == 2)
        await asyncio.wait((running,), timeout=0.5)
    assert [event.exit_code for event in of(events, "exited")] == [2, 2]


def test_nothing_that_was_started_outlives_a_cancelled_supervisor(cluster):
    async def scene():
        async with supervised(cluster, STUBBORN) as (_, running, events):
            await eventually_async("both run", lambda: len(cluster.running()) == 2)
            running.cancel()
            await eventually_async("both are gone", lambda: not cluster.running())
            events.clear()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(scene())
