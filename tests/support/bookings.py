"""Handlers with ``checks.sql`` that submit around commits and rollbacks, each with the tasks that must run.

The same cases run in memory and on real nodes. Each books exactly one row, and each task that it submits appends a
line to a file.
"""

from __future__ import annotations

import asyncio
import atexit
import inspect
import os
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from oncekeeper import AlreadyExecuted, App, GiveUp, Handle, Retry, checks, current_task

POOL = ThreadPoolExecutor(2)
THREAD_POOL = ThreadPool(2)
atexit.register(THREAD_POOL.terminate)


class Base(DeclarativeBase):
    pass


class Booking(Base):
    __tablename__ = "bookings"
    name: Mapped[str] = mapped_column(primary_key=True)


class Again(Exception):
    """The handler wants to run its transaction again."""


@dataclass
class Run:
    """What a case gets."""

    name: str
    engine: Any
    payout: Any

    def pay(self, what: object, **options: Any) -> Handle[None]:
        handle: Handle[None] = self.payout.options(**options).submit(self.name, str(what))
        return handle

    def row(self, name: str = "") -> sa.Insert:
        return sa.insert(Booking).values(name=name or self.name)

    def book(self) -> None:
        with self.engine.begin() as connection:
            connection.execute(self.row())

    @property
    def attempt(self) -> int:
        return current_task().attempt


CASES: dict[str, tuple[Callable[[Run], Any], list[str]]] = {}
TAKEN = "taken"
"""A booking that exists before, so another insert of it fails."""
READ = sa.select(Booking.name).limit(1)


def case(*payouts: str) -> Callable[[Callable[[Run], Any]], None]:
    return lambda function: CASES.update({function.__name__: (function, list(payouts))})


# --- rollbacks --------------------------------------------------------------------------------------------------


@case("before", "2")
def transaction_is_run_again(run: Run) -> None:
    run.pay("before")
    for turn in range(3):
        with suppress(Again), run.engine.begin() as connection:
            connection.execute(run.row())
            run.pay(turn)
            if turn < 2:
                raise Again


@case("same")
def first_write_fails(run: Run) -> None:
    for name in (TAKEN, run.name):
        with suppress(sa.exc.IntegrityError), run.engine.connect() as connection:
            connection.execute(READ)
            run.pay("same")
            connection.execute(run.row(name))
            connection.commit()


@case("1")
def same_key_with_other_arguments(run: Run) -> None:
    with run.engine.connect() as connection:
        for turn, end in enumerate((connection.rollback, connection.commit)):
            connection.execute(run.row())
            run.pay(turn, key=run.name)
            end()


@case("outer", "kept", "last")
def savepoints(run: Run) -> None:
    with run.engine.begin() as connection:
        connection.execute(run.row())
        run.pay("outer")
        with connection.begin_nested():
            run.pay("kept")
            with suppress(Again), connection.begin_nested():
                run.pay("undone")
                with connection.begin_nested():
                    run.pay("released, and undone")
                raise Again
        connection.exec_driver_sql("savepoint Mine")
        run.pay("undone by a text")
        connection.exec_driver_sql("rollback to mine")
        run.pay("last")


@case(TAKEN[::-1])
def session_fails_at_its_flush(run: Run) -> None:
    for name, what in ((TAKEN, TAKEN), (run.name, TAKEN[::-1])):
        with suppress(sa.exc.IntegrityError), Session(run.engine) as session, session.begin():
            run.pay(what)  # the session has no connection yet
            session.add(Booking(name=name))


@case("outer", "1")
def savepoints_of_a_session(run: Run) -> None:
    with Session(run.engine) as session, session.begin():
        run.pay("outer")
        for turn, name in enumerate((TAKEN, run.name)):
            with suppress(sa.exc.IntegrityError), session.begin_nested():
                session.add(Booking(name=name))
                run.pay(turn)


@case("2")
def session_is_closed_without_a_commit(run: Run) -> None:
    for turn in range(3):
        with Session(run.engine) as session:
            session.add(Booking(name=run.name))
            run.pay(turn)
            if turn == 1:
                session.flush()
            if turn == 2:
                session.commit()


@case("2")
def session_is_closed_with_a_change_that_it_has_not_flushed(run: Run) -> None:
    for turn in range(2):
        with Session(run.engine) as session:
            taken = session.get_one(Booking, TAKEN)
            if turn:
                session.delete(taken)
                run.pay(turn)
            else:
                run.pay(turn)
                taken.name = "changed"
    run.pay(2)
    run.book()


@case("flushed")
def session_inside_of_the_transaction_of_a_connection(run: Run) -> None:
    with run.engine.begin() as connection:
        with Session(connection) as session:
            session.add(Booking(name=run.name))
            run.pay("flushed")
            session.flush()
        with Session(connection) as session:
            session.add(Booking(name="never flushed"))
            run.pay("never flushed")
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            session.add(Booking(name="undone"))
            run.pay("undone with its savepoint")
            session.flush()


