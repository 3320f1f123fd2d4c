"""What programs ask of a run: its end, its stream, and its stored pages."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from oncekeeper.log.port import PAGE_BYTES, TaskLog
from oncekeeper.log.run_port import HistoryRecord, runs_of
from oncekeeper.node.api import ApiError, LedgerAndLog
from oncekeeper.node.views.runs.loading import RunsAtHand, as_shown, no_run, records, summary_of
from oncekeeper.runs import entries as e
from oncekeeper.runs.history import RunHistory, page_id
from oncekeeper.runs.history_reader import WINDOW_MAX, lowest_page

POLL_S_MIN, POLL_S_MAX = 0.005, 0.25
_CURSOR = re.compile(r"([0-9]{1,15})-([0-9]{1,15})")
STANDING = ("succeeded", "failed", "cancelled")


class RunResultAnswer(msgspec.Struct):
    id: str
    state: e.RunState
    result: Any = None
    error: Annotated[str | None, Meta(description="why it has failed, has stopped, or was cancelled")] = None
    error_class: str | None = None


class ItemRow(msgspec.Struct):
    cursor: Annotated[str, Meta(description="as `after`, it asks for the items behind this one")]
    value: Any


class StreamAnswer(msgspec.Struct):
    items: list[ItemRow]
    next: Annotated[str, Meta(description="the `after` of the next request")]
    is_over: Annotated[bool, Meta(description="no item follows, unless the run has failed and is retried")]


class ValuesAnswer(msgspec.Struct):
    values: dict[str, Any]


class PagesAnswer(msgspec.Struct):
    first: Annotated[int, Meta(description="the number of the first of `pages`")]
    pages: Annotated[list[str], Meta(description="as they are stored; none: there are no more")]


async def _looks(wait_ms: int) -> AsyncIterator[None]:
    """Yields at once, and then less and less often until the time is over. No node is told of a new page."""
    began_s = time.monotonic()
    yield
    while (left_s := wait_ms / 1000 - (waited_s := time.monotonic() - began_s)) > 0:
        await asyncio.sleep(min(max(waited_s / 10, POLL_S_MIN), POLL_S_MAX, left_s))
        yield


async def run_result(node: RunsAtHand, run: str, wait_ms: int) -> RunResultAnswer:
    async for _ in _looks(wait_ms):
        if (summary := await summary_of(node, run)).state in STANDING:
            break
    summary = as_shown(node, summary)
    answer = RunResultAnswer(run, summary.state, None, summary.error or None, summary.error_class or None)
    if summary.state == "succeeded":
        if not (last := await _pages(node, summary, summary.pages - 1, 1)):
            raise no_run(run)
        end = e.entries_in(last[0].text)[-1]
        assert isinstance(end, e.RunEnded)
        answer.result = end.outcome.result
    return answer


async def run_stream(node: LedgerAndLog, run: str, after: str, wait_ms: int) -> StreamAnswer:
    """A cursor has the number of the page to read next, and that of the last item."""
    if after and (cursor := _CURSOR.fullmatch(after)) is not None:
        number, last = int(cursor[1]), int(cursor[2])
    elif after:
        raise ApiError(400, "after: must be a cursor or the `next` of an earlier answer", "after")
    else:
        summary = await summary_of(node, run)
        number, last = await node.with_log(lambda log: _lowest(summary, log)), 0
    items: list[ItemRow] = []
    async for _ in _looks(wait_ms):
        summary = await summary_of(node, run)  # first: if it says "over", the pages that follow are all
        pages = await _pages(node, summary, number, WINDOW_MAX)
        if not pages and number < summary.pages:
            raise ApiError(410, "after: the items behind this cursor are too old, and were deleted", "after")
        for page in pages:
            for entry in e.entries_in(page.text):
                if isinstance(entry, e.Emitted) and entry.number > last:
                    items.append(ItemRow(f"{number}-{(last := entry.number)}", entry.value))
            number += 1
        is_over = summary.state in STANDING and number >= summary.pages
        if items or is_over:
            break
    return StreamAnswer(items, f"{number}-{last}", is_over)


def values_of(history: RunHistory) -> ValuesAnswer:
    return ValuesAnswer({name: each.value for name, each in history.values.items()})


async def run_pages(node: LedgerAndLog, run: str, first: int) -> PagesAnswer:
    """If ``first`` is -1, begins at the last restart."""
    summary = await summary_of(node, run)
    first = summary.first_page if first < 0 else first
    return PagesAnswer(first, [each.text.decode() for each in await _pages(node, summary, first, WINDOW_MAX)])


def _lowest(summary: e.RunSummary, log: TaskLog) -> int:
    return lowest_page(summary, runs_of(log).run_records)


async def _pages(node: LedgerAndLog, summary: e.RunSummary, first: int, most: int) -> list[HistoryRecord]:
    """Returns the pages from this number on, up to the first that is missing. Most polls find none or one."""
    pages: list[HistoryRecord] = []
    while len(pages) < most and sum(len(each.text) for each in pages) < PAGE_BYTES:
        numbers = range(first + len(pages), first + min(most, 4 * len(pages) + 2))
        ids = [page_id(summary.opened.run, summary.opened.birth, number) for number in numbers]
        found = {each.id: each for each in await records(node, ids)}
        for each in ids:
            if each not in found:
                return pages
            pages.append(found[each])
    return pages
