"""One suite for the history: what is in a node's memory, its file or PostgreSQL is found in the same way."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from oncekeeper.dedup.ids import Ids, TaskId, ids_of, keyed_id
from oncekeeper.encryption.aes_gcm import AesGcmRing
from oncekeeper.encryption.key_source import Source, id_of_key
from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing
from oncekeeper.node.history.id_lookup import RUN_MAX
from oncekeeper.node.history.model import (
    Attempt,
    Ending,
    EventKind,
    Page,
    RecordedEvent,
    TaskFilter,
)
from oncekeeper.node.history.postgres import HistoryDatabase
from oncekeeper.node.history.shipper import Shipper, ShipperConfig
from oncekeeper.node.history.store import HistoryStore
from oncekeeper.worker.causes import Cause
from tests.support.key_files import ONE, TWO, write_keys
from tests.support.postgres import running_postgres

CAUSE = Cause("v1:1", "ValueError: <n>%", "shop.charge")
KEY = keyed_id("default", "order-1")
CLUSTER = "c" * 32
schemas = itertools.count()


def attempt(ids: Ids, **changes: Any) -> Attempt:
    fields: dict[str, Any] = {
        "queue": "default", "handler": "shop.charge", "node": "n1", "fence": 7, "attempt": 1, "claimed_ms": 1000,
        "started_ms": 1001, "ended_ms": 1002, "ending": Ending.DONE,
    }  # fmt: skip
    return Attempt(ids=ids, **(fields | changes))


def run(start: int, count: int = 1) -> Ids:
    return Ids(((start, count),))


class Reader(Protocol):
    def attempts(self, task_id: TaskId) -> list[Attempt]: ...
    def events(self, task_id: TaskId) -> list[RecordedEvent]: ...
    def search(self, wanted: TaskFilter, limit: int, after: str | None = None) -> Page: ...


class History:
    """A node's history, and where it is read."""

    def __init__(self, path: Path, place: str, port: int) -> None:
        self.place, _, encrypted = place.partition(", ")
        source = Source("file", str(write_keys(path.with_suffix(".keys"), ONE))) if encrypted else None
        ring = AesGcmRing(source) if source else NO_KEYS
        self.records = HistoryStore(path, clock_ms=lambda: 10_000, ring=ring)
        self.url = f"postgresql://postgres@127.0.0.1:{port}/postgres?schema=suite_{next(schemas)}"
        self.task = ShipperConfig(self.url, CLUSTER, "n1", str(path), 0, source)
        self.database = HistoryDatabase(self.url, CLUSTER, ring)
        self.read: Reader = self.database if self.place == "postgres" else self.records

    def add(self, *rows: Attempt | RecordedEvent) -> None:
        self.records.add_attempts(row for row in rows if isinstance(row, Attempt))
        self.records.add_events(row for row in rows if isinstance(row, RecordedEvent))
        if self.place != "memory":
            assert self.records.flush()
        if self.place == "postgres":
            with closing(Shipper(self.task)) as shipper:
                list(shipper.copy())

    def close(self) -> None:
        self.records.close()
        self.database.close()


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_postgres() as port:
        yield port


@pytest.fixture(params=["memory", "file", "file, encrypted", "postgres", "postgres, encrypted"])
def make(request: pytest.FixtureRequest, port: int, tmp_path: Path) -> Iterator[Callable[[], History]]:
    made: list[History] = []

    def make() -> History:
        made.append(History(tmp_path / f"history-{len(made)}.db", request.param, port))
        return made[-1]

    yield make
    for history in made:
        history.close()


@pytest.fixture
def history(make: Callable[[], History]) -> History:
    return make()


@pytest.mark.thinned(3)
def test_an_attempt_is_found_by_each_of_its_ids_with_that_ids_result(history: History) -> None:
    history.add(attempt(Ids(((10, 3),), (KEY,)), results=(b"1", b"2", b'{"a":[3.0]}', b'"k"')))
    assert [history.read.attempts(task_id) for task_id in (10, 12, KEY, 13, 9)] == [
        [attempt(run(10), results=(b"1",))],
        [attempt(run(12), results=(b'{"a":[3.0]}',))],
        [attempt(Ids((), (KEY,)), results=(b'"k"',))],
        [],
        [],
    ]


def test_all_that_is_known_of_an_attempt_comes_back(history: History) -> None:
    known = attempt(
        run(2**62), queue="mail", handler="ä", node="n2", fence=2**60, attempt=3, ended_ms=1_790_000_000_123,
        ending=Ending.RETRY, error="ValueError: é\n50% _", trace="File …", traceparent="00-1-2-01", cause=CAUSE,
    )  # fmt: skip
    history.add(known)
    assert history.read.attempts(2**62) == [known]


def test_attempts_come_back_oldest_first(history: History) -> None:
    history.add(attempt(run(5, 4), ending=Ending.RETRY, error="ValueError: no"))
    history.add(attempt(run(1, 10), attempt=2, fence=9))
    assert [(one.attempt, one.fence) for one in history.read.attempts(6)] == [(1, 7), (2, 9)]


def test_a_run_longer_than_the_limit_is_found_at_both_ends(history: History) -> None:
    history.add(attempt(run(1, 3 * RUN_MAX + 1)))
    assert all(history.read.attempts(i) for i in (1, RUN_MAX, RUN_MAX + 1, 3 * RUN_MAX + 1))
    assert not history.read.attempts(3 * RUN_MAX + 2)


def test_an_event_applied_again_after_a_restart_stands_once_with_its_first_time(history: History) -> None:
    def event(at_ms: int) -> RecordedEvent:
        return RecordedEvent(40, 1, EventKind.SUSPECTED, run(1, 5), at_ms, 7, "n2", 3, "lapsed", "bob", "é")

    history.add(event(1000))
    history.add(event(9000))
    assert history.read.events(3) == [event(1000).of(3)]


