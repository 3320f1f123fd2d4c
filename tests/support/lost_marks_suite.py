"""What checks.sql answers if its table has lost marks. The importing file gives the fixture ``shop``."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from oncekeeper import App, CurrentTask, OncekeeperError, checks, tables
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.dedup.ids import ids_of
from oncekeeper.sql import trimming, witness
from oncekeeper.worker.handlers import calls_of, check_of
from oncekeeper.worker.messages import Mode, Work
from oncekeeper.worker.ticket_runner import task_of

LOST = "made, emptied or restored"
HOUR_MS = 3_600_000


@dataclass
class Shop:
    """An application on a database that has no table of marks yet."""

    engine: sa.Engine

    def __post_init__(self):
        self.sql("DROP TABLE IF EXISTS sales", "DROP TABLE IF EXISTS marks", "DROP TABLE IF EXISTS dump")
        self.sql("CREATE TABLE sales (number int)")
        self.check = checks.sql(self.engine, "marks")
        self.sell = App("shop").task(on_doubt=self.check, name="sell")(self._sell)

    def _sell(self, number: int) -> None:
        self.sql(f"INSERT INTO sales VALUES ({number})")

    def sql(self, *statements):
        with self.engine.begin() as connection:
            for each in statements:
                connection.execute(sa.text(each))

    def make_table(self):
        tables.marks(sa.MetaData(), "marks").create(self.engine)

    def sales(self):
        with self.engine.connect() as connection:
            return sorted(connection.scalars(sa.text("SELECT number FROM sales")))

    def answer(self, fence, claimed_ms):
        """What the check of a new worker says about a task that has no mark."""
        try:
            task = CurrentTask(99, "sell", fence, claimed_ms=claimed_ms)
            return checks.sql(self.engine, "marks").took_effect(task, {})
        except OncekeeperError as error:
            return None if LOST in str(error) else error

    def run(self, number, fence, claimed_ms):
        with self.sell.handler.running(CurrentTask(number, "sell", fence, claimed_ms=claimed_ms)):
            self._sell(number)


def a_moment_later():
    """Returns a time that is after all that has happened, and before all that will."""
    then_ms = witness.wall_ms()
    eventually("the clock has moved", lambda: witness.wall_ms() > then_ms + 1)
    return then_ms + 1


def crash_after_the_commit(shop, cluster, number):
    cluster.crash(shop.sell, at="end", node=True)
    handle = cluster.submit(shop.sell, number)
    cluster.run()
    a_moment_later()
    return handle


@pytest.mark.parametrize("loss", ["dropped", "made anew", "emptied"])
def test_a_task_whose_mark_is_lost_waits_for_a_person_and_later_ones_do_not(shop, loss):
    with InMemoryCluster() as cluster:
        handle = crash_after_the_commit(shop, cluster, 1)
        shop.sql("DELETE FROM marks" if loss == "emptied" else "DROP TABLE marks")
        if loss == "made anew":
            shop.make_table()
        cluster.run_until_idle()
        assert LOST in cluster.suspects()[handle.id]
        cluster.crash(shop.sell, at="start")
        cluster.submit(shop.sell, 2).result()
    assert shop.sales() == [1, 2]


@pytest.mark.parametrize("at", ["start", "end"])
def test_the_first_task_of_a_new_database_needs_no_person(shop, at):
    with InMemoryCluster() as cluster:
        cluster.crash(shop.sell, at=at, node=True)
        cluster.submit(shop.sell, 1).result(default=None)
    assert shop.sales() == [1]


def test_tests_that_share_a_database_do_not_share_marks(shop):
    for number in (1, 2):
        with InMemoryCluster() as cluster:
            cluster.submit(shop.sell, number).result()
    assert shop.sales() == [1, 2]


def test_tasks_that_are_older_than_the_table_are_judged_by_their_fence(shop):
    before_ms = a_moment_later()
    shop.check.prepare_marks()
    shop.run(1, fence=40, claimed_ms=before_ms)  # others of this claim may have run before the table was made
    shop.run(2, fence=60, claimed_ms=a_moment_later())
    assert [shop.answer(fence, before_ms) for fence in (40, 59, 60, 61)] == [None, None, False, False]
    shop.run(3, fence=50, claimed_ms=a_moment_later())
    assert [shop.answer(fence, 0) for fence in (49, 50)] == [None, False]
    shop.sql("DELETE FROM marks WHERE cluster <> '+'")
    assert shop.answer(60, before_ms) is None


def test_the_fence_of_a_claim_that_stands_for_older_attempts_proves_nothing(shop):
    before_ms = a_moment_later()
    shop.check.prepare_marks()
    shop.run(1, fence=40, claimed_ms=(later_ms := a_moment_later()))

    def answer(claimed_ms, covers_older):
        work = Work(0, Mode.CHECK, "sell", ids_of([99]), 50, 1, 0, (b'{"number":99}',), claimed_ms=claimed_ms)
        calls = calls_of(shop.sell.handler)
        check = check_of(calls, replace(work, covers_older=covers_older))
        return check(task_of(work), calls.decode(work.bodies[0]))

    assert [answer(before_ms, False), answer(later_ms, True)] == [False, False]
    with pytest.raises(OncekeeperError, match=LOST):
        answer(before_ms, True)


def test_a_busy_worker_notices_that_the_table_was_emptied(shop, monkeypatch):
    shop.run(1, fence=10, claimed_ms=a_moment_later())
    shop.sql("DELETE FROM marks")
    monkeypatch.setattr(witness, "RENEW_S", -1)
    shop.run(2, fence=20, claimed_ms=0)
    later_ms = a_moment_later()
    shop.sql("DELETE FROM marks WHERE cluster = ''")  # so that only the witness can tell
    assert shop.answer(30, later_ms) is False


def test_a_table_of_an_earlier_release_is_as_old_as_its_marks(shop):
    shop.make_table()
    is_sqlite = shop.engine.dialect.name == "sqlite"
    at = "datetime('now', '-2 hours')" if is_sqlite else "now() - interval '2 hours'"
    shop.sql(f"INSERT INTO marks VALUES ('c', '1', 5, {at}, false)")
    now_ms = witness.wall_ms()
    assert [shop.answer(9, now_ms - hours * HOUR_MS) for hours in (1, 3)] == [False, None]


@pytest.mark.parametrize("has_witnesses", [True, False])
def test_at_no_moment_of_a_trim_is_a_deleted_mark_taken_for_no_effect(shop, monkeypatch, has_witnesses):
    monkeypatch.setattr(trimming, "ROWS", 2)
    now_ms = witness.wall_ms()
    day_ms = 24 * HOUR_MS
    is_sqlite = shop.engine.dialect.name == "sqlite"
    ago = ("datetime('now', '-{} days')" if is_sqlite else "now() - interval '{} days'").format
    shop.make_table()
    for number, days, partial in (
        (1, 200, False),
        (2, 89, False),
        (3, 150, True),
        (4, 91, False),
        (99, 100, False),
    ):
        shop.sql(f"INSERT INTO marks VALUES ('', '{number}', 50, {ago(days)}, {partial})")
    if has_witnesses:
        shop.run(5, fence=40, claimed_ms=now_ms - 120 * day_ms)
    answers = []
    results = []

    def trim(execute, marks, _):
        def and_ask(*statement):
            rows = execute(*statement)
            answers.append(shop.answer(50, now_ms - 100 * day_ms))
            return rows

        results.append(trimming.trim(and_ask, marks, 90 * day_ms))

    for _ in range(2):
        shop.check.with_marks(trim)
    assert list(dict.fromkeys(answers)) == [True, None]
    assert results == [(3, 2 + has_witnesses), (0, 2 + has_witnesses)]
    assert shop.answer(60, now_ms - 89 * day_ms) is False
    shop.sql(f"DELETE FROM marks WHERE at < {ago(160)}")  # an old script must not undo what the witness says
    assert shop.answer(50, now_ms - 100 * day_ms) is None
