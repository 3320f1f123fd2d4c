"""The work history: what is added is found, written or not; a file that cannot be written loses nothing."""

from __future__ import annotations

import sqlite3
import threading
from pathlib import Path

import msgspec
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.node.history.file_tables import ATTEMPT_COLUMNS, SCHEMA
from oncekeeper.node.history.history_file import HistoryFile, HistoryUnusable
from oncekeeper.node.history.model import (
    Attempt,
    CauseHour,
    Ending,
    EventKind,
    RecordedEvent,
    TaskFilter,
    recorded,
)
from oncekeeper.node.history.store import HistoryLimits, HistoryStore
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span
from oncekeeper.raft.ledger.commands import Cancel, Fact, Proposal, Revive, Verdict
from oncekeeper.raft.ledger.events import Deleted, Effects, Freed, Resolved, Suspected
from oncekeeper.raft.ledger.events import Testified as WasTestified
from oncekeeper.worker.causes import Cause

KEY = keyed_id("default", "order-1")


def attempt(ids: Ids, **changes: object) -> Attempt:
    fields: dict[str, object] = {
        "queue": "default",
        "handler": "shop.charge",
        "node": "n1",
        "fence": 7,
        "attempt": 1,
        "claimed_ms": 1000,
        "started_ms": 1001,
        "ended_ms": 1002,
        "ending": Ending.DONE,
    }
    return Attempt(ids=ids, **(fields | changes))  # type: ignore[arg-type]


def run(start: int, count: int = 1) -> Ids:
    return Ids(((start, count),))


@pytest.fixture
def records(tmp_path: Path):
    opened = HistoryStore(tmp_path / "history.db", clock_ms=lambda: 10_000)
    yield opened
    opened.close()


def test_history_survives_closing(tmp_path: Path) -> None:
    path = tmp_path / "history.db"
    first = HistoryStore(path, clock_ms=lambda: 10_000)
    first.add_attempts([attempt(run(1))])
    first.add_events([RecordedEvent(1, 0, EventKind.SUSPECTED, run(1), 100)])
    assert first.close() == 0
    second = HistoryStore(path, clock_ms=lambda: 10_000)
    second.add_events([RecordedEvent(2, 0, EventKind.CANCELLED, run(1), 100)])
    second.add_attempts([attempt(run(1), attempt=2)])
    second.flush()
    assert [one.attempt for one in second.attempts(1)] == [1, 2]
    assert [one.kind for one in second.events(1)] == [EventKind.SUSPECTED, EventKind.CANCELLED]
    second.close()


def test_a_file_that_cannot_be_written_keeps_every_row_and_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = threading.Event()
    full.set()
    write = HistoryFile.write

    def write_unless_full(self: HistoryFile, *rows: object) -> None:
        if full.is_set():
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error
        write(self, *rows)  # type: ignore[arg-type]

    monkeypatch.setattr(HistoryFile, "write", write_unless_full)
    limits = HistoryLimits(rows_max=3)
    records = HistoryStore(tmp_path / "history.db", limits, clock_ms=lambda: 10_000)
    assert records.add_attempts([attempt(run(1))])
    eventually("the write has failed", lambda: records.trouble)
    assert "disk is full" in records.trouble
    assert not records.add_attempts([attempt(run(2)), attempt(run(3))])
    assert not records.room
    assert records.attempts(3), "what could not be written is still read"
    full.clear()
    eventually("the rows are written", lambda: records.trouble is None)
    assert (records.trouble, records.room, records.unwritten) == (None, True, 0)
    assert records.attempts(1)
    assert records.attempts(3)
    assert records.close() == 0
    assert list(tmp_path.glob("*.damaged-*")) == []


