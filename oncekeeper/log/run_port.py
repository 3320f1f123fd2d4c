"""The protocol ``RunLog``: how a log keeps the histories of workflow runs (oncekeeper/runs/history.py).

A history is a row of *pages*, and has one *summary*. To the log both are texts with an id. A page never changes,
and of two writers of the same page only the first succeeds. A summary is replaced. Unlike results, neither expires:
the leader deletes them some weeks after their run has ended (node/leader/run_cleaner.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Protocol, cast

import msgspec

from oncekeeper.encryption.keyring import is_sealed
from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import Appended, ParkedTask, TaskLog
from oncekeeper.message.envelope import TaskBatch

RUN_KIND: Final = "run"
PAGE_IDS: Final = b"\xffP"
SUMMARY_IDS: Final = b"\xffS"
"""How the ids begin. So the index of ids can list all summaries."""
SUMMARY_IDS_END: Final = b"\xffT"
NO_RUNS: Final = "this task log cannot keep the histories of workflows"


class HistoryRecord(msgspec.Struct, frozen=True):
    """A page or a summary."""

    id: bytes
    text: bytes
    at_ms: int
    """Of a page: when it was written. Of a summary: when its history began."""
    pages: int = 0
    """Of a summary: how many pages there were when it was written. The highest number counts."""

    @property
    def as_parked(self) -> ParkedTask:
        return ParkedTask(RUN_KIND, self.id, self.text, str(self.pages), self.at_ms)


class PageWrite(msgspec.Struct, frozen=True):
    """A page, and what is stored only if the page is. Without a page, the rest is stored in any case."""

    page: HistoryRecord | None
    summary: HistoryRecord | None = None
    batches: Sequence[TaskBatch] = ()
    has_given_keys: bool = False
    """Whether the application chose a key, so that the log may have that task already."""
    follows: bytes = b""
    """The id of the page before, if the writer only remembers that. A log that can lose its last commits refuses
    the page without it, because readers would stop at the gap."""
    near: int | None = None
    """A partition of the node whose worker has the run in memory. A log may put the tasks there."""


class SummaryCursor(msgspec.Struct, frozen=True):
    """Where a list of summaries goes on."""

    id: bytes = b""
    at_ms: int = 1 << 62


class RunLog(Protocol):
    """Writes raise Unsent or UnknownAppend, and reads raise LogUnusable, as those of a TaskLog do."""

    def append_pages(self, writes: Sequence[PageWrite]) -> tuple[list[bool], list[Appended]]:
        """Carries out each write whose page is not there yet. Returns which these were, and where their tasks are.

        A log in tables does each write all or none. Kafka stores the page, then the summary, then the tasks with
        keys, and then the other tasks. After a crash in between, the writer must store the rest again."""
        ...

    def run_records(self, ids: Sequence[bytes]) -> list[HistoryRecord]:
        """Returns those of the pages and summaries that the log has, in any order."""
        ...

    def summaries(self, after: SummaryCursor, limit: int, newest_first: bool) -> list[HistoryRecord]:
        """Returns the next summaries. With ``newest_first`` a call may sort all of them, on Kafka and in tables
        that lack their index. So go through all runs in the order of the ids."""
        ...

    def drop_run_records(self, ids: Sequence[bytes]) -> None: ...


def runs_of(log: TaskLog) -> RunLog:
    """Raises LogUnusable for the log of a plugin that keeps no runs."""
    if not hasattr(log, "append_pages"):
        raise LogUnusable(NO_RUNS)
    return cast(RunLog, log)


def summaries_in(log: TaskLog, after: SummaryCursor, limit: int) -> list[HistoryRecord]:
    """Returns the next summaries, in the log's own order. The log of a plugin that keeps no runs has none."""
    return runs_of(log).summaries(after, limit, newest_first=False) if hasattr(log, "append_pages") else []


def records_of(opened: Iterable[ParkedTask]) -> list[HistoryRecord]:
    """Raises LogUnusable for a record that cannot be decrypted. To leave it out would cut its history short."""
    records = []
    for each in opened:
        if is_sealed(each.message):
            raise LogUnusable(f"the history of a workflow cannot be decrypted: {each.reason}")
        records.append(
            HistoryRecord(cast(bytes, each.id), each.message, each.at_ms, int(each.reason.split()[0]))
        )
    return records


def summaries_clause(
    after: SummaryCursor, newest_first: bool, hint: str = ""
) -> tuple[str, tuple[object, ...]]:
    """Returns the condition and the order of ``summaries`` in SQL, and their values. ``hint``: an SQL function that
    tells the query planner that a condition leaves out few rows."""
    if not newest_first:
        return "id > ? AND id < ? ORDER BY id", (after.id or SUMMARY_IDS, SUMMARY_IDS_END)
    # The first two conditions are those of the index ``runs_by_age``, and the third finds the place in it.
    clause = (
        f"{hint}(id > ?) AND {hint}(id < ?) AND at_ms <= ? AND (at_ms < ? OR id > ?) ORDER BY at_ms DESC, id"
    )
    return clause, (SUMMARY_IDS, SUMMARY_IDS_END, after.at_ms, after.at_ms, after.id)
