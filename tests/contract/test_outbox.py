"""A task that is submitted in a transaction exists exactly if the transaction commits, however it is written."""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import re
import signal
import sqlite3
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import django
import django.conf
import django.db
import django.db.transaction
import psycopg
import psycopg2
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from oncekeeper import (
    App,
    Handle,
    InvalidHandler,
    InvalidTask,
    KeyConflict,
    ResultTimeout,
    SubmitFailed,
    UnknownTask,
    tables,
)
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.cli.program import run
from oncekeeper.django.database import DjangoDatabase
from oncekeeper.message.times import wall_ms
from oncekeeper.sql import outbox, row_client
from oncekeeper.sql.outbox_table import TABLE, OutboxTable
from tests.support.docs import DOCS
from tests.support.postgres import CommitProxy, not_as_guest, running_postgres

Ask = Callable[[Any], object]  # submits a task in a transaction
Way = Callable[[str, Ask, bool], None]


@pytest.fixture(scope="module")
def postgres() -> Iterator[str]:
    with running_postgres() as port:
        yield f"postgres@127.0.0.1:{port}/postgres"


def with_a_connection(place: str, ask: Ask, commits: bool) -> None:
    with sa.create_engine(place).connect() as connection:
        ask(connection)
        (connection.commit if commits else connection.rollback)()


def with_a_session(place: str, ask: Ask, commits: bool) -> None:
    with orm.Session(sa.create_engine(place)) as session:
        ask(session)
        (session.commit if commits else session.rollback)()


def with_an_async_session(place: str, ask: Ask, commits: bool) -> None:
    async def act() -> None:
        drivers = {"sqlite": "sqlite+aiosqlite", "postgresql+psycopg": "postgresql+asyncpg"}
        kind, _, rest = place.partition("://")
        engine = create_async_engine(f"{drivers[kind]}://{rest}")
        async with AsyncSession(engine) as session:
            ask(session)
            await (session.commit if commits else session.rollback)()
        await engine.dispose()

    asyncio.run(act())


def with_a_driver(module: Any, place: str, ask: Ask, commits: bool) -> None:
    kind, _, rest = place.partition("://")
    connection = (
        sqlite3.connect(rest.removeprefix("/"))
        if kind == "sqlite"
        else module.connect(f"postgresql://{rest}")
    )
    with contextlib.closing(connection):
        ask(connection)
        (connection.commit if commits else connection.rollback)()


def with_psycopg(place: str, ask: Ask, commits: bool) -> None:
    with_a_driver(psycopg, place, ask, commits)


def with_psycopg2(place: str, ask: Ask, commits: bool) -> None:
    with_a_driver(psycopg2, place, ask, commits)


def add_to_django(place: str, alias: str) -> None:
    kind, _, rest = place.partition("://")
    if kind == "sqlite":
        settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": rest.removeprefix("/")}
    else:
        found = sa.make_url(place)
        settings = {"ENGINE": "django.db.backends.postgresql", "NAME": found.database or ""}
        settings |= {"USER": found.username or "", "HOST": found.host or "", "PORT": str(found.port)}
    settings["TEST"] = {"NAME": settings["NAME"]}
    if not django.conf.settings.configured:
        django.conf.settings.configure()
        django.setup()
    django.db.connections.databases[alias] = django.db.connections.configure_settings({"default": settings})[
        "default"
    ]


def with_django(place: str, ask: Ask, commits: bool) -> None:
    add_to_django(place, "shop")
    connection = django.db.connections.create_connection("shop")
    django.db.connections["shop"] = connection
    with contextlib.closing(connection):
        with pytest.raises(InvalidTask, match=r"transaction\.atomic"):
            ask(connection)
        with contextlib.suppress(KeyError), django.db.transaction.atomic("shop"):
            ask(connection)
            if not commits:
                raise KeyError


WAYS = [with_a_connection, with_a_session, with_an_async_session, with_psycopg, with_psycopg2, with_django]


@pytest.mark.thinned(3)
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_a_task_exists_exactly_if_the_transaction_commits(
    database: str,
    way: Way,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    oncekeeper_cluster: InMemoryCluster,
) -> None:
    if database == "sqlite":
        place = f"sqlite:///{tmp_path}/shop.db"
    else:
        place = f"postgresql+psycopg://{request.getfixturevalue('postgres')}"
    ran = []
    app = App(f"shop_{way.__name__}", outbox=place)

    @app.task(on_doubt="rerun")
    def charge(order_id: int) -> int:
        ran.append(order_id)
        return order_id

    oncekeeper_cluster.use(app)
    oncekeeper_cluster.run()  # makes the table
    handles = []
    for order_id, commits in ((1, True), (2, False), (3, True)):
        way(
            place,
            lambda transaction, order=order_id: handles.append(charge.submit_in(transaction, order)),
            commits,
        )
    oncekeeper_cluster.run()
    assert sorted(ran) == [1, 3]
    assert [handles[0].result(), handles[2].result()] == [1, 3]
    with sa.create_engine(place).connect() as connection:
        assert (
            connection.execute(sa.text(f"SELECT count(*) FROM {TABLE} WHERE app = '{app.name}'")).scalar()
            == 0
        )


