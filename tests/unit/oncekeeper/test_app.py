"""App and task: declarations, checks, and what a worker is given."""

from __future__ import annotations

import asyncio
import datetime
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import msgspec
import pytest

from oncekeeper import (
    App,
    ApplicationError,
    CurrentTask,
    InvalidHandler,
    InvalidTask,
    OncekeeperError,
    current_task,
)
from oncekeeper.app import SyncTask
from oncekeeper.context import running_task
from oncekeeper.worker.handlers import calls_of
from oncekeeper.worker.messages import HandlerInfo

TASK = CurrentTask(7, "shop.charge", 100, 2, "mail")


@pytest.fixture
def app() -> App:
    return App("shop")


# --- declarations ---------------------------------------------------------------------------------------------


def test_a_decorated_function_stays_the_plain_function(app: App) -> None:
    @app.task
    def charge(order_id: int, cents: int = 5) -> str:
        """Charge."""
        return f"{order_id}:{cents}"

    assert charge(1) == "1:5"
    assert charge(1, cents=7) == "1:7"
    assert (vars(charge)["__name__"], charge.__doc__, charge.name) == ("charge", "Charge.", "shop.charge")


def test_an_async_function_stays_one(app: App) -> None:
    @app.task
    async def fetch(url: str) -> int:
        return len(url)

    assert asyncio.run(fetch("abc")) == 3
    assert fetch.handler.is_async


def test_the_safe_policy_is_the_default(app: App) -> None:
    @app.task
    def charge() -> None: ...

    known = HandlerInfo(
        "shop.charge", "io", "short", False, 30_000, 5, 1000, 300_000, on_doubt="hold", queue="default"
    )
    assert msgspec.structs.replace(calls_of(charge.handler).info, takes="", plain_types="") == known


def test_an_application_refuses_options_that_its_tasks_cannot_share() -> None:
    for wrong in ("retrys", "concurrency", "schedule"):
        with pytest.raises(TypeError, match=f"App shop: {wrong} is no option that all tasks can share"):
            App("shop", **{wrong: 3})


def test_an_application_has_defaults_for_its_tasks_and_durations_are_text_or_timedeltas() -> None:
    app = App("shop", ttr="5m", retries=3, retry_delay="200ms", on_doubt="rerun", queue="slow")

    @app.task
    def usual() -> None: ...

    @app.task(
        ttr=datetime.timedelta(hours=1), retries=0, on_doubt="hold", queue="quick", retry_delay_max="1h30m"
    )
    def special() -> None: ...

    def chosen(task: SyncTask[[], None]) -> list[object]:
        names = ("ttr_ms", "retries", "retry_delay_ms", "retry_delay_ms_max", "on_doubt", "queue")
        return [getattr(task.handler, name) for name in names]

    assert chosen(usual) == [300_000, 3, 200, 300_000, "rerun", "slow"]
    assert chosen(special) == [3_600_000, 0, 200, 5_400_000, "hold", "quick"]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"ttr": "soon"}, "shop: ttr='soon' must be a duration such as 200ms, 10s, 5m, 1h30m or 2d"),
        ({"on_doubt": "pray"}, "shop: on_doubt='pray' must be one of"),
        ({"queue": "a b"}, "shop: queue: must match"),
    ],
)
def test_a_bad_default_of_an_app_is_refused_at_once(options: dict[str, Any], text: str) -> None:
    with pytest.raises(InvalidHandler) as caught:
        App("shop", **options)
    assert text in str(caught.value)


def test_two_tasks_of_one_name_are_refused_with_both_places(app: App) -> None:
    @app.task
    def charge() -> None: ...

    with pytest.raises(
        InvalidHandler, match=r"shop\.charge is .*test_app\.py:\d+\) and .*test_app\.py:\d+\)"
    ):

        @app.task(name="charge")
        def other() -> None: ...


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"ttr": -1}, "shop.f: ttr=-1 must be from 0.001 to 604800 seconds"),
        ({"ttr": float("nan")}, "ttr=nan must be"),
        ({"retries": -1}, "retries=-1 must be a whole number from 0 to 1000"),
        ({"retry_delay": 60, "retry_delay_max": 30}, "retry_delay_max=30 must be from 60"),
        ({"kind": "gpu"}, "kind='gpu' must be one of io, cpu"),
        ({"length": "huge"}, "length='huge' must be one of short, long"),
        ({"on_doubt": "pray"}, "on_doubt='pray' must be one of rerun, check, skip, hold"),
        ({"on_doubt": 5}, "on_doubt=5 must be one of"),
        ({"queue": "a b"}, "queue: must match"),
        ({"isolate": True, "memory": "much"}, "memory='much' must be a size such as 500MB or 2GB"),
        ({"isolate": True, "memory": "1MB"}, "memory='1MB' must be from 16MB to 1024GB"),
        ({"memory": "500MB"}, "tasks on threads share their memory"),
        ({"name": "a b"}, "handler: must match"),
    ],
)
def test_a_bad_option_is_named(app: App, options: dict[str, Any], text: str) -> None:
    def f() -> None: ...

    with pytest.raises(InvalidHandler) as caught:
        app.task(**options)(f)
    assert text in str(caught.value)
    assert not app.handlers


def test_an_async_handler_of_kind_cpu_is_refused(app: App) -> None:
    with pytest.raises(InvalidHandler, match='must be kind="io"'):

        @app.task(kind="cpu")
        async def f() -> None: ...


