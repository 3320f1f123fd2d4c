"""Real workers, and what applications do to their process when they are imported or started."""

from __future__ import annotations

import json
import textwrap
from pathlib import Path

import flask
import pytest
from flask_sqlalchemy import SQLAlchemy

from oncekeeper import App
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.node.pools.events import Printed, WorkerStartError
from oncekeeper.worker.messages import Ended, Mode
from tests.support.worker_pool import Bench, bench, body

APP = "shop:app"


def write(folder: Path, text: str, name: str = "shop.py") -> Path:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(f"from oncekeeper import App\napp = App('shop')\n{textwrap.dedent(text)}")
    return folder


async def results(it: Bench, handler: str, *bodies: bytes) -> list[object]:
    return [
        json.loads(end.results[0]) if end.results else end.error for end in await it.run(handler, *bodies)
    ]


@pytest.mark.nightly
async def test_with_flasks_context_pushed_at_import_each_task_has_its_own_session(tmp_path: Path) -> None:
    text = """
        import asyncio, threading
        from flask import Flask, g
        from flask_sqlalchemy import SQLAlchemy

        web = Flask("shop")
        web.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///" + __file__ + ".db"
        db = SQLAlchemy(web)

        class Order(db.Model):
            id = db.Column(db.Integer, primary_key=True)

        @web.teardown_appcontext
        def fail(error):
            raise OSError("this must not count as the task's failure")

        web.app_context().push()
        db.create_all()
        g.tenant = "ana"
        both = threading.Barrier(2, timeout=50)

        @app.task(kind="io", on_doubt="check")
        def order(id: int, commits: bool) -> str:
            db.session.add(Order(id=id))
            both.wait()
            if commits:
                db.session.commit()
            both.wait()
            return g.tenant

        @order.check
        def is_ordered(id: int, commits: bool) -> bool:
            return db.session.get(Order, id) is not None

        @app.task
        async def pending(id: int) -> int:
            db.session.add(Order(id=id))
            await asyncio.sleep(0)
            return len(db.session.new)
    """
    orders = body(id=1, commits=True), body(id=2, commits=False)
    async with bench(tmp_path / "work", app=APP, app_dir=write(tmp_path, text)) as it:
        assert await results(it, "shop.order", *orders) == ["ana", "ana"]
        assert await it.states("shop.order", *orders, mode=Mode.CHECK) == [Ended.TRUE, Ended.FALSE]
        assert await results(it, "shop.pending", body(id=3), body(id=4)) == [1, 1]


def test_in_memory_too_each_task_has_its_own_context_of_flask() -> None:
    app = App("shop")
    web = flask.Flask("shop")

    @app.task
    def count() -> int:
        flask.g.tasks += 1
        return int(flask.g.tasks)

    with web.app_context(), InMemoryCluster(nodes=1) as cluster:
        flask.g.tasks = 0
        assert [cluster.submit(count).result() for _ in range(2)] == [1, 1]


def shop_of_flask(folder: Path) -> tuple[flask.Flask, SQLAlchemy, type]:
    web = flask.Flask("shop")
    web.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{folder}/shop.db"
    db = SQLAlchemy(web)

    class Order(db.Model):
        id = db.Column(db.Integer, primary_key=True)

    return web, db, Order


def test_a_teardown_that_raises_leaves_no_session_open(tmp_path: Path) -> None:
    app = App("shop")
    web, db, order = shop_of_flask(tmp_path)

    @app.task
    def forgets_to_commit(id: int) -> int:
        seen = db.session.query(order).count()
        db.session.add(order(id=id))
        return seen

    @web.teardown_appcontext  # Flask calls it before that of Flask-SQLAlchemy
    def fail(error: object) -> None:
        if "is_of_test" not in flask.g:
            raise OSError("the metrics cannot be sent")

    with web.app_context(), InMemoryCluster(nodes=1) as cluster:
        db.create_all()
        seen = [cluster.submit(forgets_to_commit, id).result() for id in range(4)]
        flask.g.is_of_test = True
        assert (seen, db.engine.pool.checkedout()) == ([0] * 4, 0)


