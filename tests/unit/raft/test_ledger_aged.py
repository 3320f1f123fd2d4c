"""What an old ledger costs the event loop. These tests count lines of Python and bytes, never time."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.aging import Age, AgingLedger
from oncekeeper.chaos.simulation.mutants.plant import edit, replaced
from oncekeeper.dedup import byte_reader
from oncekeeper.dedup.ids import ids_of, keyed_id
from oncekeeper.raft.ledger import retention
from oncekeeper.raft.ledger.answers import Rejected
from oncekeeper.raft.ledger.commands import Advance, Cancel, Claim, RaiseVersion, Renew, Result
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from oncekeeper.raft.ledger.snapshot import FrozenState
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.storage.snapshot_store import SnapshotStore
from tests.support.counted_lines import lines_of
from tests.support.ledger_driver import Driver, run_of

KEYS = ids_of(keyed_id("default", str(number)) for number in range(600))
STEPS: dict[str, Callable[[AgingLedger], object]] = {
    "snapshot": lambda ledger: ledger.freeze(),
    "checksum": lambda ledger: ledger.checksum(),
    "reads": lambda ledger: (ledger.counts(), ledger.suspects(None, 100), ledger.classify(KEYS)),
    "cancel": lambda ledger: ledger.do(Cancel(KEYS.part(0, 20))),
    "forget": lambda ledger: ledger.do(Advance("aged", 250)),
}


@pytest.fixture(scope="module")
def snapshots() -> list[bytes]:
    """A ledger after a year, and one that has had eight times as much to do."""
    found = []
    for size in (3_000, 24_000):
        ledger = AgingLedger(1)
        for version in range(2, NEWEST + 1):
            ledger.do(RaiseVersion(version, ()))
        ledger.live(Age(keys=2 * size, failed=size))
        found.append(ledger.snapshot())
    return found


def restored(snapshot: bytes) -> AgingLedger:
    ledger = AgingLedger(1)
    ledger.restore(snapshot)
    return ledger


def growing_steps(snapshots: list[bytes]) -> list[str]:
    small, large = map(restored, snapshots)
    return [name for name, step in STEPS.items() if lines_of(step, large) > 2 * lines_of(step, small)]


@pytest.mark.nightly
def test_no_step_on_the_event_loop_grows_with_the_ledger(snapshots: list[bytes]) -> None:
    assert growing_steps(snapshots) == []


PLANTED = {
    "snapshot": edit(FrozenState, "__init__", "| None = None", "| None = list(self._failed.each_key())"),
    "forget": lambda: replaced(retention, "FORGOTTEN_AT_ONCE", 1 << 30),
}


@pytest.mark.nightly
@pytest.mark.parametrize("step", PLANTED)
def test_a_step_that_goes_through_all_failed_tasks_is_found(snapshots: list[bytes], step: str) -> None:
    with PLANTED[step]():
        assert growing_steps(snapshots) == [step]


def test_a_snapshot_begins_without_a_step_for_each_retry_or_gap_and_shows_no_later_change() -> None:
    def lines(count: int) -> int:
        driver = Driver()
        driver.raise_version(NEWEST)
        for _ in range(count):
            driver.allocate(1 << 16)
        session = driver.join()
        apart = ids_of(range(1, count << 16, 1 << 16))
        for ids, result in ((apart, Result.DONE), (KEYS.part(0, count), Result.RETRY)):
            driver.settle(session, driver.claim(session, ids), ids, result)
        wanted = driver.ledger.snapshot()
        pieces = driver.ledger.freeze()
        driver.settle(session, driver.claim(session, run_of(2)), run_of(2), Result.DONE)
        driver.do(Cancel(KEYS.part(0, 1)))
        assert b"".join(pieces) == wanted
        return lines_of(driver.ledger.freeze)

    assert lines(100) == lines(2)


@pytest.mark.nightly
def test_a_start_needs_hardly_more_memory_than_the_ledger_and_makes_no_object_for_a_task(
    snapshots: list[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = restored(snapshots[1])
    monkeypatch.setattr(byte_reader, "PIECE_BYTES", 4096)  # this ledger is small, too
    store = SnapshotStore(tmp_path)
    ledger = Ledger(1)
    store.write(1, 1, before.freeze())()
    tracemalloc.start()
    try:
        ledger.restore(store.load().state)
        kept, peak = tracemalloc.get_traced_memory()
        objects = len(tracemalloc.take_snapshot().traces)
    finally:
        tracemalloc.stop()
    assert ledger.digest() == before.digest()
    assert peak < 1.2 * kept
    assert objects < ledger.counts().cancelled / 5


@pytest.mark.parametrize(("version", "is_rejected"), [(6, True), (7, False)])
def test_failed_tasks_take_the_room_of_claims_only_by_the_old_rules(version: int, is_rejected: bool) -> None:
    driver = Driver(LedgerSettings(entries_max=10))
    driver.raise_version(version)
    driver.do(Cancel(KEYS.part(0, 10)))
    assert isinstance(driver.do(Claim(driver.join(), KEYS.part(10, 1))), Rejected) is is_rejected


@pytest.mark.parametrize(("version", "is_rejected"), [(7, True), (8, False)])
def test_a_ledger_that_is_full_still_renews_what_other_tasks_wait_for(
    version: int, is_rejected: bool
) -> None:
    driver = Driver(LedgerSettings(entries_max=10))
    driver.raise_version(version)
    driver.do(Cancel(KEYS.part(0, 5)))
    driver.claim(driver.join(), KEYS.part(5, 10))
    assert isinstance(driver.do(Renew(KEYS.part(0, 5))), Rejected) is is_rejected


@pytest.mark.parametrize(("version", "left"), [(6, [600, 0, 0, 0]), (7, [600, 344, 88, 0])])
def test_many_failed_tasks_are_forgotten_a_few_at_a_time_and_never_early(
    version: int, left: list[int]
) -> None:
    driver = Driver(LedgerSettings(closed_retention_ms=60_000, advance_ms_max=1 << 30))
    driver.raise_version(version)
    driver.do(Cancel(KEYS))
    found = []
    for elapsed_ms in (119_999, 1, 1, 1):
        driver.do(Advance("t", elapsed_ms))
        found.append(driver.ledger.counts().cancelled)
    assert found == left
