"""The sums behind the charts, in real history files, and how the sums of several nodes are added up."""

from __future__ import annotations

import random
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.node.history import sums
from oncekeeper.node.history.history_file import HistoryFile
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent
from oncekeeper.node.history.sums import MINUTE_MS, PERIODS, PeriodName
from oncekeeper.node.views.counts.charts import ChartsAnswer, united
from tests.support.http_node import Caller, FakeNode

HOUR_MS = 60 * MINUTE_MS
START_MS = 500_000 * HOUR_MS


def minute(number: float) -> int:
    return START_MS + round(number * MINUTE_MS)


def ended(
    at_ms: int, tasks: int = 1, ending: Ending = Ending.DONE, name: str = "mail.send", **more: int
) -> Attempt:
    queue = name.partition(".")[0]
    return Attempt(ids_of(range(1, tasks + 1)), queue, name, "n1", 1, 1, at_ms, at_ms, at_ms, ending, **more)


def started(path: Path, at_ms: int = START_MS) -> HistoryFile:
    file = HistoryFile(path)
    file.start_sums(at_ms)
    return file


def store(file: HistoryFile, *attempts: Attempt) -> None:
    file.write(list(enumerate(attempts, file.rows_next())), ())


def chart(
    *files: HistoryFile, now_ms: int, period: PeriodName = "hour", queue: str = "", handler: str = ""
) -> ChartsAnswer:
    found = {
        f"n{at}": file.read_sums(PERIODS[period], now_ms, queue, handler) for at, file in enumerate(files, 1)
    }
    return united(found, {}, PERIODS[period], now_ms, 1000)


@pytest.mark.parametrize("period", PERIODS)
def test_each_step_has_exactly_the_attempts_that_ended_in_it(tmp_path: Path, period: PeriodName) -> None:
    draw = random.Random(1)
    now_ms = START_MS + 200 * HOUR_MS + 7 * MINUTE_MS
    files = [started(tmp_path / name) for name in "ab"]
    times = sorted(now_ms - int(draw.random() ** 4 * 200 * HOUR_MS) for _ in range(600))
    attempts = [
        # Some are stored minutes after newer ones.
        ended(
            at_ms - draw.choice([0, 0, 200_000]),
            draw.randint(1, 9),
            draw.choice(list(Ending)),
            draw.choice(["a.x", "b.y"]),
        )
        for at_ms in times
    ]
    for at in range(0, len(attempts), 10):
        store(draw.choice(files), *attempts[at : at + 10])
    length = PERIODS[period].step_ms
    first_ms = PERIODS[period].first_ms(now_ms)
    for queue in ("", "a"):
        executed = Counter[int]()
        failed = Counter[int]()
        for each in attempts:
            if each.ended_ms >= first_ms and queue in ("", each.queue):
                step = (each.ended_ms - first_ms) // length
                executed[step] += len(each.ids) * (each.ending is Ending.DONE)
                failed[step] += len(each.ids) * (each.ending.name in ("RETRY", "DEAD", "DOUBT"))
        answer = chart(*files, now_ms=now_ms, period=period, queue=queue)
        expected = [(executed[step], failed[step]) for step in range(PERIODS[period].steps)]
        assert [(step.executed, step.failed) for step in answer.steps] == expected
        assert (
            answer.total.executed == sum(row.executed or 0 for row in answer.handlers) == executed.total() > 0
        )


def test_means_are_weighted_by_tasks_and_leave_out_what_was_not_measured(tmp_path: Path) -> None:
    one = started(tmp_path / "a")
    other = started(tmp_path / "b")
    at_ms = minute(1)
    store(one, ended(at_ms, 9, ready_ms=at_ms - 10, run_us=1000), ended(at_ms, 50))
    store(other, ended(at_ms, 1, ready_ms=at_ms - 1010, run_us=11_000))
    idle, busy, present = chart(one, other, now_ms=minute(2)).steps[-3:]
    assert (busy.wait_ms_mean, busy.wait_ms_max, busy.run_ms_mean, busy.per_second) == (110, 1010, 2, 1)
    assert (idle.executed, idle.wait_ms_mean, idle.run_ms_mean, present.lacks) == (0, None, None, [])


def test_the_rate_of_the_present_step_is_that_of_its_time_so_far(tmp_path: Path) -> None:
    file = started(tmp_path / "a")
    store(file, ended(START_MS, 30))
    assert chart(file, now_ms=START_MS + 9999, period="week").steps[-1].per_second == 3


