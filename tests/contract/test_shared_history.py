"""How the history of a container gets into a real PostgreSQL, and out of it again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.encryption.keyring import NO_KEYS
from oncekeeper.message.times import wall_ms
from oncekeeper.node.history.model import Attempt, Ending, EventKind, OutputLine, RecordedEvent, TaskOutput
from oncekeeper.node.history.postgres_copy import DAY_MS
from oncekeeper.node.history.shared import SharedHistory
from oncekeeper.node.history.shared_copy import SharedCopy, Shipment, trim
from oncekeeper.node.history.shipped_store import ShippedStore
from oncekeeper.node.history.sums import PERIODS
from oncekeeper.worker.causes import Cause
from tests.support.postgres import running_postgres

KEY = b"k" * 16
TABLES = ("attempts", "events", "causes", "lives", "task_outputs", "task_decisions", "task_sums")


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_postgres() as found:
        yield found


@pytest.fixture
def history(port: int) -> Iterator[SharedHistory]:
    cluster = open_cluster(
        f"postgres://postgres@127.0.0.1:{port}/postgres?schema=s{uuid4().hex}", create=True
    )
    with closing(SharedHistory(cluster.log.url, cluster.cluster_id, NO_KEYS)) as made:
        yield made


def shipment() -> Shipment:
    now_ms = wall_ms()
    ids = Ids(((5, 3),), (KEY,))
    cause = Cause("c", "Bad", "")
    attempt = Attempt(
        ids, "q", "h", "a", 9, 1, now_ms, now_ms, now_ms, Ending.DOUBT, None, "\0\udc80", cause=cause
    )
    event = RecordedEvent(10, 0, EventKind.RESOLVED, ids, now_ms, what="executed")
    return Shipment([attempt], [event], [TaskOutput("6", 9, 1, now_ms, (OutputLine(now_ms, 20, "hello"),))])


def sizes(history: SharedHistory) -> list[int]:
    with history.writing() as db, db.ours():
        return [db.execute(f"SELECT FROM {table}".encode()).rowcount for table in TABLES]


def test_rows_count_once_although_the_answer_to_their_commit_was_lost(history: SharedHistory) -> None:
    class Unlucky(SharedCopy):
        def _write(self, *arguments: Any) -> None:
            super()._write(*arguments)
            raise psycopg.OperationalError

    copy = Unlucky("a", NO_KEYS)
    rows = shipment()
    with pytest.raises(psycopg.OperationalError), history.writing() as db:
        copy.write(db, rows)
    with history.writing() as db:
        copy.write(db, rows)
        SharedCopy("b", NO_KEYS).write(db, Shipment(events=rows.events))
    sums = history.sums(PERIODS["day"], wall_ms(), "", "")
    assert ([each.failed for _, each in sums.steps], sums.after_doubt) == ([4], 4)
    assert [hour.failed for hour in history.cause_hours(0)] == [4]
    assert [list(each.ids) for each in history.attempts_of([4, 7, 8, KEY])] == [[7], [KEY]]
    assert {(*each.ids, each.what) for each in history.events_of([5, 8])} == {(5, "executed")}
    assert history.decisions(EventKind.RESOLVED, "", (10, 0), 5) == rows.events
    assert history.outputs("6") == [("a", *rows.outputs)]


def test_every_table_is_trimmed_but_not_early(
    history: SharedHistory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with history.writing() as db:
        SharedCopy("a", NO_KEYS).write(db, shipment())
    for days, left in ((6, [2, 2, 1, 1, 1, 1, 1]), (15, [0] * 7)):
        then_ms = wall_ms() + days * DAY_MS
        monkeypatch.setattr("oncekeeper.node.history.postgres_copy.wall_ms", lambda at_ms=then_ms: at_ms)
        with history.writing() as db:
            trim(db, then_ms, 7)
        assert sizes(history) == left


def test_a_container_has_no_room_while_too_many_rows_wait_for_the_database(tmp_path: Path) -> None:
    with closing(ShippedStore(tmp_path / "history.db", 3, NO_KEYS)) as store:
        store.add_attempts(shipment().attempts * 3)
        store.flush()
        assert (len(store.next_shipment()), store.room) == (3, False)
        store.shipped()
        assert (len(store.next_shipment()), store.room) == (0, True)
