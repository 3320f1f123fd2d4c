"""Stores the items that running steps emit, as chunks of their runs (oncekeeper/runs/chunks.py).

An attempt first gets a *position*: the node finds the end of the run's chunks, and then proves that no later
attempt has begun. So all items of a later attempt will lie behind that position, and so will the attempt's own next
items. Before it appends, a node reads the chunks from the position on. Therefore no item is stored twice, however
often and however late a request is repeated, and none is stored behind an item of a later attempt.

One receipt is stored before an attempt's first item, and one behind its last (oncekeeper/runs/item_receipts.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from oncekeeper.dedup.ids import id_text, keyed_id
from oncekeeper.log.port import TaskLog
from oncekeeper.log.run_port import HistoryRecord, PageWrite, runs_of
from oncekeeper.node.api import BARRIER_MS, LedgerAndLog
from oncekeeper.runs import chunks
from oncekeeper.runs.chunks import Chunk, ChunkPart, SentItems, StreamPosition
from oncekeeper.runs.entries import Opened, encode
from oncekeeper.runs.history import page_id, summary_id
from oncekeeper.runs.item_receipts import ItemReceipt, receipt_id, receipts_of
from oncekeeper.runs.names import birth_of_step, run_of_step, serial_of_step
from oncekeeper.runs.pages import summary_in

_WINDOW_MAX = 64


async def store_items(
    node: LedgerAndLog, sent: Sequence[SentItems], now_ms: int
) -> list[StreamPosition | None]:
    """Returns the next position of each attempt; None if it may store nothing more. All steps share the commits."""
    positions = [each.position for each in sent]
    for at, each in enumerate(sent):
        if each.position is None:
            positions[at] = await node.with_log(partial(_end_of, _run_of(each)))
    if not all(each.position and _is_last_attempt(node, each) for each in sent):
        await node.barrier(BARRIER_MS)
    writers: dict[Opened, _ChunkWriter] = {}
    for at, each in enumerate(sent):
        if not _is_last_attempt(node, each):
            positions[at] = None
        elif each.position is not None:
            run = _run_of(each)
            writers.setdefault(run, _ChunkWriter(run, each.position.chunks)).add(at, each, each.position)
    # The receipts have commits of their own, because Kafka may store only a part of one.
    await _store_receipts(node, writers.values(), False, now_ms)
    unfinished = [*writers.values()]
    while unfinished:
        unfinished = await node.with_log(partial(_read_and_write, unfinished, now_ms))
    await _store_receipts(node, writers.values(), True, now_ms)
    for writer in writers.values():
        for at in writer.sent:
            positions[at] = None if at in writer.refused else StreamPosition(writer.number, writer.pages)
    return positions


def task_of(sent: SentItems) -> bytes:
    return keyed_id(sent.queue, sent.key)


def _run_of(sent: SentItems) -> Opened:
    """Returns as much of a run's first entry as the ids of its records need."""
    return Opened(run_of_step(sent.key), birth_of_step(sent.key), "", "", 0)


def _is_last_attempt(node: LedgerAndLog, sent: SentItems) -> bool:
    """Until the task is claimed again, an attempt may still turn out to be the one that counts: also if it is in
    doubt, or was given up while its machine was frozen (raft/ledger/late_reports.py)."""
    found = node.ledger.describe(task_of(sent))
    return found.state in ("claimed", "suspect", "waiting") and found.fence == sent.fence


def _end_of(run: Opened, log: TaskLog) -> StreamPosition | None:
    find = runs_of(log).run_records
    summary = next((summary_in(each.text) for each in find([summary_id(run.run)])), None)
    if summary is None or summary.opened.birth != run.birth or summary.is_over:
        return None
    pages = chunks.first_missing(partial(page_id, run.run, run.birth), summary.pages, find)
    floor = 0
    while True:  # the leader may delete old chunks meanwhile, and raises the floor before that
        end = chunks.first_missing(partial(chunks.chunk_id, run), floor, find)
        if (floor := chunks.floor_of(run, find)) <= end:
            return StreamPosition(end, pages)