def test_a_time_in_which_no_node_counted_has_no_numbers(tmp_path: Path) -> None:
    file = started(tmp_path / "a")
    store(file, ended(minute(0.5)))
    file.stop_sums(minute(1.5))
    file = started(tmp_path / "a", minute(1.6))  # a quick restart leaves no gap
    store(file, ended(minute(2.5), 2))
    file = started(tmp_path / "a", minute(4.5))  # after a crash
    steps = chart(file, now_ms=minute(5.5)).steps[-7:]
    assert [step.executed for step in steps] == [None, 1, 0, 2, None, 0, 0]
    assert [bool(step.lacks) for step in steps] == [True, False, False, True, True, True, False]
    both = chart(file, started(tmp_path / "b"), now_ms=minute(5.5)).steps[-3]
    assert (both.executed, both.lacks) == (0, ["n1"])


def test_attempts_that_an_earlier_release_stored_during_a_quick_restart_leave_a_gap(tmp_path: Path) -> None:
    file = started(tmp_path / "a")
    store(file, ended(minute(0.5)))
    file.stop_sums(minute(1.1))
    with closing(sqlite3.connect(tmp_path / "a")) as db, db:
        db.execute("UPDATE attempts SET ended_ms = ?", (minute(1.2),))
    assert chart(started(tmp_path / "a", minute(1.3)), now_ms=minute(1.9)).steps[-1].lacks == ["n1"]


def test_thousands_of_handlers_take_limited_room_and_all_their_tasks_count(tmp_path: Path) -> None:
    file = started(tmp_path / "a")
    many = [ended(minute(0), name=f"q{number % 200}.h{number}") for number in range(2000)]
    store(file, *many, ended(minute(0), 5, name="q0.busy"))
    store(file, ended(minute(1)))
    now_ms = minute(1.5)
    assert chart(file, now_ms=now_ms).total.executed == 2006
    assert chart(file, now_ms=now_ms).steps[-2].lacks == []
    assert chart(file, now_ms=now_ms, handler="q0.busy").total.executed == 5
    assert chart(file, now_ms=now_ms, handler="q199.h1999").steps[-2].lacks == ["n1"]
    with closing(sqlite3.connect(tmp_path / "a")) as db:
        assert db.execute("SELECT count(*) FROM sums").fetchone() == (len(PERIODS) * (sums.ROWS_MAX + 1),)
        store(file, ended(START_MS + 170 * HOUR_MS))
        assert db.execute("SELECT count(*) FROM sums").fetchone() == (0,)


def test_a_ruling_counts_once_though_each_node_records_it_and_applies_it_again(tmp_path: Path) -> None:
    files = [started(tmp_path / name) for name in "ab"]
    ruling = RecordedEvent(7, 0, EventKind.RESOLVED, ids_of([1, 2]), minute(1), what="executed")
    for file in files * 2:
        file.write((), [(file.rows_next(), ruling)])
    answer = chart(*files, now_ms=minute(2))
    assert (answer.executed_after_doubt, answer.total.executed, answer.queues) == (2, 0, [])


def test_a_write_that_failed_and_is_repeated_counts_once(tmp_path: Path) -> None:
    file = started(tmp_path / "a")
    store(file, ended(minute(0)))
    with closing(sqlite3.connect(tmp_path / "a", isolation_level=None)) as db:
        db.execute("CREATE TRIGGER full BEFORE INSERT ON recent_sums BEGIN SELECT RAISE(FAIL, 'full'); END")
        with pytest.raises(sqlite3.Error, match="full"):
            store(file, ended(minute(1), 2))
        db.execute("DROP TRIGGER full")
    store(file, ended(minute(1), 2))
    assert [step.executed for step in chart(file, now_ms=minute(1.5)).steps[-2:]] == [1, 2]


async def test_the_route_names_a_silent_node_in_every_step(node: FakeNode, call: Caller) -> None:
    node.peers = {"n2": "127.0.0.1:1"}
    body = (await call.get("/v1/charts?period=day")).body
    assert (body["unreachable"], list(body["since"]), len(body["steps"])) == (["n2"], ["n1"], 144)
    assert all("n2" in step["lacks"] for step in body["steps"])
    for query, field in (("period=year", "period"), ("now_ms=5", "now_ms")):
        assert (await call.get(f"/v1/charts?{query}")).body["field"] == field