@case("2")
def raw_connection(run: Run) -> None:
    for turn in range(3):
        connection = run.engine.raw_connection()
        connection.cursor().execute(f"INSERT INTO bookings VALUES ('{run.name}')")
        run.pay(turn)
        (connection.rollback, lambda: None, connection.commit)[turn]()
        connection.close()


@case("1")
def connection_is_lost(run: Run) -> None:
    for turn in range(2):
        with run.engine.connect() as connection:
            connection.execute(run.row())
            run.pay(turn)
            (connection.invalidate, connection.commit)[turn]()


@case("connection", "session", "after")
def reading_drops_nothing(run: Run) -> None:
    with run.engine.connect() as connection:
        connection.execute(READ)
        run.pay("connection")
    with Session(run.engine) as session:
        session.execute(READ)
        run.pay("session")
    with Session(run.engine) as session:
        session.add(booking := Booking(name=run.name))
        session.commit()
        assert booking.name  # reads it again, in a new transaction
        run.pay("after")


@case("1")
def reader_inside_of_a_writer(run: Run) -> None:
    for turn in range(2):
        with run.engine.connect() as writer:
            writer.execute(run.row())
            with run.engine.connect() as reader:
                reader.execute(READ)
                run.pay(turn)
                reader.rollback()
            (writer.rollback, writer.commit)[turn]()


@case("inner 1", "outer 1")
def blocks(run: Run) -> None:
    with run.payout.app.together(), run.engine.connect() as connection:
        connection.execute(READ)
        run.pay("outer 0")
        connection.rollback()
        run.pay("outer 1")
    for turn in range(2):
        with suppress(Again), run.engine.begin() as connection:
            connection.execute(run.row())
            with run.payout.app.together():
                run.pay(f"inner {turn}")
            if not turn:
                raise Again


@case("before 1", "inside 1")
def block_around_the_commit_raises(run: Run) -> None:
    for turn, name in enumerate((TAKEN, run.name)):
        with suppress(Again, sa.exc.IntegrityError), run.payout.app.together():
            before = run.pay(f"before {turn}")
            with run.engine.begin() as connection:
                run.pay(f"inside {turn}", after=before)
                connection.execute(run.row(name))
            run.pay("after")
            raise Again


@case("inside", "after")
async def async_block_around_the_commit(run: Run) -> None:
    async with run.payout.app.together():
        async with run.engine.begin() as connection:
            await connection.execute(run.row())
            inside = run.pay("inside")
        run.pay("after", after=inside)


@case("pool 1", "thread pool 1", "thread 1")
def threads_inside_of_a_transaction(run: Run) -> None:
    for turn in range(2):
        with suppress(Again), run.engine.begin() as connection:
            connection.execute(run.row())
            POOL.submit(run.pay, f"pool {turn}").result()
            THREAD_POOL.map(run.pay, [f"thread pool {turn}"])
            (thread := threading.Thread(target=run.pay, args=(f"thread {turn}",))).start()
            thread.join()
            if not turn:
                raise Again


@case("beside")
def rollback_of_another_thread(run: Run) -> None:
    meeting = threading.Barrier(2, timeout=60)

    def look() -> None:
        with run.engine.connect() as connection:
            connection.execute(READ)
            meeting.wait()
            meeting.wait()
            connection.rollback()

    (thread := threading.Thread(target=look)).start()
    meeting.wait()
    run.pay("beside")
    meeting.wait()
    thread.join()
    run.book()


@case("outer", "1")
async def async_connection(run: Run) -> None:
    for turn in range(2):
        with suppress(Again):
            async with run.engine.begin() as connection:
                await connection.execute(run.row())
                await run.payout.submit_async(run.name, str(turn))
                if not turn:
                    raise Again
                with suppress(Again):
                    async with connection.begin_nested():
                        run.pay("undone")
                        raise Again
    async with run.engine.connect() as connection:
        await connection.execute(READ)
        run.pay("outer")


@case("1")
async def async_session(run: Run) -> None:
    async with AsyncSession(run.engine) as session:
        for turn in range(2):
            await asyncio.wait_for(session.execute(run.row()), 60)
            await run.payout.submit_async(run.name, str(turn))
            await (session.rollback, session.commit)[turn]()


# --- errors -----------------------------------------------------------------------------------------------------


@case("before 2", "inside 2")
def error_before_the_commit(run: Run) -> None:
    run.pay(f"before {run.attempt}")
    with run.engine.begin() as connection:
        connection.execute(run.row())
        run.pay(f"inside {run.attempt}")
        if run.attempt == 1:
            raise ConnectionError


@case("before 1", "inside 1", "after 1")
def error_after_the_commit(run: Run) -> None:
    run.pay(f"before {run.attempt}")
    with run.engine.begin() as connection:
        connection.execute(run.row(run.name * run.attempt))
        run.pay(f"inside {run.attempt}")
    run.pay(f"after {run.attempt}")
    raise ConnectionError


