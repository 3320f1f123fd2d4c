"""A restored ledger and its task log may have different times for a rescheduled task. The newer one counts.

tests/chaos/test_generations.py tries whole clusters."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.delay_port import RUN, Deferral, enqueued, when_resumed
from oncekeeper.log.generation import Generation
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import ParkedTask, TaskLog
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.operations.reschedule_rows import note_reschedule
from oncekeeper.node.session.generation import progress_of
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Advance, Hold, Result, Rule, Verdict
from oncekeeper.raft.ledger.versions import NEWEST
from tests.unit.node.recovery.test_restored import COPIED_MS, RESTORED_MS, Restored, batch

TASK = 2
IDS = Ids(((TASK, 1),))
DAY_MS = 86_400_000
DUE_MS = RESTORED_MS - 1000
TOMORROW_MS = RESTORED_MS + DAY_MS
NEXT_WEEK_MS = RESTORED_MS + 7 * DAY_MS
NEXT_MONTH_MS = RESTORED_MS + 30 * DAY_MS
MESSAGE = batch(IDS, COPIED_MS, NEXT_MONTH_MS)


def copies(
    folder: Path, ledger_ms: int, row_ms: int | None, is_passed: bool = False, log: TaskLog | None = None
) -> Restored:
    """A task was submitted for next month. ``ledger_ms``: its new time in the ledger; 0: none. ``row_ms``: the time
    of its row; None: it has no row. The log knows of no reschedule that the ledger lacks."""
    restored = Restored(folder, 1)
    driver = restored.driver
    driver.raise_version(NEWEST)
    restored.log = log or MemoryLog(1)
    restored.log.put_generation(Generation(progress=progress_of(driver.ledger)))
    if ledger_ms:
        turn = driver.do(Hold(IDS, 5000, ledger_ms, turn=0)).spans[0].fence
        driver.do(Hold(IDS, 0, ledger_ms, turn))
        note_reschedule(restored.log, driver.ledger.now_ms)
    pass_time(restored, 2000)
    (at,) = restored.log.append([MESSAGE])
    if row_ms is not None:
        restored.log.delays.defer([Deferral(at.partition, at.base, row_ms, RUN, MESSAGE)])
    if is_passed:
        restored.log.commit({at.partition: at.base + 1})
    return restored


def pass_time(restored: Restored, ms: int) -> None:
    for _ in range(ms // 1000):
        restored.driver.do(Advance("n1", 1000))


def moved_since(restored: Restored) -> Restored:
    note_reschedule(restored.log, restored.driver.ledger.now_ms)
    return restored


def recovered(restored: Restored) -> tuple[str, int]:
    """Returns the task's state, and from when it may start; 0: at once."""
    restored.recover()
    ledger = restored.driver.ledger
    rows_ms = [row.due_ms for row in restored.log.delays.find(TASK) if row.due_ms <= NEXT_MONTH_MS]
    due_ms = max([ledger.rescheduled_to_ms(TASK), *rows_ms])
    return ledger.describe(TASK).state, due_ms if due_ms > RESTORED_MS else 0


@pytest.mark.parametrize("is_passed", [False, True])
@pytest.mark.parametrize(
    ("row_ms", "expected"),
    [
        (TOMORROW_MS, ("waiting", TOMORROW_MS)),
        (NEXT_WEEK_MS, ("waiting", NEXT_WEEK_MS)),
        (NEXT_MONTH_MS, ("waiting", NEXT_MONTH_MS)),
        (DUE_MS, ("suspect", 0)),
        (when_resumed("q"), ("suspect", 0)),
    ],
)
def test_the_row_of_a_newer_log_counts(tmp_path, row_ms, is_passed, expected):
    assert recovered(moved_since(copies(tmp_path, NEXT_WEEK_MS, row_ms, is_passed))) == expected


@pytest.mark.parametrize("is_passed", [False, True])
@pytest.mark.parametrize("row_ms", [DUE_MS, TOMORROW_MS, NEXT_MONTH_MS])
@pytest.mark.parametrize(
    ("ledger_ms", "state"), [(NEXT_WEEK_MS, "waiting"), (TOMORROW_MS, "waiting"), (DUE_MS, "suspect")]
)
def test_the_time_of_a_newer_ledger_counts(tmp_path, ledger_ms, state, row_ms, is_passed):
    due_ms = ledger_ms if state == "waiting" else 0
    assert recovered(copies(tmp_path, ledger_ms, row_ms, is_passed)) == (state, due_ms)


