"""Which of Celery's messages have the same value, and which rules are refused. No node runs."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery

from oncekeeper import ApplicationError, InvalidHandler
from oncekeeper.celery import application, bindings, clients
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.message import ReadyMessage
from oncekeeper.celery.values import value_options
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.first_use import open_log
from tests.support.docs import examples
from tests.unit.oncekeeper.test_celery_transport import stored

MISSING = object()


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    home: Path = tmp_path_factory.mktemp("celery")
    open_log(create(home / "data", nodes=1, app="shop:app", app_dir=home))
    yield (found := f"oncekeeper://{home}/data")
    clients.client_of(found).close()


@pytest.fixture
def app(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    with Celery(broker=url, backend="cache+memory://", set_as_current=False) as made:
        monkeypatch.setattr(bindings, "current_app", made)
        yield made


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[ReadyMessage]:
    found: list[ReadyMessage] = []
    monkeypatch.setattr(ReadyMessage, "to", lambda message, _: found.append(message))
    return found


def declare(app: Celery, function: Any, **options: Any) -> Any:
    return app.task(name=f"task-{uuid4()}", shared=False, **options)(function)


def values(task: Any, messages: list[ReadyMessage]) -> list[int]:
    """Numbers the different values of the messages, from 0 on."""
    keys = value_keys(parse_rule(value_options(task).rule), task.name, [each.body for each in messages])
    return [list(dict.fromkeys(keys)).index(key) for key in keys]


def post(entry, account="main office", *, note: Unresolvable = None):  # noqa: F821
    pass


def test_a_value_is_the_same_by_position_by_name_and_by_default(app: Celery, sent: list[ReadyMessage]):
    task = declare(app, post, per="account", ordered=True)
    account = uuid4()
    task.delay("a")
    task.delay("b", "main office")
    app.send_task(task.name, kwargs={"account": "main office", "entry": "c"})
    task.delay("main office", account)
    task.delay("d", account=str(account), note="e")
    assert values(task, sent) == [0, 0, 0, 1, 1]


def test_the_tasks_of_an_order_are_stored_with_their_rule_in_one_partition(app: Celery):
    def close(self, order, reason): ...

    app.conf.task_routes = {"task-*": {"queue": "books"}}
    posts = declare(app, post, per="account", ordered="books")
    closes = declare(app, close, bind=True, per="order.account", ordered="books", autoretry_for=(OSError,))
    for number in range(5):
        posts.delay(number, 7)
        closes.delay({"account": 7}, number)
    assert [(each.queue, each.per) for each in stored(app)] == [
        ("books", 'account ordered=books defaults={"account":"main\\u0020office"} call=,account;'),
        ("books", "order.account ordered=books call=order;"),
    ] * 5


def test_all_arguments_are_those_of_the_function_and_none_is_overlooked(
    app: Celery, sent: list[ReadyMessage]
):
    def index(name, /, depth=1, *more, since=MISSING, until=None, **others): ...

    task = declare(app, index, unique="waiting", ignore_result=True, typing=False)
    task.delay("a")
    task.apply_async(("a", 1), countdown=5, headers={"trace": 1})
    task.delay("a", depth=1, until=None)
    different = [((2,), {}), ((1, None), {}), ((), {"since": None}), ((), {"name": "b"}), ((), {"x": None})]
    for args, kwargs in different:
        task.apply_async(("a", *args), kwargs)
    assert values(task, sent) == [0, 0, 0, 1, 2, 3, 4, 5]


def test_no_call_is_merged_into_a_unique_one_that_may_expire(app: Celery, sent: list[ReadyMessage]):
    task = declare(app, post, unique="waiting", ignore_result=True)
    task.apply_async(["a"], expires=5)
    task.delay("a")
    task.delay("a")
    assert values(task, sent) == [0, 1, 1]


def test_a_message_is_not_merged_if_something_may_wait_for_it(app: Celery, sent: list[ReadyMessage]):
    task = declare(app, post, per="account", debounce=5, ignore_result=True)
    task.delay("a")
    app.send_task(task.name, ["a"], ignore_result=True)
    task.apply_async(["a"], ignore_result=False)
    task.apply_async(["a"], link=task.si("b"))
    task.apply_async(["a"], link_error=task.si("b"))
    task.apply_async(["a"], chord=task.si("b"))
    task.apply_async(["a"], countdown=31 * 86_400)
    (task.si("a") | task.si("b")).delay()
    assert values(task, sent) == [0, 0, 1, 2, 3, 4, 5, 6]


def test_a_message_that_cannot_obey_its_rule_is_refused(app: Celery, sent: list[ReadyMessage]):
    task = declare(app, post, per="account", ordered=True)
    with pytest.raises(NotSupported, match=r"to the queue 'mail'.*its queue is 'celery'"):
        task.apply_async(["a"], queue="mail")
    for args, options in (
        (["a"], {"serializer": "pickle"}),
        (["a"], {"compression": "zlib"}),
        ([math.nan], {}),
    ):
        with pytest.raises(NotSupported, match="use plain JSON"):
            task.apply_async(args, **options)
    assert sent == []


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"per": "args", "ordered": True}, "no parameter args: name one of entry, account, note"),
        ({"ordered": True}, "ordered needs per"),
        ({"unique": True}, "must be one of waiting, unfinished"),
        ({"unique": "waiting"}, "add ignore_result=True"),
        (
            {"per": "account", "debounce": 1, "rate_limit": 1, "ignore_result": True},
            "leave out per or the limits",
        ),
        ({"per": "account", "rate": "1/s", "rate_limit": "2/s"}, "limit the same"),
        ({"per": "account", "ordered": True, "serializer": "pickle"}, 'use serializer="json"'),
    ],
)
def test_a_wrong_rule_stops_senders_and_nodes(app: Celery, options: dict[str, Any], error: str):
    task = declare(app, post, **options)
    with pytest.raises(InvalidHandler, match=f"celery.{task.name}: .*{error}"):
        task.delay("a")
    with pytest.raises(ApplicationError, match=f"celery.{task.name}: .*{error}"):
        served(app)


def served(app: Celery) -> Any:
    with pytest.MonkeyPatch.context() as patch:  # other tests must not find this application
        patch.setattr(clients, "served", {})
        patch.setattr(app, "set_current", lambda: None)
        patch.setattr(app, "set_default", lambda: None)
        return application.app_of(app)


def test_with_per_the_rate_limit_holds_for_each_value(app: Celery):
    task = declare(app, post, per="entry", rate_limit="10/m")
    handler = served(app).handlers[f"celery.{task.name}"]
    assert (handler.per, handler.starts) == ("entry starts=1 window_ms=6000 call=entry;", 0)


@pytest.mark.parametrize(
    ("limit", "starts", "window_ms"),
    [("20/m", 1, 3000), ("7/h", 1, 514_286), (0.5, 1, 2000), ("100/m", 2, 1200), ("6000/m", 100, 1000)],
)
def test_a_rate_limit_spreads_the_starts(app: Celery, limit: object, starts: int, window_ms: int):
    task = declare(app, post, rate_limit=limit)
    handler = served(app).handlers[f"celery.{task.name}"]
    assert (handler.starts, handler.window_ms) == (starts, window_ms)


def test_each_task_that_celerys_registry_takes_gets_a_handler(app: Celery):
    class OnlyCalled(app.Task):
        name = "called"

        def __call__(self): ...

    class Partly(app.Task):
        name = "partly"
        run = partial(post, "entry")

    def annotated(order: Unknown, /, *more: int, id: object = MISSING, **rest: Unknown): ...  # noqa: F821

    async def coroutine(): ...

    def generator():
        yield

    tasks = [app.register_task(each()) for each in (OnlyCalled, Partly)]
    tasks += [declare(app, each) for each in (annotated, coroutine, generator)]
    tasks += [declare(app, post, time_limit=each) for each in (0, 0.0001, 10**9)]
    tasks += [declare(app, post, rate_limit=each) for each in ("", "0/s", "1000000/s", "0.01/h")]
    app.tasks["former.name"] = tasks[2]
    names = ["former.name", *(task.name for task in tasks)]
    assert {f"celery.{name}" for name in names} <= served(app).handlers.keys()


def test_a_firing_that_would_pass_by_the_rule_of_its_task_is_refused(app: Celery):
    task = declare(app, post, per="account", ordered=True)
    app.conf.beat_schedule = {"daily": {"task": task.name, "schedule": 60, "options": {"overlap": "skip"}}}
    with pytest.raises(ApplicationError, match="overlap does not go with a task that has per"):
        served(app)


def test_the_tasks_of_the_manual_get_their_rules(app: Celery):
    tasks = {"shared_task": partial(app.task, shared=False), "__name__": "bank"}
    exec(examples("start/from-celery.md", "python")[2], tasks)
    handlers = served(app).handlers
    assert [handlers[f"celery.bank.{name}"].per for name in ("post", "reindex")] == [
        "account_id ordered=account_id call=account_id;",
        "* unique=waiting call=document_id;",
    ]