def test_old_rows_are_forgotten_with_their_places(tmp_path: Path) -> None:
    file = HistoryFile(tmp_path / "history.db")
    file.write(
        [(1, attempt(Ids(((1, 9000),), (KEY,)), ended_ms=100)), (2, attempt(run(5), ended_ms=900))],
        [(3, RecordedEvent(1, 0, EventKind.CANCELLED, run(5), 100))],
    )
    assert file.prune(before_ms=500, bytes_max=1 << 30) == (2, 0)
    assert (list(file.attempts(5)), list(file.attempts(KEY)), list(file.events(5))) == ([2], [], [])
    assert file.prune(before_ms=500, bytes_max=1 << 30) == (0, 0)
    assert file.prune(before_ms=0, bytes_max=0, row_max=1) == (1, 1), (
        "too large: the oldest go, whatever their age"
    )
    assert file.rows_next() == 1
    file.close()


def test_old_rows_wait_for_their_copy_in_postgresql(tmp_path: Path) -> None:
    records = HistoryStore(tmp_path / "history.db", HistoryLimits(keep_ms=0), clock_ms=lambda: 100_000)
    records.copied = 1
    records.add_attempts([attempt(run(1)), attempt(run(2))])
    assert records.close() == 0
    file = HistoryFile(tmp_path / "history.db")
    assert (list(file.attempts(1)), list(file.attempts(2))) == ([], [2])
    file.close()


def test_a_newer_format_is_refused_by_name(tmp_path: Path) -> None:
    path = tmp_path / "history.db"
    db = sqlite3.connect(path)
    db.execute("PRAGMA user_version=99")
    db.close()
    with pytest.raises(HistoryUnusable, match=r"history\.db has format 99"):
        HistoryStore(path)


def test_sixteen_damaged_bytes_wherever_they_are_cost_history_at_most(tmp_path: Path) -> None:
    sound = tmp_path / "sound.db"
    file = HistoryFile(sound)
    file.write([(row, attempt(run(row))) for row in range(1, 500)], [])
    file.close()
    path = tmp_path / "history.db"
    moved = 0
    for at in (0, 16, 100, *range(4096, sound.stat().st_size, 4096)):
        data = bytearray(sound.read_bytes())
        data[at : at + 16] = b"\xff" * 16
        path.write_bytes(data)
        records = HistoryStore(path)
        records.add_attempts([attempt(run(1000))])
        assert records.flush(), f"damaged at {at}"
        assert records.close() == 0
        moved = len(
            list(tmp_path.glob("history.db.damaged-?")) + list(tmp_path.glob("history.db.damaged-??"))
        )
        path.unlink()
    assert moved > 3, "most of them are noticed"


def test_only_the_rare_things_of_an_entry_are_recorded() -> None:
    commands = (Cancel(run(1, 2), "ana"), Revive(run(10, 4), "bob"))
    answers = (
        Answered((Span(2, Outcome.SETTLED),)),
        Answered((Span(1, Outcome.NEW), Span(2, Outcome.SETTLED), Span(1, Outcome.BUSY))),
    )
    effects = Effects(
        index=50,
        proposal=Proposal(1, 1, commands),
        answers=answers,
        events=(
            Deleted(run(1, 2), "ana"),
            Freed(run(11, 2)),
            Suspected(run(20, 3), 9, "n2", 4, "lapsed"),
            WasTestified(run(20), 9, "n2", Fact.NEVER_STARTED),
            Resolved(run(20), 9, Verdict.NOT_EXECUTED, "testimony", "it never started"),
        ),
    )
    assert recorded(effects, 77) == [
        RecordedEvent(50, 0, EventKind.CANCELLED, run(1, 2), 77, by="ana"),
        RecordedEvent(50, 1, EventKind.SUSPECTED, run(20, 3), 77, 9, "n2", 4, what="lapsed"),
        RecordedEvent(50, 2, EventKind.TESTIFIED, run(20), 77, 9, "n2", what="never started", by="n2"),
        RecordedEvent(
            50, 3, EventKind.RESOLVED, run(20), 77, 9, what="not executed", by="testimony",
            reason="it never started",
        ),
        RecordedEvent(50, 4, EventKind.REVIVED, run(11, 2), 77, by="bob"),
    ]  # fmt: skip
    assert recorded(Effects(50, effects.proposal, answers, effects.events, repeated=True), 77) == []


