"""The priority of a single submit, and ``Handle.info``, in the cluster in memory."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from oncekeeper import App, InDoubt, InvalidTask, UnknownTask, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.raised.reading import one_line
from oncekeeper.task_info import error_class
from oncekeeper.worker.failures import short_trace


class Outer:
    class Refused(Exception):
        pass


def test_a_priority_takes_the_place_of_the_handlers() -> None:
    app = App("shop")
    order = list[str]()

    @app.task(priority=5, concurrency=1)
    def note(name: str) -> None:
        order.append(name)

    with InMemoryCluster(nodes=1) as cluster:
        cluster.use(app)
        for priority in (-100, 0, None, 100, 6, -1):
            note.options(priority=priority).submit(str(priority))
        cluster.run_until_idle()
    assert order == ["100", "6", "None", "0", "-1", "-100"]


@pytest.mark.parametrize("wrong", [101, -101, 1.5, "5", True])
def test_a_wrong_priority_is_refused(wrong: Any) -> None:
    @App("shop").task
    def note() -> None: ...

    with pytest.raises(InvalidTask, match="priority: must be a whole number from -100 to 100, not"):
        note.options(priority=wrong)


def test_every_way_to_submit_keeps_the_priority(tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    app = App("shop", outbox=engine)

    @app.task
    def note() -> None: ...

    @app.task
    def parent() -> str:
        return note.options(priority=0).submit().id

    urgent = note.options(priority=0)
    with InMemoryCluster() as cluster:
        cluster.use(app)
        handles = [urgent.submit(), *urgent.submit_many([(), ()]), asyncio.run(urgent.submit_async())]
        handles += [app.client.submit(note.name, {}, priority=0), app.handle(parent.submit().result())]
        handles += app.client.submit_many(note.name, [{}], keys=["a"], priority=0)
        with app.together():
            handles.append(urgent.submit())
        with engine.begin() as connection:
            handles.append(urgent.submit_in(connection))
        handles.append(note.options(priority=0, after=handles[0], delay="1h", then="enqueue").submit())
        cluster.advance("2h")
        cluster.run_until_idle()
        assert [(each.state, each.priority) for each in (one.info() for one in handles)] == [
            ("executed", 0)
        ] * 10


def test_info_has_the_message_and_each_attempt() -> None:
    app = App("shop")
    tries = list[int]()

    @app.task(queue="mail")
    def send(to: str, copies: int = 1) -> str:
        tries.append(1)
        if len(tries) == 1:
            raise Outer.Refused("not now")
        return "sent"

    with InMemoryCluster(nodes=1) as cluster:
        cluster.use(app)
        handle = send.options(key="k", delay="1m", priority=-3).submit("eve", copies=2)
        before = handle.info()
        handle.result()
        info = asyncio.run(handle.info_async())
        with pytest.raises(UnknownTask):
            app.handle("99").info()
    assert (before.state, before.attempts, before.node) == ("delayed", (), None)
    assert before.submitted is not None
    assert before.due == before.submitted + timedelta(minutes=1)
    assert (info.id, info.state, info.handler, info.queue) == (handle.id, "executed", "shop.send", "mail")
    assert (info.key, info.arguments, info.priority) == ("k", {"to": "eve", "copies": 2}, -3)
    assert [
        (each.attempt, each.node, each.ending, each.result, each.error_class) for each in info.attempts
    ] == [
        (1, "n1", "retry", None, f"{__name__}.Outer.Refused"),
        (2, "n1", "done", "sent", None),
    ]
    assert 'raise Outer.Refused("not now")' in (info.attempts[0].traceback or "")
    assert all(each.ended is not None and each.ended >= before.due for each in info.attempts)


def local_error() -> Exception:
    class Local(Exception):
        pass

    return Local("here")


def with_note(error: Exception) -> Exception:
    error.add_note("other.ValueError: a note")
    return error


@pytest.mark.parametrize(
    "error",
    [
        KeyError("a"),
        ValueError(),
        Outer.Refused("x" * 20_000),
        Outer.Refused("first line\nremote.Refused: second line\nKeyError: third"),
        Outer.Refused("\n  indented"),
        json.JSONDecodeError("bad", "{", 0),
        local_error(),
        with_note(ValueError("no")),
        ExceptionGroup("several", [KeyError("a"), ExceptionGroup("inner", [ValueError("b")])]),
        InvalidTask("key", "is wrong"),
        SyntaxError("bad", ("file.py", 1, 1, "x y")),
    ],
    ids=lambda error: type(error).__name__,
)
def test_the_full_path_of_an_errors_class_is_found(error: Exception) -> None:
    try:
        raise error from type("Refused", (Exception,), {"__module__": "other"})("first")
    except Exception as raised:  # noqa: BLE001
        found = error_class(one_line(raised), short_trace(raised))
    assert found == f"{type(error).__module__}.{type(error).__qualname__}"


def test_a_failure_without_an_exception_has_no_class() -> None:
    assert error_class("the worker was killed", "") is None


def test_the_test_kit_runs_and_checks_tasks_without_a_time_limit() -> None:
    app = App("shop", ttr="none", on_doubt="check")
    limits = list[int]()

    @app.task
    def export() -> None:
        current_task().extend("1h")
        limits.append(current_task().ttr_ms)
        if len(limits) == 1:
            raise InDoubt("the bank did not answer")

    export.check(lambda: False)
    with InMemoryCluster(nodes=1) as cluster:
        cluster.use(app)
        handle = export.submit()
        cluster.run_until_idle()
        assert (handle.status(), limits) == ("executed", [0, 0])
