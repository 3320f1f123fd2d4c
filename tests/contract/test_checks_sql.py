"""checks.sql against a real SQLite file, with real processes that die and contend."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, registry, scoped_session, sessionmaker

from oncekeeper import AlreadyExecuted, App, SecondTransaction, checks, current_task
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.context import CurrentTask, TaskHost, attempt_of
from oncekeeper.dedup.ids import TaskId
from oncekeeper.handlers import Handler
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.handlers import calls_of
from tests.support.lost_marks_suite import *  # noqa: F403
from tests.support.lost_marks_suite import Shop, a_moment_later

PAYMENTS = "CREATE TABLE payments (order_id INTEGER, cents INTEGER)"
MARKS = "oncekeeper_effects WHERE cluster NOT LIKE '+%'"


@pytest.fixture(autouse=True)
def _no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ONCEKEEPER_CLUSTER", raising=False)


def begin_ourselves(engine: sa.Engine, begin: str) -> None:
    """SQLAlchemy's own recipe for SQLite: the application begins each transaction, and the driver none."""

    @sa.event.listens_for(engine, "connect")
    def leave_it_to_us(connection: Any, _: object) -> None:
        connection.isolation_level = None

    @sa.event.listens_for(engine, "begin")
    def begin_now(connection: sa.Connection) -> None:
        connection.exec_driver_sql(begin)


