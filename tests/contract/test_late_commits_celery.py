"""A task of Celery must not count as executed if its writes were left to a hook, and were not committed."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from celery import Celery, signals
from celery.exceptions import Ignore
from sqlalchemy.orm import Session

from oncekeeper import App, InDoubt, checks
from oncekeeper.celery import clients, endings
from oncekeeper.celery.application import declare_tasks
from oncekeeper.celery.left_writes import watch_sessions
from oncekeeper.celery.message import ReadyMessage
from oncekeeper.celery.names import APP
from oncekeeper.celery.worker import CeleryWorker
from oncekeeper.chaos.testing import InMemoryCluster
from tests.contract.test_late_commits import (
    Base,
    Order,
    changes,
    commits_and_reads,
    deletes,
    flushes,
    inserts_after_with,
    updates,
)

HOOKS = ("task_postrun", "task_success", "on_success", "after_return")


class CeleryShop:
    """A chain of two tasks. The first does ``work``, and one of its hooks does ``late``. Order 1 exists."""

    def __init__(self, folder: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        self.file = folder / "shop.db"
        self.engine = sa.create_engine(f"sqlite:///{self.file}")
        stack.callback(self.engine.dispose)
        Base.metadata.create_all(self.engine)
        self.session = stack.enter_context(Session(self.engine))
        self.session.add(Order(id=1))
        self.session.commit()
        self.session.close()
        url = "oncekeeper://late-commits"
        self.celery = stack.enter_context(Celery(broker=url, backend="cache+memory://", set_as_current=False))
        self.app = App(APP)
        monkeypatch.setitem(clients.served, url, lambda: self.app.client)
        self.order_id = 1
        """The order that ``adds`` places."""
        self.calls: list[str] = []
        self._stack = stack
        self._monkeypatch = monkeypatch

    def adds(self) -> None:
        self.session.add(Order(id=self.order_id))

    def commits(self) -> None:
        try:
            self.session.commit()
        finally:
            self.session.close()

    def send(
        self, work: Callable[[], object], late: Callable[[], object], hook: str = HOOKS[0], **options: Any
    ) -> None:
        def place() -> str:
            self.calls.append("place")
            work()
            return "placed"

        def ship(result: str) -> None:
            self.calls.append(f"ship {result}")

        def call_late(*_: object, **__: object) -> None:
            late()

        def task(name: str, code: Callable[..., object], **more: Any) -> Any:
            return self.celery.task(name=name, shared=False, lazy=False, **more)(code)

        signal = getattr(signals, hook, None)
        first = task("place", place, **options, **({} if signal else {hook: call_late}))
        second = task("ship", ship)
        if signal:
            signal.connect(call_late, sender=first)
            self._stack.callback(signal.disconnect, call_late, sender=first)
        worker = CeleryWorker(self.celery)
        endings.declare(self.app, worker, declare_tasks(self.app, worker))
        self.cluster = self._stack.enter_context(InMemoryCluster(nodes=1))
        self.cluster.use(self.app)
        handles = []
        store = ReadyMessage.to
        with self._monkeypatch.context() as patch:
            patch.setattr(ReadyMessage, "to", lambda *given, **more: handles.append(store(*given, **more)))
            self.result = first.apply_async(link=second.s())
        (self.handle,) = handles

    def outcome(self) -> tuple[str, str, list[str]]:
        """Returns the first task's state here and in Celery, and which tasks have run."""
        self.cluster.advance("1m")
        state = self.celery.backend.get_task_meta(self.result.id, cache=False)["status"]
        return self.cluster.status(self.handle), state, self.calls


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CeleryShop]:
    with ExitStack() as stack:
        yield CeleryShop(tmp_path, stack, monkeypatch)


AS_ON_REDIS = ("executed", "SUCCESS", ["place", "ship placed"])
HELD = ("suspect", "SUCCESS", ["place"])


@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize(("order_id", "outcome"), [(2, AS_ON_REDIS), (1, HELD)])
def test_a_commit_that_fails_in_a_hook_holds_the_task_and_what_follows_it(
    shop: CeleryShop, hook: str, order_id: int, outcome: object
) -> None:
    shop.order_id = order_id
    shop.send(shop.adds, shop.commits, hook)
    assert shop.outcome() == outcome


def test_after_a_resolution_the_task_commits_and_its_chain_goes_on_once(shop: CeleryShop) -> None:
    shop.send(shop.adds, shop.commits)
    assert shop.outcome() == HELD
    assert "task_postrun may not have committed its writes: IntegrityError" in " ".join(
        shop.cluster.why(shop.handle)
    )
    shop.order_id = 2
    shop.cluster.resolve(shop.handle, executed=False)
    assert shop.outcome() == ("executed", "SUCCESS", ["place", "place", "ship placed"])