def test_a_function_with_yield_is_refused_because_calling_it_runs_nothing(app: App) -> None:
    with pytest.raises(InvalidHandler, match="yield"):

        @app.task
        def pages() -> Iterator[int]:
            yield 1

    with pytest.raises(InvalidHandler, match="yield"):

        @app.task
        async def lines() -> AsyncIterator[int]:
            yield 1


def test_a_bad_name_of_an_app_is_refused() -> None:
    with pytest.raises(InvalidHandler, match="App name: must match"):
        App("my shop")


# --- context -------------------------------------------------------------------------------------------------


def test_the_current_task_is_known_while_it_runs_and_only_then(app: App) -> None:
    @app.task
    def charge() -> tuple[str, int, int, str]:
        task = current_task()
        return task.id_text, task.fence, task.attempt, task.queue

    with charge.handler.running(TASK):
        assert charge.handler.run(charge.handler.decode(b"{}")) == ("7", 100, 2, "mail")
    assert running_task() is None
    with pytest.raises(OncekeeperError, match="only while a worker runs a handler"):
        current_task()


# --- checks ---------------------------------------------------------------------------------------------------


def test_a_check_function_is_asked_with_the_arguments_of_the_task(app: App) -> None:
    asked: list[tuple[int, str, int]] = []

    @app.task(on_doubt="check")
    def send(order_id: int, *, to: str = "me") -> None: ...

    @send.check
    def was_sent(order_id: int, *, to: str = "me") -> bool | None:
        asked.append((order_id, to, task.fence if (task := running_task()) else 0))
        return {1: True, 2: False}.get(order_id)

    app.verify()
    handler = send.handler
    answers = [handler.check(TASK, handler.decode(b'{"order_id": %d}' % n)) for n in (1, 2, 3)]
    assert answers == [True, False, None]
    assert asked == [(1, "me", 100), (2, "me", 100), (3, "me", 100)]
    assert was_sent(1) is True  # and it stays a plain function


def test_a_check_may_be_async(app: App) -> None:
    @app.task(on_doubt="check")
    async def send(order_id: int) -> None: ...

    @send.check
    async def was_sent(order_id: int) -> bool:
        return True

    assert send.handler.check(TASK, send.handler.decode(b'{"order_id": 1}')) is True


def test_a_check_must_answer_true_false_or_none(app: App) -> None:
    @app.task(on_doubt="check")
    def send() -> None: ...

    @send.check
    def was_sent() -> Any:
        return "yes"

    with pytest.raises(TypeError, match="must answer True, False or None, not 'yes'"):
        send.handler.check(TASK, send.handler.decode(b"{}"))


def test_a_task_that_wants_a_check_and_has_none_is_refused(app: App) -> None:
    @app.task(on_doubt="check")
    def send() -> None: ...

    with pytest.raises(ApplicationError, match=r"decorate a function with @send\.check"):
        app.verify()


def test_a_check_of_another_signature_is_refused(app: App) -> None:
    @app.task(on_doubt="check")
    def send(order_id: int) -> None: ...

    @send.check  # type: ignore[arg-type]
    def was_sent(order: int, to: str) -> bool:
        return True

    with pytest.raises(ApplicationError, match=r"check must take the same arguments \(order_id\)"):
        app.verify()


def test_a_check_that_would_never_be_asked_is_refused(app: App) -> None:
    @app.task
    def send() -> None: ...

    with pytest.raises(InvalidHandler, match='never asked with on_doubt="hold"'):
        send.check(lambda: True)


def test_a_strategy_of_ones_own_records_and_checks(app: App) -> None:
    class Notes:
        def __init__(self) -> None:
            self.seen: list[object] = []

        def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
            @contextmanager
            def note() -> Any:
                self.seen.append(("run", task.id))
                yield

            return note()

        def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | None:
            self.seen.append(("check", dict(arguments)))
            return True

    notes = Notes()

    @app.task(on_doubt=notes)
    def send(order_id: int, *, to: str = "me") -> None: ...

    app.verify()
    arguments = send.handler.decode(b'{"order_id": 1}')
    with send.handler.running(TASK):
        send.handler.run(arguments)
    assert send.handler.on_doubt == "check"
    assert send.handler.check(TASK, arguments) is True
    assert notes.seen == [("run", 7), ("check", {"order_id": 1, "to": "me"})]


def test_no_time_limit_is_refused_where_it_cannot_work() -> None:
    app = App("shop", ttr="none")
    task = app.task(name="export")(lambda: None)
    assert task.handler.ttr_ms == 0
    with pytest.raises(InvalidTask, match="only for a handler"):
        task.options(ttr="none")
    with pytest.raises(InvalidHandler, match='not possible with kind="pulled"'):
        app.task(name="fetched", kind="pulled")(lambda: None)


@pytest.mark.parametrize(("default", "own"), [("ttr", "time_limit"), ("time_limit", "ttr")])
def test_a_time_limit_under_either_name_replaces_the_default(default: str, own: str) -> None:
    app = App("shop", **{default: 5})
    tasks = [app.task(name=str(limit), **{own: limit})(lambda: None) for limit in (None, "1m", "none")]
    assert [task.handler.ttr_ms for task in tasks] == [5000, 60_000, 0]


def test_the_two_names_of_an_option_mean_the_same_and_exclude_each_other() -> None:
    options = App("shop").task(name="export")(lambda: None).options
    old = options(ttr=7, delay=1, then="enqueue")._options
    assert options(time_limit=7, delay=1, when_due="enqueue")._options == old
    with pytest.raises(InvalidTask, match="then: is the older name of when_due"):
        options(delay=1, when_due="run", then="run")
    with pytest.raises(InvalidHandler, match="ttr: is the older name of time_limit"):
        App("shop", time_limit=1, ttr=1)
