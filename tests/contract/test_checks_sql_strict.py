"""A write of a handler with checks.sql gets its mark, is refused, or leaves the task to a person."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Iterator
from concurrent.futures import wait
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from oncekeeper import App, CurrentTask, InvalidTask, checks, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.context import Phase, attempt_of
from oncekeeper.errors import OncekeeperError
from oncekeeper.sql import statements
from oncekeeper.sql.mark_store import MarkStore
from oncekeeper.sql.writers import our_own
from tests.support.postgres import running_postgres
from tests.support.unmarked_writes import INSERT, WAYS, Shop, Way, in_a_new_thread, write

NIGHTLY = pytest.mark.nightly
ON_POSTGRES = [pytest.param(each, marks=NIGHTLY) for each in ("psycopg", "psycopg2")]
everywhere = pytest.mark.parametrize("url", ["sqlite", *ON_POSTGRES], indirect=True)
each_way = pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
strict_or_not = pytest.mark.parametrize("strict", [True, False], ids=["strict", "lax"])


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_postgres() as found:
        yield found


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.delenv("ONCEKEEPER_CLUSTER", raising=False)
    if (driver := getattr(request, "param", "sqlite")) == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    found = f"postgresql+{driver}://postgres@127.0.0.1:{request.getfixturevalue('port')}/postgres"
    write(sa.create_engine(found, poolclass=sa.NullPool), "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return found


@pytest.fixture
def shop(url: str, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(sa.create_engine(url), f"sqlite:///{tmp_path}/other.db")
    yield shop
    shop.close()


def outcome(
    engine: Any, work: Any, strict: bool = True, then: str = "returns", **options: Any
) -> tuple[str, str]:
    """Runs one task, whose first attempt ``then`` "returns", "raises" or "dies". Returns its state and story."""
    app = App("shop", strict=strict, retry_delay=0)

    def after() -> None:
        if then == "raises" and current_task().attempt == 1:
            raise KeyError("paymnet_id")

    def charge() -> None:
        work()
        after()

    async def charge_async() -> None:
        await work()
        after()

    task = app.task(on_doubt=checks.sql(engine), **options)(
        charge_async if inspect.iscoroutinefunction(work) else charge
    )
    with InMemoryCluster() as cluster:
        cluster.use(app)
        if then == "dies":
            cluster.crash(task, "after()")
        handle = task.submit()
        cluster.advance("1m")
        return cluster.status(handle), " ".join(cluster.why(handle))


@pytest.mark.thinned(3)
@everywhere
@each_way
@pytest.mark.parametrize("then", ["dies", "raises"])
def test_a_strict_handler_never_writes_twice(shop: Shop, way: Way, then: str) -> None:
    state, _ = outcome(shop.engine, lambda: way(shop), then=then)
    assert (state, shop.rows()) == (WAYS[way][0], int(state != "dead"))


@pytest.mark.thinned(3)
@everywhere
@pytest.mark.parametrize("way", [each for each in WAYS if WAYS[each][1]], ids=lambda way: way.__name__)
@pytest.mark.parametrize("then", ["dies", "raises"])
def test_without_strict_a_handler_does_not_write_twice_either(shop: Shop, way: Way, then: str) -> None:
    state, _ = outcome(shop.engine, lambda: way(shop), strict=False, then=then)
    assert (state, shop.rows()) == (WAYS[way][1], 1)


@strict_or_not
def test_an_error_of_retry_on_is_tried_again_in_spite_of_a_loose_mark(shop: Shop, strict: bool) -> None:
    state, _ = outcome(shop.engine, lambda: in_a_new_thread(shop), strict, "raises", retry_on=KeyError)
    assert (state, shop.rows()) == ("executed", 2)


@everywhere
@strict_or_not
@pytest.mark.parametrize("has_written", [False, True], ids=["alone", "after a write"])
def test_a_loose_mark_that_the_database_refused_leaves_no_doubt(
    shop: Shop, strict: bool, has_written: bool
) -> None:
    """The check would end the doubt with "no effect", so the task would run again, and use up no retry."""
    write(
        shop.engine,
        "CREATE TABLE orders (id int PRIMARY KEY)",
        "CREATE TABLE items (order_id int REFERENCES orders DEFERRABLE INITIALLY DEFERRED)",
    )
    attempts = []

    def refused_at_the_commit() -> None:
        with shop.engine.connect() as connection:
            if shop.engine.dialect.name == "sqlite":
                connection.exec_driver_sql("PRAGMA foreign_keys = ON")
            if has_written:
                connection.exec_driver_sql(INSERT)
                connection.exec_driver_sql("COMMIT")
                connection.rollback()
            connection.exec_driver_sql("INSERT INTO items VALUES (1)")
            with pytest.raises(sa.exc.IntegrityError):
                connection.commit()

    def work() -> None:
        attempts.append(current_task().attempt)
        thread = threading.Thread(target=refused_at_the_commit)
        thread.start()
        thread.join()
        raise KeyError

    state, _ = outcome(shop.engine, work, strict, retries=1)
    assert (state, attempts, shop.rows()) == (("suspect", [1], 1) if has_written else ("dead", [1, 2], 0))


def test_a_transaction_whose_commit_sqlite_refused_is_not_committed_by_the_next_user_of_the_connection(
    shop: Shop,
) -> None:
    """SQLite keeps it open. The task counts as one without an effect, so its write must never arrive."""
    write(
        shop.engine,
        "CREATE TABLE orders (id int PRIMARY KEY)",
        "CREATE TABLE items (order_id int REFERENCES orders DEFERRABLE INITIALLY DEFERRED)",
    )
    is_left_open = []

    def refused_at_the_commit() -> None:
        with shop.engine.connect() as connection:
            driver = connection.connection.dbapi_connection
            connection.exec_driver_sql("PRAGMA foreign_keys = ON")
            connection.exec_driver_sql(INSERT)
            connection.exec_driver_sql("INSERT INTO items VALUES (1)")
            with pytest.raises(sa.exc.IntegrityError):
                connection.commit()
        is_left_open.append(driver.in_transaction)
        driver.execute("INSERT INTO orders VALUES (1)")
        driver.commit()

    def work() -> None:
        thread = threading.Thread(target=refused_at_the_commit)
        thread.start()
        thread.join()
        raise KeyError

    state, _ = outcome(shop.engine, work, strict=False, retries=0)
    assert (state, is_left_open, shop.rows()) == ("dead", [False], 0)


def test_an_error_while_the_loose_mark_of_a_write_elsewhere_is_on_its_way_leaves_a_doubt(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_committed = threading.Event()
    may_go_on = threading.Event()
    commit = MarkStore.commit_loose_mark
    writes = []

    def with_late_answer(*given: Any) -> None:
        commit(*given)
        is_committed.set()
        assert may_go_on.wait(30)

    def work() -> None:
        writes.append(shop.pool.submit(write, shop.elsewhere))
        assert is_committed.wait(30)
        raise KeyError

    monkeypatch.setattr(MarkStore, "commit_loose_mark", with_late_answer)
    state, _ = outcome(shop.engine, work, strict=False)
    may_go_on.set()
    wait(writes)
    assert (state, shop.rows()) == ("suspect", 1)


@everywhere
def test_without_strict_a_handler_may_still_write_in_all_these_ways(shop: Shop) -> None:
    loose = [way for way, (_, state) in WAYS.items() if state != "executed"]

    def work() -> None:
        for way in loose * 2:
            way(shop)
        write(shop.engine)

    assert (outcome(shop.engine, work, strict=False)[0], shop.rows()) == ("executed", len(loose) * 2 + 1)


@everywhere
def test_a_second_transaction_in_a_pool_fails_the_task_although_nobody_sees_its_error(shop: Shop) -> None:
    state, story = outcome(
        shop.engine, lambda: wait([shop.pool.submit(write, shop.engine) for _ in range(2)])
    )
    assert (state, shop.rows(), "transaction" in story) == ("dead", 1, True)


def test_what_a_failed_handler_left_in_a_pool_cannot_commit_beside_its_retry(shop: Shop) -> None:
    may_go_on = threading.Event()
    late = []

    def slow() -> None:
        assert may_go_on.wait(30)
        write(shop.engine)

    def work() -> None:
        if not late:
            late.append(shop.pool.submit(slow))
            raise TimeoutError
        may_go_on.set()
        wait(late)
        write(shop.engine)

    assert (outcome(shop.engine, work)[0], shop.rows()) == ("executed", 1)
    assert "has raised" in str(late[0].exception())


@everywhere
def test_reads_rollbacks_and_databases_in_memory_leave_the_missing_mark_as_evidence(shop: Shop) -> None:
    def work() -> None:
        for engine in (shop.engine, shop.twin, shop.elsewhere):
            shop.pool.submit(write, engine, "SELECT * FROM payments").result()
        write(shop.engine, INSERT, "ROLLBACK")
        write(sa.create_engine("sqlite://"), "CREATE TABLE payments (order_id)", INSERT)
        if current_task().attempt > 1:
            write(shop.engine)

    for times, then in enumerate(("raises", "dies"), 1):
        assert (outcome(shop.engine, work, then=then)[0], shop.rows()) == ("executed", times)


def test_the_thread_of_the_application_writes_on_while_a_strict_handler_commits(shop: Shop) -> None:
    def work() -> None:
        shop.ask_the_writer()
        shop.ask_the_writer()
        write(shop.engine)
        shop.ask_the_writer()

    assert (outcome(shop.engine, work, then="dies")[0], shop.rows()) == ("executed", 4)


def test_other_handlers_and_the_outbox_leave_the_missing_mark_as_evidence(shop: Shop) -> None:
    app = App("shop", outbox=shop.engine)
    other = App("other").task(name="other")(lambda: write(shop.engine))

    @app.task
    def note() -> None: ...

    def beside() -> None:
        assert app.outbox.move(app.client) == 1
        attempt_of(task := CurrentTask(8, "other", 1)).phase = Phase.RUNNING
        with other.handler.running(task):
            other()

    @app.task(on_doubt=checks.sql(shop.engine), strict=True, retry_delay=0)
    def charge() -> None:
        if current_task().attempt == 1:
            Context().run(our_own()(submit))
            Context().run(beside)
            raise KeyError
        write(shop.engine)

    def submit() -> None:
        with shop.engine.begin() as connection:
            note.submit_in(connection)

    with InMemoryCluster() as cluster:
        cluster.use(app)
        handle = charge.submit()
        cluster.advance("1m")
        assert (cluster.status(handle), shop.rows()) == ("executed", 2)


@pytest.mark.parametrize("then", ["dies", "raises"])
@pytest.mark.parametrize("url", ["sqlite", ON_POSTGRES[0]], indirect=True)
@pytest.mark.parametrize("way", ["gather", "to_thread", "twice"])
def test_an_async_handler_has_one_mark_for_all_that_it_starts(shop: Shop, way: str, then: str) -> None:
    driver = "sqlite+aiosqlite" if shop.engine.dialect.name == "sqlite" else "postgresql+asyncpg"
    engine = create_async_engine(shop.engine.url.set(drivername=driver), poolclass=sa.NullPool)

    async def pay() -> None:
        async with engine.begin() as connection:
            await connection.exec_driver_sql(INSERT)

    async def work() -> None:
        if way == "to_thread":
            await asyncio.to_thread(write, shop.engine)
        else:
            for each in await asyncio.gather(
                pay(), pay() if way == "twice" else asyncio.sleep(0), return_exceptions=True
            ):
                if each is not None:
                    raise each

    state, _ = outcome(engine, work, then=then)
    assert (state, shop.rows()) == ("dead" if way == "twice" else "executed", 1)


@pytest.mark.parametrize("url", ON_POSTGRES, indirect=True)
def test_the_check_does_not_pass_a_loose_mark_that_is_being_committed(shop: Shop) -> None:
    strategy = checks.sql(shop.engine)
    task = CurrentTask(7, "shop.charge", 100)
    assert strategy.took_effect(task, {}) is False
    with shop.twin.begin() as connection:
        strategy._store.marks.insert_loose(lambda sql, given: connection.execute(sa.text(sql), given), task)
        assert strategy.took_effect(task, {}) is None
    with pytest.raises(OncekeeperError, match="without its mark"):
        strategy.took_effect(task, {})


@pytest.mark.parametrize("url", ON_POSTGRES[1:], indirect=True)
def test_a_write_after_a_rollback_that_the_driver_has_not_noticed_is_refused(shop: Shop) -> None:
    state, _ = outcome(shop.engine, lambda: write(shop.engine, "SELECT 1", "ROLLBACK", INSERT))
    assert (state, shop.rows()) == ("dead", 0)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("SELECT 'a; COMMIT', \"b; END\" -- ; COMMIT", ""),
        (r"SELECT E'\'; COMMIT', $x$; COMMIT; $x$", ""),
        ("CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT 1; END", ""),
        ("SELECT * FROM a FOR UPDATE; COPY a TO STDOUT; ROLLBACK TO SAVEPOINT b", ""),
        ('/* c */ UPDATE "a" SET b = 1', "writes"),
        ("SET a = 1; WITH b AS (DELETE FROM c) SELECT 1", "writes"),
        ("copy a (b) from stdin", "writes"),
        ("CALL a(); commit and chain", "writes commits"),
        ("ROLLBACK; INSERT INTO a VALUES (1)", "writes commits"),
        ("PREPARE TRANSACTION 'a'", "commits"),
    ],
)
def test_statements_are_told_from_what_is_quoted(text: str, found: str) -> None:
    assert (statements.may_write(text), statements.commits(text)) == ("writes" in found, "commits" in found)


# --- autocommit that SQLAlchemy knows nothing of ----------------------------------------------------------------


MODES: dict[str, dict[str, Any]] = {
    "isolation_level": {"isolation_level": None},
    "autocommit": {"autocommit": True},
    "never": {"autocommit": False},
}


@strict_or_not
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("is_async", [False, True])
def test_on_sqlite_the_write_is_stored_with_its_mark_whatever_the_driver_does_about_commits(
    shop: Shop, mode: str, is_async: bool, strict: bool
) -> None:
    engine = sa.create_engine(shop.engine.url, connect_args=MODES[mode])
    other = create_async_engine(
        engine.url.set(drivername="sqlite+aiosqlite"), connect_args=MODES[mode], poolclass=sa.NullPool
    )

    def pay(connection: sa.Connection) -> None:
        connection.exec_driver_sql(INSERT)
        connection.rollback()
        connection.exec_driver_sql(INSERT)
        connection.commit()

    def work() -> None:
        with engine.connect() as connection:
            pay(connection)

    async def work_async() -> None:
        async with other.connect() as connection:
            await connection.run_sync(pay)

    state, _ = (
        outcome(other, work_async, strict, "dies") if is_async else outcome(engine, work, strict, "dies")
    )
    write(shop.engine)  # no lock is left
    assert (state, shop.rows()) == ("executed", 2)


@pytest.mark.parametrize("mode", ["isolation_level", "autocommit"])
@pytest.mark.parametrize("closes", [True, False])
def test_a_write_that_relies_on_autocommit_is_refused_and_not_lost(
    shop: Shop, mode: str, closes: bool
) -> None:
    engine = sa.create_engine(shop.engine.url, connect_args=MODES[mode])

    def work() -> None:
        connection = engine.connect()
        connection.exec_driver_sql(INSERT)
        if closes:
            connection.close()

    state, story = outcome(engine, work, strict=False)
    assert (state, shop.rows(), "without a commit" in story) == ("dead", 0, True)


def with_autocommit(url: sa.URL) -> sa.Engine:
    if url.get_backend_name() == "sqlite":
        return sa.create_engine(url, connect_args=MODES["autocommit"])
    engine = sa.create_engine(url)
    sa.event.listen(engine, "connect", lambda driver, _: setattr(driver, "autocommit", True))
    return engine


@everywhere
@strict_or_not
def test_a_raw_cursor_with_autocommit_does_not_write_twice(shop: Shop, strict: bool) -> None:
    engine = with_autocommit(shop.engine.url)

    def work() -> None:
        raw = engine.raw_connection()
        raw.cursor().execute(INSERT)
        if strict:
            raw.commit()
        raw.close()

    of_strict = ("executed", 1) if engine.dialect.name == "sqlite" else ("dead", 0)
    assert (outcome(engine, work, strict, "dies")[0], shop.rows()) == (
        of_strict if strict else ("suspect", 1)
    )


@everywhere
def test_a_check_leaves_no_mark_in_spite_of_autocommit(shop: Shop) -> None:
    strategy = checks.sql(with_autocommit(shop.engine.url))
    assert [strategy.took_effect(CurrentTask(7, "shop.charge", 1), {}) for _ in range(2)] == [False, False]


@pytest.mark.parametrize("url", ON_POSTGRES[:1], indirect=True)
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_on_postgresql_the_autocommit_of_the_driver_is_refused(shop: Shop, driver: str) -> None:
    url = shop.engine.url.set(drivername=f"postgresql+{driver}")
    engine: Any = (create_async_engine if driver == "asyncpg" else sa.create_engine)(
        url, poolclass=sa.NullPool
    )
    plain = getattr(engine, "sync_engine", engine)
    sa.event.listen(plain, "connect", lambda driver, _: setattr(driver, "autocommit", True))

    async def work_async() -> None:
        async with engine.begin() as connection:
            await connection.exec_driver_sql(INSERT)

    state, story = outcome(engine, work_async if driver == "asyncpg" else lambda: write(engine), strict=False)
    assert (state, shop.rows(), "AUTOCOMMIT" in story) == ("dead", 0, True)


@everywhere
def test_the_outbox_refuses_autocommit_and_leaves_it_on_for_the_application(shop: Shop) -> None:
    engine = with_autocommit(shop.engine.url)
    ran = []
    app = App("shop", outbox=engine)

    @app.task
    def note() -> None:
        ran.append(1)

    with InMemoryCluster() as cluster:
        cluster.use(app)
        with engine.begin() as connection, pytest.raises(InvalidTask, match="has not begun"):
            note.submit_in(connection)
        with shop.engine.begin() as connection:
            note.submit_in(connection)
        cluster.run()
    with engine.connect() as connection:
        connection.exec_driver_sql(INSERT)
    with shop.engine.connect() as connection:
        waiting = connection.exec_driver_sql("SELECT count(*) FROM oncekeeper_outbox").scalar_one()
    assert (ran, waiting, shop.rows()) == ([1], 0, 1)
