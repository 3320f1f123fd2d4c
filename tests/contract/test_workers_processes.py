"""How many processes run isolated tasks, and what a worker knows of itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper import App, InvalidHandler, current_worker
from oncekeeper.worker.messages import Ended
from tests.support.worker_pool import bench, body, lines

APP = """
import os, time
from pathlib import Path
from oncekeeper import App, current_worker

app = App("t", processes=2)
STARTED = Path(__file__).with_name("started")
ARRIVED = Path(__file__).with_name("arrived")
with open(STARTED, "a") as file:
    print(current_worker().node, current_worker().kind, current_worker().is_first, file=file)


@app.task(isolate=True, ttr="none")
def meet() -> None:
    with open(ARRIVED, "a") as file:
        print(os.getpid(), file=file)
    while len(set(ARRIVED.read_text().split())) < 2:
        time.sleep(0.01)
"""


@pytest.mark.parametrize("isolated_workers", [1, pytest.param(8, marks=pytest.mark.nightly)])
async def test_the_application_decides_how_many_processes_there_are(
    tmp_path: Path, isolated_workers: int
) -> None:
    (tmp_path / "t.py").write_text(APP)
    settings = {"isolated_workers": isolated_workers, "node": "n7", "io_workers": 2}
    async with bench(tmp_path / "work", app="t:app", app_dir=tmp_path, **settings) as it:
        for number in [it.submit("t.meet", [body()], start=start) for start in range(1, 6)]:
            assert [end.ended for end in await it.ends(number, 1)] == [Ended.DONE]
        assert len(it.pids()) == 4
    started = lines(tmp_path / "started")
    assert (started.count("n7 io True"), started.count("n7 isolated False")) == (1, 2)


def test_outside_of_a_worker_there_is_none_and_a_wrong_number_is_refused() -> None:
    assert current_worker() is None
    with pytest.raises(InvalidHandler, match="processes=0 must be a whole number from 1 to 512"):
        App("t", processes=0)
