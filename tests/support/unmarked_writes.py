"""Ways in which a handler with checks.sql may write past its own thread, engine or ``commit``."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from typing import Any

import sqlalchemy as sa

INSERT = "INSERT INTO payments (order_id) VALUES (1)"


class Shop:
    """What an application has at the top of its module."""

    def __init__(self, engine: sa.Engine, elsewhere: str) -> None:
        self.engine = engine
        self.twin = sa.create_engine(engine.url)
        self.elsewhere = sa.create_engine(elsewhere)
        self.pool = ThreadPoolExecutor(2)
        for each in (engine, self.elsewhere):
            with each.begin() as connection:
                connection.exec_driver_sql("CREATE TABLE payments (order_id int)")
        self._wanted = threading.Semaphore(0)
        self._written = threading.Semaphore(0)
        self._is_closed = False
        self._writer = threading.Thread(target=self._serve)
        self._writer.start()

    def _serve(self) -> None:
        while self._wanted.acquire() and not self._is_closed:
            write(self.engine)
            self._written.release()

    def ask_the_writer(self) -> None:
        self._wanted.release()
        assert self._written.acquire(timeout=30)

    def rows(self) -> int:
        found = 0
        for each in (self.twin, self.elsewhere):
            with each.connect() as connection:
                found += connection.exec_driver_sql("SELECT count(*) FROM payments").scalar_one()
        return found

    def close(self) -> None:
        self._is_closed = True
        self._wanted.release()
        self._writer.join()
        self.pool.shutdown()
        for each in (self.engine, self.twin, self.elsewhere):
            each.dispose()


def write(engine: sa.Engine, *statements: str) -> None:
    with engine.begin() as connection:
        for each in statements or (INSERT,):
            connection.exec_driver_sql(each)


def in_a_new_pool(shop: Shop) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(write, shop.engine).result()


def in_the_pool_of_the_module(shop: Shop) -> None:
    shop.pool.submit(write, shop.engine).result()


def in_a_pool_of_multiprocessing(shop: Shop) -> None:
    with ThreadPool(1) as pool:
        pool.map(write, [shop.engine])


def by_to_thread(shop: Shop) -> None:
    asyncio.run(asyncio.to_thread(write, shop.engine))


def by_run_in_executor(shop: Shop) -> None:
    async def main() -> None:
        await asyncio.get_running_loop().run_in_executor(None, write, shop.engine)

    asyncio.run(main())


def in_a_new_thread(shop: Shop) -> None:
    thread = threading.Thread(target=write, args=(shop.engine,))
    thread.start()
    thread.join()


def by_the_thread_of_the_application(shop: Shop) -> None:
    shop.ask_the_writer()


def on_another_engine(shop: Shop) -> None:
    write(shop.twin)


def on_another_engine_in_a_pool(shop: Shop) -> None:
    shop.pool.submit(write, shop.twin).result()


def on_a_raw_connection_of_another_engine(shop: Shop) -> None:
    raw = shop.twin.raw_connection()
    raw.cursor().execute(INSERT)
    raw.commit()
    raw.close()


def in_another_database(shop: Shop) -> None:
    write(shop.elsewhere)


def with_commit_as_sql(shop: Shop) -> None:
    with shop.engine.connect() as connection:
        connection.exec_driver_sql(INSERT)
        connection.exec_driver_sql("/* done; */ commit;")


def with_commit_on_a_raw_cursor(shop: Shop) -> None:
    raw = shop.engine.raw_connection()
    cursor = raw.cursor()
    cursor.execute(INSERT)
    cursor.execute("END")
    raw.close()


def in_a_script(shop: Shop) -> None:
    raw: Any = shop.engine.raw_connection()
    if shop.engine.dialect.name == "sqlite":
        raw.executescript(INSERT)
    else:
        raw.cursor().execute(f"{INSERT}; COMMIT")
    raw.close()


def with_the_commit_of_the_driver(shop: Shop) -> None:
    raw = shop.engine.raw_connection()
    cursor: Any = raw.cursor()
    cursor.execute(INSERT)
    cursor.connection.commit()
    raw.close()


Way = Callable[[Shop], None]
WAYS: dict[Way, tuple[str, str | None]] = {
    in_a_new_pool: ("executed", "suspect"),
    in_the_pool_of_the_module: ("executed", "suspect"),
    in_a_pool_of_multiprocessing: ("executed", "suspect"),
    by_to_thread: ("executed", "executed"),
    by_run_in_executor: ("executed", "suspect"),
    in_a_new_thread: ("suspect", "suspect"),
    by_the_thread_of_the_application: ("suspect", None),
    on_another_engine: ("executed", "suspect"),
    on_another_engine_in_a_pool: ("executed", "suspect"),
    on_a_raw_connection_of_another_engine: ("executed", "suspect"),
    in_another_database: ("dead", "suspect"),
    with_commit_as_sql: ("executed", "suspect"),
    with_commit_on_a_raw_cursor: ("executed", "suspect"),
    with_the_commit_of_the_driver: ("suspect", "suspect"),
    in_a_script: ("dead", "suspect"),
}
"""The state of a task whose worker dies after the write, with strict and without. None: nothing is promised."""