@pytest.fixture(params=["", "BEGIN", "BEGIN IMMEDIATE"], ids=["driver begins", "BEGIN", "BEGIN IMMEDIATE"])
def engine(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[sa.Engine]:
    """Every claim of this file holds however the application begins its transactions."""
    engine = sa.create_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    if request.param:
        begin_ourselves(engine, request.param)
    with engine.begin() as connection:
        connection.exec_driver_sql(PAYMENTS)
    yield engine
    engine.dispose()


def task(task_id: TaskId = 7, fence: int = 100) -> CurrentTask:
    return CurrentTask(task_id, "shop.charge", fence)


def handler(engine: sa.Engine, function: object = None) -> Handler:
    app = App("shop")

    @app.task(on_doubt=checks.sql(engine))
    def charge(order_id: int) -> None:
        if callable(function):
            function(order_id)
            return
        with engine.begin() as connection:
            pay(connection, order_id)

    return charge.handler


def pay(connection: sa.Connection, order_id: int) -> None:
    connection.execute(sa.text("INSERT INTO payments VALUES (:id, 500)"), {"id": order_id})


def perform(handler: Handler, current: CurrentTask) -> None:
    with handler.running(current):
        handler.run(handler.decode(b'{"order_id": 1}'))


async def perform_async(handler: Handler, current: CurrentTask) -> None:
    with handler.running(current):
        await handler.run(handler.decode(b'{"order_id": 1}'))


def took_effect(handler: Handler, current: CurrentTask) -> bool | None:
    return handler.check(current, handler.decode(b'{"order_id": 1}'))


def count(engine: sa.Engine, table: str = "payments") -> int:
    with engine.connect() as connection:
        return count_of(connection, table)


def count_of(connection: sa.Connection, table: str = "payments") -> int:
    return int(connection.exec_driver_sql(f"SELECT count(*) FROM {table}").scalar_one())


def test_the_mark_stands_with_the_effect(engine: sa.Engine) -> None:
    charge = handler(engine)
    assert took_effect(charge, task()) is False
    perform(charge, task())
    assert took_effect(charge, task()) is True
    assert took_effect(charge, task(8)) is False
    assert (count(engine), count(engine, MARKS)) == (1, 1)


def test_what_the_handler_submits_exists_exactly_if_its_effect_does(engine: sa.Engine) -> None:
    app = App("shop", outbox=engine)
    sent = list[tuple[int, int]]()

    @app.task(on_doubt=checks.sql(engine), retries=1, retry_delay=0)
    def charge(order_id: int) -> None:
        with engine.begin() as connection:
            pay(connection, order_id)
            first = receipt.submit(order_id, 1)
            receipt.options(after=first).submit(order_id, 2)
            if current_task().attempt == 1 and order_id == 2:
                raise ConnectionError
        raise ConnectionError("after the commit")

    @app.task
    def receipt(order_id: int, number: int) -> None:
        sent.append((order_id, number))

    with InMemoryCluster() as cluster:
        cluster.crash(charge, "after the commit")
        charge.submit(1)
        cluster.run_until_idle()
        assert sent == [(1, 1), (1, 2)]
        charge.submit(2)
        cluster.run_until_idle()
    assert sent == [(1, 1), (1, 2), (2, 1), (2, 2)]
    assert (count(engine), count(engine, "oncekeeper_outbox")) == (2, 0)


def test_an_attempt_after_the_commit_submits_nothing_again(engine: sa.Engine) -> None:
    app = App("shop", outbox=engine)
    sent = list[int]()

    @app.task(on_doubt=checks.sql(engine), retries=1, retry_delay=0)
    def charge(order_id: int) -> None:
        with engine.begin() as connection:
            pay(connection, order_id)
            receipt.submit(current_task().attempt)
        raise ConnectionError

    @app.task
    def receipt(attempt: int) -> None:
        sent.append(attempt)

    with InMemoryCluster() as cluster:
        assert cluster.submit(charge, 1).result(default=None) is None
        cluster.run_until_idle()
    assert (sent, count(engine)) == ([1], 1)


def test_a_result_that_was_lost_with_its_worker_is_found_again(engine: sa.Engine) -> None:
    app = App("shop")
    got = []
    kept = []

    @app.task(on_doubt=checks.sql(engine, result=lambda order_id: order_id * 5), keep_result=True)
    def charge(order_id: int) -> int:
        with engine.begin() as connection:
            pay(connection, order_id)
        return order_id * 5

    @app.task
    def receive() -> None:
        got.append(current_task().after.results(charge))

    with InMemoryCluster() as cluster:
        cluster.crash(charge, "return order")
        receive.options(after=charge.submit(1)).submit()
        cluster.run_until_idle()
        assert (got, count(engine)) == ([[5]], 1)
        calls = calls_of(charge.handler)
        mine = task()
        calls.run(mine, calls.decode(b'{"order_id": 2}'))
        results: Any = SimpleNamespace(
            keep=lambda _, text: kept.append(text),
            has_returned=lambda _: False,
            store_noted=lambda *_, **__: None,
        )
        hosts.append(TaskHost(results))
        hosts[-1].cluster_of_marks = hosts[-2].cluster_of_marks
        try:
            with pytest.raises(AlreadyExecuted):
                calls.run(mine, calls.decode(b'{"order_id": 2}'))
        finally:
            hosts.pop()
    assert (kept, count(engine)) == ([b"10"], 2)


def test_asking_leaves_no_mark(engine: sa.Engine) -> None:
    charge = handler(engine)
    assert took_effect(charge, task()) is False
    perform(charge, task())
    assert count(engine) == 1


def test_a_second_run_of_the_same_task_is_rolled_back_whole(engine: sa.Engine) -> None:
    charge = handler(engine)
    perform(charge, task(fence=100))
    with pytest.raises(AlreadyExecuted, match="task 7 has taken effect before"):
        perform(charge, task(fence=200))
    assert count(engine) == 1


def test_a_handler_that_raises_before_its_commit_leaves_no_mark(engine: sa.Engine) -> None:
    def fail(order_id: int) -> None:
        with engine.begin() as connection:
            pay(connection, order_id)
            raise RuntimeError("no stock")

    charge = handler(engine, fail)
    with pytest.raises(RuntimeError, match="no stock"):
        perform(charge, task())
    assert took_effect(charge, task()) is False
    assert count(engine) == 0


def test_a_second_transaction_of_one_task_is_refused(engine: sa.Engine) -> None:
    def twice(order_id: int) -> None:
        for _ in range(2):
            with engine.begin() as connection:
                pay(connection, order_id)

    charge = handler(engine, twice)
    for _ in range(2):  # the next attempt must not take half an effect for the whole
        with pytest.raises(SecondTransaction, match="one mark cannot tell of two"):
            perform(charge, task())
        assert took_effect(charge, task()) is None
    assert count(engine) == 1


# With a BEGIN IMMEDIATE of its own, the application itself waits for itself, and is told by SQLite.
@pytest.mark.parametrize("engine", ["", "BEGIN"], indirect=True)
def test_writing_on_two_connections_at_a_time_is_refused_and_does_not_hang(engine: sa.Engine) -> None:
    def both(order_id: int) -> None:
        with engine.begin() as one, engine.begin() as two:
            pay(one, order_id)
            pay(two, order_id)

    with pytest.raises(SecondTransaction, match="two connections at a time"):
        perform(handler(engine, both), task())
    assert count(engine) == 0


def test_reading_transactions_are_not_marked(engine: sa.Engine) -> None:
    def look_then_pay(order_id: int) -> None:
        with engine.begin() as connection:
            connection.execute(sa.text("/* how many? */ SELECT count(*) FROM payments")).all()
        with engine.begin() as connection:
            pay(connection, order_id)

    charge = handler(engine, look_then_pay)
    perform(charge, task())
    assert took_effect(charge, task()) is True
    assert count(engine) == 1


def test_what_a_savepoint_takes_back_is_no_effect(engine: sa.Engine) -> None:
    def try_then_pay(order_id: int) -> None:
        with engine.begin() as connection:
            savepoint = connection.begin_nested()
            pay(connection, order_id)
            savepoint.rollback()
        assert took_effect(charge, task()) is False
        with engine.begin() as connection:
            pay(connection, order_id)

    charge = handler(engine, try_then_pay)
    perform(charge, task())
    assert (count(engine), took_effect(charge, task())) == (1, True)


def test_a_raw_connection_of_the_engine_is_marked_too(engine: sa.Engine) -> None:
    def raw(order_id: int) -> None:
        connection = engine.raw_connection()
        connection.cursor().execute("INSERT INTO payments VALUES (?, 500)", (order_id,))
        connection.commit()
        connection.close()

    charge = handler(engine, raw)
    perform(charge, task())
    assert (count(engine), took_effect(charge, task())) == (1, True)


def test_a_raw_cursor_works_without_a_name_for_its_connection(engine: sa.Engine) -> None:
    found = []

    def read(order_id: int) -> None:
        cursor = engine.raw_connection().cursor()
        found.extend(cursor.execute("SELECT 7"))

    perform(handler(engine, read), task())
    assert found == [(7,)]


def test_a_transaction_that_was_rolled_back_may_be_followed_by_one_that_commits(engine: sa.Engine) -> None:
    def try_twice(order_id: int) -> None:
        with engine.connect() as connection:
            pay(connection, order_id)
            connection.rollback()
            pay(connection, order_id)
            connection.commit()

    charge = handler(engine, try_twice)
    perform(charge, task())
    assert (count(engine), took_effect(charge, task())) == (1, True)


def test_an_orm_session_is_marked_too(engine: sa.Engine) -> None:
    def with_session(order_id: int) -> None:
        with Session(engine) as session:
            session.execute(sa.text("INSERT INTO payments VALUES (:id, 1)"), {"id": order_id})
            with session.begin_nested():
                session.execute(sa.text("INSERT INTO payments VALUES (:id, 2)"), {"id": order_id})
            session.commit()

    charge = handler(engine, with_session)
    perform(charge, task())
    with pytest.raises(AlreadyExecuted):
        perform(charge, task())
    assert (count(engine), took_effect(charge, task())) == (2, True)


@pytest.mark.parametrize("flushed", [True, False])
def test_what_a_failed_task_left_in_the_session_of_its_thread_is_not_committed_by_the_next(
    engine: sa.Engine, flushed: bool
) -> None:
    payments = sa.Table("payments", sa.MetaData(), autoload_with=engine)

    class Payment:
        def __init__(self, order_id: int) -> None:
            self.order_id = order_id

    registry().map_imperatively(Payment, payments, primary_key=[payments.c.order_id])
    session = scoped_session(sessionmaker(engine))
    partner_answers = False

    def charge(order_id: int) -> None:
        session.add(Payment(current_task().id))
        if flushed:
            session.flush()
        if not partner_answers:
            raise TimeoutError
        session.commit()

    charging = handler(engine, charge)
    with pytest.raises(TimeoutError):
        perform(charging, task(1))
    partner_answers = True
    perform(charging, task(2))
    perform(charging, task(1))
    with engine.connect() as connection:
        assert connection.execute(sa.select(payments.c.order_id)).scalars().all() == [2, 1]


def test_the_engine_outside_of_tasks_is_left_alone(engine: sa.Engine) -> None:
    handler(engine)
    with engine.begin() as connection:
        pay(connection, 1)
    with engine.begin() as connection:
        pay(connection, 2)
    assert count(engine) == 2


def test_two_handlers_on_one_engine_keep_their_marks_apart(engine: sa.Engine) -> None:
    one = handler(engine)
    two = handler(engine)
    perform(one, task(1))
    perform(two, task(2))
    assert count(engine, MARKS) == 2


def test_a_database_out_of_reach_cannot_tell(tmp_path: Path) -> None:
    strategy = checks.sql(f"sqlite:///{tmp_path}/missing/shop.db")
    assert strategy.took_effect(task(), {}) is None
    with pytest.raises(sa.exc.OperationalError), strategy.recording(task()):
        pass


def test_an_application_that_begins_its_own_transactions_is_respected(tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path / 'own.db'}")

    @sa.event.listens_for(engine, "connect")
    def _connect(driver: object, record: object) -> None:
        driver.isolation_level = None  # type: ignore[attr-defined]

    charge = handler(engine)

    @sa.event.listens_for(engine, "begin")
    def _begin(connection: sa.Connection) -> None:
        connection.exec_driver_sql("BEGIN")

    with engine.begin() as connection:
        connection.exec_driver_sql(PAYMENTS)
    perform(charge, task())
    with pytest.raises(AlreadyExecuted):
        perform(charge, task())
    assert (count(engine), took_effect(charge, task())) == (1, True)


def test_an_async_handler_is_marked_on_an_async_engine(engine: sa.Engine) -> None:
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)
    app = App("shop")

    @app.task(on_doubt=checks.sql(async_engine))
    async def charge(order_id: int) -> None:
        async with async_engine.begin() as connection:
            await connection.execute(sa.text("SELECT count(*) FROM payments"))
        async with async_engine.begin() as connection:
            await connection.run_sync(pay, order_id)

    assert took_effect(charge.handler, task()) is False
    asyncio.run(perform_async(charge.handler, task()))
    with pytest.raises(AlreadyExecuted):
        asyncio.run(perform_async(charge.handler, task()))
    assert (count(engine), took_effect(charge.handler, task())) == (1, True)


