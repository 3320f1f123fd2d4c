"""A task must not count as executed if its writes were left to middleware or a teardown, and were not committed."""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import flask
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    mapped_column,
    scoped_session,
    sessionmaker,
)

from oncekeeper import App, CurrentTask, InDoubt, checks
from oncekeeper.chaos.testing import InMemoryCluster
from tests.contract.test_checks_sql_strict import everywhere, port, url  # noqa: F401


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str] = mapped_column(default="new")


class Shop:
    """An application with one session for each thread, and an order with the id 1."""

    def __init__(self, address: str) -> None:
        self.engine = sa.create_engine(address)
        self.session = scoped_session(sessionmaker(self.engine))
        self.app = App("shop", strict=True)
        self.shipped: list[int] = []
        Base.metadata.create_all(self.engine)
        with self.engine.begin() as connection:
            connection.execute(sa.insert(Order).values(id=1))

    def commit_in_middleware(self, begins: str = "") -> None:
        @self.app.middleware
        def transaction(task: CurrentTask) -> Iterator[None]:
            if begins == "begins":
                self.session.begin()
            elif begins == "reads":
                self.session.execute(sa.text("SELECT 1"))
            try:
                yield
                self.session.commit()
            finally:
                self.session.remove()

    def outcome(self, work: Callable[[Any], object], **options: Any) -> tuple[str, str]:
        """Runs one task that submits another and returns a result. Returns its state and story."""
        ship = self.app.task(name="ship")(lambda: self.shipped.append(1))

        def place() -> str:
            ship.submit()
            work(self.session)
            return "placed"

        task = self.app.task(keep_result=True, **options)(place)
        with InMemoryCluster(nodes=1) as cluster:
            cluster.use(self.app)
            handle = task.submit()
            cluster.advance("1m")
            return cluster.status(handle), " ".join(cluster.why(handle))

    def orders(self) -> list[tuple[int, str]]:
        with Session(self.engine) as session:
            return [(each.id, each.state) for each in session.scalars(sa.select(Order).order_by(Order.id))]


@pytest.fixture
def shop(url: str) -> Iterator[Shop]:  # noqa: F811
    shop = Shop(url)
    yield shop
    shop.session.remove()
    shop.engine.dispose()


def adds(session: Any) -> None:
    session.add(Order(id=2))


def flushes(session: Any) -> None:
    session.add(Order(id=2))
    session.flush()


def changes(session: Any) -> None:
    session.get(Order, 1).state = "paid"


def deletes(session: Any) -> None:
    session.delete(session.get(Order, 1))


def updates(session: Any) -> None:
    session.execute(sa.update(Order).values(state="paid"))


def inserts_after_with(session: Any) -> None:
    session.execute(sa.text("WITH one AS (SELECT 2 AS id) INSERT INTO orders SELECT id, 'new' FROM one"))


def locks(session: Any) -> None:
    session.get(Order, 1, with_for_update=True)


def updates_no_row(session: Any) -> None:
    session.execute(sa.update(Order).where(Order.id == 7).values(state="paid"))


def sets_the_same(session: Any) -> None:
    session.get(Order, 1).state = "new"


def rolls_back(session: Any) -> None:
    flushes(session)
    session.rollback()


def commits_and_reads(session: Any) -> None:
    updates_no_row(session)
    session.commit()
    session.get(Order, 1)


def adds_a_duplicate(session: Any) -> None:
    session.add(Order(id=1))


# --- with checks.sql ------------------------------------------------------------------------------------------


@everywhere
@pytest.mark.parametrize("begins", ["", "begins", "reads"])
@pytest.mark.parametrize("work", [adds, flushes, changes, deletes, updates, inserts_after_with])
def test_a_strict_handler_that_leaves_its_commit_to_middleware_is_refused(
    shop: Shop, work: Callable[[Any], None], begins: str
) -> None:
    shop.commit_in_middleware(begins)
    state, story = shop.outcome(work, on_doubt=checks.sql(shop.engine))
    assert (state, shop.orders(), shop.shipped) == ("dead", [(1, "new")], [])
    assert "has returned with writes that it has not committed" in story


