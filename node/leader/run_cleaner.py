"""Deletes the histories of workflow runs that have ended long ago. Only the Raft leader does this.

Nothing else deletes a history, so a run may be open for years. Four times a day the leader reads all summaries, and

- deletes a run that has been over for as long as results are kept. The summary goes last, and while it is there,
  no new run with the same key begins;
- deletes the pages before a run's last restart once they are as old, and the items of the steps in them. Only its
  stream needs them;
- ends a failed run that nobody can retry any more: its parent is over, or the node that has closed its dead letter
  could not end it.
  The run undoes its steps first, unless it is an undo that has failed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from itertools import takewhile

from attrs import define

from oncekeeper.dedup.ids import keyed_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.log.run_port import HistoryRecord, PageWrite, SummaryCursor, runs_of, summaries_in
from oncekeeper.node.leader.key_keeper import results_kept_ms
from oncekeeper.node.operations.give_up_runs import give_up_failure
from oncekeeper.node.operations.run_pages import PageWriter
from oncekeeper.node.views.runs.loading import find_history
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.runs.chunks import chunk_id, chunk_in, floor_id, floor_of, floor_record
from oncekeeper.runs.history import page_id, summary_id
from oncekeeper.runs.history_reader import lowest_page
from oncekeeper.runs.item_receipts import receipt_id, receipts_of
from oncekeeper.runs.names import letter_key
from oncekeeper.runs.pages import RunSummary, summary_in

_log = logging.getLogger("oncekeeper.node")

FIRST_MS = 600_000
"""The time from the start of the node, or from a pass that was not complete, to the next pass."""
PASS_MS = 6 * 3_600_000
STEP_MS = 100
STEP_ROWS = 256
CHUNK_ROWS = 32
_FAILURES = (LogUnusable, Unsent, UnknownAppend)


@define(eq=False)
class RunCleaner:
    _ledger: Ledger
    _writer: PageWriter
    _is_leader: Callable[[], bool]
    _wall_ms: Callable[[], int]
    _step_ms: int = STEP_MS

    async def run(self) -> None:
        wait_ms = FIRST_MS
        while True:
            await asyncio.sleep(wait_ms / 1000)
            wait_ms = PASS_MS if self._is_leader() and await self.sweep() else FIRST_MS

    async def sweep(self) -> bool:
        """Makes one pass. Returns whether it was complete."""
        cursor = SummaryCursor()
        try:
            while found := await self._writer.with_log(partial(_summaries, cursor)):
                if not self._is_leader():
                    return False
                await self._step([summary_in(each.text) for each in found])
                cursor = SummaryCursor(found[-1].id)
                await asyncio.sleep(self._step_ms / 1000)
        except _FAILURES as error:
            _log.warning("old runs of workflows were not all deleted: %s; trying again later", error)
            return False
        return True

    async def _step(self, summaries: list[RunSummary]) -> None:
        before_ms = self._wall_ms() - results_kept_ms(self._ledger)
        for summary in summaries:
            if (
                summary.state == "failed"
                and not summary.is_over
                and await self._is_given_up(summary, before_ms)
            ):
                letter = letter_key(summary.opened.run, summary.opened.birth, summary.halt)
                await give_up_failure(self._writer, letter, self._wall_ms(), {})
            elif summary.first_page or (summary.is_over and summary.at_ms < before_ms):
                for drop in (_drop_chunks, _drop_some):
                    while await self._writer.with_log(partial(drop, summary, before_ms)):
                        pass

    async def _is_given_up(self, summary: RunSummary, before_ms: int) -> bool:
        opened = summary.opened
        letter = keyed_id(opened.queue, letter_key(opened.run, opened.birth, summary.halt))
        if (is_closed := self._ledger.describe(letter).is_closed) or not summary.parent:
            return is_closed
        if summary.at_ms >= before_ms or (child := await find_history(self._writer, opened.run)) is None:
            return False
        link = child.began.parent if child.began else None
        assert link is not None
        parent = await find_history(self._writer, link.run)
        return (
            not parent
            or parent.opened.birth != link.birth
            or bool(parent.end)
            or link.serial not in parent.steps
        )


def _summaries(after: SummaryCursor, log: TaskLog) -> list[HistoryRecord]:
    return summaries_in(log, after, STEP_ROWS)


def _drop_chunks(summary: RunSummary, before_ms: int, log: TaskLog) -> bool:
    """Deletes the oldest items of steps that may go, and their receipts. Returns whether more may follow."""
    runs = runs_of(log)
    opened = summary.opened
    is_whole = summary.is_over and summary.at_ms < before_ms
    floor = floor_of(opened, runs.run_records)
    # The floor is raised first, so a crash may have left the chunks below it.
    below = [chunk_id(opened, number) for number in range(max(0, floor - CHUNK_ROWS), floor)]
    if left := {each.id: each for each in runs.run_records(below)}:
        serials = {part.serial for each in left.values() for part in chunk_in(each).parts}
        # The last receipt of a step goes first, because those behind a gap would not be found again.
        receipts = [
            receipt_id(opened, serial, number)
            for serial, row in receipts_of(opened, serials, runs.run_records).items()
            for number in reversed(range(len(row)))
        ]
        runs.drop_run_records([*receipts, *(each for each in below if each in left)])
    ids = [chunk_id(opened, number) for number in range(floor, floor + CHUNK_ROWS)]
    old = {
        each.id
        for each in runs.run_records(ids)
        if is_whole or (each.at_ms < before_ms and chunk_in(each).pages <= summary.first_page)
    }
    if count := len([*takewhile(old.__contains__, ids)]):
        runs.append_pages([PageWrite(None, floor_record(opened, floor + count))])
    elif is_whole and floor:
        runs.drop_run_records([floor_id(opened)])
    return count > 0


def _drop_some(summary: RunSummary, before_ms: int, log: TaskLog) -> bool:
    """Deletes the oldest pages that may go. Returns whether more may follow."""
    runs = runs_of(log)
    run = summary.opened.run
    birth = summary.opened.birth
    is_whole = summary.is_over and summary.at_ms < before_ms
    low = lowest_page(summary, runs.run_records)
    end = summary.pages if is_whole else summary.first_page
    ids = [page_id(run, birth, number) for number in range(low, min(end, low + STEP_ROWS))]
    if not is_whole:
        young = {each.id for each in runs.run_records(ids) if each.at_ms >= before_ms}
        del ids[next((at for at, each in enumerate(ids) if each in young), len(ids)) :]
    if is_whole and low + len(ids) >= end:
        runs.drop_run_records([*ids, summary_id(run)])
        return False
    if ids:
        runs.drop_run_records(ids)
    return len(ids) == STEP_ROWS