class _ChunkWriter:
    """Appends one chunk to a run. The keys of ``sent`` are places in the request."""

    def __init__(self, run: Opened, number: int) -> None:
        self.run = run
        self.number = number
        """That of the first chunk that is not read."""
        self.pages = 0
        self.sent: dict[int, SentItems] = {}
        self.refused: set[int] = set()
        """These attempts may store nothing more, for example because a later one has stored items."""
        self._places: dict[str, int] = {}  # by step
        self._stored: dict[int, int] = {}  # how many items of each attempt the chunks have
        self._window = 2

    def add(self, at: int, sent: SentItems, position: StreamPosition) -> None:
        self.sent[at] = sent
        self._places[id_text(task_of(sent))] = at
        self._stored[at] = sent.first
        self.number = min(self.number, position.chunks)
        self.pages = max(self.pages, position.pages)

    def wanted(self) -> list[bytes]:
        return [chunks.floor_id(self.run), chunks.chunk_id(self.run, self.number - 1), *self._next_ids()]

    def _next_ids(self) -> list[bytes]:
        return [chunks.chunk_id(self.run, self.number + at) for at in range(self._window)]

    def read(self, found: dict[bytes, HistoryRecord]) -> bool:
        """Takes the answer to ``wanted``. Returns whether it has reached the end."""
        floor = found.get(chunks.floor_id(self.run))
        is_oldest = self.number <= (floor.pages if floor else 0)
        if not is_oldest and chunks.chunk_id(self.run, self.number - 1) not in found:
            self.refused.update(
                self.sent
            )  # the log has lost its last commits, and readers would stop at the gap
            return True
        for each in self._next_ids():
            if each not in found:
                return True
            for part in chunks.chunk_in(found[each]).parts:
                if (at := self._places.get(part.step)) is None:
                    continue
                if part.fence > self.sent[at].fence:
                    self.refused.add(at)
                elif part.fence == self.sent[at].fence:
                    self._stored[at] = max(self._stored[at], part.first + len(part.values))
            self.number += 1
        self._window = min(_WINDOW_MAX, 4 * self._window)
        return False

    def receipts(self, is_whole: bool) -> dict[int, ItemReceipt]:
        """Returns the receipts that must come before the chunk, or with ``is_whole`` behind it, by serials."""
        receipts = {}
        for step, at in self._places.items():
            sent = self.sent[at]
            is_due = sent.is_last if is_whole else sent.first == 0
            if is_due and at not in self.refused:
                receipt = ItemReceipt(chunks.CHUNK_FORMAT, step, sent.fence, is_whole, self.pages)
                receipts[serial_of_step(sent.key)] = receipt
        return receipts

    def write(self, now_ms: int) -> PageWrite | None:
        parts = []
        for step, at in self._places.items():
            sent = self.sent[at]
            values = sent.values[self._stored[at] - sent.first :]
            if values and at not in self.refused:
                parts.append(ChunkPart(step, serial_of_step(sent.key), sent.fence, self._stored[at], values))
        if not parts:
            return None
        text = encode(Chunk(chunks.CHUNK_FORMAT, self.pages, parts))
        return PageWrite(HistoryRecord(chunks.chunk_id(self.run, self.number), text, now_ms))


def _read_and_write(writers: list[_ChunkWriter], now_ms: int, log: TaskLog) -> list[_ChunkWriter]:
    """Makes one query and one commit. Returns the writers that must read on."""
    runs = runs_of(log)
    found = {each.id: each for each in runs.run_records([each for one in writers for each in one.wanted()])}
    unfinished = []
    writes = {}
    for writer in writers:
        if not writer.read(found):
            unfinished.append(writer)
        elif (write := writer.write(now_ms)) is not None:
            writes[writer] = write
    are_stored = runs.append_pages([*writes.values()])[0] if writes else []
    for writer, is_stored in zip(writes, are_stored, strict=True):
        if is_stored:
            writer.number += 1
        else:
            unfinished.append(writer)
    return unfinished


async def _store_receipts(
    node: LedgerAndLog, writers: Iterable[_ChunkWriter], is_whole: bool, now_ms: int
) -> None:
    due = {each.run: receipts for each in writers if (receipts := each.receipts(is_whole))}
    while due and not await node.with_log(partial(_append_receipts, due, now_ms)):
        pass


def _append_receipts(due: dict[Opened, dict[int, ItemReceipt]], now_ms: int, log: TaskLog) -> bool:
    """Leaves out those that are stored or outdated. Returns False if another node has taken the place of one."""
    runs = runs_of(log)
    writes = [
        PageWrite(HistoryRecord(receipt_id(run, serial, len(row)), encode(receipts[serial]), now_ms))
        for run, receipts in due.items()
        for serial, row in receipts_of(run, receipts, runs.run_records).items()
        if not row or receipts[serial].follows(row[-1])
    ]
    return not writes or all(runs.append_pages(writes)[0])
