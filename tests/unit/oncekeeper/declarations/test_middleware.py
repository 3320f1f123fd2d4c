"""Middleware runs around each task of an application, and cannot make it fail once it has ended."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextvars import copy_context

import pytest

from oncekeeper import AlreadyExecuted, App, CurrentTask, InvalidHandler, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.declarations.hooks import Hooks
from oncekeeper.errors import TimeIsUp
from oncekeeper.worker.failures import short_trace
from oncekeeper.worker.handlers import calls_of

TASK = CurrentTask(1, "bank.charge", 5)


class Bank:
    """An application with two middlewares, one inside the other. ``fails`` says where an error is raised."""

    def __init__(self) -> None:
        self.app = App("bank", retries=1, retry_delay=0)
        self.said: list[str] = []
        self.fails = ""
        self.app.middleware(self.outer)
        self.app.middleware(self.inner)
        self.charge = self.app.task(self.run, name="charge")

    def say(self, what: str) -> None:
        self.said.append(what)
        if what == self.fails:
            raise OSError(what)

    def outer(self, task: CurrentTask) -> Iterator[None]:
        assert task == current_task()
        self.say("outer begins")
        try:
            yield
        except OSError as error:
            self.said.append(f"outer sees: {error}")  # and swallows it
        self.say("outer ends")

    def inner(self, task: CurrentTask) -> Iterator[None]:
        self.say("inner begins")
        yield
        self.say("inner ends")

    def run(self) -> str:
        self.say("charged")
        return "receipt"


def test_the_first_middleware_is_the_outermost(oncekeeper_cluster: InMemoryCluster) -> None:
    bank = Bank()
    assert oncekeeper_cluster.submit(bank.charge).result() == "receipt"
    assert bank.said == ["outer begins", "inner begins", "charged", "inner ends", "outer ends"]


@pytest.mark.parametrize("fails", ["inner ends", "outer ends"])
def test_an_error_after_the_task_is_not_the_tasks_error(
    oncekeeper_cluster: InMemoryCluster, fails: str, caplog: pytest.LogCaptureFixture
) -> None:
    bank = Bank()
    bank.fails = fails
    handle = oncekeeper_cluster.submit(bank.charge)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), bank.said.count("charged")) == ("executed", 1)
    assert f"middleware Bank.{fails.split()[0]} failed after the task had ended" in caplog.text


def test_an_error_that_middleware_swallows_is_still_the_tasks_error(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    bank = Bank()
    bank.fails = "charged"
    handle = oncekeeper_cluster.submit(bank.charge)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), bank.said.count("charged"), bank.said[-1]) == ("dead", 2, "outer ends")


def test_the_traceback_of_a_task_does_not_speak_of_middleware() -> None:
    bank = Bank()
    bank.fails = "charged"
    calls = calls_of(bank.charge.handler)
    with pytest.raises(OSError, match="charged") as raised:
        copy_context().run(calls.run, TASK, calls.decode(b"{}"))  # as a worker does
    trace = short_trace(raised.value.with_traceback(raised.tb.tb_next))  # without this test's own frame
    assert re.findall(r", in (\w+)", trace) == ["run", "say"]


def test_an_error_before_the_task_keeps_it_from_running(oncekeeper_cluster: InMemoryCluster) -> None:
    bank = Bank()
    bank.fails = "inner begins"
    handle = oncekeeper_cluster.submit(bank.charge)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), bank.said.count("charged")) == ("dead", 0)
    assert bank.said[-3:] == ["inner begins", "outer sees: inner begins", "outer ends"]


def test_async_handlers_run_inside_of_it_too() -> None:
    said = []
    app = App("shop")

    @app.middleware
    def note(task: CurrentTask) -> Iterator[None]:
        said.append("begins")
        yield
        said.append("ends")

    @app.task
    async def send() -> None:
        await asyncio.sleep(0)
        said.append("sent")

    calls = calls_of(send.handler)
    asyncio.run(calls.run(TASK, calls.decode(b"{}")))
    assert said == ["begins", "sent", "ends"]


def test_time_that_is_up_within_middleware_is_not_hidden() -> None:
    def late(task: CurrentTask) -> Iterator[None]:
        yield
        raise TimeIsUp

    with pytest.raises(TimeIsUp), Hooks([late], TASK):
        pass


def test_middleware_needs_one_yield(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(InvalidHandler, match=r"middleware .*<lambda> must be a function with one yield"):
        App("shop").middleware(lambda task: None)  # type: ignore[arg-type, return-value]

    def none(task: CurrentTask) -> Iterator[None]:
        yield from ()

    def two(task: CurrentTask) -> Iterator[None]:
        yield
        yield

    with pytest.raises(InvalidHandler, match="ended without a yield"), Hooks([none], TASK):
        pass
    with Hooks([two], TASK):
        pass
    assert "two has a second yield" in caplog.text


def test_on_failure_hears_of_each_attempt_that_raised_and_changes_nothing(
    oncekeeper_cluster: InMemoryCluster, caplog: pytest.LogCaptureFixture
) -> None:
    app = App("bank", retries=2, retry_delay=0)
    heard = []

    @app.on_failure
    def hear(task: CurrentTask, error: Exception) -> None:
        heard.append((task.attempt, str(error)))
        raise OSError("the line is dead")

    @app.task
    def charge() -> str:
        if len(heard) < 2:
            raise ValueError("no money")
        return "receipt"

    assert oncekeeper_cluster.submit(charge).result() == "receipt"
    assert heard == [(1, "no money"), (2, "no money")]
    assert "hear failed after the task had ended" in caplog.text


def test_on_failure_hears_nothing_of_a_task_that_took_effect_before(
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    app = App("bank")
    heard = []
    app.on_failure(lambda task, error: heard.append(error))

    @app.task
    def charge() -> None:
        raise AlreadyExecuted("the mark is there")

    handle = oncekeeper_cluster.submit(charge)
    oncekeeper_cluster.run_until_idle()
    assert (handle.status(), heard) == ("executed", [])


def test_on_failure_refuses_an_async_function_because_nothing_would_await_it() -> None:
    async def hear(task: CurrentTask, error: Exception) -> None: ...

    with pytest.raises(InvalidHandler, match=r"on_failure: .*hear must not be async"):
        App("bank").on_failure(hear)