@pytest.mark.parametrize("ledger_ms", [0, DUE_MS, NEXT_WEEK_MS])
@pytest.mark.parametrize(("is_passed", "state"), [(False, "suspect"), (True, "executed")])
def test_a_task_without_a_row_may_have_been_moved_earlier_and_run(tmp_path, ledger_ms, is_passed, state):
    assert recovered(moved_since(copies(tmp_path, ledger_ms, None, is_passed)))[0] == state


@pytest.mark.parametrize(("ledger_ms", "state"), [(0, "new"), (NEXT_WEEK_MS, "waiting"), (DUE_MS, "suspect")])
def test_without_a_later_reschedule_a_task_is_in_doubt_only_if_it_was_due(tmp_path, ledger_ms, state):
    assert recovered(copies(tmp_path, ledger_ms, None))[0] == state


def test_a_doubt_keeps_the_time_that_only_the_ledger_has(tmp_path):
    assert recovered(moved_since(copies(tmp_path, NEXT_WEEK_MS, None))) == ("suspect", NEXT_WEEK_MS)


def test_a_task_that_was_moved_earlier_and_died_waits_only_for_a_person(tmp_path):
    restored = moved_since(copies(tmp_path, NEXT_WEEK_MS, None, True))
    restored.log.park([ParkedTask("dead", TASK, b"{}", "", 1)])
    assert recovered(restored) == ("suspect", 0)
    assert restored.driver.ledger.describe(TASK).held_by == "restore"


def test_a_task_that_was_moved_earlier_and_has_joined_its_queue_waits_for_no_time(tmp_path):
    restored = moved_since(copies(tmp_path, NEXT_WEEK_MS, None, True))
    restored.log.append([enqueued(MESSAGE, DUE_MS)])
    assert recovered(restored) == ("suspect", 0)


def test_a_retry_that_came_after_the_rescheduled_time_keeps_its_delay(tmp_path):
    restored = copies(tmp_path, DUE_MS, TOMORROW_MS, True)
    ours = progress_of(restored.driver.ledger)
    restored.log.put_generation(Generation(progress=ours._replace(now_ms=ours.now_ms + 60_000)))
    assert recovered(restored) == ("waiting", TOMORROW_MS)


def test_a_reschedule_that_was_at_work_in_the_ledgers_copy_is_not_undone(tmp_path):
    restored = copies(tmp_path, TOMORROW_MS, NEXT_WEEK_MS)
    restored.driver.do(Hold(IDS, 5000, NEXT_WEEK_MS, turn=0))
    assert recovered(restored) == ("waiting", NEXT_WEEK_MS)


def test_the_clock_of_a_cluster_that_was_recovered_since_proves_nothing(tmp_path):
    restored = copies(tmp_path, NEXT_WEEK_MS, DUE_MS)
    restored.log.put_generation(replace(restored.log.generation(), number=1, recovered_ms=COPIED_MS))
    assert recovered(restored) == ("suspect", 0)


@pytest.mark.parametrize(("has_moved", "expected"), [(False, NEXT_WEEK_MS), (True, TOMORROW_MS)])
def test_a_recovery_that_was_interrupted_comes_to_the_same_time(tmp_path, has_moved, expected):
    restored = copies(tmp_path, NEXT_WEEK_MS, TOMORROW_MS)
    if has_moved:
        moved_since(restored)
    restored.log.put_generation(replace(restored.log.generation(), number=1, is_recovering=True))
    assert recovered(restored) == ("waiting", expected)


@pytest.mark.parametrize("ledger_ms", [0, NEXT_MONTH_MS])
def test_a_reschedule_that_failed_and_changed_nothing_moves_no_row(tmp_path, ledger_ms):
    restored = copies(tmp_path, ledger_ms, NEXT_MONTH_MS)
    turn = restored.driver.do(Hold(IDS, 5000, TOMORROW_MS, turn=0)).spans[0].fence
    restored.driver.do(Hold(IDS, 0, 0, turn))
    assert recovered(restored) == ("waiting", NEXT_MONTH_MS)


