"""Handlers that turn out to compute get processes of their own, and other tasks do not wait for them."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.pools.events import RoomChanged, WorkerFailed, WorkerStarted
from oncekeeper.node.pools.process import WorkerProcess
from oncekeeper.worker.frames import Spec
from oncekeeper.worker.messages import COMPUTING, COMPUTING_AHEAD, Ended
from tests.support.recorder import lines
from tests.support.worker_pool import bench, body

DONE = Ended.DONE


async def test_an_io_handler_that_computes_gets_a_process_apart_and_nothing_waits_for_it(
    tmp_path: Path,
) -> None:
    async with bench(tmp_path / "work") as it:
        opened = tmp_path / "opened"
        effects = tmp_path / "effects"
        blocked = [body(path=str(opened))]
        early = it.submit("bad.wait_for", blocked, computes=True)

        def apart() -> list[int]:
            started = [event for event in it.events if isinstance(event, WorkerStarted)]
            return [event.pid for event in started if event.kind == COMPUTING]

        await eventually_async("its process has started", apart)
        late, tidied = (
            it.submit(name, bodies, computes=True)
            for name, bodies in (
                ("bad.wait_for", blocked),
                ("bad.tidy", [body(path=str(effects), then="return")]),
            )
        )
        back = it.submit("bad.wait_for", blocked)
        # The same program runs there: it interrupts threads, too.
        assert [end.ended for end in await it.ends(tidied, 1)] == [DONE]
        opened.touch()
        for number in (early, late, back):
            assert [end.ended for end in await it.ends(number, 1)] == [DONE]
        pids = {report.number: report.pid for report in it.reports}
        assert [pids[number] in apart() for number in (early, late, tidied, back)] == [
            False,
            True,
            True,
            False,
        ]


DEPLOYED = """
import os, time
from pathlib import Path
from oncekeeper import App

app = App("deployed")


@app.task(on_doubt="hold", length="long")
def wait_for(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.01)


class Outbox:
    def survey(self) -> None: ...

    def serve(self, client: object) -> None:
        with open(Path(__file__).with_name("movers"), "a") as file:
            print(os.getpid(), file=file)


app.outbox = Outbox()
app.use(object())
"""
ADDED = """

@app.task(on_doubt="hold")
def added() -> None: ...
"""


@pytest.mark.nightly
async def test_a_process_that_starts_late_may_load_newer_files_and_the_node_goes_on(tmp_path: Path) -> None:
    module = tmp_path / "deployed.py"
    opened = tmp_path / "opened"
    module.write_text(DEPLOYED)
    async with bench(tmp_path / "work", app="deployed:app", app_dir=tmp_path, io_threads=1) as it:
        known = it.pools.handlers
        (first,) = it.pids()
        module.write_text(DEPLOYED + ADDED)
        runs_beside = it.submit("deployed.wait_for", [body(path=str(opened))], computes=True)
        await eventually_async(
            "the process for handlers that compute has started", lambda: it.pools.slots(COMPUTING)
        )
        assert it.pools.handlers == known, "the first process has no others"

        runs, waits = (
            it.submit("deployed.wait_for", [body(path=str(opened))], computes=True) for _ in range(2)
        )
        await eventually_async("one of them waits", lambda: it.pools.stats().queued[COMPUTING] == 1)
        (late,) = set(it.pids()) - {first}
        module.write_text(DEPLOYED.replace("def wait_for", "def renamed"))
        os.kill(late, signal.SIGKILL)
        await it.ends(runs, 1)
        assert RoomChanged(1 + COMPUTING_AHEAD, COMPUTING) in it.events, "its successor has this room"
        opened.touch()
        await eventually_async(
            "a process that lacks the handler gets no tasks",
            lambda: any(isinstance(event, WorkerFailed) for event in it.events),
        )
        for number in (runs_beside, waits):
            assert [end.ended for end in await it.ends(number, 1)] == [DONE]
        assert lines(tmp_path / "movers") == [str(first)], "one process of the node moves the outbox"


async def test_if_no_more_processes_can_start_one_is_tried_again_and_all_tasks_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def spawn(process: WorkerProcess, spec: Spec) -> None:
        raise OSError("no memory")

    (tmp_path / "deployed.py").write_text(DEPLOYED)
    async with bench(
        tmp_path / "work",
        app="deployed:app",
        app_dir=tmp_path,
        cpu_workers=4,
        restart_delay_s=60,
        restart_delay_s_max=60,
    ) as it:
        monkeypatch.setattr(WorkerProcess, "spawn", spawn)
        for _ in range(3):
            number = it.submit("deployed.wait_for", [body(path=str(tmp_path))], computes=True)
            assert [end.ended for end in await it.ends(number, 1)] == [DONE]
        assert sum(isinstance(event, WorkerFailed) for event in it.events) == 1