def test_an_async_function_may_tell_the_lost_result_of_an_async_handler(engine: sa.Engine) -> None:
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)
    app = App("shop")
    kept = []

    async def paid(order_id: int) -> int:
        async with async_engine.connect() as connection:
            found = await connection.execute(sa.text("SELECT count(*) FROM payments"))
            return int(found.scalar_one()) + order_id

    @app.task(on_doubt=checks.sql(async_engine, result=paid), keep_result=True)
    async def charge(order_id: int) -> int:
        async with async_engine.begin() as connection:
            await connection.run_sync(pay, order_id)
        return await paid(order_id)

    asyncio.run(perform_async(charge.handler, task()))
    results: Any = SimpleNamespace(keep=lambda _, text: kept.append(text))
    attempt_of(asked := task()).host = TaskHost(results)
    assert took_effect(charge.handler, asked) is True
    assert kept == [b"2"]


def test_marks_of_another_cluster_do_not_count(
    engine: sa.Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(2):
        directory = tmp_path / f"cluster{number}"
        directory.mkdir()
        (directory / "cluster.json").write_text(f'{{"format": 1, "cluster_id": "c{number}", "nodes": {{}}}}')
        (directory / "secret").write_text("ab" * 32)
        monkeypatch.setenv("ONCEKEEPER_CLUSTER", str(directory))
        charge = handler(engine)
        assert took_effect(charge, task()) is False
        perform(charge, task())
    assert count(engine) == 2


def in_another_process(engine: sa.Engine, dies: str, *ids: int) -> BaseProcess:
    """Pays these orders in a forked process, which may kill itself "before" or "after" its first commit."""

    def run() -> None:
        engine.dispose(close=False)  # its connections are our parent's
        marks = checks.sql(engine)
        for order_id in ids:
            with suppress(AlreadyExecuted), marks.recording(task(order_id)):
                with engine.begin() as connection:
                    seen = count_of(connection)
                    connection.execute(
                        sa.text("INSERT INTO payments VALUES (:id, :n)"), {"id": order_id, "n": seen}
                    )
                    if dies == "before":
                        os.kill(os.getpid(), signal.SIGKILL)
                if dies == "after":
                    os.kill(os.getpid(), signal.SIGKILL)

    process = get_context("fork").Process(target=run)
    process.start()
    return process


def exit_code(process: BaseProcess) -> int | None:
    process.join(60)
    return process.exitcode


@pytest.mark.parametrize("dies", ["before", "after"])
def test_a_killed_process_is_judged_rightly(engine: sa.Engine, dies: str) -> None:
    assert exit_code(in_another_process(engine, dies, 7)) == -signal.SIGKILL
    assert took_effect(handler(engine), task()) is (dies == "after")
    assert count(engine) == (dies == "after")


# With a plain BEGIN, SQLite itself refuses to write after another process has written.
@pytest.mark.parametrize("engine", ["", "BEGIN IMMEDIATE"], indirect=True)
def test_contending_processes_pay_each_order_once_and_see_each_others_writes(engine: sa.Engine) -> None:
    orders = range(1, 41)
    workers = [in_another_process(engine, "", *orders) for _ in range(3)]
    assert [exit_code(process) for process in workers] == [0, 0, 0]
    with engine.connect() as connection:
        rows = connection.exec_driver_sql("SELECT order_id, cents FROM payments ORDER BY rowid").all()
    assert sorted(order for order, _ in rows) == list(orders)
    # Each read the number of payments before its own: none was lost between reading and writing.
    assert [seen for _, seen in rows] == list(range(len(orders)))


def test_a_run_that_leaves_no_mark_is_told_in_the_story_and_once_in_the_log(
    engine: sa.Engine, oncekeeper_cluster: InMemoryCluster, caplog: pytest.LogCaptureFixture
) -> None:
    app = App("shop")

    @app.task(on_doubt=checks.sql(engine))
    def elsewhere(order_id: int) -> int:
        with sa.create_engine(engine.url).begin() as connection:
            pay(connection, order_id)
        return order_id

    @app.task(on_doubt=checks.sql(engine, must_mark=True), retries=3)
    def strict(order_id: int) -> None:
        pass

    oncekeeper_cluster.use(app)
    tasks = [elsewhere.submit(1), elsewhere.submit(2), strict.submit(3)]
    oncekeeper_cluster.run_until_idle()
    assert [oncekeeper_cluster.status(each) for each in tasks] == ["executed", "executed", "dead"]
    assert [oncekeeper_cluster.result(each) for each in tasks[:2]] == [1, 2]
    stories = [" ".join(oncekeeper_cluster.why(each)) for each in tasks]
    assert all("it left no mark, because it committed nothing" in each for each in stories[:2])
    assert "must_mark=True" in stories[2]
    said = [each.getMessage() for each in caplog.records if each.name == "oncekeeper.checks"]
    assert [each.partition(":")[0] for each in said] == ["shop.elsewhere returned without a mark"]


@pytest.fixture
def shop(engine: sa.Engine) -> Shop:
    return Shop(engine)


def test_an_async_handler_dates_the_table_before_it_takes_the_lock(engine: sa.Engine) -> None:
    own = create_async_engine(f"sqlite+aiosqlite:///{engine.url.database}", poolclass=sa.NullPool)
    begin_ourselves(own.sync_engine, "BEGIN IMMEDIATE")
    marks = checks.sql(own)

    @App("shop").task(on_doubt=marks)
    async def charge(order_id: int) -> None:
        async with own.begin() as connection:
            await connection.run_sync(pay, order_id)

    marks.prepare_marks()
    asyncio.run(
        perform_async(charge.handler, CurrentTask(7, "shop.charge", 100, claimed_ms=a_moment_later()))
    )
    assert took_effect(charge.handler, CurrentTask(8, "shop.charge", 100, claimed_ms=0)) is False
    assert count(engine) == 1
