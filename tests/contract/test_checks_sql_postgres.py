"""checks.sql against a real PostgreSQL: each common way to write, killed or cut off around its COMMIT.

The oracle is the table of effects. After each fault the check must answer what the table says, and in the end the
effect stands once.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import io
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Any

import psycopg2.extras
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from oncekeeper import AlreadyExecuted, App, ApplicationError, InvalidHandler, SecondTransaction, checks
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.chaos.testing.children import Notes, run_in_child
from oncekeeper.context import CurrentTask
from oncekeeper.handlers import Handler
from oncekeeper.raised.undecidable import Undecidable
from oncekeeper.worker.failures import ended_by
from oncekeeper.worker.handlers import calls_of
from oncekeeper.worker.messages import Ended
from tests.support.lost_marks_suite import *  # noqa: F403
from tests.support.lost_marks_suite import LOST, Shop, a_moment_later, crash_after_the_commit
from tests.support.postgres import CommitProxy, end_connection, not_as_guest, running_postgres

SCHEMA = """
CREATE TABLE payments (id serial PRIMARY KEY, order_id int NOT NULL);
CREATE TABLE owners (name text PRIMARY KEY);
CREATE TABLE debts (owner text REFERENCES owners DEFERRABLE INITIALLY DEFERRED);
CREATE SEQUENCE numbers;
CREATE FUNCTION pay(int) RETURNS int LANGUAGE sql
    AS 'INSERT INTO public.payments (order_id) VALUES ($1) RETURNING id';