@pytest.mark.parametrize("deduplicates", [False, True])
def test_with_acks_late_the_task_runs_again_only_if_a_person_retries_it(
    shop: CeleryShop, deduplicates: bool
) -> None:
    shop.celery.conf.worker_deduplicate_successful_tasks = deduplicates
    shop.send(shop.adds, shop.commits, acks_late=True)
    assert shop.outcome() == ("dead", "FAILURE", ["place"])
    shop.order_id = 2
    shop.handle.retry()
    assert shop.outcome() == ("executed", "SUCCESS", ["place", "place", "ship placed"])


def test_a_check_that_finds_the_effect_lets_the_chain_go_on_although_the_hook_fails_again(
    shop: CeleryShop,
) -> None:
    def fails() -> None:
        raise InDoubt("the commit has got no answer")

    shop.send(shop.adds, fails, on_doubt=lambda: True)
    assert shop.outcome() == AS_ON_REDIS


def test_a_task_that_ends_by_ignore_is_held_too(shop: CeleryShop) -> None:
    def adds_and_ignores() -> None:
        shop.adds()
        raise Ignore

    shop.send(adds_and_ignores, shop.commits)
    assert shop.outcome() == ("suspect", "PENDING", ["place"])


def test_a_task_that_has_raised_stays_a_failure(shop: CeleryShop) -> None:
    def adds_and_raises() -> None:
        shop.adds()
        raise ValueError

    shop.send(adds_and_raises, shop.commits)
    assert shop.outcome() == ("dead", "FAILURE", ["place"])


@pytest.mark.parametrize("writes", [flushes, changes, deletes, updates, inserts_after_with])
def test_each_way_to_write_in_a_session_counts(shop: CeleryShop, writes: Callable[[Session], None]) -> None:
    def fails_before_its_commit() -> None:
        int("no number")
        shop.session.commit()

    shop.send(lambda: writes(shop.session), fails_before_its_commit)
    assert shop.outcome() == HELD


@pytest.mark.parametrize("writes", [flushes, changes, deletes, updates])
def test_writes_count_in_a_transaction_that_an_earlier_task_has_left_open(
    shop: CeleryShop, writes: Callable[[Session], None]
) -> None:
    def fails_before_its_commit() -> None:
        int("no number")
        shop.session.commit()

    watch_sessions()  # as a worker does before its first task
    shop.session.execute(sa.text("SELECT 1"))
    shop.send(lambda: writes(shop.session), fails_before_its_commit)
    assert shop.outcome() == HELD


@pytest.mark.parametrize("earlier_state", ["new", "packed"])
@pytest.mark.parametrize(("work", "outcome"), [(changes, HELD), (deletes, HELD), (repr, AS_ON_REDIS)])
def test_a_task_is_held_only_for_its_own_change_to_an_object_that_an_earlier_task_has_loaded(
    shop: CeleryShop, earlier_state: str, work: Callable[[Session], object], outcome: object
) -> None:
    def fails_before_its_commit() -> None:
        int("no number")
        shop.session.commit()

    watch_sessions()
    order = shop.session.get_one(Order, 1)  # while we hold it, the task gets it without a statement
    order.state = earlier_state
    shop.send(lambda: work(shop.session), fails_before_its_commit)
    assert shop.outcome() == outcome


def test_writes_count_in_a_session_that_was_not_rolled_back_after_the_failed_commit_of_an_earlier_task(
    shop: CeleryShop,
) -> None:
    shop.adds()
    with pytest.raises(sa.exc.IntegrityError):
        shop.session.commit()
    shop.order_id = 2
    shop.send(shop.adds, shop.session.commit)
    assert shop.outcome() == HELD


def test_the_commit_of_a_savepoint_or_of_a_later_transaction_does_not_count(shop: CeleryShop) -> None:
    def commits_only_other_things() -> None:
        shop.session.begin_nested().commit()
        try:
            shop.session.execute(sa.text("INSERT INTO missing VALUES (1)"))
        finally:
            shop.session.rollback()
            shop.commits()

    shop.send(lambda: updates(shop.session), commits_only_other_things)
    assert shop.outcome() == HELD


def test_a_hook_may_say_that_it_has_not_committed(shop: CeleryShop) -> None:
    def fails() -> None:
        raise InDoubt("the pipeline has failed")

    shop.send(lambda: None, fails)
    assert shop.outcome() == HELD


