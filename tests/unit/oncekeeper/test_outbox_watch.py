"""A task that waits for rows of the outbox goes on when they are moved, and gives up only if nothing moves."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, count, repeat
from types import SimpleNamespace

import pytest

from oncekeeper import CurrentTask, SubmitFailed
from oncekeeper.sql import outbox_watch
from oncekeeper.sql.outbox_table import SILENT_S
from oncekeeper.sql.outbox_watch import STILL_S_MAX, OutboxWatch

TASK = CurrentTask(1, "opens", 1, 1, "default")
AWAY = OSError("the database is away")


def waited_s(monkeypatch: pytest.MonkeyPatch, answers: Iterable, own_last: int | None = None) -> int:
    """Each query takes a second, and gets the next of ``answers`` as the table's lowest and highest number."""
    clock = SimpleNamespace(now_s=0, sleep=lambda _: None)
    clock.monotonic = lambda: clock.now_s
    monkeypatch.setattr(outbox_watch, "time", clock)
    left = iter(answers)

    def numbers(is_apart: bool) -> tuple[int, int] | None:
        clock.now_s += 1
        if (answer := next(left)) is AWAY:
            raise answer
        return answer

    table = SimpleNamespace(numbers=numbers, last_number_of=lambda _: own_last)
    keys = None if own_last is None else ["own"]
    OutboxWatch(table, lambda: True, lambda: None).wait(TASK, keys)
    return clock.now_s


def test_it_does_not_wait_for_later_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    assert waited_s(monkeypatch, [(1, 5), (5, 9), (6, 9)]) == 3
    assert waited_s(monkeypatch, [(1, 5), (3, 9)], own_last=2) == 2


def test_it_outlasts_a_long_backlog_and_a_short_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [AWAY, *((lowest, 500) for lowest in range(1, 501)), AWAY, AWAY, None]
    assert waited_s(monkeypatch, answers) == len(answers) > STILL_S_MAX


def test_it_outlasts_a_suspended_worker_that_holds_the_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [(1, 5)] * int(SILENT_S + 10) + [None]
    assert waited_s(monkeypatch, answers) == len(answers)


@pytest.mark.parametrize(("answer", "said"), [((2, 5), "they do not move"), (AWAY, "database is away")])
def test_it_fails_if_the_rows_stand_still(monkeypatch: pytest.MonkeyPatch, answer: object, said: str) -> None:
    with pytest.raises(SubmitFailed, match=said):
        waited_s(monkeypatch, chain([(1, 5)], repeat(answer)))


def test_tasks_that_wait_together_share_a_query(monkeypatch: pytest.MonkeyPatch) -> None:
    tasks = 20
    all_ask = threading.Barrier(tasks)
    ticks = count()
    asked = threading.local()

    def monotonic() -> int:
        now = next(ticks)
        if getattr(asked, "has_last", False):  # this is the time at which the task asks for a look
            asked.has_last = False
            all_ask.wait(60)
        return now

    def last_number_of(keys: list[str]) -> int:
        asked.has_last = True
        return 7

    queries = []
    table = SimpleNamespace(numbers=lambda is_apart: queries.append(1), last_number_of=last_number_of)
    monkeypatch.setattr(outbox_watch, "time", SimpleNamespace(monotonic=monotonic, sleep=lambda _: None))
    watch = OutboxWatch(table, lambda: True, lambda: None)
    with ThreadPoolExecutor(tasks) as pool:
        list(pool.map(lambda _: watch.wait(TASK, ["own"]), range(tasks)))
    assert len(queries) == 1
