"""The application is changed while its tasks run: old processes finish theirs, and new ones run the new code."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.pools.events import WorkerEnded, WorkerFailed, WorkerStartError
from oncekeeper.node.pools.evidence import read_testimony
from oncekeeper.worker.messages import Ended
from tests.support.worker_pool import bench, body

CODE = """
import time
from pathlib import Path
from oncekeeper import App
VERSION = {version!r}
app = App("changing")
@app.task(ttr=600, on_doubt="rerun")
def hold(gate: str) -> str:
    Path(gate + VERSION).touch()
    while not Path(gate).exists():
        time.sleep(0.01)
    return VERSION
@app.task(ttr=1, on_doubt="rerun")
def hang(note: str) -> None:
    Path(note).touch()
    time.sleep(600)
@app.task(kind="cpu", on_doubt="rerun")
def count() -> str:
    return VERSION
@app.task(on_doubt="rerun")
def only_{version}() -> str:
    return VERSION
"""


def code(directory: Path, version: str) -> str:
    directory.mkdir()
    (directory / "changing.py").write_text(CODE.format(version=version))
    return str(directory)


async def test_old_processes_finish_their_tasks_and_new_ones_run_the_new_code(tmp_path: Path) -> None:
    first = Path(code(tmp_path / "one", "one"))
    gate = tmp_path / "gate"
    async with bench(tmp_path / "work", app="changing:app", app_dir=first) as it:
        held = {}
        # More versions at once than there are slots for: each still has a task.
        for version in ("one", "two", "three", "four"):
            if version != "one":
                await it.pools.change(code(tmp_path / version, version))
            assert sorted(it.pools.handlers)[3] == f"changing.only_{version}"
            held[version] = it.submit("changing.hold", [body(gate=str(gate))])
            await eventually_async(f"{version} holds its task", (tmp_path / f"gate{version}").exists)
            (part,) = await it.run("changing.count", b"{}")
            assert part.results == (json.dumps(version).encode(),)
        gate.touch()
        for version, number in held.items():
            (part,) = await it.ends(number, 1)
            assert (part.ended, part.results) == (Ended.DONE, (json.dumps(version).encode(),))
        await eventually_async("the old processes have ended", lambda: len(it.pids()) == 2)
        assert not [event for event in it.events if isinstance(event, WorkerEnded | WorkerFailed)]
        assert it.pools.stats().restarts == 0
    evidence = read_testimony(tmp_path / "work", 1)
    assert evidence.complete, evidence.why  # the manifest names the journals that were added


@pytest.mark.nightly
async def test_an_old_process_with_a_task_that_hangs_is_killed_when_its_other_tasks_have_ended(
    tmp_path: Path,
) -> None:
    first = Path(code(tmp_path / "one", "one"))
    gate = tmp_path / "gate"
    async with bench(tmp_path / "work", app="changing:app", app_dir=first) as it:
        held = it.submit("changing.hold", [body(gate=str(gate))])
        hung = it.submit("changing.hang", [body(note=str(tmp_path / "hung"))], start=2)
        await eventually_async(
            "both run", lambda: (tmp_path / "gateone").exists() and (tmp_path / "hung").exists()
        )
        await it.pools.change(code(tmp_path / "two", "two"))
        gate.touch()
        assert [(await it.ends(held, 1))[0].ended, (await it.ends(hung, 1))[0].ended] == [
            Ended.DONE,
            Ended.TIMED_OUT,
        ]
        await eventually_async("the old processes have ended", lambda: len(it.pids()) == 2)


async def test_code_that_cannot_start_changes_nothing(tmp_path: Path) -> None:
    first = Path(code(tmp_path / "one", "one"))
    (tmp_path / "bad").mkdir()
    (tmp_path / "bad" / "changing.py").write_text("import no_such_module")
    async with bench(tmp_path / "work", app="changing:app", app_dir=first) as it:
        before = it.pids()
        for _ in range(2):
            with pytest.raises(WorkerStartError, match="no_such_module"):
                await it.pools.change(str(tmp_path / "bad"))
        (part,) = await it.run("changing.only_one", b"{}")
        assert (part.ended, it.pids()[:1]) == (Ended.DONE, before[:1])
        await it.pools.change(code(tmp_path / "two", "two"))
        assert await it.states("changing.only_two", b"{}") == [Ended.DONE]
