"""What holds for a handler in a real worker also holds for a task of Flask, Django or Celery."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.first_use import open_log
from oncekeeper.worker.messages import Ended
from tests.support.adapted.deeds import MISHAPS, NOTES, RESULTS
from tests.support.recorder import lines
from tests.support.seeing_app import ERRORS
from tests.support.worker_pool import Bench, bench, body


@dataclass(frozen=True)
class Adapter:
    module: str
    handler: str
    body: Callable[[str], bytes]
    places: tuple[str, ...]
    """The code that runs after the task's function."""
    errors: tuple[str, ...] = tuple(MISHAPS)


def of_flask(name: str) -> Adapter:
    places = ("middleware", "teardown", "signal")
    return Adapter("with_flask", f"own.{name}", lambda deed: body(deed=deed), places)


def of_django(name: str) -> Adapter:
    handler = f"django.tests.support.adapted.deeds.{name}"
    return Adapter(
        "with_django", handler, lambda deed: body(args=[deed], kwargs={}), ("middleware", "signal")
    )


ADAPTERS = {
    "own": of_flask("plain"),
    "own, with keep_result": of_flask("kept"),
    "own, async": of_flask("async"),
    "django": of_django("do"),
    "django, async": of_django("do_async"),
    "celery": Adapter(
        "with_celery",
        "celery.do",
        lambda deed: body(args=[deed], celery={"since": int(time.time())}),
        ("signal", "teardown", "on_success", "after_return", "request"),
        (*MISHAPS, "Reject"),
    ),
}
CHECKED = {"own, checked": of_flask("checked"), "django, checked": of_django("time_out")}
BUT_CELERY = [name for name in ADAPTERS if name != "celery"]


class Workers:
    """The workers of each framework, which start at their first task."""

    def __init__(self, folder: Path, loop: asyncio.Runner, stack: AsyncExitStack) -> None:
        self._folder = folder
        self._loop = loop
        self._stack = stack
        self._benches: dict[str, Bench] = {}
        self._tasks = 0

    def run(self, name: str, deed: str, ttr_ms: int = 0) -> tuple[Ended, object, list[str]]:
        """Returns how the task ended, its result, and what it has noted."""
        return self._loop.run(self._run((ADAPTERS | CHECKED)[name], deed, ttr_ms))

    async def _run(self, adapter: Adapter, deed: str, ttr_ms: int) -> tuple[Ended, object, list[str]]:
        if (module := adapter.module) not in self._benches:
            pools = bench(self._folder / module, app=f"tests.support.adapted.{module}:app")
            self._benches[module] = await self._stack.enter_async_context(pools)
        it = self._benches[module]
        notes = self._folder / "notes"
        notes.unlink(missing_ok=True)
        self._tasks += 1
        number = it.submit(adapter.handler, [adapter.body(deed)], start=self._tasks, ttr_ms=ttr_ms)
        (end,) = await it.ends(number, 1)
        return end.ended, end.results and json.loads(end.results[0]), lines(notes)


@pytest.fixture(scope="module")
def workers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    folder = tmp_path_factory.mktemp("adapted")
    stack = AsyncExitStack()
    open_log(create(folder / "data", nodes=1, app="shop:app", app_dir=folder))
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner() as loop:
        patch.setenv("ONCEKEEPER_CLUSTER", str(folder / "data"))
        patch.setenv(NOTES, str(folder / "notes"))
        try:
            yield Workers(folder, loop, stack)
        finally:
            loop.run(stack.aclose())


@pytest.mark.parametrize("name", ADAPTERS)
def test_a_task_is_done_whatever_its_function_has_returned(workers: Workers, name: str) -> None:
    ends = {deed: workers.run(name, deed)[::2] for deed in RESULTS}
    assert ends == dict.fromkeys(RESULTS, (Ended.DONE, ["effect"]))


@pytest.mark.parametrize("name", ADAPTERS)
def test_a_task_is_done_whatever_fails_after_its_function_has_returned(workers: Workers, name: str) -> None:
    adapter = ADAPTERS[name]
    expected = {
        f"{place} raises {error}": (Ended.DONE, ["effect", f"{place} has failed"])
        for place in adapter.places
        for error in adapter.errors
    }
    assert {deed: workers.run(name, deed)[::2] for deed in expected} == expected


def test_a_success_is_stored_when_celerys_backend_is_back(workers: Workers) -> None:
    # After a failure, the result would be a text that names the error.
    assert workers.run("celery", "backend raises OSError") == (
        Ended.DONE,
        None,
        ["effect", "backend has failed"],
    )


@pytest.mark.parametrize("name", BUT_CELERY)
def test_a_result_that_only_oncekeeper_can_convert_is_kept(workers: Workers, name: str) -> None:
    assert workers.run(name, "a Decimal") == (Ended.DONE, "9.90", ["effect"])


@pytest.mark.parametrize("name", ADAPTERS)
def test_a_task_knows_itself_in_its_threads_and_has_a_context_of_its_own(workers: Workers, name: str) -> None:
    deeds = ("sees_its_task_in_threads", "changes_its_context", "changes_its_context")
    expected = [[True] * 3, ["none", 28], ["none", 28]]
    shown = list(map(repr, expected)) if name == "celery" else expected  # its backend has the result itself
    assert [workers.run(name, deed)[1] for deed in deeds] == shown


@pytest.mark.parametrize("name", BUT_CELERY[1:])
def test_an_error_means_the_same_as_in_a_plain_handler(workers: Workers, name: str) -> None:
    ends = {deed: workers.run(name, deed)[0] for deed in ERRORS}
    assert ends == {deed: workers.run("own", deed)[0] for deed in ERRORS}


def test_in_celery_an_error_is_final_and_a_doubt_stays_one(workers: Workers) -> None:
    expected = dict.fromkeys(("an ordinary error", "SystemExit", "GiveUp"), Ended.INVALID)
    expected |= dict.fromkeys(("MemoryError", "a wrapped MemoryError", "no thread"), Ended.CRASHED)
    expected |= {"AlreadyExecuted": Ended.DONE}
    assert {deed: workers.run("celery", deed)[0] for deed in expected} == expected


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["own, async", "django, async"])
def test_a_coroutine_is_cancelled_at_its_time_to_run(workers: Workers, name: str) -> None:
    assert workers.run(name, "sleeps", ttr_ms=1000) == (Ended.TIMED_OUT, None, ["cancelled"])


@pytest.mark.parametrize("name", CHECKED)
@pytest.mark.nightly
def test_after_a_timeout_the_check_decides_in_a_context_of_its_own(workers: Workers, name: str) -> None:
    assert [workers.run(name, deed)[0] for deed in ("effect", "nothing")] == [Ended.DONE, Ended.RAISED]