def test_a_search_pages_through_every_task_once_newest_first(history: History) -> None:
    history.add(attempt(run(1, 5)), attempt(run(10, 2), ending=Ending.DEAD, error="Boom: 50%"))
    history.add(attempt(run(20, 3), queue="mail"))
    seen: list[TaskId] = []
    after: str | None = None
    while True:
        page = history.read.search(TaskFilter(), 4, after)
        seen += [next(iter(one.ids)) for one in page.attempts]
        assert len(page.attempts) == len(page.places)
        after = page.next
        if after is None:
            break
    assert seen == [20, 21, 22, 10, 11, 1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (TaskFilter(endings=(Ending.DEAD,)), [10, 11]),
        (TaskFilter(queue="mail"), [20]),
        (TaskFilter(cause=CAUSE.id), [10, 11]),
        (TaskFilter(handler="shop.charge", since_ms=2000), [10, 11]),
        (TaskFilter(until_ms=2000), [20, 1]),
        (TaskFilter(error="BOOM: 50%"), [10, 11]),
        (TaskFilter(error="nothing"), []),
        (TaskFilter(error="\0"), []),
    ],
)
def test_a_search_finds_by_each_field(history: History, wanted: TaskFilter, expected: list[int]) -> None:
    history.add(
        attempt(run(1)),
        attempt(run(10, 2), ending=Ending.DEAD, error="Boom: 50% of it", ended_ms=2000, cause=CAUSE),
        attempt(run(20), queue="mail"),
    )
    found = {next(iter(one.ids)) for one in history.read.search(wanted, 10).attempts}
    assert found == set(expected)


@pytest.mark.parametrize("after", ["1", "x.y", "1.-2", "1.2.x", "1" * 5000 + ".0"])
def test_a_bad_cursor_is_named(history: History, after: str) -> None:
    with pytest.raises(ValueError, match="after="):
        history.read.search(TaskFilter(), 1, after)


def test_text_that_cannot_be_stored_does_not_block_the_history(history: History) -> None:
    history.add(attempt(run(1), error="bad \ud800 \0 name", ending=Ending.DEAD))
    history.add(attempt(run(2)))
    assert history.read.attempts(1)[0].error.startswith("bad ")
    assert history.read.attempts(2)


KEYS = [keyed_id("q", str(number)) for number in range(4)]
TASK_IDS = st.one_of(st.integers(1, 60), st.sampled_from(KEYS))


@pytest.mark.thinned(3)
@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(batches=st.lists(st.lists(TASK_IDS, min_size=1, max_size=12, unique=True), max_size=8))
def test_every_lookup_equals_a_plain_list_of_attempts(
    make: Callable[[], History], batches: list[list[TaskId]]
) -> None:
    history = make()
    plain: dict[TaskId, list[tuple[int, bytes]]] = {}
    rows = []
    for number, batch in enumerate(batches):
        ids = ids_of(batch)
        results = tuple(msgspec.json.encode(f"{one!r} of {number}") for one in ids)
        rows.append(attempt(ids, fence=number, results=results))
        for task_id, result in zip(ids, results, strict=True):
            plain.setdefault(task_id, []).append((number, result))
    history.add(*rows)
    for task_id in [*range(1, 62), *KEYS] if rows else ():
        found = [(one.fence, one.results[0]) for one in history.read.attempts(task_id) if one.results]
        assert found == plain.get(task_id, [])


@pytest.mark.parametrize("place", ["file", "postgres"])
def test_without_the_key_lists_say_so_and_results_are_refused(place: str, port: int, tmp_path: Path) -> None:
    history = History(tmp_path / "history.db", f"{place}, encrypted", port)
    history.add(
        attempt(run(1), ending=Ending.RETRY, error="ValueError: marker"), attempt(run(1), results=(b"7",))
    )
    write_keys(tmp_path / "history.keys", TWO)
    other = AesGcmRing(Source("file", str(tmp_path / "history.keys")))
    reader: Reader = HistoryStore(tmp_path / "history.db", ring=other)
    if place == "postgres":
        reader = HistoryDatabase(history.url, CLUSTER, other)
    found = reader.search(TaskFilter(), 10).attempts
    assert [each.results for each in found] == [None, None]
    assert "add it there" in found[1].error
    with pytest.raises(KeyMissing, match="add it there"):
        reader.attempts(1)
    history.close()


def test_the_copy_in_postgresql_waits_for_a_missing_key_and_goes_on_if_nobody_has_it(
    port: int, tmp_path: Path
) -> None:
    history = History(tmp_path / "history.db", "file, encrypted", port)
    history.add(attempt(run(1), ending=Ending.RETRY, error="ValueError: marker"))

    def copy(*keys: str) -> AesGcmRing:
        source = Source("file", str(write_keys(tmp_path / f"ring of {len(keys)}", *keys)))
        with closing(Shipper(msgspec.structs.replace(history.task, keys=source))) as shipper:
            list(shipper.copy())
        return AesGcmRing(source)

    with pytest.raises(KeyMissing, match="add it there"):
        copy(TWO)
    history.add(attempt(run(1), results=(b"7",)))
    lost = id_of_key(bytes.fromhex(ONE))
    ring = copy(TWO, f"lost {lost}")
    with closing(HistoryStore(tmp_path / "history.db", ring=ring)) as records:
        for reader in (records, HistoryDatabase(history.url, CLUSTER, ring)):
            failed, done = reader.attempts(1)
            why = f"cannot be decrypted: it was encrypted with key {lost}, which is lost"
            assert (failed.error, done.results, done.error) == (f"(this {why})", None, f"its result {why}")
    history.close()
