"""docs/reference/limits.md has the numbers of the code, and texts that are cut say so."""

from __future__ import annotations

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

from oncekeeper.cli.output import CELL_CHARS_MAX, print_table
from oncekeeper.message.envelope import NAME
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.history.store import HistoryLimits
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raised.reading import one_line
from oncekeeper.text.cutting import cut, cut_bytes, cut_start

PAGE = Path(__file__).parents[2] / "docs" / "reference/limits.md"
UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "days": 86_400_000}
# By the first words of each row: the limit, or the name of its constant.
LIMITS: dict[str, int | str] = {
    "a body:": "message.envelope:BODY_BYTES_MAX",
    "a result": "handlers:RESULT_BYTES_MAX",
    "levels": "message.nesting:DEPTH_MAX",
    "all other fields": "message.envelope:OPTIONS_BYTES_MAX",
    "one task in a": "cli.task_files:TEXT_BYTES_MAX",
    "characters in the name": max(length for length in range(1000) if NAME.fullmatch("x" * length)),
    "bytes of a key": "message.envelope:KEY_TEXT_BYTES_MAX",
    "ids in `after`": "message.envelope:AFTER_MAX",
    "retries": "declarations.checked_options:RETRIES_MAX",
    "time limit": "message.envelope:TTR_MS_MAX",
    "a delay": "message.times:DUE_MS_MAX",
    "the wait": "retries:AFTER_MS_MAX",
    "tasks in one `together`": "submits.owned:TOGETHER_MAX",
    "the same from a program that sends": "storing.posting:POST_TASKS",
    "their size": "storing.posting:TOGETHER_BYTES",
    "what a handler submits": "submits.owned:BYTES_MAX",
    "a request with": "node.http.requests:BODY_BYTES_MAX",
    "one message of Celery": "message.broadcasts:BYTES_MAX",
    "any other request": "node.http.requests:PLAIN_BYTES_MAX",
    "tasks in one request": "node.http.submit:TASKS_MAX",
    "ids that": "node.operations.submit:IDS_MAX",
    "tasks that one request cancels": "node.http.tasks:MANY_MAX",
    "tasks in doubt that": "node.http.suspects:RULED_MAX",
    "tasks in doubt whose": "node.http.suspects:CHECKED_MAX",
    "tasks that one request pulls": "node.http.pull:TASKS_MAX",
    "tasks of one bulk": "console.bulk:TASKS_MAX",
    "nodes that vote": "raft.members:VOTERS_MAX",
    "nodes that observe": "raft.members:OBSERVERS_MAX",
    "remote workers": "raft.ledger.leases:LEASES_MAX",
    "versions of the code": "raft.ledger.worker_codes:CODES_MAX",
    "queues that one of them": "raft.ledger.leases:QUEUES_MAX",
    "partitions": "log.tables.log:PARTITIONS_MAX",
    "people": "raft.ledger.access:ACCESS_MAX",
    "starts in": "declarations.limits:COUNT_MAX",
    "the time in": "declarations.limits:WINDOW_MS_MAX",
    "tasks with `per`": "raft.ledger.value_table:PERMITS_MAX",
    "starts within": "raft.ledger.value_table:STARTS_MAX",
    "the `weight`": "declarations.limits:WEIGHT_MAX",
    "`priority`": "message.envelope:PRIORITY_MAX",
    "schedules": LedgerSettings().schedules_max,
    "the body of a schedule": LedgerSettings().schedule_bytes_max,
    "the wheels": "node.cluster.bundles:WHEELS_BYTES_MAX",
    "the same unpacked": "node.cluster.bundles:UNPACKED_BYTES_MAX",
    "their files": "node.cluster.bundles:FILES_MAX",
    "characters of a handler's": "worker.messages:ERROR_CHARS_MAX",
    "the same from a program that pulls": "node.http.pull:ERROR_CHARS",
    "characters of a traceback": "worker.messages:TRACE_CHARS_MAX",
    "characters of `submitted_by`": "message.envelope:SUBMITTED_BY_CHARS_MAX",
    "characters of a note": "context:PROGRESS_CHARS_MAX",
    "a printed line": "node.pools.process:LINE_BYTES_MAX",
    "printed lines": "node.pools.process:LINES_PER_S_MAX",
    "bytes of a log record": "worker.output:TEXT_BYTES_MAX",
    "characters of an error": "node.http.error_responses:ERROR_CHARS_MAX",
    "characters of a value": "cli.output:CELL_CHARS_MAX",
    "bodies above": CoordinatorSettings("n1").bodies_bytes_max,
    "results that wait": HistoryLimits().results_bytes_max,
    "its history file": HistoryLimits().bytes_max,
    "the topics of queues": "log.kafka.topic_rules:QUEUE_BYTES",
    "the other topics": "log.kafka.topic_rules:PARKED_BYTES",
}


def test_each_row_has_the_number_of_the_code() -> None:
    rows = re.findall(r"(?m)^\| (.+) \| ([\d,]+) ?(\w*) \|$", PAGE.read_text("utf-8"))
    shown = {
        next((begin for begin in LIMITS if what.startswith(begin)), what): int(number.replace(",", ""))
        * UNITS[unit]
        for what, number, unit in rows
    }
    assert len(shown) == len(rows)
    assert shown == {
        begin: limit if isinstance(limit, int) else resolve_name(f"oncekeeper.{limit}")
        for begin, limit in LIMITS.items()
    }


@pytest.mark.parametrize(
    ("text", "head", "tail", "in_bytes"),
    [
        ("abcdef", "abcdef", "abcdef", "abcdef"),
        ("abcdefg", "abcde…", "…cdefg", "abc…"),
        ("a€€", "a€€", "a€€", "a…"),
    ],
)
def test_only_a_text_that_is_cut_has_the_mark(text: str, head: str, tail: str, in_bytes: str) -> None:
    assert (cut(text, 6), cut_start(text, 6), cut_bytes(text.encode(), 6, "strict")) == (head, tail, in_bytes)


def test_a_long_error_of_a_handler_has_the_mark() -> None:
    assert one_line(OSError("x" * 1000)) == "OSError: " + "x" * 490 + "…"


def test_a_table_shows_the_beginning_of_a_large_body(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(("value",), [({"pdf": "x" * (4 << 20)},)])
    assert (
        "".join(capsys.readouterr().out.split()) == "value" + '{"pdf":"'.ljust(CELL_CHARS_MAX - 1, "x") + "…"
    )