# --- why tasks failed -----------------------------------------------------------------------------------------

HOUR = 3_600_000
REFUSED = Cause("v1:1", "ConnectionError: refused by <address>", "shop.bank.call")
CLOSED = Cause("v1:2", "ValueError: closed", "shop.charge")


def failure(
    ids: Ids, cause: Cause, ended_ms: int, ending: Ending = Ending.RETRY, handler: str = "shop.charge"
):
    return attempt(ids, cause=cause, ended_ms=ended_ms, ending=ending, error=cause.title, handler=handler)


def test_failures_are_counted_by_cause_handler_and_hour(records: HistoryStore) -> None:
    records.add_attempts([failure(run(1), REFUSED, HOUR + 5), attempt(run(9))])
    records.flush()
    records.add_attempts(
        [
            failure(run(1), REFUSED, HOUR + 9, Ending.DEAD),
            failure(run(2, 3), REFUSED, HOUR + 2, Ending.DEAD),
            failure(run(7), REFUSED, 3 * HOUR, handler="shop.refund"),
            failure(run(8), CLOSED, 2 * HOUR - 1),
        ]
    )
    records.flush()
    assert records.cause_hours(HOUR) == [
        CauseHour(REFUSED, "shop.charge", HOUR, 5, 4, HOUR + 2, HOUR + 9),
        CauseHour(CLOSED, "shop.charge", HOUR, 1, 0, 2 * HOUR - 1, 2 * HOUR - 1),
        CauseHour(REFUSED, "shop.refund", 3 * HOUR, 1, 0, 3 * HOUR, 3 * HOUR),
    ]
    assert [hour.hour_ms for hour in records.cause_hours(2 * HOUR)] == [3 * HOUR]


def test_causes_are_forgotten_with_the_last_attempt_of_their_hour(tmp_path: Path) -> None:
    file = HistoryFile(tmp_path / "history.db")
    file.write([(1, failure(run(1), CLOSED, HOUR)), (2, failure(run(2), REFUSED, 2 * HOUR))], [])
    file.prune(HOUR + 1, 1 << 30)
    assert [hour.cause for hour in file.cause_hours(0)] == [REFUSED]
    file.close()


def test_a_file_of_a_release_without_causes_opens_and_that_release_can_open_it_again(tmp_path: Path) -> None:
    path = tmp_path / "history.db"
    old = sqlite3.connect(path)
    old.executescript(f"{SCHEMA}PRAGMA user_version=1;")
    columns = ATTEMPT_COLUMNS.removesuffix(", cause")
    ids = msgspec.msgpack.encode(run(1)).hex()
    row = f"x'{ids}', 'default', 'shop.charge', 'n1', 7, 1, 0, 0, 9, 3, NULL, 'ValueError: no', '', ''"
    old.execute(f"INSERT INTO attempts ({columns}) VALUES (1, {row})")
    old.execute("INSERT INTO attempts_runs VALUES (1, 1, 1)")
    old.commit()

    records = HistoryStore(path, clock_ms=lambda: 10_000)
    records.add_attempts([failure(run(2), CLOSED, 10)])
    assert records.close() == 0

    assert old.execute("PRAGMA user_version").fetchone() == (1,)
    old.execute(f"INSERT INTO attempts ({columns}) VALUES (9, {row})")
    old.commit()
    old.close()
    again = HistoryStore(path)
    assert [one.cause for one in again.search(TaskFilter(), 10).attempts] == [None, CLOSED, None]
    again.close()


def test_an_unexpected_error_does_not_end_the_writing_unseen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(*_: object) -> None:
        raise OverflowError("a bug")

    monkeypatch.setattr(HistoryFile, "write", write)
    records = HistoryStore(tmp_path / "history.db", clock_ms=lambda: 10_000)
    records.add_attempts([attempt(run(1))])
    records.flush(0)
    eventually("the write has failed", lambda: records.trouble, 2)
    assert records.trouble == f"{tmp_path / 'history.db'} cannot be written: a bug"
    monkeypatch.undo()
    records.close()
    assert records.unwritten == 0
