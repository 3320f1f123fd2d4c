"""In a real worker that is killed, no write of a strict handler with checks.sql is repeated."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.places import cluster_up, imported_app

APP = """
import os, queue, threading, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import sqlalchemy as sa

from oncekeeper import App, checks, current_task

engine = sa.create_engine(f"sqlite:///{Path(__file__).parent}/shop.db")
app = App("unmarked", strict=True, outbox=engine, retry_delay=0)
pool, wanted = ThreadPoolExecutor(2), queue.Queue()


def write(way):
    with engine.begin() as connection:
        connection.execute(sa.text("INSERT INTO payments VALUES (:way)"), {"way": way})


def serve():
    while True:
        write(wanted.get())
        wanted.task_done()


threading.Thread(target=serve, daemon=True).start()


@app.task(on_doubt=checks.sql(engine))
def pay(way: str) -> None:
    if way == "pool":
        pool.submit(write, way).result()
    elif way == "application":
        wanted.put(way)
        wanted.join()
    elif current_task().attempt > 1:
        return write(way)
    else:
        # Meanwhile this process moves a row of the outbox, and another handler writes.
        Path(__file__).with_name("waits").touch()
        while not Path(__file__).with_name("dies").exists():
            time.sleep(0.05)
    os.kill(os.getpid(), 9)


@app.task
def other() -> None:
    write("other")
"""


@pytest.mark.nightly
def test_a_write_has_its_mark_or_goes_to_a_person_and_that_of_others_does_not_count(tmp_path: Path) -> None:
    with imported_app(tmp_path, "unmarked", APP) as shop, cluster_up(tmp_path, "unmarked:app", io_workers=1):
        with shop.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE payments (way)")
        shop.pay.submit("pool").result(120, default=None)
        beside = shop.pay.submit("beside")
        eventually("it runs", (tmp_path / "waits").exists)
        with shop.engine.begin() as connection:
            other = shop.other.submit_in(connection)
        other.result(120)
        (tmp_path / "dies").touch()
        beside.result(120)
        held = shop.pay.submit("application")
        eventually("a person is asked", lambda: "without its mark" in str(held.why()))
        with shop.engine.connect() as connection:
            ways = connection.exec_driver_sql("SELECT way FROM payments").scalars().all()
    assert ways == ["pool", "other", "beside", "application"]
