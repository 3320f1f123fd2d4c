"""A failed commit is noticed also if the task's own code is the first to import SQLAlchemy's ORM.

Each test has a process of its own, because other tests have imported the ORM."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ORDERS = """
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Session


class Base(DeclarativeBase):
    pass


class Order(Base):
    __table__ = sa.Table("orders", Base.metadata, sa.Column("id", sa.Integer, primary_key=True))


engine = sa.create_engine("sqlite:///shop.db")
Base.metadata.create_all(engine)
session = Session(engine)


def adds(order):
    session.add(Order(id=order))


def inserts(order):
    session.execute(sa.text("INSERT OR IGNORE INTO orders VALUES (:id)"), {"id": order})


def commits(*args, **kwargs):
    try:
        session.commit()
    finally:
        session.close()


def fails_to_commit(*args, **kwargs):
    with session:
        session.execute(sa.text("INSERT INTO missing VALUES (1)"))
        session.commit()
"""

CELERY = """
import sys

from celery import Celery, signals

from oncekeeper import App
from oncekeeper.celery import clients, endings
from oncekeeper.celery.application import declare_tasks
from oncekeeper.celery.message import ReadyMessage
from oncekeeper.celery.names import APP
from oncekeeper.celery.worker import CeleryWorker
from oncekeeper.chaos.testing import InMemoryCluster

write, commit, connected = sys.argv[1:]
celery = Celery(broker="oncekeeper://shop")
app = App(APP)
clients.served["oncekeeper://shop"] = lambda: app.client


def hook(**_):
    getattr(sys.modules["orders"], commit)()


@celery.task(name="place", lazy=False)
def place():
    print("sqlalchemy" in sys.modules)
    import orders

    if connected == "by the task":  # as if the module of the session did it
        signals.task_postrun.connect(hook)
    getattr(orders, write)(1)


if connected == "before":
    signals.task_postrun.connect(hook)
worker = CeleryWorker(celery)
endings.declare(app, worker, declare_tasks(app, worker))
handles = []
store = ReadyMessage.to
ReadyMessage.to = lambda *given, **more: handles.append(store(*given, **more))
with InMemoryCluster(nodes=1) as cluster:
    cluster.use(app)
    for _ in range(2):
        place.delay()
        cluster.advance("1m")
        print(cluster.status(handles[-1]))
"""

MIDDLEWARE = """
import sys

from oncekeeper import App
from oncekeeper.chaos.testing import InMemoryCluster

app = App("shop", strict=True)


@app.middleware
def commits(task):
    yield
    sys.modules["orders"].commits()


@app.task(name="place")
def place():
    print("sqlalchemy" in sys.modules)
    import orders

    orders.adds(1)


with InMemoryCluster(nodes=1) as cluster:
    for _ in range(2):
        handle = cluster.submit(place)
        cluster.advance("1m")
        print(cluster.status(handle))
"""

CHECKS_SQL = """
import sys

from oncekeeper import App, checks
from oncekeeper.chaos.testing import InMemoryCluster

app = App("shop", strict=True)
marks = checks.sql("sqlite:///shop.db")


@app.task(name="place", on_doubt=marks)
def place(commits: bool):
    import orders

    orders.session.bind = marks.engine
    orders.adds(1 + commits)
    if commits:
        orders.commits()


with InMemoryCluster(nodes=1) as cluster:
    for commits in (False, True):
        handle = cluster.submit(place, commits)
        cluster.advance("1m")
        print(cluster.status(handle))
"""


def told_by(program: str, folder: Path, *arguments: str) -> list[str]:
    (folder / "orders.py").write_text(ORDERS)
    ended = subprocess.run(
        [sys.executable, "-c", program, *arguments], cwd=folder, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.split()


@pytest.mark.parametrize(
    ("write", "commit", "connected", "first"),
    [
        ("adds", "commits", "by the task", "executed"),  # the second task repeats the order's id
        ("inserts", "fails_to_commit", "before", "suspect"),
    ],
)
def test_a_task_of_celery_is_held_if_its_hook_cannot_commit(
    tmp_path: Path, write: str, commit: str, connected: str, first: str
) -> None:
    assert told_by(CELERY, tmp_path, write, commit, connected) == ["False", first, "True", "suspect"]


@pytest.mark.nightly
def test_a_task_is_held_if_its_middleware_cannot_commit(tmp_path: Path) -> None:
    assert told_by(MIDDLEWARE, tmp_path) == ["False", "executed", "True", "suspect"]


@pytest.mark.nightly
def test_checks_sql_sees_what_a_session_has_left_uncommitted(tmp_path: Path) -> None:
    assert told_by(CHECKS_SQL, tmp_path) == ["dead", "executed"]
