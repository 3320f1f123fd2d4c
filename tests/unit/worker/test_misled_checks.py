"""A thread that gets TimeIsUp can damage what it shares with a check, so no answer counts in that process.

tests/contract/test_workers_faults.py interrupts a real thread. Here are the other occasions on which a check is
asked."""

from __future__ import annotations

from collections import Counter

import pytest
import sqlalchemy as sa

from oncekeeper import AlreadyExecuted, App, Found, GiveUp, Retry, checks, current_task
from oncekeeper.chaos.testing.memory_client import InMemoryClient
from oncekeeper.worker.attempts import hosts


@pytest.fixture(params=[lambda: 13, lambda: 1 / 0], ids=["a wrong answer", "an error"])
def look_up(request, monkeypatch):
    """Returns a function whose first call is in an interrupted process, and goes wrong. The later ones return 7."""
    wrong = [request.param]

    def number():
        monkeypatch.setattr(hosts[-1], "has_interrupted", bool(wrong))
        return wrong.pop()() if wrong else 7

    return number


def result_after(app, cluster, handler):
    """Returns what a task reads as the result of a task of this handler."""
    got = []

    @app.task(retries=0)
    def read() -> None:
        got.extend(current_task().after.results(handler))

    read.options(after=handler.submit()).submit()
    cluster.run_until_idle()
    return got


@pytest.mark.parametrize("ends", ["with an error", "as executed before", "after its mark"])
def test_a_wrong_result_is_not_kept_and_the_right_one_is_found(
    oncekeeper_cluster, monkeypatch, look_up, ends
):
    app = App("misled")
    runs = Counter()

    @app.task
    def pack() -> None:
        runs["packed"] += 1

    @app.task(on_doubt="check", keep_result=True)
    def count() -> int:
        runs["counted"] += 1
        pack.submit()
        if ends == "with an error":
            raise TimeoutError
        if ends == "as executed before":
            raise AlreadyExecuted("the bank knows this payment")
        return 7

    @count.check
    def was_counted() -> Found:
        return Found(look_up())

    append_once = InMemoryClient._append_once

    def append_and_end(*given):
        monkeypatch.setattr(InMemoryClient, "_append_once", append_once)
        append_once(*given)
        raise OSError("the worker ends")

    if ends == "after its mark":
        monkeypatch.setattr(InMemoryClient, "_append_once", append_and_end)
    assert result_after(app, oncekeeper_cluster, count) == [7]
    assert runs == {"counted": 1, "packed": 1}


def test_an_earlier_commit_is_looked_for_again_before_the_task_counts_as_failed(
    oncekeeper_cluster, look_up, tmp_path
):
    app = App("misled")
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    with engine.begin() as connection:
        connection.execute(sa.text("create table bookings (name text)"))

    @app.task(on_doubt=checks.sql(engine, result=lambda: look_up()), keep_result=True, retries=1)
    def book() -> int:
        if current_task().attempt > 1:
            raise GiveUp("the cache is away")
        with engine.begin() as connection:
            connection.execute(sa.text("insert into bookings values ('hat')"))
        raise Retry("tell the cache later")

    assert result_after(app, oncekeeper_cluster, book) == [7]
    with engine.connect() as connection:
        assert connection.execute(sa.text("select name from bookings")).all() == [("hat",)]
    engine.dispose()
