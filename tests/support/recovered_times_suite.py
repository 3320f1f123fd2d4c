"""A recovery of rescheduled tasks on a real log, as tests that a module takes by ``from … import *``.

The module gives them the fixture ``log``. tests/unit/node/recovery/test_restored_reschedules.py has more cases.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.log.port import TaskLog
from tests.unit.node.recovery import test_restored_reschedules as cases
from tests.unit.node.recovery.test_restored_reschedules import (
    DUE_MS,
    NEXT_MONTH_MS,
    NEXT_WEEK_MS,
    TASK,
    TOMORROW_MS,
)


@pytest.mark.parametrize(
    ("row_ms", "is_passed", "expected"),
    [
        (TOMORROW_MS, True, ("waiting", TOMORROW_MS)),
        (NEXT_MONTH_MS, False, ("waiting", NEXT_MONTH_MS)),
        (DUE_MS, True, ("suspect", 0)),
        (None, False, ("suspect", NEXT_WEEK_MS)),
        (None, True, ("executed", 0)),
    ],
)
def test_a_recovery_takes_the_time_of_a_newer_log(
    log: TaskLog, tmp_path: Path, row_ms: int | None, is_passed: bool, expected: tuple[str, int]
) -> None:
    restored = cases.moved_since(cases.copies(tmp_path, NEXT_WEEK_MS, row_ms, is_passed, log))
    assert cases.recovered(restored) == expected


@pytest.mark.parametrize(("row_ms", "is_passed"), [(DUE_MS, True), (NEXT_MONTH_MS, False), (None, False)])
def test_a_recovery_writes_the_time_of_a_newer_ledger_into_the_log(
    log: TaskLog, tmp_path: Path, row_ms: int | None, is_passed: bool
) -> None:
    restored = cases.copies(tmp_path, NEXT_WEEK_MS, row_ms, is_passed, log)
    # The log's note of the reschedule reaches ahead by this time. The ledger counts as newer once it has passed it.
    cases.pass_time(restored, log.costs.progress_every_ms)
    assert cases.recovered(restored) == ("waiting", NEXT_WEEK_MS)
    assert [row.due_ms for row in log.delays.find(TASK)] == [NEXT_WEEK_MS]