@pytest.mark.parametrize("hold_ms", [0, 5000])
@pytest.mark.parametrize("row_ms", [TOMORROW_MS, NEXT_WEEK_MS, NEXT_MONTH_MS])
@pytest.mark.parametrize("failed_ms", [DUE_MS, TOMORROW_MS])
def test_a_reschedule_that_had_lost_its_turn_does_not_get_its_time(tmp_path, failed_ms, row_ms, hold_ms):
    restored = copies(tmp_path, NEXT_WEEK_MS, row_ms)
    (span,) = restored.driver.do(Hold(IDS, hold_ms, failed_ms, turn=1)).spans
    assert (span.outcome, recovered(restored)) == (Outcome.STALE, ("waiting", NEXT_WEEK_MS))


def recovered_again(restored: Restored, folder: Path) -> tuple[str, int]:
    pass_time(restored, 3000)
    RestoreNote(folder).write(RESTORED_MS)
    return recovered(restored)


def test_a_later_time_that_only_the_log_had_outlasts_a_second_recovery(tmp_path):
    restored = moved_since(copies(tmp_path, TOMORROW_MS, NEXT_WEEK_MS))
    assert recovered(restored) == ("waiting", NEXT_WEEK_MS)
    assert recovered_again(restored, tmp_path) == ("waiting", NEXT_WEEK_MS)


def in_doubt_until_next_week(folder: Path, row_ms: int) -> Restored:
    """A first recovery has put the task in doubt. Then it has got a row with this time."""
    restored = moved_since(copies(folder, NEXT_WEEK_MS, None))
    assert recovered(restored) == ("suspect", NEXT_WEEK_MS)
    restored.log.delays.defer([Deferral(0, 0, row_ms, RUN, MESSAGE)])
    return restored


@pytest.mark.parametrize(
    ("row_ms", "due_ms"), [(DUE_MS, 0), (TOMORROW_MS, TOMORROW_MS), (NEXT_MONTH_MS, NEXT_MONTH_MS)]
)
def test_a_newer_log_corrects_the_time_of_a_task_that_is_still_in_doubt(tmp_path, row_ms, due_ms):
    """In the lost time, a person has resolved the task as not executed, and has moved it."""
    restored = in_doubt_until_next_week(tmp_path, row_ms)
    note_reschedule(restored.log, restored.driver.ledger.now_ms + DAY_MS)
    assert recovered_again(restored, tmp_path) == ("suspect", due_ms)
    assert restored.driver.ledger.rescheduled_to_ms(TASK) == row_ms


@pytest.mark.parametrize("is_resolved", [False, True])
@pytest.mark.parametrize("row_ms", [TOMORROW_MS, NEXT_MONTH_MS])
def test_a_newer_ledger_corrects_the_row_of_a_task_that_has_been_in_doubt(tmp_path, row_ms, is_resolved):
    """The log is put back to before the reschedule."""
    restored = in_doubt_until_next_week(tmp_path, row_ms)
    if is_resolved:
        restored.driver.apply(Rule(IDS, Verdict.NOT_EXECUTED, "ann", ""), wall_ms=RESTORED_MS)
    assert recovered_again(restored, tmp_path) == ("waiting" if is_resolved else "suspect", NEXT_WEEK_MS)
    assert [row.due_ms for row in restored.log.delays.find(TASK)] == [NEXT_WEEK_MS]


def test_a_task_that_was_parked_in_doubt_keeps_its_time(tmp_path):
    restored = copies(tmp_path, NEXT_WEEK_MS, None, True)
    restored.log.park([ParkedTask("dead", TASK, b"{}", "", 1)])
    assert recovered(restored) == ("suspect", NEXT_WEEK_MS)
    note_reschedule(restored.log, restored.driver.ledger.now_ms + DAY_MS)
    assert recovered_again(restored, tmp_path) == ("suspect", NEXT_WEEK_MS)


