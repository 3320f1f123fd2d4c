"""The application under the tests with real clusters. Its home, given by the environment, is outside the cluster.

The effect of a task is a record in the sink. With ``wait``, the task's first attempt waits "before" or "after" it.
"""

from __future__ import annotations

import asyncio
import os

from oncekeeper import App, Found, GiveUp, Retry, current_task
from oncekeeper.chaos.workload.sink import EFFECT, Sink
from oncekeeper.chaos.workload.traps import node_pid
from oncekeeper.dedup.ids import TaskId
from oncekeeper.submits.owned import OwnedTasks
from tests.support.recorder import checked_by, home, wait_for_file

HOME = home()
if os.path.exists(os.environ.get("ONCE_TEST_BROKEN", "")):
    raise ImportError("the disk with the code is gone")

app = App("real", absent_after=0)
app.queue("apart")
sink = Sink(HOME / "effects")


def wait_here(name: str, wait: str, place: str) -> None:
    """Waits until the test releases the task, if ``wait`` names this place. A second attempt does not wait."""
    if wait != place:
        return
    try:
        (HOME / "traps" / name).unlink()
    except FileNotFoundError:
        return
    note = HOME / "caught" / name
    note.with_suffix(".new").write_text(f"{os.getpid()} {node_pid()}")
    note.with_suffix(".new").rename(note)
    wait_for_file(f"released/{name}")


def effect(name: str, wait: str = "") -> None:
    wait_here(name, wait, "before")
    task = current_task()
    sink.append(EFFECT, task.id_text, task.fence)
    wait_here(name, wait, "after")


def has_effect(**_: object) -> bool:
    return sink.has_effect(current_task().id_text)


checked = checked_by(has_effect, app, ttr=600, retries=3, retry_delay=0.05)


@checked()
def once(name: str, wait: str = "") -> str:
    effect(name, wait)
    return name


@checked(kind="cpu")
def reckon(name: str, wait: str = "") -> str:
    effect(name, wait)
    return name


@checked()
async def drift(name: str, wait: str = "") -> str:
    await asyncio.sleep(0)
    effect(name, wait)
    return name


@app.task(on_doubt="check", ttr=600, retries=3, retry_delay=0.05, keep_result=True)
def link(name: str, wait: str = "", before: tuple[str, ...] = ()) -> str:
    """Fails unless it gets the results of exactly the tasks before it."""
    results = current_task().after.results(link)
    if sorted(results) != sorted(before):
        raise RuntimeError(f"the results are {results}, and not {before}")
    effect(name, wait)
    return name


@link.check
def was_link(name: str, wait: str = "", before: tuple[str, ...] = ()) -> bool | Found:
    return has_effect() and Found(name)


@app.task(on_doubt="rerun", ttr=600)
def split(name: str, wait: str = "") -> None:
    """Submits two tasks that belong to it. A second attempt does it again."""
    once.submit_many([(f"{name}.1",), (f"{name}.2",)])
    wait_here(name, wait, "after")
    splits[current_task().id] = name, wait


splits: dict[TaskId, tuple[str, str]] = {}
_store = OwnedTasks.store


def store_and_wait(self: OwnedTasks) -> None:
    """With wait="stored" the worker waits after it has stored what "split" submitted."""
    _store(self)
    if self.task.id in splits:
        wait_here(*splits.pop(self.task.id), "stored")


OwnedTasks.store = store_and_wait  # type: ignore[method-assign]


@app.task(on_doubt="rerun", ttr=600, retry_delay_max="1d")
def falters(name: str, again_s: float) -> None:
    if current_task().attempt == 1:
        raise Retry(after=again_s)
    effect(name, "")


@checked()
def spoilt(name: str) -> None:
    if not (HOME / "released" / "spoilt").exists():
        raise GiveUp("not mended yet")
    effect(name, "")


@app.task(on_doubt="hold", ttr=600)
def careful(name: str, wait: str = "") -> None:
    effect(name, wait)


@app.task(on_doubt="hold", kind="cpu", ttr=600)
def careful_cpu(name: str, wait: str = "") -> None:
    effect(name, wait)


@app.task(on_doubt="hold", ttr=600)
async def careful_async(name: str, wait: str = "") -> None:
    await asyncio.to_thread(effect, name, wait)


if "ONCE_TEST_NEW_APP" in os.environ:

    @checked()
    def novel(name: str, wait: str = "") -> None:
        """Only the application's next version has it."""
        effect(name, wait)


if "ONCE_TEST_SCHEDULE" in os.environ:

    @checked(schedule=os.environ["ONCE_TEST_SCHEDULE"] or None)
    def tick() -> None:
        effect("tick")