def test_a_session_that_was_opened_after_its_task_goes_to_no_other_task(tmp_path: Path) -> None:
    app = App("shop")
    web, db, order = shop_of_flask(tmp_path)
    pending = app.task(name="pending")(lambda: len(db.session.new))

    def write_late(sender: object, **_: object) -> None:
        db.session.add(order())

    late = flask.appcontext_tearing_down.connected_to(write_late, web)
    with web.app_context(), InMemoryCluster(nodes=1) as cluster, late:
        assert [cluster.submit(pending).result() for _ in range(20)] == [0] * 20


GEVENT = """
    from gevent import monkey
    monkey.patch_all({})

    @app.task
    def answer() -> int:
        return 42
"""


@pytest.mark.nightly
async def test_an_application_whose_threads_are_greenlets_is_refused_with_a_remedy_that_works(
    tmp_path: Path,
) -> None:
    with pytest.raises(WorkerStartError, match=r"shop.answer needs real ones.*patch_all\(thread=False\)"):
        async with bench(tmp_path / "work", app=APP, app_dir=write(tmp_path, GEVENT.format(""))):
            pass
    async with bench(
        tmp_path / "work", app=APP, app_dir=write(tmp_path, GEVENT.format("thread=False"))
    ) as it:
        assert await results(it, "shop.answer", b"{}") == [42]


LOOP = """
    import asyncio
    asyncio.set_event_loop(loop := asyncio.new_event_loop())

    async def ask() -> int:
        await asyncio.sleep(0.01)
        return await loop.run_in_executor(None, int, "42")

    @app.task(kind="io")
    def threads() -> int:
        return loop.run_until_complete(ask())
"""
OTHER_KINDS = """
    @app.task(kind="cpu")
    def cpu() -> int:
        return asyncio.get_event_loop().run_until_complete(ask())

    app.task(ask)
"""


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("text", "handlers"), [(LOOP, "threads"), (LOOP + OTHER_KINDS, "threads cpu ask")], ids=["sync", "all"]
)
async def test_handlers_can_use_the_event_loop_that_was_taken_at_import(
    tmp_path: Path, text: str, handlers: str
) -> None:
    async with bench(tmp_path / "work", app=APP, app_dir=write(tmp_path, text)) as it:
        for name in handlers.split():
            assert await results(it, f"shop.{name}", *[b"{}"] * 4) == [42] * 4, name


async def test_a_start_that_takes_too_long_names_the_setting(tmp_path: Path) -> None:
    folder = write(
        tmp_path, "import time\napp.task(name='one')(lambda: 1)\napp.worker_start(lambda: time.sleep(600))"
    )
    with pytest.raises(WorkerStartError, match="took more than worker_start_ms_max=100"):
        async with bench(tmp_path / "work", app=APP, app_dir=folder, worker_start_ms_max=100):
            pass


LOGS = """
    import logging, library

    @app.task
    def charge() -> None:
        logging.getLogger("shop").debug("in detail")
        library.call()
        logging.getLogger("shop").info("charged")
"""
CONFIGURES = """
    @app.worker_start
    def configure() -> None:
        logging.info("starting")
        logging.basicConfig(level=logging.DEBUG, format="> %(message)s")
        logging.getLogger("asyncio").setLevel(logging.INFO)
"""


@pytest.mark.parametrize(
    ("text", "expected"),
    [(LOGS, ["charged"]), (LOGS + CONFIGURES, ["starting", "> in detail", "> a secret", "> charged"])],
    ids=["as it is", "basicConfig at the start"],
)
async def test_an_installed_application_is_heard(tmp_path: Path, text: str, expected: list[str]) -> None:
    folder = write(tmp_path / "site-packages", text, "shop/__init__.py")
    write(folder, "import logging\ndef call(): logging.getLogger('library').info('a secret')", "library.py")
    async with bench(tmp_path / "work", app=APP, app_dir=folder) as it:
        await it.run("shop.charge", b"{}")

        def printed() -> list[str]:
            return [event.line.text for event in it.events if isinstance(event, Printed)]

        await eventually_async("the last line", lambda: expected[-1] in printed())
        assert printed() == expected