@pytest.fixture(params=["sqlalchemy", "django"])
def library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Runs a test with each implementation of UserDatabase, which moves and reads the rows."""

    def through_django(app: str, engine_outbox: Any, handlers: Any) -> OutboxTable:
        engine_outbox.prepare()  # in place of `migrate`
        url = engine_outbox.engine.url.render_as_string()
        add_to_django(url, alias=url)
        return OutboxTable(app, DjangoDatabase(url), handlers)

    if request.param == "django":
        monkeypatch.setattr(outbox, "OutboxTable", through_django)
    yield
    if request.param == "django":
        django.db.connections.close_all()


@pytest.fixture
def shop(tmp_path: Path, library: None) -> Any:
    app = App("shop", outbox=f"sqlite:///{tmp_path}/shop.db")

    @app.task(on_doubt="rerun")
    def charge(order_id: int) -> int:
        return order_id

    assert app.outbox is not None
    app.outbox.create()
    return charge


def test_a_row_that_was_moved_but_not_deleted_runs_once(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster
) -> None:
    oncekeeper_cluster.use(shop.app)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        handle = shop.submit_in(connection, 7)
        connection.commit()
        row = connection.execute(sa.text(f"SELECT * FROM {TABLE}")).one()._asdict()
        assert handle.result() == 7
        names = ", ".join(f'"{name}"' for name in row)
        values = ", ".join(f":{name}" for name in row)
        connection.execute(sa.text(f"INSERT INTO {TABLE} ({names}) VALUES ({values})"), row)
        connection.commit()
    oncekeeper_cluster.run_until_idle()
    assert oncekeeper_cluster.runs(handle) == 1


@pytest.mark.parametrize("key", [None, "order 7"])
def test_a_handle_waits_until_its_row_is_moved(
    shop: Any,
    tmp_path: Path,
    oncekeeper_cluster: InMemoryCluster,
    monkeypatch: pytest.MonkeyPatch,
    key: str | None,
) -> None:
    oncekeeper_cluster.use(shop.app)
    nodes_take = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: oncekeeper_cluster.run())
    monkeypatch.setattr(row_client, "time", nodes_take)
    acts = [Handle.status, Handle.why, lambda each: each.reschedule(delay="2h"), Handle.cancel]
    states = []
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        for number, act in enumerate(acts):
            handle = shop.options(delay="1h", key=key and f"{key} {number}").submit_in(connection, 7)
            connection.commit()
            act(handle)
            states.append(handle.status())
        never = shop.submit_in(connection, 8)
        connection.rollback()
    assert states == ["delayed", "delayed", "delayed", "cancelled"]
    with pytest.raises(UnknownTask):
        never.status()


@pytest.mark.parametrize("key", [None, "order 7"])
def test_a_task_has_a_status_while_its_row_waits(
    shop: Any,
    tmp_path: Path,
    oncekeeper_cluster: InMemoryCluster,
    monkeypatch: pytest.MonkeyPatch,
    key: str | None,
) -> None:
    monkeypatch.setattr(oncekeeper_cluster, "_take_outbox", lambda app: 0)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").begin() as connection:
        handle = shop.options(key=key, priority=3).submit_in(connection, 7)
    assert (handle.status(), handle.info().arguments) == ("waiting", {"order_id": 7})
    with pytest.raises(ResultTimeout, match=r"^task \S+ is still in the outbox"):
        handle.result(0)
    with pytest.raises(UnknownTask, match="still in the outbox"):  # as in earlier releases
        asyncio.run(handle.result_async(0))


def test_the_handle_of_a_refused_row_does_not_cancel_the_task_that_has_its_key(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster
) -> None:
    first = shop.options(delay="1h", key="order").submit(7)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").begin() as connection:
        second = shop.options(key="order").submit_in(connection, 8)
    oncekeeper_cluster.run()
    with pytest.raises(KeyConflict):
        second.cancel()
    assert first.status() == "delayed"


@pytest.mark.parametrize("commits", [False, True])
def test_a_prepared_transaction_decides_about_its_task_when_it_ends(
    postgres: str, oncekeeper_cluster: InMemoryCluster, commits: bool
) -> None:
    engine = sa.create_engine(f"postgresql+psycopg://{postgres}")
    app = App("two_phases", outbox=engine)
    ran = []

    @app.task(on_doubt="rerun")
    def charge(order_id: int) -> None:
        ran.append(order_id)

    oncekeeper_cluster.use(app)
    oncekeeper_cluster.run()  # makes the table
    with orm.Session(engine, twophase=True) as session:
        charge.submit_in(session, 7)
        session.prepare()
        oncekeeper_cluster.run_until_idle()
        assert ran == []
        (session.commit if commits else session.rollback)()
    oncekeeper_cluster.run_until_idle()
    engine.dispose()
    assert ran == [7] * commits


def test_a_chain_in_a_transaction_runs_in_its_order(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster
) -> None:
    ran = []

    @shop.app.task  # type: ignore[untyped-decorator]
    def note(step: int) -> None:
        ran.append(step)

    oncekeeper_cluster.use(shop.app)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        first = note.options(delay="1m").submit_in(connection, 1)
        second = note.options(after=first).submit_in(connection, 2)
        note.options(after=[first, second], if_fails="run").submit_in(connection, 3)
        note.options(after=second, if_fails="cancel").submit_in(connection, 4)
        connection.rollback()
        oncekeeper_cluster.run_until_idle()
        assert ran == []
        first = note.options(delay="1m").submit_in(connection, 1)
        second = note.options(after=first, if_fails="cancel").submit_in(connection, 2)
        third = note.options(after=[first, second], if_fails="run").submit_in(connection, 3)
        connection.commit()
    oncekeeper_cluster.run()
    oncekeeper_cluster.cancel(first)
    oncekeeper_cluster.run_until_idle()
    assert (ran, oncekeeper_cluster.status(second), oncekeeper_cluster.status(third)) == (
        [3],
        "cancelled",
        "executed",
    )


def test_a_program_without_a_cluster_can_submit_a_chain(
    shop: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ONCEKEEPER_CLUSTER", raising=False)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        first = shop.submit_in(connection, 1)
        shop.options(after=first).submit_in(connection, 2)
        connection.commit()
    assert shop.app.outbox.move(client := Stored()) == 2
    assert client.bodies == [b'{"order_id":1}', b'{"order_id":2}']


def test_a_program_without_a_cluster_can_give_every_option(
    shop: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    elsewhere: Handle[Any] = Handle(SimpleNamespace(cluster=SimpleNamespace(cluster_id="ours")), 1)  # type: ignore[arg-type]
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    with monkeypatch.context() as patch, sa.create_engine(f"sqlite:///{tmp_path}/shop.db").begin() as work:
        patch.chdir(tmp_path)
        patch.delenv("ONCEKEEPER_CLUSTER", raising=False)
        before_ms = wall_ms()
        shop.options(delay="1h", then="enqueue", key="a", queue="slow", ttr=5).submit_in(work, 1)
        shop.options(due=tomorrow, after=[shop.app.handle("2"), elsewhere], if_fails="run").submit_in(work, 2)
        after_ms = wall_ms()
    shop.app.outbox.move(client := Stored())
    first, second = client.options
    assert before_ms <= first["due_ms"] - 3_600_000 <= after_ms
    assert [first[name] for name in ("then", "keys", "queue", "ttr_ms")] == ["enqueue", ["a"], "slow", 5000]
    assert second["due_ms"] == pytest.approx(tomorrow.timestamp() * 1000, abs=1)
    assert (list(second["after"]), second["if_fails"]) == ([2, 1], "run")


def test_a_task_expires_while_its_row_waits(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    letter = shop.app.task(name="print", expires=3)(print_letter)
    oncekeeper_cluster.use(shop.app)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    handles = []
    with monkeypatch.context() as patch:
        patch.setattr(shop.app.outbox, "move", lambda client: 0)  # the cluster is down
        for text, wait_s in (("old", 3), ("new", 2)):
            with engine.begin() as work:
                handles.append(letter.submit_in(work, text))
            oncekeeper_cluster.advance(wait_s)
    oncekeeper_cluster.run_until_idle()
    assert [oncekeeper_cluster.status(each) for each in handles] == ["cancelled", "executed"]


def test_the_first_row_of_a_key_decides_its_options(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster
) -> None:
    @shop.app.task  # type: ignore[untyped-decorator]
    def tag(names: set[str]) -> None: ...

    oncekeeper_cluster.use(shop.app)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        other = tag.submit_in(connection, {"c"})
        first = tag.options(key="a", delay="1d").submit_in(connection, {"x", "y"})
        tag.options(key="a").submit_in(connection, {"x", "y"})
        for number, body in ((2, '{"names":["x","y"]}'), (3, '{"names":["y","x"]}')):
            connection.exec_driver_sql(f"UPDATE {TABLE} SET body = ? WHERE number = ?", (body, number))
        connection.commit()
        oncekeeper_cluster.advance("23h")
        assert [oncekeeper_cluster.runs(each) for each in (other, first)] == [1, 0]
        assert connection.exec_driver_sql(f"SELECT count(*) FROM {TABLE}").scalar() == 0
    oncekeeper_cluster.advance("2h")
    assert oncekeeper_cluster.runs(first) == 1


def test_the_first_row_of_a_key_decides_while_another_node_moves_it(postgres: str, library: None) -> None:
    place = f"postgresql+psycopg://{postgres}"
    app = App("racing", outbox=place)
    letter = app.task(name="print")(print_letter)
    table = app.outbox
    assert table is not None
    table.create()

    def submit(**options: Any) -> None:
        with sa.create_engine(place).begin() as work:
            letter.options(key="a", **options).submit_in(work, "hello")

    quick: Any = Stored()
    # In a thread, because Django has one connection for each.
    other = threading.Thread(target=lambda: table.move(quick))
    slow: Any = Stored(lambda: (submit(), other.start(), other.join()))
    submit(ttr=7)
    table.move(slow)
    assert [each["ttr_ms"] for each in quick.options] == [7000, 0]


def test_a_worker_that_is_suspended_while_it_moves_rows_keeps_them_only_for_a_while(
    postgres: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = f"postgresql+psycopg://{postgres}"
    app = App("suspended", outbox=place)
    letter = app.task(name="print")(print_letter)
    table = app.outbox
    assert table is not None
    table.create()
    with sa.create_engine(place).begin() as work:
        letter.submit_in(work, "hello")
    other: Any = Stored()

    def sleep() -> None:
        monkeypatch.undo()
        eventually("another worker gets the row", lambda: table.move(other) == 1)

    monkeypatch.setattr("oncekeeper.sql.outbox_table.SILENT_S", 1.0)
    suspended: Any = Stored(sleep)
    with pytest.raises(sa.exc.DBAPIError):
        table.move(suspended)
    assert (len(other.options), table.move(other)) == (1, 0)


@pytest.mark.thinned(3)
@pytest.mark.parametrize(
    ("change", "field"),
    [
        ("""body = '{"order_id":'""", "body"),
        ("""body = '{"order_id":2},{"order_id":2}'""", "body"),
        (f"""body = '{{"order_id":{"[" * 992}{"]" * 992}}}'""", "body"),
        ("app = 'shop+after'", "after"),
        ("""app = 'shop+after', body = '{"per":"?","after":[],"if_fails":"","body":{}}'""", "per"),
        ("""app = 'shop+after', body = '{"after":["x"],"if_fails":"","body":{}}'""", "after"),
        ("due_ms = -1", "due_ms"),
        ("due_ms = 1 << 60", "due_ms"),
        ("ttr_ms = 'long'", "ttr_ms"),
        ("\"then\" = 'later'", "then"),
        ("traceparent = 'x'", "traceparent"),
    ],
    ids=range(11),
)
def test_a_wrong_row_is_refused_alone(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster, change: str, field: str
) -> None:
    oncekeeper_cluster.use(shop.app)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        first, _, last = (shop.submit_in(connection, order) for order in (1, 2, 3))
        connection.exec_driver_sql(f"UPDATE {TABLE} SET {change} WHERE number = 2")
        connection.commit()
        assert (first.result(), last.result()) == (1, 3)
        assert (
            connection.exec_driver_sql(f"SELECT refused FROM {TABLE}").scalar_one().startswith(f"{field}: ")
        )


def test_a_large_row_that_an_older_release_has_refused_is_moved(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster
) -> None:
    oncekeeper_cluster.use(shop.app)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        handle = shop.submit_in(connection, 7)
        said = "body: has 300000 bytes, the most is 262144: pass a reference instead"
        connection.exec_driver_sql(f"UPDATE {TABLE} SET refused = ?", (said,))
        connection.commit()
        assert handle.result() == 7
        assert connection.exec_driver_sql(f"SELECT count(*) FROM {TABLE}").scalar_one() == 0


def test_nothing_is_lost_while_the_cluster_does_not_answer(shop: Any, tmp_path: Path) -> None:
    class Away:
        def store(self, *_: object, **__: object) -> None:
            raise OSError("no route")

    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        shop.submit_in(connection, 7)  # needs no cluster
        connection.commit()
        with pytest.raises(OSError, match="no route"):
            shop.app.outbox.move(Away())
        assert connection.execute(sa.text(f"SELECT count(*) FROM {TABLE}")).scalar() == 1


def test_a_task_that_cannot_be_submitted_is_kept_with_the_reason_and_stops_no_other(
    shop: Any, tmp_path: Path, oncekeeper_cluster: InMemoryCluster
) -> None:
    oncekeeper_cluster.use(shop.app)
    first = shop.options(key="order").submit(1)
    with sa.create_engine(f"sqlite:///{tmp_path}/shop.db").connect() as connection:
        shop.options(key="order").submit_in(connection, 2)  # the same key, and another order
        good = shop.submit_in(connection, 3)
        connection.commit()
        assert (first.result(), good.result()) == (1, 3)
        refused = connection.execute(sa.text(f"SELECT body, refused FROM {TABLE}")).one()
        assert (refused.body, "order" in refused.refused) == ('{"order_id":2}', True)


def test_what_is_no_transaction_is_refused(shop: Any, tmp_path: Path) -> None:
    place = tmp_path / "shop.db"
    with contextlib.closing(sqlite3.connect(place, isolation_level=None)) as connection:
        with pytest.raises(InvalidTask, match="transaction: has not begun"):
            shop.submit_in(connection, 1)
        connection.execute("BEGIN")
        shop.submit_in(connection, 1)
    engine = sa.create_engine(f"sqlite:///{place}", isolation_level="AUTOCOMMIT")
    with engine.connect() as connection, pytest.raises(InvalidTask, match="AUTOCOMMIT"):
        shop.submit_in(connection, 1)
    with orm.Session(engine) as session:
        shop.submit_in(session, 1)
        with pytest.raises(InvalidTask, match="AUTOCOMMIT"):
            session.commit()
    for other, name in ((5, "int"), (set(), "set")):  # a set has add(), as a Session has
        with pytest.raises(InvalidTask, match=f"not {name}"):
            shop.submit_in(other, 1)
    with pytest.raises(InvalidTask, match="order_id"):
        shop.submit_in(engine, "one")


async def test_a_connection_of_an_asynchronous_driver_is_refused(shop: Any, postgres: str) -> None:
    async with await psycopg.AsyncConnection.connect(f"postgresql://{postgres}") as connection:
        with pytest.raises(InvalidTask, match="asynchronous driver"):
            shop.submit_in(connection, 1)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_tasks_are_moved_again_after_the_database_has_closed_all_connections(
    postgres: str, library: None, driver: str
) -> None:
    place = f"postgresql+{driver}://{postgres}"
    app = App(f"shop_{uuid.uuid4().hex}", outbox=place)
    outbox = app.outbox
    assert outbox is not None

    @app.task(on_doubt="rerun")
    def charge(order_id: int) -> None: ...

    moved: queue.Queue[bytes] = queue.Queue()

    class Client:
        def store(self, handler: str, bodies: list[bytes], **_: object) -> None:
            moved.put(bodies[-1])
            if bodies[-1] == b'{"order_id":2}':
                raise SystemExit  # ends the thread

    outbox.create()

    def serve() -> None:
        with contextlib.suppress(SystemExit):
            outbox.serve(Client())  # type: ignore[arg-type]

    mover = threading.Thread(target=serve, daemon=True)
    mover.start()
    others = "pid <> pg_backend_pid() AND backend_type = 'client backend'"
    with sa.create_engine(place).connect() as connection:
        charge.submit_in(connection, 1)
        connection.commit()
        assert moved.get(timeout=60) == b'{"order_id":1}'
        connection.execute(sa.text(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}"))
        charge.submit_in(connection, 2)
        connection.commit()
    mover.join(60)
    assert b'{"order_id":2}' in moved.queue


def test_an_application_without_an_outbox_says_what_is_missing() -> None:
    app = App("shop")
    with pytest.raises(InvalidHandler, match=r'App\("shop", outbox=engine\)'):
        app.task(name="f")(lambda: None).submit_in(None)
    engine = SimpleNamespace(sync_engine=SimpleNamespace(dialect=SimpleNamespace(name="mssql")))
    with pytest.raises(InvalidHandler, match="submit_in knows postgresql and sqlite, and not mssql"):
        App("shop", outbox=engine)  # type: ignore[arg-type]


def test_the_table_of_the_page_is_the_one_that_nodes_create(postgres: str) -> None:
    app = App("shop", outbox=f"postgresql+psycopg://{postgres}")
    assert app.outbox is not None
    app.outbox.create()
    statement = re.search(r"```sql\n(.*?)```", (DOCS / "reference/outbox.md").read_text("utf-8"), re.S)
    assert statement is not None
    with sa.create_engine(f"postgresql+psycopg://{postgres}").connect() as connection:
        created = sa.inspect(connection).get_columns(TABLE)
        connection.execute(sa.text(f"DROP TABLE {TABLE}"))
        connection.execute(sa.text(statement[1]))
        written = sa.inspect(connection).get_columns(TABLE)
    assert [(each["name"], str(each["type"]), each["nullable"]) for each in written] == [
        (each["name"], str(each["type"]), each["nullable"]) for each in created
    ]


def test_a_savepoint_that_is_rolled_back_takes_its_tasks_with_it(shop: Any, tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    with orm.Session(engine) as session, session.begin():
        shop.submit_in(session, 1)
        with contextlib.suppress(KeyError), session.begin_nested():
            shop.submit_in(session, 2)
            shop.submit_in(session.connection(), 3)
            raise KeyError
        with session.begin_nested():
            shop.submit_in(session, 4)
    client = Stored()
    assert shop.app.outbox.move(client) == 2
    assert client.bodies == [b'{"order_id":1}', b'{"order_id":4}']


# --- the database ---------------------------------------------------------------------------------------------


class Stored:
    """A client that notes what it is asked to store, and calls ``meanwhile`` before."""

    def __init__(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        self.bodies: list[bytes] = []
        self.options: list[dict[str, Any]] = []
        self.meanwhile = meanwhile

    def store(self, handler: str, bodies: list[bytes], **options: Any) -> None:
        self.meanwhile()
        self.options.append(options)
        self.bodies += bodies


def test_while_the_cluster_stores_tasks_the_application_can_write_to_sqlite(
    shop: Any, tmp_path: Path
) -> None:
    place = tmp_path / "shop.db"

    def replace_the_row() -> None:
        with contextlib.closing(sqlite3.connect(place, timeout=0)) as connection:
            connection.execute(f"DELETE FROM {TABLE}")  # as another node does it, or a person
            shop.submit_in(connection, 2)
            connection.commit()
        assert shop.app.outbox.move(Stored()) == 0, "another node leaves the rows to this one"

    with contextlib.closing(sqlite3.connect(place)) as connection:
        shop.submit_in(connection, 1)
        connection.commit()
    client = Stored(replace_the_row)
    assert shop.app.outbox.move(client) == 1
    client.meanwhile = lambda: None
    assert shop.app.outbox.move(client) == 1, "the new row has the number of the old one, and is not lost"
    assert client.bodies == [b'{"order_id":1}', b'{"order_id":2}']


def test_rows_are_moved_again_after_any_error(
    shop: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(outbox, "AGAIN_S", 0.05)

    class Ended(BaseException):
        pass

    errors: list[BaseException] = [ValueError("filedescriptor out of range in select()"), Ended()]

    def fail() -> None:
        raise errors.pop(0)

    with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        shop.submit_in(connection, 1)
        connection.commit()
    with pytest.raises(Ended):
        shop.app.outbox.serve(Stored(fail))
    assert "tasks wait in the outbox: filedescriptor out of range" in caplog.text


def test_a_program_may_change_its_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    engine = sa.create_engine("sqlite:///shop.db")
    app = App("shop", outbox=engine)
    task = app.task(name="print", on_doubt="rerun")(print_letter)
    assert app.outbox is not None
    app.outbox.create()
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    for place in (engine, sa.create_engine(f"sqlite:///{tmp_path}/shop.db")):
        with place.begin() as transaction:
            task.submit_in(transaction, "a")
    assert app.outbox.move(Stored()) == 2  # type: ignore[arg-type]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["elsewhere", "shop.db", "shop.db-outbox"]


def test_a_process_that_a_handler_forks_does_not_keep_the_rows_from_the_nodes(
    shop: Any, tmp_path: Path
) -> None:
    children = []

    def fork() -> None:
        if not (child := os.fork()):
            signal.pause()  # a helper that lives on
        children.append(child)

    try:
        for order_id in (1, 2):
            with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
                shop.submit_in(connection, order_id)
                connection.commit()
            assert shop.app.outbox.move(Stored(fork)) == 1
    finally:
        for child in children:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_rows_with_large_bodies_are_moved_a_few_at_a_time(
    database: str, library: None, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    place = f"sqlite:///{tmp_path}/shop.db"
    if database == "postgresql":
        place = f"postgresql+psycopg://{request.getfixturevalue('postgres')}"
    app = App("large", outbox=place)
    task = app.task(name="print", on_doubt="rerun")(print_letter)
    assert app.outbox is not None
    app.outbox.create()
    with sa.create_engine(place).begin() as transaction:
        for _ in range(40):
            task.submit_in(transaction, "x" * 250_000)
    client = Stored()
    counts = []
    while count := app.outbox.move(client):  # type: ignore[arg-type]
        counts.append(count)
    assert counts == [34, 6]


def print_letter(text: str) -> None: ...


@pytest.mark.parametrize("way", [with_a_connection, with_a_session], ids=lambda way: way.__name__)
def test_a_task_gets_into_the_table_that_the_nodes_know_or_nowhere(
    shop: Any, tmp_path: Path, way: Way
) -> None:
    other = f"sqlite:///{tmp_path}/other.db"
    App("shop", outbox=other).outbox.create()  # type: ignore[union-attr]
    with pytest.raises(InvalidTask, match=r"other\.db, but the nodes look into .*shop\.db"):
        way(other, lambda transaction: shop.submit_in(transaction, 1), True)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    tenant = engine.execution_options(schema_translate_map={None: "tenant"})
    with orm.Session(tenant) as session, session.begin():
        shop.submit_in(session, 1)
        shop.submit_in(session.connection(), 2)
    client = Stored()
    assert shop.app.outbox.move(client) == 2


@not_as_guest
@pytest.mark.parametrize(
    ("way", "nodes_driver"),
    [
        (with_a_connection, "psycopg"),
        (with_a_session, "psycopg2"),
        (with_an_async_session, "psycopg"),
        (with_an_async_session, "asyncpg"),
    ],
)
def test_another_address_of_the_same_database_is_no_other_database(
    postgres: str, way: Way, nodes_driver: str
) -> None:
    server_port = int(postgres.partition(":")[2].partition("/")[0])
    with sa.create_engine(f"postgresql+psycopg://{postgres}", isolation_level="AUTOCOMMIT").connect() as each:
        if not each.execute(sa.text("SELECT 1 FROM pg_database WHERE datname = 'other'")).all():
            each.execute(sa.text("CREATE DATABASE other"))
    with CommitProxy(server_port) as proxy:
        app = App("addresses", outbox=f"postgresql+{nodes_driver}://{postgres}")
        charge = app.task(name="charge", on_doubt="rerun")(print_letter)
        App("addresses", outbox=f"postgresql+psycopg://{postgres}").outbox.create()  # type: ignore[union-attr]
        elsewhere = f"postgresql+psycopg://postgres@127.0.0.1:{proxy.port}"
        way(f"{elsewhere}/postgres", lambda transaction: charge.submit_in(transaction, "a"), True)
        with pytest.raises(InvalidTask, match="/other, but the nodes look into "):
            way(f"{elsewhere}/other", lambda transaction: charge.submit_in(transaction, "b"), True)
        proxy.shutdown()
    with sa.create_engine(f"postgresql+psycopg://{postgres}").begin() as connection:
        found = connection.execute(sa.text(f"DELETE FROM {TABLE} WHERE app = 'addresses' RETURNING body"))
        assert found.scalars().all() == ['{"text":"a"}']


@pytest.mark.parametrize(
    ("key", "rule"), [("a\0b", "must have no NUL character"), ("a\ud800", "holds a surrogate")]
)
def test_a_key_that_a_database_cannot_store_is_refused(shop: Any, key: str, rule: str) -> None:
    with pytest.raises(InvalidTask, match=f"key: {rule}"):
        shop.options(key=key).submit_in(sqlite3.connect(":memory:"), 1)


def test_a_driver_that_commits_each_statement_is_refused_unless_a_transaction_has_begun(
    shop: Any, postgres: str
) -> None:
    place = f"postgresql+psycopg://{postgres}"
    charge = App("auto", outbox=place).task(name="charge", on_doubt="rerun")(print_letter)
    charge.app.outbox.create()  # type: ignore[union-attr]
    engine = sa.create_engine(place, connect_args={"autocommit": True})
    with engine.connect() as connection, pytest.raises(InvalidTask, match="AUTOCOMMIT"):
        charge.submit_in(connection, "a")
    with psycopg.connect(f"postgresql://{postgres}", autocommit=True) as driver:
        with pytest.raises(InvalidTask, match="autocommit is on"):
            charge.submit_in(driver, "a")
        with driver.transaction():
            charge.submit_in(driver, "b")
    client = Stored()
    assert charge.app.outbox.move(client) == 1  # type: ignore[union-attr, arg-type]
    assert client.bodies == [b'{"text":"b"}']


# --- the order of each value ----------------------------------------------------------------------------------


def accounts(place: str) -> tuple[Any, Any]:
    app = App(f"accounts{uuid.uuid4().hex}", outbox=place)

    @app.task(per="account", ordered=True)
    def deposit(account: int, number: int) -> None: ...

    @app.task(per="account", ordered=True)
    def withdraw(account: int, number: int) -> None: ...

    assert app.outbox is not None
    app.outbox.create()
    return deposit, withdraw


def test_rows_of_one_value_keep_their_order_and_others_share_their_writes(tmp_path: Path) -> None:
    deposit, withdraw = accounts(f"sqlite:///{tmp_path}/shop.db")
    calls = [(deposit, 1), (withdraw, 1), (deposit, 2), (deposit, 1), (withdraw, 3), (withdraw, 2)]
    with deposit.app.outbox.engine.begin() as connection:
        for number, (task, account) in enumerate(calls):
            task.submit_in(connection, account, number)
    deposit.app.outbox.move(client := Stored())
    assert [int(body[-2:-1]) for body in client.bodies] == [0, 2, 1, 4, 5, 3]
    assert [options["per"] for options in client.options] == [deposit.handler.per] * 3


@pytest.mark.parametrize("knows_the_handler", [True, False])
def test_no_worker_moves_later_rows_of_an_order_while_another_has_earlier_ones(
    postgres: str, library: None, knows_the_handler: bool
) -> None:
    deposit, _ = accounts(place := f"postgresql+psycopg://{postgres}")
    moves = (deposit.app if knows_the_handler else App(deposit.app.name, outbox=place)).outbox
    second = Stored()
    engine = sa.create_engine(place, poolclass=sa.NullPool)

    def commit(number: int) -> None:
        with engine.begin() as connection:
            deposit.submit_in(connection, 1, number)

    def be_overtaken_and_fail() -> None:
        commit(2)
        with ThreadPoolExecutor() as other:  # Django has one connection for each thread
            assert other.submit(moves.move, second).result() == 0
        raise OSError("no route")

    commit(1)
    with pytest.raises(OSError, match="no route"):
        moves.move(Stored(be_overtaken_and_fail))
    assert moves.move(second) == 2
    assert second.bodies == [b'{"account":1,"number":%d}' % number for number in (1, 2)]
    assert {options["per"] for options in second.options} == {deposit.handler.per}
    moves.engine.dispose()


@pytest.mark.parametrize("lock", ["SELECT FROM {} FOR UPDATE", "UPDATE {} SET ttr_ms = ttr_ms"])
def test_no_later_row_of_an_order_passes_one_that_somebody_has_locked(
    postgres: str, library: None, lock: str
) -> None:
    deposit, _ = accounts(place := f"postgresql+psycopg://{postgres}")
    engine = sa.create_engine(place, poolclass=sa.NullPool)
    stored = Stored()

    def commit(number: int) -> None:
        with engine.begin() as connection:
            deposit.submit_in(connection, 1, number)

    commit(1)
    with engine.begin() as administrator:
        administrator.execute(sa.text(lock.format("oncekeeper_outbox")))
        commit(2)
        with pytest.raises(Exception, match="could not obtain lock on row"):
            deposit.app.outbox.move(stored)
    assert deposit.app.outbox.move(stored) == 2
    assert stored.bodies == [b'{"account":1,"number":%d}' % number for number in (1, 2)]
    deposit.app.outbox.engine.dispose()


def test_a_worker_that_gives_way_to_another_does_not_call_its_trouble_over(
    postgres: str, library: None
) -> None:
    deposit, _ = accounts(f"postgresql+psycopg://{postgres}")
    outbox = deposit.app.outbox
    (table,) = outbox._tables
    table.trouble = "a row is locked"
    troubles = []

    def take_turn() -> None:
        with ThreadPoolExecutor() as other:  # Django has one connection for each thread
            other.submit(outbox._turn, table, Stored(), {table}).result()
        troubles.append(table.trouble)

    with outbox.engine.begin() as connection:
        deposit.submit_in(connection, 1, 1)
    outbox.move(Stored(take_turn))
    take_turn()
    assert troubles == ["a row is locked", ""]
    outbox.engine.dispose()


def test_a_worker_that_lacks_the_handler_stores_a_locked_row_of_an_order_first(
    postgres: str, library: None
) -> None:
    deposit, _ = accounts(place := f"postgresql+psycopg://{postgres}")
    moves = App(deposit.app.name, outbox=place).outbox
    engine = sa.create_engine(place, poolclass=sa.NullPool)
    stored = Stored()
    with engine.begin() as connection:
        deposit.submit_in(connection, 1, 1)
    with engine.begin() as administrator:
        administrator.execute(sa.text("SELECT FROM oncekeeper_outbox FOR UPDATE"))
        with engine.begin() as connection:
            deposit.submit_in(connection, 1, 2)
        assert moves.move(stored) == 1
    assert moves.move(stored) == 1
    assert stored.bodies == [b'{"account":1,"number":%d}' % number for number in (1, 2, 1)]
    moves.engine.dispose()


def without_a_table(place: str) -> None:
    engine = sa.create_engine(place)
    tables.outbox(sa.MetaData()).drop(engine, checkfirst=True)
    engine.dispose()


@pytest.mark.thinned(3)
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_a_missing_table_is_named_with_its_command_and_a_test_gets_one(
    way: Way, database: str, postgres: str, tmp_path: Path
) -> None:
    place = f"sqlite:///{tmp_path}/shop.db" if database == "sqlite" else f"postgresql+psycopg://{postgres}"
    ran: list[int] = []

    @App("shop", outbox=place).task
    def charge(order_id: int) -> None:
        ran.append(order_id)

    without_a_table(place)
    with pytest.raises(
        SubmitFailed, match=r"oncekeeper_outbox is missing: .* `oncekeeper tables MODULE:APP`"
    ):
        way(place, lambda transaction: charge.submit_in(transaction, 1), True)
    with InMemoryCluster() as cluster:
        for order_id in (2, 3):
            without_a_table(place)
            way(place, lambda transaction, order_id=order_id: charge.submit_in(transaction, order_id), True)
            cluster.run_until_idle()
    assert ran == [2, 3]


async def test_a_cluster_in_memory_takes_the_rows_of_an_async_engine(tmp_path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    ran = []

    @App("shop", outbox=engine).task
    def charge(order_id: int) -> None:
        ran.append(order_id)

    with InMemoryCluster() as cluster:
        async with AsyncSession(engine) as session, session.begin():
            charge.submit_in(session, 7)
        cluster.run_until_idle()
    await engine.dispose()
    assert ran == [7]


def test_the_command_creates_the_tables_that_the_metadata_has_and_trims_the_marks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    (tmp_path / "with_tables.py").write_text(
        f"from oncekeeper import App, checks\napp = App('shop', outbox={url!r})\n"
        f"@app.task(on_doubt=checks.sql({url!r}))\ndef charge() -> None: ...\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    assert [run(["tables", "with_tables:app", "--app-dir", str(tmp_path)]) for _ in range(2)] == [0, 0]
    assert sa.inspect(sa.create_engine(url)).get_table_names() == sorted(tables.metadata.tables)
    trim = ["tables", "with_tables:app", "--app-dir", str(tmp_path), "--trim"]
    with sa.create_engine(url, isolation_level="AUTOCOMMIT").connect() as db:
        db.exec_driver_sql(
            "INSERT INTO oncekeeper_effects VALUES ('c', '1', 5, '2001-01-01 00:00:00', false)"
        )
        count = sa.text("SELECT count(*) FROM oncekeeper_effects WHERE cluster = 'c'")
        assert [(run([*trim, age]), db.scalar(count)) for age in ("30d", "inf", "1e306", "-5", "31d")] == [
            *[(1, 1)] * 4,
            (0, 0),
        ]