@everywhere
@pytest.mark.parametrize("work", [locks, updates_no_row, sets_the_same, rolls_back, commits_and_reads])
def test_a_transaction_without_changes_may_stay_open(shop: Shop, work: Callable[[Any], None]) -> None:
    state, _ = shop.outcome(work, on_doubt=checks.sql(shop.engine))
    assert (state, shop.orders()) == ("executed", [(1, "new")])


def test_writes_that_are_left_after_the_commit_are_refused_and_the_commit_stands(shop: Shop) -> None:
    def commits_and_changes(session: Any) -> None:
        adds(session)
        session.commit()
        changes(session)

    shop.commit_in_middleware()
    state, story = shop.outcome(commits_and_changes, on_doubt=checks.sql(shop.engine))
    assert (state, shop.orders()) == ("dead", [(1, "new"), (2, "new")])
    assert "its earlier commit stands" in story


def test_without_strict_the_story_and_the_log_name_the_writes_that_were_not_committed(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    state, story = shop.outcome(flushes, on_doubt=checks.sql(shop.engine), strict=False)
    warnings = " ".join(each.getMessage() for each in caplog.records if each.levelno == logging.WARNING)
    assert (state, shop.orders()) == ("executed", [(1, "new")])
    assert all("with writes that it has not committed" in text for text in (story, warnings))


def test_without_strict_middleware_still_commits_the_transaction_that_it_has_begun(shop: Shop) -> None:
    shop.commit_in_middleware(begins="begins")
    state, _ = shop.outcome(flushes, on_doubt=checks.sql(shop.engine), strict=False)
    assert (state, shop.orders()) == ("executed", [(1, "new"), (2, "new")])


def test_an_error_of_a_database_in_middleware_leaves_a_task_with_its_mark_executed(shop: Shop) -> None:
    @shop.app.middleware
    def audit(task: CurrentTask) -> Iterator[None]:
        yield
        if task.handler.endswith("place"):
            raise sa.exc.OperationalError("INSERT", (), OSError())

    def commits(session: Any) -> None:
        adds(session)
        session.commit()

    state, story = shop.outcome(commits, on_doubt=checks.sql(shop.engine))
    assert (state, shop.shipped, "doubt" in story) == ("executed", [1], False)


# --- without a check ------------------------------------------------------------------------------------------


def test_middleware_may_commit_for_a_handler_without_a_check(shop: Shop) -> None:
    shop.commit_in_middleware()
    state, _ = shop.outcome(adds)
    assert (state, shop.orders(), shop.shipped) == ("executed", [(1, "new"), (2, "new")], [1])


@everywhere
def test_a_commit_that_fails_in_middleware_puts_a_strict_task_in_doubt(shop: Shop) -> None:
    heard = []
    shop.app.on_failure(lambda task, error: heard.append(type(error)))
    shop.commit_in_middleware()
    state, story = shop.outcome(adds_a_duplicate)
    assert (state, shop.shipped, heard) == ("suspect", [], [InDoubt])
    assert "IntegrityError" in story


def test_a_session_that_cannot_be_closed_puts_no_task_in_doubt(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    @shop.app.middleware
    def removes(task: CurrentTask) -> Iterator[None]:
        yield
        shop.session.remove()

    def loses_its_connection(session: Any) -> None:
        session.get(Order, 1)
        session.connection().connection.dbapi_connection.close()

    assert shop.outcome(loses_its_connection)[0] == "executed"
    assert "removes failed after the task had ended" in caplog.text
    shop.session.registry.clear()


@pytest.mark.parametrize(
    ("error", "strict", "state"),
    [
        (InDoubt("the broker has not answered"), True, "suspect"),
        (sa.orm.exc.StaleDataError(), True, "suspect"),
        (OSError("the metrics cannot be sent"), True, "executed"),
        (sa.exc.OperationalError("COMMIT", (), OSError()), False, "executed"),
    ],
)
def test_only_some_errors_of_middleware_put_a_task_in_doubt(
    shop: Shop, error: Exception, strict: bool, state: str
) -> None:
    @shop.app.middleware
    def fails(task: CurrentTask) -> Iterator[None]:
        yield
        if task.handler.endswith("place"):
            raise error

    assert shop.outcome(lambda session: None, strict=strict)[0] == state


class Store:
    """A client whose errors have no class of a database."""

    def commit(self) -> None:
        raise TimeoutError

    commit_transaction = commit


def commits_to_a_store(session: Any) -> None:
    Store().commit()


def commits_as_mongodb_does(session: Any) -> None:
    Store().commit_transaction()


def wraps_the_error(session: Any) -> None:
    try:
        Store().commit()
    except TimeoutError:
        raise RuntimeError("not saved") from None


def is_refused_by_a_listener(session: Any) -> None:
    sa.event.listen(session(), "before_commit", lambda _: int("no number"))
    session.commit()


def fails_before_its_commit(session: Any) -> None:
    int("no number")
    session.commit()


def passes_its_commit_on(session: Any) -> None:
    operator.call(Store().commit)


def measures_with_the_commit_of_its_release(session: Any) -> None:
    release = SimpleNamespace(commit="no number")
    int(release.commit)


def fails_after_its_commit(session: Any) -> None:
    session.commit()
    int("no number")


@pytest.mark.parametrize(
    ("late", "strict", "state"),
    [
        (commits_to_a_store, True, "suspect"),
        (commits_as_mongodb_does, True, "suspect"),
        (wraps_the_error, True, "suspect"),
        (is_refused_by_a_listener, True, "suspect"),
        (fails_before_its_commit, True, "suspect"),
        (passes_its_commit_on, True, "suspect"),
        (measures_with_the_commit_of_its_release, True, "executed"),
        (fails_after_its_commit, True, "executed"),
        (commits_to_a_store, False, "executed"),
    ],
)
def test_an_error_of_any_class_that_stops_a_commit_puts_a_strict_task_in_doubt(
    shop: Shop, late: Callable[[Any], None], strict: bool, state: str
) -> None:
    @shop.app.middleware
    def transaction(task: CurrentTask) -> Iterator[None]:
        yield
        try:
            late(shop.session)
        finally:
            shop.session.remove()

    assert shop.outcome(adds, strict=strict)[0] == state


# --- Flask ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
@pytest.mark.parametrize(("order_id", "state"), [(2, "executed"), (1, "suspect")])
def test_a_commit_that_fails_in_flasks_teardown_puts_a_strict_task_in_doubt(
    tmp_path: Path, order_id: int, state: str, is_async: bool
) -> None:
    shop = Shop(address := f"sqlite:///{tmp_path}/shop.db")
    web = flask.Flask("shop")
    web.config["SQLALCHEMY_DATABASE_URI"] = address
    db = SQLAlchemy(web)
    teardowns = []

    @web.teardown_appcontext
    def commit(error: object) -> None:
        teardowns.append(flask.g.get("order_id"))
        db.session.commit()

    def place() -> str:
        flask.g.order_id = order_id
        db.session.add(Order(id=order_id))
        return "placed"

    async def place_async() -> str:
        return place()

    task = shop.app.task(keep_result=True)(place_async if is_async else place)
    with ExitStack() as stack:
        stack.callback(shop.engine.dispose)
        stack.enter_context(web.app_context())
        stack.callback(db.engine.dispose)
        cluster = stack.enter_context(InMemoryCluster(nodes=1))
        handle = cluster.submit(task)
        cluster.advance("1m")
        assert (cluster.status(handle), teardowns, db.engine.pool.checkedout()) == (state, [order_id], 0)
        assert len(shop.orders()) == order_id


class Dataclasses(MappedAsDataclass, DeclarativeBase):
    pass


class Receipt(Dataclasses):
    __tablename__ = "receipts"
    id: Mapped[int] = mapped_column(primary_key=True)


def test_a_result_that_needs_its_session_is_kept_in_spite_of_flasks_teardown(tmp_path: Path) -> None:
    app = App("shop", strict=True)
    web = flask.Flask("shop")
    web.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    db = SQLAlchemy(web)

    @app.task(keep_result=True)
    def pay():
        db.session.add(receipt := Receipt(2))
        db.session.commit()
        return receipt

    with web.app_context(), InMemoryCluster(nodes=1) as cluster:
        Dataclasses.metadata.create_all(db.engine)
        assert cluster.submit(pay).result() == {"id": 2}
        db.engine.dispose()
