"""Every kind of worker tells the node what the handler said about another try."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from oncekeeper import App, GiveUp, Retry
from oncekeeper.worker.messages import Ended
from tests.support.worker_pool import bench, body

app = App("fails", give_up_on=KeyError)
WAYS = {
    "later": lambda: Retry("busy", after="90s"),
    "now": lambda: Retry(after=0),
    "soon": Retry,
    "never": lambda: GiveUp("declined"),
    "final": lambda: KeyError("gone"),
    "other": lambda: OSError("reset"),
}


def fail(way: str) -> None:
    raise WAYS[way]()


async def fail_async(way: str) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(fail, way))


app.task(fail, name="on_threads")
app.task(fail, name="in_a_process", kind="cpu")
app.task(fail_async, name="on_the_loop")


@pytest.mark.thinned(2)
@pytest.mark.parametrize("handler", ["on_threads", "in_a_process"])
async def test_a_handler_decides_by_its_exception_whether_and_when_it_is_tried_again(
    tmp_path: Path, handler: str
) -> None:
    async with bench(tmp_path, app=f"{__name__}:app") as it:
        number = it.submit(f"fails.{handler}", [body(way=way) for way in WAYS])
        await it.ends(number, len(WAYS))
        told = [part for report in it.reports for part in report.parts]
        assert [(part.ended, part.again_ms) for part in sorted(told, key=lambda part: part.at)] == [
            (Ended.RAISED, 90_000),
            (Ended.RAISED, 1),
            (Ended.RAISED, 0),
            (Ended.INVALID, 0),
            (Ended.INVALID, 0),
            (Ended.RAISED, 0),
        ]


@pytest.mark.nightly
async def test_an_exception_in_a_group_counts_as_if_it_were_raised_alone(tmp_path: Path) -> None:
    async with bench(tmp_path, app=f"{__name__}:app") as it:
        ended = await it.states("fails.on_the_loop", body(way="final"), body(way="other"))
        assert ended == [Ended.INVALID, Ended.RAISED]
