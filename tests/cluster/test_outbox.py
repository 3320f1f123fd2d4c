"""Orders are written and charged in a real PostgreSQL, while nodes are killed and connections are cut."""

from __future__ import annotations

import signal
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.directory import open_cluster
from oncekeeper.node.cluster.locks import signal_holder
from tests.support.cli_shop import oncekeeper
from tests.support.places import cluster_up, imported_app
from tests.support.postgres import running_postgres
from tests.support.searches import first

APP = """
import os

import sqlalchemy as sa

from oncekeeper import App, checks, current_task

engine = sa.create_engine(os.environ["SHOP_DATABASE"])
app = App("outshop", outbox=engine, retries=50, retry_delay="100ms", retry_delay_max="1s")


def was_charged(order_id: int) -> str:
    return f"receipt {order_id}"


@app.task(on_doubt=checks.sql(engine, result=was_charged), keep_result=True)
def charge(order_id: int) -> str:
    with engine.begin() as transaction:
        transaction.execute(sa.text("INSERT INTO charges VALUES (:order_id)"), {"order_id": order_id})
    return f"receipt {order_id}"


@app.task(on_doubt=checks.sql(engine))
def send_receipt() -> None:
    (receipt,) = current_task().after.results(charge)
    with engine.begin() as transaction:
        transaction.execute(sa.text("INSERT INTO receipts VALUES (:order_id)"), {"order_id": int(receipt[8:])})
"""
ORDERS = 240
BREAKS = 3
CUT = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE pid <> pg_backend_pid() AND datname = 'postgres'"""


@pytest.fixture
def database(monkeypatch: pytest.MonkeyPatch) -> Iterator[sa.Engine]:
    with running_postgres() as port:
        url = f"postgresql+psycopg://postgres@127.0.0.1:{port}/postgres"
        monkeypatch.setenv("SHOP_DATABASE", url)
        engine = sa.create_engine(url)
        with engine.begin() as transaction:
            for table in ("orders", "charges", "receipts"):
                transaction.execute(sa.text(f"CREATE TABLE {table} (order_id int)"))
        yield engine
        engine.dispose()


def ids(database: sa.Engine, table: str) -> list[int]:
    with database.connect() as connection:
        return list(connection.execute(sa.text(f"SELECT order_id FROM {table} ORDER BY order_id")).scalars())


@pytest.mark.parametrize("is_remote", first(1, [True, False]), ids=["remote", "nodes"])
@pytest.mark.nightly  # tests/cluster/test_example_shop.py also submits in transactions, and kills nodes
def test_each_order_that_was_committed_is_charged_once_and_gets_one_receipt(
    database: sa.Engine, tmp_path: Path, is_remote: bool
) -> None:

    committed = []
    with (
        imported_app(tmp_path, "outshop", APP) as outshop,
        cluster_up(tmp_path, "outshop:app", workers=2 * is_remote),
    ):
        cluster = open_cluster(tmp_path / "oncekeeper-data")
        for order_id in range(1, ORDERS + 1):
            try:
                with database.begin() as transaction:
                    row = {"order_id": order_id}
                    transaction.execute(sa.text("INSERT INTO orders VALUES (:order_id)"), row)
                    charged = outshop.charge.submit_in(transaction, order_id)
                    outshop.send_receipt.options(after=charged).submit_in(transaction)
                    if order_id % 3 == 0:
                        raise KeyError("the customer has left")
                committed.append(order_id)
            except KeyError:
                pass
            if order_id % (ORDERS // BREAKS) == 0:
                # Do not ask the nodes: on a busy machine, none may have started again since the last times.
                if nodes := list(cluster.running()):
                    signal_holder(cluster.node_lock(nodes[order_id % len(nodes)]), signal.SIGKILL)
                with database.connect() as connection:
                    connection.execute(sa.text(CUT))
        eventually("all receipts are sent", lambda: len(ids(database, "receipts")) >= len(committed), 120)
        counts = oncekeeper(tmp_path, "wait", "--idle", "--timeout", "120")["tasks"]
        for table in ("orders", "charges", "receipts"):
            assert ids(database, table) == committed, table
        assert (counts["executed"], counts["dead"], counts["suspect"]) == (2 * len(committed), 0, 0)


ORDERED = """
import os
import time