def test_a_task_is_a_dead_letter_if_checks_sql_has_rolled_back_what_its_hook_commits(
    shop: CeleryShop,
) -> None:
    shop.order_id = 2
    shop.send(shop.adds, shop.commits, on_doubt=checks.sql(shop.engine))
    assert shop.outcome() == ("dead", "FAILURE", ["place"])
    assert "commit them in the task" in " ".join(shop.cluster.why(shop.handle))


def test_checks_sql_may_roll_back_what_no_hook_commits(shop: CeleryShop) -> None:
    shop.send(shop.adds, shop.session.close, on_doubt=checks.sql(shop.engine))
    assert shop.outcome() == AS_ON_REDIS


# --- hooks that fail, although the task has lost nothing ------------------------------------------------------


def audits_in_its_own_session(shop: CeleryShop) -> None:
    with Session(shop.engine) as session:
        session.add(Order(id=1))
        session.commit()


def audits_without_the_orm(shop: CeleryShop) -> None:
    with shop.engine.begin() as connection:
        connection.execute(sa.insert(Order).values(id=1))


def audits_with_the_driver(shop: CeleryShop) -> None:
    with closing(sqlite3.connect(shop.file)) as connection:
        connection.execute("INSERT INTO missing VALUES (1)")


def has_a_bug_before_its_audit(shop: CeleryShop) -> None:
    shop.session.add(Order(id=int("no number")))
    shop.session.commit()


AUDITS = [
    audits_in_its_own_session,
    audits_without_the_orm,
    audits_with_the_driver,
    has_a_bug_before_its_audit,
]


@pytest.mark.parametrize("audit", AUDITS)
@pytest.mark.parametrize("acks_late", [False, True])
def test_a_failed_audit_changes_nothing_for_a_task_that_has_committed(
    shop: CeleryShop, audit: Callable[[CeleryShop], None], acks_late: bool
) -> None:
    shop.send(lambda: commits_and_reads(shop.session), lambda: audit(shop), acks_late=acks_late)
    assert shop.outcome() == AS_ON_REDIS


@pytest.mark.parametrize("audit", AUDITS)
def test_a_failed_audit_changes_nothing_after_the_late_commit(
    shop: CeleryShop, audit: Callable[[CeleryShop], None]
) -> None:
    def commits_and_audits() -> None:
        shop.commits()
        audit(shop)

    shop.order_id = 2
    shop.send(shop.adds, commits_and_audits)
    assert shop.outcome() == AS_ON_REDIS


def test_a_failed_audit_changes_nothing_if_a_later_hook_commits(shop: CeleryShop) -> None:
    shop.order_id = 2
    shop.send(shop.adds, shop.commits, on_success=lambda *_: audits_with_the_driver(shop))
    assert shop.outcome() == AS_ON_REDIS


def test_the_writes_of_another_thread_do_not_count(shop: CeleryShop) -> None:
    shop.adds()
    shop.send(lambda: None, lambda: audits_in_its_own_session(shop))
    assert shop.outcome() == AS_ON_REDIS


@pytest.mark.parametrize("hook", HOOKS)
def test_a_hook_that_fails_after_its_commit_changes_nothing(shop: CeleryShop, hook: str) -> None:
    def commits_and_measures() -> None:
        shop.session.commit()
        raise OSError("the metrics cannot be sent")

    shop.order_id = 2
    shop.send(shop.adds, commits_and_measures, hook)
    assert shop.outcome() == AS_ON_REDIS


def test_a_hook_that_cannot_commit_its_own_writes_changes_nothing(shop: CeleryShop) -> None:
    def audits() -> None:
        shop.adds()
        shop.commits()

    shop.send(shop.commits, audits)
    assert shop.outcome() == AS_ON_REDIS


DJANGO = """
from contextlib import suppress

from django.conf import settings
from django.db import connection, transaction

from oncekeeper.celery.left_writes import LeftWrites


def left():
    with LeftWrites() as writes:
        writes.end_code()
    return writes


print(left().are_uncommitted)
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
connection.ensure_connection()
print(left().are_uncommitted)
with transaction.atomic():
    writes = left()
    print(writes.are_uncommitted)
print(writes.are_uncommitted)
with suppress(ValueError), transaction.atomic():
    writes = left()
    raise ValueError
print(writes.are_uncommitted)
transaction.set_autocommit(False)
print(left().are_uncommitted)
"""


def test_django_has_uncommitted_writes_until_its_atomic_block_commits_or_without_autocommit() -> None:
    told = subprocess.run([sys.executable, "-c", DJANGO], capture_output=True, text=True, check=True).stdout
    assert told.split() == ["False", "False", "True", "False", "True", "True"]
