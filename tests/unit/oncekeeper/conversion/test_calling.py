"""How tasks call handlers, their decorators, their checks and their functions for delayed tasks."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any

import pytest

from oncekeeper import App, ApplicationError, InvalidHandler, InvalidTask, Task, checks
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.context import CurrentTask

Function = Callable[..., Any]
MISSING: Any = object()
TASK = CurrentTask(1, "shop.send", "default", 1, 1)


class Session:
    pass


class Missing:
    pass


DB = Session()
ABSENT = Missing()


@pytest.fixture
def app() -> App:
    return App("shop")


def arguments_of(task: Task[..., Any], *args: Any, **kwargs: Any) -> Any:
    signature = task.handler.signature
    return signature.decode(signature.encode(signature.bind(args, kwargs)))


def as_task(task: Task[..., Any], *args: Any, **kwargs: Any) -> Any:
    return task.handler.run(arguments_of(task, *args, **kwargs))


def with_db(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, db=DB, **kwargs)

    return wrapper


def with_db_first(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(DB, *args, **kwargs)

    return wrapper


def telling(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return list(args), kwargs, function(*args, **kwargs)

    return wrapper


# --- decorators -----------------------------------------------------------------------------------------------

served = App("served")


@served.task(on_doubt="rerun")
@telling
def bill(order: int, tenant: str = "") -> Any: ...


def test_a_decorator_sees_the_call_as_it_was_submitted(oncekeeper_cluster: InMemoryCluster) -> None:
    assert bill.submit(1, tenant="a").result() == [[1], {"tenant": "a"}, None]
    assert bill.options(key="k").submit(1, "a").result() == [[1, "a"], {}, None]
    assert bill.options(key="k").submit(order=1, tenant="a").was_new is False
    assert [each.result()[:2] for each in bill.submit_many([{"order": 1}, (1,)])] == [
        [[], {"order": 1}],
        [[1], {}],
    ]


def test_a_body_of_an_earlier_release_is_passed_by_position() -> None:
    assert bill.handler.run(bill.handler.decode(b'{"tenant":"a","order":1}')) == ([1, "a"], {}, None)


@pytest.mark.parametrize("decorator", [with_db, with_db_first])
def test_a_decorator_gives_what_has_no_json_form(app: App, decorator: Callable[[Function], Function]) -> None:
    @app.task
    @decorator
    def send(db: Session, order: int) -> Any:
        return db, order

    assert as_task(send, order=1) == send.handler.run(send.handler.decode(b'{"order":1}')) == (DB, 1)
    with pytest.raises(InvalidTask, match=r"only a decorator can give db: .*Session has no JSON form"):
        send.submit(db=DB, order=1)


def test_a_decorator_that_needs_positions_gets_them_also_if_submit_had_names(app: App) -> None:
    def first(function: Function) -> Function:
        return functools.wraps(function)(lambda *args, **kwargs: (args[0], function(*args, **kwargs)))

    def renaming(function: Function) -> Function:
        return functools.wraps(function)(lambda x, y: (x, function(x, y)))

    def no_names(function: Function) -> Function:
        return functools.wraps(function)(lambda *args: (1, function(*args)))

    def send(order: int, copies: int = 2) -> int:
        return order + copies

    for decorator in (first, renaming, no_names):
        assert as_task(app.task(name=decorator.__name__)(decorator(send)), order=1) == (1, 3)


# --- defaults -------------------------------------------------------------------------------------------------


def test_a_sentinel_and_a_lock_stay_the_same_objects(app: App) -> None:
    lock = threading.Lock()

    @app.task
    def update(
        email: str = MISSING, name: str | Missing = ABSENT, db: Session = DB, guard: Any = lock
    ) -> Any:
        return email, name, db, guard

    assert as_task(update) == as_task(update, MISSING, name=ABSENT, db=DB) == (MISSING, ABSENT, DB, lock)
    assert as_task(update, MISSING, "Ana") == (MISSING, "Ana", DB, lock)
    for other in (Session(), None):
        with pytest.raises(InvalidTask, match=r"update: db: .*Session has no JSON form"):
            update.submit(db=other)  # type: ignore[arg-type]


def test_a_decorated_handler_gets_a_fresh_default_too(app: App) -> None:
    @app.task
    @with_db
    def note(order: int, db: Any = None, seen: list[int] = []) -> list[int]:  # noqa: B006
        seen.append(order)
        return seen

    assert [as_task(note, 1), as_task(note, 2)] == [[1], [2]]


# --- checks and delayed tasks ---------------------------------------------------------------------------------


def swapped(subject: str, to: str, copies: int) -> bool:
    return (to, subject, copies) == ("ana", "hi", 1)


def renamed(address: str, title: str, copies: int) -> bool:
    return swapped(title, address, copies)


def by_name_only(*, copies: int, subject: str, to: str) -> bool:
    return swapped(subject, to, copies)


def some_and_stars(subject: str, *others: Any) -> bool:
    return (subject, others) == ("hi", ("ana", 1))


def stars(*args: Any, **kwargs: Any) -> bool:
    return (args, kwargs) == (("ana", "hi", 1), {})


@with_db
def decorated(subject: str, db: Session, to: str, copies: int) -> bool:
    return db is DB and swapped(subject, to, copies)


@pytest.mark.parametrize("other", [swapped, renamed, by_name_only, some_and_stars, stars, decorated])
@pytest.mark.parametrize("decorator", [telling, lambda function: function])
def test_a_check_and_a_delayed_function_get_each_argument_by_its_name(
    app: App, other: Function, decorator: Callable[[Function], Function]
) -> None:
    @app.task(on_doubt="check")
    @decorator
    def send(to: str, subject: str, copies: int = 1) -> None: ...

    send.check(other)
    send.delayed(other)
    app.verify()
    arguments = arguments_of(send, "ana", subject="hi")
    assert send.handler.check(TASK, arguments) is True
    assert send.handler.run(arguments, due_ms=5) is True


def test_a_check_whose_names_and_positions_disagree_is_refused(app: App) -> None:
    @app.task(on_doubt="check")
    def send(to: str, subject: str) -> None: ...

    send.check(lambda subject, address: True)  # type: ignore[arg-type]
    with pytest.raises(ApplicationError, match="'address' stands in the place of 'subject'"):
        app.verify()


def test_checks_get_star_arguments(app: App, tmp_path: Any) -> None:
    @app.task(on_doubt="check")
    def send(to: str, *parts: int, **headers: str) -> None: ...

    @app.task(on_doubt=checks.file(f"{tmp_path}/{{parts[0]}}-{{kind}}"))
    def write(*parts: int, **headers: str) -> None: ...

    send.check(lambda to, *rest, **more: (to, rest, more) == ("ana", (1, 2), {"kind": "a"}))
    (tmp_path / "1-a").touch()
    app.verify()
    assert send.handler.check(TASK, arguments_of(send, "ana", 1, 2, kind="a")) is True
    assert write.handler.check(TASK, arguments_of(write, 1, kind="a")) is True


def test_a_check_that_could_not_take_all_keywords_is_refused(app: App) -> None:
    @app.task(on_doubt="check")
    def send(to: str, **headers: str) -> None: ...

    send.check(lambda to: True)  # type: ignore[arg-type]
    with pytest.raises(ApplicationError, match=r"check must take the same arguments \(to, \*\*headers\)"):
        app.verify()


# --- what can be a handler ------------------------------------------------------------------------------------


class Mailer:
    def send(self, to: str) -> Any:
        return self, to

    async def __call__(self, to: str) -> None: ...


def test_a_method_is_refused_where_it_is_declared(app: App) -> None:
    with pytest.raises(InvalidHandler, match=r"Mailer\.send is a method, and a task has no object"):
        app.task(Mailer.send)
    with pytest.raises(InvalidHandler, match=r"app\.task takes a function, not 'mail'"):
        app.task("mail")  # type: ignore[call-overload]


def test_bound_methods_partials_and_objects_are_handlers(app: App) -> None:
    def collect(order: int, into: list[int], db: Session) -> None:
        into.append(order)

    mailer = Mailer()
    orders = list[int]()
    assert as_task(app.task(mailer.send), "ana") == (mailer, "ana")
    task = app.task(functools.partial(collect, into=orders, db=DB))
    as_task(task, 7)
    assert (task.name, orders) == ("shop.collect", [7])
    with pytest.raises(InvalidTask, match="order: expected int"):
        task.submit("7")
    with pytest.raises(InvalidHandler, match="has no name"):
        app.task(mailer)
    assert app.task(name="mail")(mailer).handler.is_async


async def test_a_second_decorator_gives_a_handler_one_more_name(app: App) -> None:
    @app.task(name="old", on_doubt="check")
    @app.task(on_doubt="check")
    async def new(order: int) -> int:
        return order

    new.check(lambda order: True)
    app.verify()
    old = app.handlers["shop.old"]
    assert (new.name, old.is_async, await old.run(old.decode(b'{"order":7}'))) == ("shop.new", True, 7)


def test_a_decorated_task_that_is_declared_again_submits_under_its_own_name(app: App) -> None:
    assert app.task(name="outer")(telling(bill)).name == "shop.outer"


def test_a_long_retry_delay_needs_no_maximum(app: App) -> None:
    handler = app.task(name="slow", retry_delay="10m")(lambda: None).handler
    assert (handler.retry_delay_ms, handler.retry_delay_ms_max) == (600_000, 600_000)


def test_a_hint_that_only_type_checkers_know_is_named(app: App) -> None:
    scope: dict[str, Any] = {}
    exec(compile("def send(order: Order): ...", "shop.py", "exec", dont_inherit=True), scope)
    app.task(scope["send"])
    with pytest.raises(ApplicationError, match=r"shop\.send: a type hint .*'Order'.*TYPE_CHECKING"):
        app.verify()