import sqlalchemy as sa

from oncekeeper import App, checks

engine = sa.create_engine(os.environ["SHOP_DATABASE"])
app = App("inorder", outbox=engine)


@app.task(per="account", ordered=True, on_doubt=checks.sql(engine))
def post(account: int, step: int) -> None:
    with engine.begin() as transaction:
        transaction.execute(sa.text("INSERT INTO steps (account, step) VALUES (:a, :s)"), {"a": account, "s": step})


@app.task(on_doubt=checks.sql(engine), kind="cpu")
def opens(account: int, dies: bool) -> None:
    with engine.begin() as transaction:
        transaction.execute(sa.text("INSERT INTO orders VALUES (:a)"), {"a": account})
        post.submit_in(transaction, account, 2)
    post.submit(account, 3)
    if dies:
        os.kill(os.getpid(), 9)


@app.task(kind="cpu")
def outlasts(mover: int) -> None:
    with engine.begin() as transaction:
        transaction.execute(sa.text("INSERT INTO orders VALUES (3)"))
    while os.path.exists(f"/proc/{mover}"):
        time.sleep(0.05)
    with engine.begin() as transaction:
        post.submit_in(transaction, 3, 1)
    post.submit(3, 2)


@app.task
def io_worker() -> int:
    return os.getpid()


@app.task
def ticks() -> None:
    pass
"""


@pytest.mark.nightly  # tests/contract/test_owned_sql.py plays the same in memory
def test_what_a_handler_submits_after_its_commit_waits_for_the_rows_in_the_outbox(
    database: sa.Engine, tmp_path: Path
) -> None:
    with database.begin() as transaction:
        transaction.execute(sa.text("CREATE TABLE steps (number serial, account int, step int)"))
    lock = f"'oncekeeper_outbox'::regclass::oid::integer, {zlib.crc32(b'inorder') >> 1}"

    def steps() -> list[tuple[int, int]]:
        with database.connect() as connection:
            query = sa.text("SELECT account, step FROM steps ORDER BY account, number")
            return [tuple(row) for row in connection.execute(query)]

    with (
        imported_app(tmp_path, "inorder", ORDERED) as shop,
        cluster_up(tmp_path, "inorder:app", io_workers=1),
    ):
        shop.app.outbox.create()
        for account, dies in ((1, False), (2, True)):
            with database.connect() as mover:  # like a worker that is slow to move the rows
                mover.exec_driver_sql(f"SELECT pg_advisory_xact_lock({lock})")
                with database.begin() as transaction:
                    shop.post.submit_in(transaction, account, 1)
                opened = shop.opens.submit(account, dies)
                eventually("the effect is committed", lambda: account in ids(database, "orders"), 60)  # noqa: B023
                shop.ticks.options(delay=3).submit().result(60)  # time enough to overtake the rows
            eventually("all steps have run", lambda: len(steps()) >= 3 * account, 60)  # noqa: B023
            eventually("the task has ended", lambda: opened.status() == "executed", 60)  # noqa: B023
        assert steps() == [(account, step) for account in (1, 2) for step in (1, 2, 3)]
        assert ids(database, "orders") == [1, 2]

        # When the nodes stop, their idle workers end first, and those are the ones that move the rows.
        outlasts = shop.outlasts.submit(shop.io_worker.submit().result(60))
        eventually("it runs", lambda: 3 in ids(database, "orders"), 60)
        oncekeeper(tmp_path, "cluster", "down")
        oncekeeper(tmp_path, "cluster", "up", "--detach")
        assert outlasts.status() == "executed"
        eventually("all steps have run", lambda: len(steps()) >= 8, 60)
        assert steps()[6:] == [(3, 1), (3, 2)]