@case("after")
def session_is_rolled_back_for_an_error_after_the_commit(run: Run) -> None:
    with Session(run.engine) as session:
        try:
            session.add(booking := Booking(name=run.name))
            session.commit()
            assert booking.name  # reads it again, in a new transaction
            run.pay("after")
            raise ConnectionError
        except ConnectionError:
            session.rollback()
            raise


@case("first", "inside", "last")
def next_attempt_skips_the_effect(run: Run) -> None:
    run.pay("first")
    with run.engine.begin() as connection:
        if not connection.execute(READ.where(Booking.name == run.name)).first():
            connection.execute(run.row())
            run.pay("inside")
    if run.attempt == 1:
        raise Retry
    run.pay("last")


@case("1", "goes on")
def next_attempt_catches_that_it_is_executed(run: Run) -> None:
    with suppress(AlreadyExecuted), run.engine.begin() as connection:
        connection.execute(run.row(run.name * run.attempt))
        run.pay(run.attempt)
    if run.attempt == 1:
        raise Retry
    run.pay("goes on")


@case("1")
def every_later_attempt_fails(run: Run) -> None:
    with run.engine.begin() as connection:
        run.pay(run.attempt)
        connection.execute(run.row())  # the row of the first attempt is in the way
    raise Retry


@case("inside")
async def gives_up_after_the_commit(run: Run) -> None:
    async with run.engine.begin() as connection:
        await connection.execute(run.row())
        run.pay("inside")
    raise GiveUp("the cache is down")


GROUP = [f"part {number}" for number in range(1001)]


@case(*GROUP, "end")
def large_group_and_an_error_after_the_commit(run: Run) -> None:
    with run.engine.begin() as connection:
        connection.execute(run.row(run.name * run.attempt))
        run.pay("end", after=run.payout.submit_many((run.name, each) for each in GROUP))
    raise ConnectionError


@case("asked", "with it", "later 2")
def asks_and_raises(run: Run) -> None:
    run.pay("with it")
    assert run.pay("asked").status() in ("waiting", "running", "executed")
    later = run.pay(f"later {run.attempt}")
    if run.attempt == 1:
        raise ConnectionError
    run.book()
    assert later.status() in ("waiting", "running", "executed")  # also if it is still in the outbox


class Shop:
    """The application. ``url``: of its database, for the driver that is not async."""

    def __init__(self, url: str, has_outbox: bool, payouts: Path) -> None:
        # All cases run at once, and one takes a second connection while it has SQLite's lock. In a pool with a
        # limit, it would wait for the connections of those that wait for its lock.
        self.engine = engine = sa.create_engine(url, max_overflow=-1)
        self.payouts = payouts
        async_url = url.replace("sqlite:", "sqlite+aiosqlite:").replace("+psycopg:", "+asyncpg:")
        async_engine = create_async_engine(async_url, poolclass=sa.NullPool)
        self.app = app = App("bookings", outbox=engine if has_outbox else None, retries=2, retry_delay=0)

        @app.task(on_doubt="rerun")
        def payout(name: str, what: str) -> None:
            with payouts.open("a") as file:
                file.write(f"{name}: {what}\n")

        @app.task(on_doubt=checks.sql(engine))
        def book(name: str) -> None:
            CASES[name][0](Run(name, engine, payout))

        @app.task(on_doubt=checks.sql(async_engine))
        async def book_async(name: str) -> None:
            await CASES[name][0](Run(name, async_engine, payout))

        @app.task
        def waits() -> list[str]:
            never = payout.options(delay="1h").submit("waits", "never")
            now = payout.submit("waits", "now")
            now.result()
            if current_task().attempt == 1:
                never.cancel()
                raise ConnectionError
            return [never.status(), str(app.client.task(payout.submit("waits", "last").task_id)["handler"])]

        @app.task
        def spreads(count: int) -> None:
            payout.submit_many(("spreads", str(number)) for number in range(count))
            if current_task().attempt == 1:
                raise ConnectionError

        self.payout = payout
        self.book = book
        self.book_async = book_async
        self.waits = waits
        self.spreads = spreads

    def create(self) -> None:
        Base.metadata.create_all(self.engine)
        with self.engine.begin() as connection:
            connection.execute(sa.insert(Booking).values(name=TAKEN))
        self.payouts.touch()

    def submit(self, name: str) -> Handle[None]:
        return (self.book_async if inspect.iscoroutinefunction(CASES[name][0]) else self.book).submit(name)

    def paid(self) -> Counter[str]:
        return Counter(self.payouts.read_text().splitlines())

    def booked(self) -> set[str]:
        with self.engine.connect() as connection:
            return set(connection.scalars(sa.select(Booking.name))) - {TAKEN}


def expected(*names: str) -> Counter[str]:
    return Counter(f"{name}: {what}" for name in names for what in CASES[name][1])


def __getattr__(name: str) -> App:
    """``app`` is what real nodes load."""
    if name != "app":
        raise AttributeError(name)
    url, outbox, payouts = (os.environ[f"BOOKINGS_{each}"] for each in ("URL", "OUTBOX", "PAYOUTS"))
    return Shop(url, outbox == "True", Path(payouts)).app
