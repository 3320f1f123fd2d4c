"""A restored ledger has the time of a reschedule, and the task log may know that the task was moved again."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.delay_port import RUN, Deferral, when_resumed
from oncekeeper.log.generation import Generation
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import ParkedTask
from oncekeeper.node.session.generation import progress_of
from oncekeeper.raft.ledger.commands import Advance, Hold
from oncekeeper.raft.ledger.versions import NEWEST
from tests.unit.node.recovery.test_restored import COPIED_MS, RESTORED_MS, Restored, batch

TASK = 2
IDS = Ids(((TASK, 1),))
NEXT_WEEK_MS = RESTORED_MS + 7 * 86_400_000


def rescheduled_to_next_week(folder: Path, row_ms: int | None, is_passed: bool) -> Restored:
    """``row_ms``: the time of the task's row at the recovery; None: it has no row."""
    restored = Restored(folder, 1)
    restored.driver.raise_version(NEWEST)
    restored.driver.apply(Hold(IDS, 5000, NEXT_WEEK_MS), Hold(IDS, 0, NEXT_WEEK_MS))
    assert restored.driver.ledger.rescheduled_to_ms(TASK) == NEXT_WEEK_MS
    restored.log = MemoryLog(1)
    message = batch(IDS, COPIED_MS, COPIED_MS + 60_000)
    restored.log.append([message])
    if row_ms is not None:
        restored.log.delays.defer([Deferral(0, 0, row_ms, RUN, message)])
    if is_passed:
        restored.log.commit({0: 1})
    return restored


@pytest.mark.parametrize("is_passed", [False, True])
@pytest.mark.parametrize("row_ms", [NEXT_WEEK_MS, NEXT_WEEK_MS + 3, NEXT_WEEK_MS + 86_400_000])
def test_a_task_goes_on_waiting_if_its_row_is_not_due_either(
    tmp_path: Path, row_ms: int, is_passed: bool
) -> None:
    restored = rescheduled_to_next_week(tmp_path, row_ms, is_passed)
    restored.recover()
    ledger = restored.driver.ledger
    assert (ledger.describe(TASK).state, ledger.rescheduled_to_ms(TASK)) == ("waiting", NEXT_WEEK_MS)


@pytest.mark.parametrize(
    ("row_ms", "is_passed", "state"),
    [
        (RESTORED_MS - 1000, False, "suspect"),
        (RESTORED_MS - 1000, True, "suspect"),
        (when_resumed("q"), True, "suspect"),
        (None, False, "suspect"),
        (None, True, "executed"),
    ],
)
def test_a_task_that_was_moved_earlier_in_the_lost_time_is_in_doubt_or_has_ended(
    tmp_path: Path, row_ms: int | None, is_passed: bool, state: str
) -> None:
    restored = rescheduled_to_next_week(tmp_path, row_ms, is_passed)
    restored.recover()
    assert restored.driver.ledger.describe(TASK).state == state


@pytest.mark.parametrize(("ahead_ms", "state"), [(3000, "waiting"), (500, "suspect"), (-500, "suspect")])
@pytest.mark.parametrize("was_interrupted", [False, True])
def test_a_log_from_before_the_reschedule_does_not_undo_it(
    tmp_path: Path, ahead_ms: int, state: str, was_interrupted: bool
) -> None:
    """``ahead_ms``: how far the ledger is ahead of the log's record. A log that is only a moment behind may have
    seen a later claim."""
    restored = rescheduled_to_next_week(tmp_path, COPIED_MS + 60_000, True)
    for _ in range(4):
        restored.driver.do(Advance("n1", 1000))
    ours = progress_of(restored.driver.ledger)
    theirs = ours._replace(now_ms=ours.now_ms - ahead_ms)
    restored.log.put_generation(Generation(progress=theirs, is_recovering=was_interrupted))
    restored.recover()
    assert restored.driver.ledger.describe(TASK).state == state


def test_a_task_that_was_moved_earlier_and_died_waits_for_a_person(tmp_path: Path) -> None:
    restored = rescheduled_to_next_week(tmp_path, None, True)
    restored.log.park([ParkedTask("dead", TASK, b"{}", "", 1)])
    restored.recover()
    known = restored.driver.ledger.describe(TASK)
    assert (known.state, known.held_by) == ("suspect", "restore")
