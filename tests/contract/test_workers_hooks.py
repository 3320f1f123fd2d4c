"""Each worker process calls what the application declares for its start and its end."""

from __future__ import annotations

import asyncio
import atexit
import os
from pathlib import Path

import pytest

from oncekeeper import App
from oncekeeper.node.pools.events import WorkerStartError
from tests.support.recorder import lines, record
from tests.support.worker_pool import bench

app = App("hooked")
said = Path(os.environ.get("ONCE_TEST_SAID", "/dev/null"))
loops = []


def say(what: str) -> None:
    record(said, os.getpid(), what)


@app.worker_start
async def start() -> None:
    loops.append(asyncio.get_running_loop())
    atexit.register(say, "exit")
    if os.environ.get("ONCE_TEST_FAILS"):
        raise ConnectionError("no database")
    say("start")


@app.worker_stop
def fail() -> None:
    raise OSError("this hook fails, and the next one runs")


@app.worker_stop
async def stop() -> None:
    say("stop")


@app.task
async def on_the_loop() -> bool:
    say("task")
    return asyncio.get_running_loop() in loops


@app.task(kind="cpu")
def in_a_process() -> None:
    say("task")


@pytest.mark.thinned(2)
@pytest.mark.parametrize("handler", ["on_the_loop", "in_a_process"])
async def test_a_worker_calls_hooks_before_its_first_task_and_after_its_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, handler: str
) -> None:
    monkeypatch.setenv("ONCE_TEST_SAID", str(tmp_path / "said"))

    async with bench(tmp_path / "work", app=f"{__name__}:app") as it:
        (part,) = await it.run(f"hooked.{handler}", b"{}")
        assert part.results == ((b"true",) if handler == "on_the_loop" else None)
        await it.pools.stop(grace_s=30)
    heard: dict[str, list[str]] = {}
    for line in lines(tmp_path / "said"):
        pid, what = line.split()
        heard.setdefault(pid, []).append(what)
    assert ["start", "task", "stop", "exit"] in heard.values()
    assert all(
        [what for what in each if what != "task"] == ["start", "stop", "exit"] for each in heard.values()
    )


@pytest.mark.nightly
async def test_a_worker_whose_start_fails_says_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ONCE_TEST_FAILS", "1")
    with pytest.raises(WorkerStartError, match="ConnectionError: no database"):
        async with bench(tmp_path, app=f"{__name__}:app"):
            pass
