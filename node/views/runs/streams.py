"""The stream of a run: the items of its function, which are in its pages, and those of its steps, which are in its
chunks (oncekeeper/runs/chunks.py).

If the items of a step may be incomplete, the stream has a *notice* where that step ends: a row with ``is_cut``. No
item can carry that flag, because a reader may have the last one before anybody knows that it is the last."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from oncekeeper.log.port import TaskLog
from oncekeeper.log.run_port import runs_of
from oncekeeper.node.api import ApiError, LedgerAndLog
from oncekeeper.node.views.runs.following import POLL_S_MAX, STANDING, pages_of, row_of
from oncekeeper.node.views.runs.loading import history_of, summary_of
from oncekeeper.node.views.runs.record_watch import RecordWatch
from oncekeeper.runs import entries as e
from oncekeeper.runs.chunks import Chunk, chunk_id, chunk_in, floor_of
from oncekeeper.runs.history import page_id
from oncekeeper.runs.history_reader import WINDOW_MAX, lowest_page
from oncekeeper.runs.item_receipts import ItemReceipt, cut_step, receipts_of
from oncekeeper.runs.pages import RunSummary, entries_in

_CURSOR = re.compile(r"([0-9]{1,15})-([0-9]{1,15})(?:-([0-9]{1,15})-([0-9]{1,15})(?:-([0-9]{1,15}))?)?")
_CHUNKS_MAX = 64
_ITEMS = 10_000  # an answer takes no further chunk or page once it has so many

type _Receipts = dict[int, list[ItemReceipt]]  # by the serials of their steps


class ItemRow(msgspec.Struct, omit_defaults=True):
    cursor: Annotated[str, Meta(description="as `after`, it asks for the items behind this one")]
    value: Any
    step: Annotated[str, Meta(description="the id of the step that has emitted it, if one has")] = ""
    is_first: Annotated[
        bool, Meta(description="it is the first of an attempt, so drop all earlier items of its `step`")
    ] = False
    is_cut: Annotated[
        bool, Meta(description="it is no item and has no value, but says that `step` may lack its last items")
    ] = False


class StreamAnswer(msgspec.Struct):
    items: list[ItemRow]
    next: Annotated[str, Meta(description="the `after` of the next request")]
    is_over: Annotated[bool, Meta(description="no item follows, unless the run has failed and is retried")]


class _Cursor(msgspec.Struct):
    page: int
    """The number of the page to read next."""
    last: int = 0
    """The number of the function's last item."""
    chunk: int = 0
    """The number of the chunk to read next."""
    passed: int = 0
    """How many items of that chunk the reader has."""
    noticed: int = 0
    """The serial of the last notice that the reader has got before that page and that chunk."""

    def __str__(self) -> str:
        """Nodes of release 0.3.0 know only the short form."""
        of_steps = f"-{self.chunk}-{self.passed}" if self.chunk or self.passed or self.noticed else ""
        of_notices = f"-{self.noticed}" if self.noticed else ""
        return f"{self.page}-{self.last}{of_steps}{of_notices}"

    def next_ids(self, summary: RunSummary) -> tuple[bytes, bytes]:
        """Returns the ids of the page and the chunk to read next."""
        opened = summary.opened
        return page_id(opened.run, opened.birth, self.page), chunk_id(opened, self.chunk)

    def pass_ends(self, serials: Iterable[int], receipts: _Receipts) -> list[ItemRow]:
        """Returns the notices of these steps, whose items end here."""
        notices = []
        for serial in sorted(serials):
            if serial > self.noticed and (step := cut_step(receipts.get(serial, []), self.page)):
                self.noticed = serial
                notices.append(ItemRow(str(self), None, step, is_cut=True))
        return notices

    def pass_page(self, entries: list[e.Entry], receipts: _Receipts) -> list[ItemRow]:
        items = self.pass_ends(_ended_in(entries), receipts)
        for entry in entries:
            if isinstance(entry, e.Emitted) and entry.number > self.last:
                self.last = entry.number
                items.append(ItemRow(str(self), entry.value))
        self.page += 1
        self.noticed = 0
        return items

    def pass_chunk(self, chunk: Chunk) -> list[ItemRow]:
        items = []
        self.noticed = 0
        every = [(part, at) for part in chunk.parts for at in range(len(part.values))]
        for part, at in every[self.passed :]:
            self.passed += 1
            is_first = part.first + at == 0
            items.append(ItemRow(str(self), part.values[at], part.step, is_first))
        self.chunk += 1
        self.passed = 0
        return items