CREATE SCHEMA tenant;
CREATE TABLE tenant.payments (order_id int);
"""
INSERT = "INSERT INTO payments (order_id) VALUES (%s)"
NUMBERS = count(1)


@pytest.fixture(scope="module")
def proxy() -> Iterator[CommitProxy]:
    with running_postgres() as port:
        proxy = CommitProxy(port)
        try:
            owner = engine_of(proxy, poolclass=sa.NullPool)
            with owner.begin() as connection:
                connection.exec_driver_sql(SCHEMA)
            yield proxy
        finally:
            proxy.shutdown()
            proxy.server_close()


def url(proxy: CommitProxy, driver: str) -> str:
    return f"postgresql+{driver}://postgres@127.0.0.1:{proxy.port}/postgres"


def engine_of(proxy: CommitProxy, driver: str = "psycopg2", **options: Any) -> sa.Engine:
    return sa.create_engine(url(proxy, driver), **options)


@pytest.fixture(scope="module")
def engine(proxy: CommitProxy) -> Iterator[sa.Engine]:
    engine = engine_of(proxy)
    yield engine
    engine.dispose()


# --- ways to write --------------------------------------------------------------------------------------------


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int]


def with_orm(engine: sa.Engine, order_id: int) -> None:
    with Session(engine) as session:
        session.add(Payment(order_id=order_id))
        session.commit()


def with_core(engine: sa.Engine, order_id: int) -> None:
    with engine.begin() as connection:
        connection.execute(sa.insert(Payment.__table__).values(order_id=order_id))


def with_copy(engine: sa.Engine, order_id: int) -> None:
    """As the documentation of pandas does it."""
    with engine.begin() as connection, connection.connection.cursor() as cursor:
        cursor.copy_expert("COPY payments (order_id) FROM STDIN", io.StringIO(f"{order_id}\n"))


def with_execute_values(engine: sa.Engine, order_id: int) -> None:
    with engine.begin() as connection, connection.connection.cursor() as cursor:
        psycopg2.extras.execute_values(cursor, "INSERT INTO payments (order_id) VALUES %s", [(order_id,)])


def with_a_raw_connection(engine: sa.Engine, order_id: int) -> None:
    raw = engine.raw_connection()
    try:
        raw.cursor().execute(INSERT, (order_id,))
        raw.commit()
    finally:
        raw.close()


def with_a_setting_first(engine: sa.Engine, order_id: int) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(f"SET LOCAL lock_timeout = '5s'; {INSERT}", (order_id,))


def with_savepoints(engine: sa.Engine, order_id: int) -> None:
    with Session(engine) as session, session.begin():
        with pytest.raises(sa.exc.IntegrityError), session.begin_nested():
            session.add_all([Payment(id=-1, order_id=order_id), Payment(id=-1, order_id=order_id)])
        with session.begin_nested():
            session.add(Payment(order_id=order_id))


def with_a_function(engine: sa.Engine, order_id: int) -> None:
    with engine.begin() as connection:
        connection.execute(sa.select(sa.func.pay(order_id))).all()


def with_a_cte(engine: sa.Engine, order_id: int) -> None:
    with engine.begin() as connection:
        paid = sa.insert(Payment.__table__).values(order_id=order_id).returning(Payment.id).cte()
        connection.execute(sa.select(paid)).all()


def with_the_search_path_of_a_tenant(engine: sa.Engine, order_id: int) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("SET LOCAL search_path TO tenant")
        connection.exec_driver_sql("INSERT INTO public.payments (order_id) VALUES (%s)", (order_id,))


def after_reads(engine: sa.Engine, order_id: int) -> None:
    """Each commits a transaction of its own. None is an effect, though most of them get a transaction id."""
    counted = sa.select(sa.func.count()).select_from(sa.select(Payment).cte())
    for read in (
        counted,
        sa.select(Payment).with_for_update(),
        sa.text("LOCK TABLE payments"),
        sa.select(sa.func.nextval("numbers")),
        sa.text("CREATE TEMP TABLE IF NOT EXISTS scratch AS SELECT 1 AS one"),
    ):
        with engine.begin() as connection:
            connection.execute(read)
    with engine.begin() as connection:
        savepoint = connection.begin_nested()
        connection.exec_driver_sql(INSERT, (order_id,))
        savepoint.rollback()
    with_core(engine, order_id)


async def with_an_async_engine(engine: AsyncEngine, order_id: int) -> None:
    async with engine.begin() as connection:
        await connection.execute(sa.insert(Payment.__table__).values(order_id=order_id))


async def with_an_async_session(engine: AsyncEngine, order_id: int) -> None:
    async with AsyncSession(engine) as session:
        session.add(Payment(order_id=order_id))
        await session.commit()


async def with_the_copy_of_asyncpg(engine: AsyncEngine, order_id: int) -> None:
    async with engine.begin() as connection:
        await connection.execute(sa.text("SELECT 1"))  # else asyncpg's transaction has not begun
        driver: Any = (await connection.get_raw_connection()).driver_connection
        await driver.copy_records_to_table("payments", records=[(order_id,)], columns=["order_id"])


Way = Callable[[Any, int], Any]
WAYS: dict[Way, str] = {
    with_orm: "psycopg2",
    with_core: "psycopg",
    with_copy: "psycopg2",
    with_execute_values: "psycopg2",
    with_a_raw_connection: "psycopg2",
    with_a_setting_first: "psycopg2",
    with_savepoints: "psycopg2",
    with_a_function: "psycopg2",
    with_a_cte: "psycopg2",
    with_the_search_path_of_a_tenant: "psycopg2",
    after_reads: "psycopg2",
    with_an_async_engine: "asyncpg",
    with_an_async_session: "psycopg_async",
    with_the_copy_of_asyncpg: "asyncpg",
}


# --- a handler, and what a node does with it --------------------------------------------------------------------


def charging(proxy: CommitProxy, way: Way, tries: int = 1) -> tuple[Handler, sa.Engine]:
    """A handler that pays in this way, and tries again as many tell it to: on any error of the database."""
    app = App("shop")
    if inspect.iscoroutinefunction(way):
        # The pool's connections belong to one event loop, and each run here has its own.
        async_engine = create_async_engine(url(proxy, WAYS[way]), poolclass=sa.NullPool)

        @app.task(on_doubt=checks.sql(async_engine))
        async def charge_async(order_id: int) -> None:
            for left in reversed(range(tries)):
                try:
                    await way(async_engine, order_id)
                    return
                except sa.exc.DBAPIError, OSError:
                    if not left:
                        raise

        return charge_async.handler, async_engine.sync_engine
    engine = engine_of(proxy, WAYS.get(way, "psycopg2"))

    @app.task(on_doubt=checks.sql(engine))
    def charge(order_id: int) -> None:
        for left in reversed(range(tries)):
            try:
                way(engine, order_id)
                return
            except sa.exc.DBAPIError, psycopg2.Error:
                if not left:
                    raise

    return charge.handler, engine


@functools.cache  # connected once for all faults
def next_worker(proxy: CommitProxy, way: Way) -> Handler:
    return charging(proxy, way)[0]


def run(handler: Handler, task: CurrentTask, order_id: int) -> Ended:
    """As a worker does."""
    calls = calls_of(handler)
    arguments = calls.decode(b'{"order_id": %d}' % order_id)
    try:
        answer = calls.run(task, arguments)
        if isinstance(answer, Coroutine):
            asyncio.run(answer)
    except AlreadyExecuted:
        return Ended.DONE
    except Exception as error:
        if ended_by(error, calls.outcome_of) is Ended.CRASHED:
            return Ended.CRASHED
        raise
    return Ended.DONE


def check(handler: Handler, task: CurrentTask, order_id: int) -> bool | None:
    return handler.check(task, handler.decode(b'{"order_id": %d}' % order_id))


def payments(engine: sa.Engine, order_id: int) -> int:
    with engine.connect() as connection:
        query = sa.select(sa.func.count()).select_from(Payment).where(Payment.order_id == order_id)
        return int(connection.execute(query).scalar_one())


FAULTS = {
    "no fault": ("", 1, 1, Ended.DONE),
    "killed before the COMMIT": ("kill, question", 1, 0, None),
    "killed after the COMMIT": ("kill, answer", 1, 1, None),
    "the COMMIT is lost": ("question", 1, 0, Ended.CRASHED),
    "the answer to COMMIT is lost": ("answer", 1, 1, Ended.CRASHED),
    "the COMMIT is lost, and the handler tries again": ("question", 2, 1, Ended.DONE),
    "the answer to COMMIT is lost, and the handler tries again": ("answer", 2, 1, Ended.DONE),
}
"""What is lost, how often the handler tries, how many effects stand then, and how its run ended (None: killed)."""


@pytest.mark.thinned(5)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
def test_the_check_says_what_the_table_of_effects_says(
    proxy: CommitProxy, engine: sa.Engine, way: Way, fault: str
) -> None:
    lost, tries, effects, ended = FAULTS[fault]
    number = next(NUMBERS)
    task = CurrentTask(number, "shop.charge", 100)

    def work(notes: Notes | None = None) -> Ended:
        handler, its_engine = charging(proxy, way, tries)
        if lost:
            proxy.spoil(its_engine, lost)
        return run(handler, task, number)

    if ended is None:
        assert run_in_child(work, 30).killed
    else:
        assert work() is ended
    assert payments(engine, number) == effects
    handler = next_worker(proxy, way)
    assert check(handler, task, number) is (effects == 1)
    # A node runs it again if there was no effect. If it did so wrongly, the mark would refuse it.
    assert run(handler, CurrentTask(number, "shop.charge", 200), number) is Ended.DONE
    assert (payments(engine, number), check(handler, task, number)) == (1, True)


@pytest.mark.parametrize(("lost", "starts"), [("answer", 1), ("question", 2)])
def test_a_lost_commit_makes_no_dead_letter_of_a_task_without_retries(
    proxy: CommitProxy, engine: sa.Engine, oncekeeper_cluster: InMemoryCluster, lost: str, starts: int
) -> None:
    its_engine = engine_of(proxy)
    proxy.spoil(its_engine, lost)
    app = App("shop")
    started = []
    number = next(NUMBERS)

    @app.task(on_doubt=checks.sql(its_engine), retries=0)
    def charge(order_id: int) -> None:
        started.append(order_id)
        with_core(its_engine, order_id)

    oncekeeper_cluster.use(app)
    task = charge.submit(order_id=number)
    oncekeeper_cluster.run_until_idle()
    assert (oncekeeper_cluster.status(task), payments(engine, number)) == ("executed", 1)
    assert started == [number] * starts


@pytest.mark.parametrize("lost", ["answer", "question"])
def test_a_task_that_is_submitted_with_the_effect_exists_once_if_the_commit_is_lost(
    proxy: CommitProxy, engine: sa.Engine, oncekeeper_cluster: InMemoryCluster, lost: str
) -> None:
    its_engine = engine_of(proxy)
    proxy.spoil(its_engine, lost)
    app = App("shop", outbox=engine)
    sent = []

    @app.task(on_doubt="rerun")
    def send_receipt(order_id: int) -> None:
        sent.append(order_id)

    @app.task(on_doubt=checks.sql(its_engine, f"{lost}_receipt_effects"))
    def charge(order_id: int) -> None:
        with its_engine.begin() as transaction:
            transaction.execute(sa.insert(Payment.__table__).values(order_id=order_id))
            send_receipt.submit_in(transaction, order_id)

    oncekeeper_cluster.use(app)
    number = next(NUMBERS)
    charge.submit(order_id=number)
    oncekeeper_cluster.run_until_idle()
    oncekeeper_cluster.run()  # takes what the handler has put into the outbox
    assert (payments(engine, number), sent) == (1, [number])


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
@pytest.mark.parametrize("statement", ["SELECT txid_current_if_assigned", "INSERT INTO public.cut_"])
def test_a_connection_that_is_lost_just_before_the_commit_gives_the_handler_the_error_of_the_database(
    proxy: CommitProxy, engine: sa.Engine, oncekeeper_cluster: InMemoryCluster, driver: str, statement: str
) -> None:
    its_engine = engine_of(proxy, driver)
    app = App("shop")
    number = next(NUMBERS)
    errors = []

    @sa.event.listens_for(its_engine, "do_execute")
    def cut_at_our_statement(cursor: Any, text: str, *_: Any) -> None:
        if statement in text and not errors:
            with cursor.connection.cursor() as own:
                own.execute("SELECT pg_backend_pid()")
                end_connection(url(proxy, driver), own.fetchone()[0])

    @app.task(on_doubt=checks.sql(its_engine, f"cut_{number}"), retries=0)
    def charge(order_id: int) -> None:
        try:
            with_core(its_engine, order_id)
        except sa.exc.OperationalError as error:
            errors.append(error.connection_invalidated)
            with_core(its_engine, order_id)

    oncekeeper_cluster.use(app)
    task = charge.submit(order_id=number)
    oncekeeper_cluster.run_until_idle()
    assert (oncekeeper_cluster.status(task), payments(engine, number), errors) == ("executed", 1, [True])


# --- what is no effect, and what cannot be marked ---------------------------------------------------------------


def test_what_the_database_refuses_at_the_commit_is_a_failure_and_no_doubt(
    proxy: CommitProxy, engine: sa.Engine
) -> None:
    def owe(engine: sa.Engine, order_id: int) -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql(INSERT, (order_id,))
            # The database checks this foreign key at the commit.
            connection.exec_driver_sql("INSERT INTO debts VALUES ('nobody')")

    task = CurrentTask(next(NUMBERS), "shop.charge", 100)
    handler, _ = charging(proxy, owe)
    with pytest.raises(sa.exc.IntegrityError, match="debts_owner_fkey"):
        run(handler, task, 0)
    assert (payments(engine, 0), check(handler, task, 0)) == (0, False)


def in_two_phases(engine: sa.Engine, order_id: int) -> None:
    with engine.connect() as connection, connection.begin_twophase() as transaction:
        connection.exec_driver_sql(INSERT, (order_id,))
        transaction.prepare()


def with_a_session_of_two_phases(engine: sa.Engine, order_id: int) -> None:
    with Session(engine, twophase=True) as session:
        session.add(Payment(order_id=order_id))
        session.commit()


def with_autocommit(engine: sa.Engine, order_id: int) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(sa.select(sa.func.pay(order_id)))


@pytest.mark.parametrize(
    ("way", "why"),
    [
        (in_two_phases, "two-phase"),
        (with_a_session_of_two_phases, "two-phase"),
        (with_autocommit, "AUTOCOMMIT"),
    ],
)
def test_a_transaction_that_cannot_be_marked_is_refused_before_it_writes(
    proxy: CommitProxy, engine: sa.Engine, way: Way, why: str
) -> None:
    number = next(NUMBERS)
    handler, _ = charging(proxy, way)
    with pytest.raises(SecondTransaction, match=why):
        run(handler, CurrentTask(number, "shop.charge", 100), number)
    assert payments(engine, number) == 0


@not_as_guest
@pytest.mark.parametrize("table", ["effects_of_tenants", "tenant.effects"])
def test_the_mark_goes_to_one_schema_whatever_schema_the_handler_works_in(
    proxy: CommitProxy, engine: sa.Engine, table: str
) -> None:
    tenants = engine_of(
        proxy, execution_options={"schema_translate_map": {None: "tenant", "public": "tenant"}}
    )
    app = App("shop")

    @app.task(on_doubt=checks.sql(tenants, table))
    def charge(order_id: int) -> None:
        with tenants.begin() as connection:
            connection.exec_driver_sql("SET search_path TO tenant")  # stays on the connection
            connection.execute(
                sa.insert(sa.table("payments", sa.column("order_id"))).values(order_id=order_id)
            )

    number = next(NUMBERS)
    task = CurrentTask(number, "shop.charge", 100)
    assert run(charge.handler, task, number) is Ended.DONE
    with engine.connect() as connection:
        marks = connection.exec_driver_sql(f"SELECT task_id FROM {table} WHERE cluster = ''").scalars().all()
    assert marks == [task.id_text]
    assert check(charge.handler, task, number) is True
    tenants.dispose()


def test_threads_that_begin_at_once_make_one_table(proxy: CommitProxy, engine: sa.Engine) -> None:
    app = App("shop")
    orders = [next(NUMBERS) for _ in range(5)]
    together = threading.Barrier(5)

    @app.task(on_doubt=checks.sql(engine, "made_at_once"))
    def charge(order_id: int) -> None:
        with_core(engine, order_id)

    def pay(number: int) -> Ended:
        together.wait(30)
        return run(charge.handler, CurrentTask(number, "shop.charge", 100), number)

    with ThreadPoolExecutor(5) as threads:
        assert list(threads.map(pay, orders)) == [Ended.DONE] * 5
    assert [payments(engine, number) for number in orders] == [1] * 5


@not_as_guest
def test_marks_that_stand_in_a_later_schema_of_the_search_path_are_found(
    proxy: CommitProxy, engine: sa.Engine
) -> None:
    number = next(NUMBERS)
    task = CurrentTask(number, "shop.charge", 100)
    handler, _ = charging(proxy, with_core)
    assert run(handler, task, number) is Ended.DONE
    tenant_first = engine_of(proxy, connect_args={"options": "-c search_path=tenant,public"})
    assert checks.sql(tenant_first).took_effect(task, {}) is True
    tenant_first.dispose()


def test_an_engine_that_the_handler_can_hardly_use_is_refused_when_it_is_declared(proxy: CommitProxy) -> None:
    async_engine = create_async_engine(url(proxy, "asyncpg"))

    def declare(engine: Any, is_async: bool) -> None:
        app = App("shop")

        async def charge_async(order_id: int) -> None: ...
        def charge(order_id: int) -> None: ...

        app.task(on_doubt=checks.sql(engine))(charge_async if is_async else charge)
        app.verify()

    declare(async_engine, True)
    with pytest.raises(ApplicationError, match=r"shop\.charge: checks\.sql got an AsyncEngine"):
        declare(async_engine, False)
    with pytest.raises(
        ApplicationError, match=r"shop\.charge_async: an async handler writes through an AsyncEngine"
    ):
        declare(engine_of(proxy), True)
    with pytest.raises(InvalidHandler, match="AUTOCOMMIT"):
        declare(engine_of(proxy, isolation_level="AUTOCOMMIT"), False)
    with pytest.raises(InvalidHandler, match="cannot ask mysql whether a transaction wrote"):
        declare(sa.create_engine("mysql+pymysql://shop", module=psycopg2), False)


@pytest.fixture
def shop(proxy: CommitProxy) -> Iterator[Shop]:
    engine = engine_of(proxy, "psycopg")
    yield Shop(engine)
    engine.dispose()


def test_marks_that_were_rewritten_by_vacuum_still_decide(shop: Shop) -> None:
    with InMemoryCluster() as cluster:
        cluster.submit(shop.sell, 1).result()
        cluster.crash(shop.sell, at="start", node=True)
        handle = cluster.submit(shop.sell, 2)
        cluster.run()
        a_moment_later()
        shop.sql("CLUSTER marks USING marks_pkey")
        cluster.run_until_idle()
        assert handle.id not in cluster.suspects()
    assert shop.sales() == [1, 2]


@pytest.mark.parametrize(
    "emptied", ["TRUNCATE marks", "DELETE FROM marks", "DROP TABLE marks; CREATE TABLE marks (LIKE dump)"]
)
def test_marks_that_were_loaded_from_a_dump_say_nothing_of_later_tasks(shop: Shop, emptied: str) -> None:
    with InMemoryCluster() as cluster:
        cluster.submit(shop.sell, 1).result()
        shop.sql("CREATE TABLE dump AS SELECT * FROM marks")
        handle = crash_after_the_commit(shop, cluster, 2)
        shop.sql(*emptied.split("; "), "INSERT INTO marks SELECT * FROM dump")
        cluster.run_until_idle()
        assert LOST in cluster.suspects()[handle.id]
    assert shop.sales() == [1, 2]


@pytest.mark.parametrize(
    ("table", "has_django", "is_trusted"),
    [("oncekeeper_effects", True, False), ("oncekeeper_effects", False, True), ("marks", True, True)],
)
def test_a_mark_that_django_may_have_committed_after_a_delete_proves_no_age(
    shop: Shop, table: str, has_django: bool, is_trusted: bool
) -> None:
    shop.sql("CREATE SCHEMA shared")
    check = checks.sql(shop.engine, table := f"shared.{table}")
    try:
        if has_django:
            shop.sql("CREATE TABLE shared.django_migrations (app text)")
        check.prepare_marks()
        with shop.engine.begin() as of_django:  # it inserts its mark first, and has been running for long
            mark = f"INSERT INTO {table} VALUES ('', '1', 5, now() - interval '2 hours', false)"
            of_django.execute(sa.text(mark))
            task = CurrentTask(99, "sell", 9, claimed_ms=a_moment_later())
            a_moment_later()
            shop.sql(f"DELETE FROM {table}")
        if is_trusted:
            assert check.took_effect(task, {}) is False
        else:
            with pytest.raises(Undecidable, match=LOST):
                check.took_effect(task, {})
    finally:
        shop.sql("DROP SCHEMA shared CASCADE")