def test_a_reschedule_neither_moves_a_task_in_doubt_nor_keeps_its_turn_through_the_doubt(tmp_path):
    restored = moved_since(copies(tmp_path, 0, None))
    driver = restored.driver
    turn = driver.do(Hold(IDS, 5000, NEXT_WEEK_MS, turn=0)).spans[0].fence
    driver.do(Hold(IDS, 0, NEXT_WEEK_MS, turn))
    restored.recover()
    answers = driver.apply(
        Hold(IDS, 0, TOMORROW_MS, turn=0),
        Rule(IDS, Verdict.NOT_EXECUTED, "ann", ""),
        Hold(IDS, 0, NEXT_MONTH_MS, turn),
        Hold(IDS, 0, turn=0),
        wall_ms=RESTORED_MS,
    ).answers
    outcomes = [answer.spans[0].outcome for answer in answers]
    assert outcomes == [Outcome.BUSY, Outcome.SETTLED, Outcome.STALE, Outcome.SETTLED]
    assert driver.ledger.rescheduled_to_ms(TASK) == NEXT_WEEK_MS


def test_the_clock_of_a_lost_ledger_does_not_count_at_the_next_recovery(tmp_path):
    restored = copies(tmp_path, 0, TOMORROW_MS)
    driver = restored.driver
    note_reschedule(restored.log, driver.ledger.now_ms + DAY_MS)
    restored.recover()
    # The log is copied here, and lacks the next reschedule.
    turn = driver.do(Hold(IDS, 5000, NEXT_WEEK_MS, turn=0)).spans[0].fence
    driver.do(Hold(IDS, 0, NEXT_WEEK_MS, turn))
    assert recovered_again(restored, tmp_path) == ("waiting", NEXT_WEEK_MS)


def test_a_ledger_from_before_the_last_recovery_may_lack_its_reschedules(tmp_path):
    first = moved_since(copies(tmp_path, NEXT_WEEK_MS, TOMORROW_MS))
    first.recover()
    second = copies(tmp_path, NEXT_WEEK_MS, None)
    second.log = first.log
    assert recovered(second) == ("waiting", TOMORROW_MS)


def test_a_task_that_no_node_had_read_in_the_older_log_gets_a_row(tmp_path):
    """Without one, it would wait for the time in its message."""
    restored = copies(tmp_path, TOMORROW_MS, None)
    restored.recover()
    assert [row.due_ms for row in restored.log.delays.find(TASK)] == [TOMORROW_MS]


def test_a_recovery_does_not_search_the_log_for_single_tasks(tmp_path):
    """On Kafka, a search reads the whole backlog, and always fails if that is long."""
    restored = moved_since(copies(tmp_path, NEXT_WEEK_MS, None, True))
    restored.log = Mock(wraps=restored.log, life="", bases={})
    assert (recovered(restored)[0], restored.log.find.call_count) == ("executed", 0)


def test_the_retry_of_a_task_that_was_moved_earlier_may_have_run(tmp_path):
    restored = copies(tmp_path, DUE_MS, None)
    driver = restored.driver
    session = driver.join("n2")
    driver.settle(session, driver.claim(session, IDS), IDS, Result.RETRY)
    assert recovered(restored) == ("suspect", 0)


def test_a_task_that_was_moved_under_ledger_7_may_have_run(tmp_path):
    restored = Restored(tmp_path, 1)
    restored.driver.raise_version(7)
    restored.driver.apply(Hold(IDS, 5000), Hold(IDS, 0))
    restored.log = MemoryLog(1)
    restored.log.append([MESSAGE])
    assert recovered(restored) == ("suspect", 0)


def test_a_reschedule_puts_no_other_task_of_its_batch_in_doubt(tmp_path):
    restored = copies(tmp_path, DUE_MS, None)
    restored.log = MemoryLog(1)
    restored.log.put_generation(
        Generation(progress=progress_of(restored.driver.ledger)._replace(now_ms=DAY_MS))
    )
    restored.log.append([batch(Ids(((TASK, 2),)), COPIED_MS, NEXT_MONTH_MS)])
    restored.recover()
    assert [restored.driver.ledger.describe(each).state for each in (TASK, TASK + 1)] == ["suspect", "new"]


def test_reschedules_within_a_second_write_the_record_once():
    log = MemoryLog(1)
    log.put_generation(Generation())
    noted = []
    for ledger_ms in (5000, 5500, 6000, 6001):
        note_reschedule(log, ledger_ms)
        noted.append(log.generation().rescheduled_ms)
    assert noted == [6000, 6000, 6000, 7001]
