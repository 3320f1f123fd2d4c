"""How the logs in tables cut their tasks into rows. The port promises none of this (log_suite.py).

A test module takes it in like log_suite.py.
"""

from oncekeeper.log.port import READ_ITEMS_MAX, TaskLog
from tests.support.log_suite import NOW_MS, run


def test_a_table_is_read_in_whole_rows(log: TaskLog) -> None:
    log.append_to([(0, run(1 + 10 * n, 10)) for n in range(3)])
    assert [log.read(0, 0, tasks_max, 10**6)[-1].end for tasks_max in (20, 15, 5)] == [20, 10, 10]


def test_a_read_of_a_table_has_as_many_rows_as_it_may(log: TaskLog) -> None:
    log.append_to([(0, run(1 + n, 1)) for n in range(READ_ITEMS_MAX + 7)])
    assert len(log.read(0, 0, 8192, 10**7)) == READ_ITEMS_MAX


def test_retention_deletes_only_whole_rows(log: TaskLog) -> None:
    log.append([run(1, 4 * 64)])
    log.commit({0: 63})
    assert log.retain(keep_ms=0, now_ms=NOW_MS + 10**9) == 0


def test_a_row_has_about_a_megabyte_at_most(log: TaskLog) -> None:
    appended = log.append([run(1, 20, b'{"x": "' + b"y" * 200_000 + b'"}')])
    assert max(piece.count for piece in appended) == 5
