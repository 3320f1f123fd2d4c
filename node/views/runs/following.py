"""What programs ask of a run: its end, its values, and its stored pages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from oncekeeper.log.port import PAGE_BYTES
from oncekeeper.log.run_port import HistoryRecord
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.runs.loading import RunsAtHand, as_shown, no_run, records, summary_of
from oncekeeper.runs import entries as e
from oncekeeper.runs.history import RunHistory, page_id
from oncekeeper.runs.history_reader import WINDOW_MAX
from oncekeeper.runs.pages import RunSummary, entries_in

POLL_S_MIN = 0.005
POLL_S_MAX = 0.25
STANDING = ("succeeded", "failed", "cancelled")


class RunResultAnswer(msgspec.Struct):
    id: str
    state: e.RunState
    result: Any = None
    error: Annotated[str | None, Meta(description="why it has failed, has stopped, or was cancelled")] = None
    error_class: str | None = None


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
        if not (last := (await pages_of(node, summary, summary.pages - 1, 1))[0]):
            raise no_run(run)
        end = entries_in(last[0].text)[-1]
        assert isinstance(end, e.RunEnded)
        answer.result = end.outcome.result
    return answer


def values_of(history: RunHistory) -> ValuesAnswer:
    return ValuesAnswer({name: each.value for name, each in history.values.items()})


async def run_pages(node: LedgerAndLog, run: str, first: int) -> PagesAnswer:
    """If ``first`` is -1, begins at the last restart."""
    summary = await summary_of(node, run)
    first = summary.first_page if first < 0 else first
    pages, _ = await pages_of(node, summary, first, WINDOW_MAX)
    return PagesAnswer(first, [each.text.decode() for each in pages])


async def pages_of(
    node: LedgerAndLog, summary: RunSummary, first: int, most: int
) -> tuple[list[HistoryRecord], bool]:
    return await row_of(node, partial(page_id, summary.opened.run, summary.opened.birth), first, most)


async def row_of(
    node: LedgerAndLog, id_of: Callable[[int], bytes], first: int, most: int
) -> tuple[list[HistoryRecord], bool]:
    """Returns the records from this number on, and whether the next one is missing. Most polls find none or one."""
    row: list[HistoryRecord] = []
    while len(row) < most and sum(len(each.text) for each in row) < PAGE_BYTES:
        ids = [id_of(number) for number in range(first + len(row), first + min(most, 4 * len(row) + 2))]
        found = {each.id: each for each in await records(node, ids)}
        for each in ids:
            if each not in found:
                return row, True
            row.append(found[each])
    return row, False