async def run_stream(
    node: LedgerAndLog, run: str, after: str, wait_ms: int = 0, watch: RecordWatch | None = None
) -> StreamAnswer:
    """It can wait only with a ``watch``."""
    until_s = time.monotonic() + wait_ms / 1000
    if (numbers := _CURSOR.fullmatch(after)) is None and after:
        raise ApiError(400, "after: must be a cursor or the `next` of an earlier answer", "after")
    summary = await summary_of(node, run)
    floor = await node.with_log(lambda log: floor_of(summary.opened, runs_of(log).run_records))
    if numbers is None:
        cursor = _Cursor(await node.with_log(partial(_lowest, summary)), chunk=floor)
    elif (cursor := _Cursor(*map(int, numbers.groups("0")))).chunk < floor:
        raise _too_old()
    while True:
        items, is_at_end = await _read(node, summary, cursor)
        # The summary was read first. So if it says "over", the pages and chunks that were read are all.
        is_over = is_at_end and summary.state in STANDING and cursor.page >= summary.pages
        if is_over and cursor.chunk and summary.state != "succeeded":
            # Steps may still be open, and this reader will not wait for their items.
            serials = (await history_of(node, run)).pending
            receipts = await _receipts(node, summary, serials)
            # A step may have stored more since our read. Its receipt would then vouch for items that we lack.
            is_over = not await node.with_log(partial(_has_any, cursor.next_ids(summary)))
            items += cursor.pass_ends(serials, receipts) if is_over else ()
            is_at_end = is_over
        if items or is_over or (is_at_end and (watch is None or time.monotonic() >= until_s)):
            return StreamAnswer(items, str(cursor), is_over)
        if is_at_end and watch is not None:
            await watch.wait(cursor.next_ids(summary), min(POLL_S_MAX, until_s - time.monotonic()))
        summary = await summary_of(node, run)


async def _read(node: LedgerAndLog, summary: RunSummary, cursor: _Cursor) -> tuple[list[ItemRow], bool]:
    """Moves the cursor on. Returns the items that it has passed, and whether nothing more is stored."""
    # The pages come first: the chunks of a step are stored before the page that has its end.
    found_pages, has_all_pages = await pages_of(node, summary, cursor.page, WINDOW_MAX)
    if not found_pages and cursor.page < summary.pages:
        raise _too_old()
    found, has_all_chunks = await row_of(node, partial(chunk_id, summary.opened), cursor.chunk, _CHUNKS_MAX)
    pages = deque(entries_in(each.text) for each in found_pages)
    chunks = deque(map(chunk_in, found))
    ended = [serial for page in pages for serial in _ended_in(page)] if cursor.chunk or chunks else []
    receipts = await _receipts(node, summary, ended) if ended else {}
    # After a restore, a chunk may name pages that are lost. It must not hold up the stream for ever.
    is_beyond_pages = bool(chunks) and not pages and chunks[0].pages > cursor.page
    is_beyond_pages = is_beyond_pages and not (await pages_of(node, summary, cursor.page, 1))[0]
    items: list[ItemRow] = []
    while len(items) < _ITEMS:
        if chunks and (chunks[0].pages <= cursor.page or is_beyond_pages):
            items += cursor.pass_chunk(chunks.popleft())
        elif pages and (chunks or has_all_chunks):
            items += cursor.pass_page(pages.popleft(), receipts)
        else:
            break
    return items, has_all_pages and has_all_chunks and not (pages or chunks)


def _ended_in(entries: list[e.Entry]) -> list[int]:
    return [each.serial for each in entries if isinstance(each, e.Finished)]


async def _receipts(node: LedgerAndLog, summary: RunSummary, serials: Iterable[int]) -> _Receipts:
    return await node.with_log(lambda log: receipts_of(summary.opened, serials, runs_of(log).run_records))


def _has_any(ids: Sequence[bytes], log: TaskLog) -> bool:
    return bool(runs_of(log).run_records(ids))


def _lowest(summary: RunSummary, log: TaskLog) -> int:
    return lowest_page(summary, runs_of(log).run_records)


def _too_old() -> ApiError:
    return ApiError(410, "after: the items behind this cursor are too old, and were deleted", "after")
