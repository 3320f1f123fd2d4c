"""Goes through all stored messages, newest first, and returns the tasks that a function picks.

Its *sources* are the partitions of the log and the parked tasks. On Kafka the store of delayed tasks is one, too,
because it keeps tasks longer than their topic does. The scan always reads on in the source whose unread tasks are
the newest. Each read takes about STEP_S of the log's thread, so the node's own work on the log gets its turns.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import heapq
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Annotated, NamedTuple

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.items import Needles
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.pages import StoreCursor
from oncekeeper.log.port import ParkedTask, TaskLog
from oncekeeper.log.sifting import has_needles
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.history.model import NoCursor
from oncekeeper.node.views.search.delayed_cursor import CURSOR, DelayedCursor, parse_cursor

STEP_S = 0.01
# Of one read.
TASKS_FIRST = 256
TASKS_MAX = 65_536
HITS_MAX = 100  # of one read
ROWS_MAX = 500  # of one read of parked or delayed tasks
PARTITIONS_MAX = 64
"""How many partitions are read side by side. Their offsets must fit into a cursor. The others follow later."""
DELAYED = "delayed"
CURSOR_CHARS_MAX = 4000
_DIGEST_BYTES = 6
_NEWEST = 1 << 62
_Offset = Annotated[int, msgspec.Meta(ge=0, le=_NEWEST)]

Pick = Callable[[TaskBatch], Iterable[int]]
"""Returns the positions of the wanted tasks, the last one first. It runs in the log's thread."""


class Hit(NamedTuple):
    id: TaskId
    batch: TaskBatch | None  # of one task; None if the message is not at hand
    source: str = ""  # the number of a partition, a kind of parked tasks, or DELAYED
    after: str = ""  # the place in the source from which the scan goes on
    at_ms: int = 0
    parked: ParkedTask | None = None


class ScanCursor(msgspec.Struct, array_like=True):
    places: dict[str, str]
    """For each source that has unread tasks, where they begin."""
    ends: dict[int, _Offset] = {}
    """The ends of the partitions when the scan began. Later tasks do not belong to it."""
    more_from: _Offset | None = None
    """The first partition that is not in ``places`` yet."""
    listed: list[str] = []
    """Ids that the first page has listed without a scan."""
    recent: bytes = b""
    """Digests of the tasks that were listed last, the newest first. Only so can a log without an index tell that a
    message is another copy of a task."""

    def remember(self, ids: Iterable[TaskId]) -> None:
        """Adds to ``recent``, and keeps as much of it as a cursor can hold."""
        digests = b"".join(map(_digest, reversed(list(ids)))) + self.recent
        self.recent = b""
        room = (CURSOR_CHARS_MAX - len(str(self))) * 9 // 16 - 3  # it goes through base64 twice
        self.recent = digests[: max(0, room - room % _DIGEST_BYTES)]

    def remembers(self, task_id: TaskId) -> bool:
        return _digest(task_id) in self.recent

    def __str__(self) -> str:
        return "scan." + base64.urlsafe_b64encode(msgspec.json.encode(self)).decode().rstrip("=")

    @classmethod
    def parse(cls, after: str) -> ScanCursor:
        try:
            cursor = msgspec.json.decode(
                base64.urlsafe_b64decode(after.removeprefix("scan.") + "=="), type=cls
            )
        except ValueError, msgspec.MsgspecError:
            raise NoCursor(after) from None
        for source, place in cursor.places.items():
            is_known = source in ("dead", "suspect") or source in map(str, cursor.ends)
            if source != DELAYED and not (
                is_known and place.isascii() and place.isdigit() and len(place) < 20
            ):
                raise NoCursor(after)
        return cursor


def _digest(task_id: TaskId) -> bytes:
    return hashlib.blake2b(id_text(task_id).encode(), digest_size=_DIGEST_BYTES).digest()


def first_cursor(only_dead: bool, log: TaskLog) -> ScanCursor:
    if only_dead:
        return ScanCursor({"dead": str(_NEWEST)})
    places = {"dead": str(_NEWEST), "suspect": str(_NEWEST)}
    return ScanCursor(places | {DELAYED: ""} if log.costs.store_has_copies else places, more_from=0)


class _Read(NamedTuple):
    hits: list[Hit]
    after: str | None  # None: the source has no more
    at_ms: int = 0  # its unread tasks are older than this; 0: unknown


class _Source:
    def __init__(self, name: str, place: str) -> None:
        self.name = name
        self.place: str | None = place  # of the next read
        self.hits: deque[Hit] = deque()
        self.unread_ms = _NEWEST
        self.tasks_max = TASKS_FIRST

    @property
    def next_ms(self) -> int:
        return self.hits[0].at_ms if self.hits else self.unread_ms

    def __lt__(self, other: _Source) -> bool:
        return self.next_ms > other.next_ms


class MessageScan:
    """Moves ``cursor`` behind each hit that it returns."""

    def __init__(self, node: LedgerAndLog, cursor: ScanCursor, needles: Needles, pick: Pick) -> None:
        self._node = node
        self.cursor = cursor
        self._needles = needles
        self._pick = pick
        self._sources = [_Source(*each) for each in cursor.places.items()]  # a heap

    @property
    def is_over(self) -> bool:
        return not self._sources and self.cursor.more_from is None

    @property
    def back_to_ms(self) -> int:
        """All tasks that were stored after this time were looked at; 0 if there is no such time yet."""
        is_known = self._sources and self.cursor.more_from is None and self._sources[0].next_ms < _NEWEST
        return self._sources[0].next_ms if is_known else 0

    @property
    def has_hit(self) -> bool:
        """Whether the next step needs no read."""
        return bool(self._sources and self._sources[0].hits)

    async def step(self) -> Hit | None:
        """Returns the next hit, or reads once and returns None."""
        if self.cursor.more_from is not None and not any(map(str.isdigit, self.cursor.places)):
            await self._add_partitions(self.cursor.more_from)
            return None
        source = self._sources[0]
        hit = None
        if source.hits:
            hit = source.hits.popleft()
            self.cursor.places[source.name] = hit.after
        else:
            read = await self._node.with_log(partial(self._read, source))
            await asyncio.sleep(0)  # a log in memory never lets the event loop run
            source.hits += read.hits
            source.place = read.after
            source.unread_ms = read.at_ms or source.unread_ms
        if not source.hits:
            if source.place is None:
                del self.cursor.places[heapq.heappop(self._sources).name]
                return hit
            self.cursor.places[source.name] = source.place
        heapq.heapreplace(self._sources, source)
        return hit

    async def _add_partitions(self, first: int) -> None:
        ends = await self._node.with_log(lambda log: log.ends())
        left = sorted(partition for partition, end in ends.items() if partition >= first and end)
        self.cursor.ends = {partition: ends[partition] for partition in left[:PARTITIONS_MAX]}
        self.cursor.more_from = left[PARTITIONS_MAX] if len(left) > PARTITIONS_MAX else None
        for partition, end in self.cursor.ends.items():
            self.cursor.places[str(partition)] = str(end)
            heapq.heappush(self._sources, _Source(str(partition), str(end)))

    # --- in the log's thread ----------------------------------------------------------------------------------

    def _read(self, source: _Source, log: TaskLog) -> _Read:
        assert source.place is not None
        if source.name == DELAYED:
            return self._read_delayed(log, source.place)
        if not source.name.isdigit():
            return self._read_parked(log, source.name, min(_NEWEST, int(source.place)))
        began = time.monotonic()
        before = min(int(source.place), self.cursor.ends[int(source.name)])
        read = self._read_partition(log, source, before)
        step_s = STEP_S * log.costs.read_factor
        factor = min(4.0, step_s / max(1e-6, time.monotonic() - began))
        source.tasks_max = min(TASKS_MAX, max(TASKS_FIRST, int(source.tasks_max * factor)))
        return read

    def _read_partition(self, log: TaskLog, source: _Source, before: int) -> _Read:
        sifted = log.sift(int(source.name), before, source.tasks_max, self._needles)
        hits: list[Hit] = []
        for item in sifted.batches:
            batch = item.batch.part(0, before - item.base)
            at_ms = item.stored_ms or item.batch.submitted_ms
            for at in self._pick(batch):
                hits.append(_hit(batch.part(at, 1), source.name, str(item.base + at), at_ms))
                if len(hits) == HITS_MAX:
                    return _Read(hits, hits[-1].after, at_ms)
        return _Read(hits, str(sifted.below) if sifted.below else None, sifted.stored_ms)

    def _read_parked(self, log: TaskLog, kind: str, before: int) -> _Read:
        page = log.parked_before(kind, before, ROWS_MAX)
        hits = []
        for place, task in page:
            if has_needles(task.message, self._needles):
                for batch in parked_messages([task]):
                    hits += [
                        Hit(task.id, batch, kind, str(place), task.at_ms, task) for _ in self._pick(batch)
                    ]
        return _Read(hits, str(page[-1][0]), page[-1][1].at_ms) if page else _Read([], None)

    def _read_delayed(self, log: TaskLog, place: str) -> _Read:
        cursor = parse_cursor(place and CURSOR + place)
        hits = []
        entries, following = StoreCursor(ROWS_MAX, after=cursor.after, with_bodies=True).read(log)
        for item, row in entries:
            for at in sorted(self._pick(item.batch)):
                if at >= cursor.skip:
                    after = str(cursor._replace(skip=at + 1)).removeprefix(CURSOR)
                    hits.append(_hit(item.batch.part(at, 1), DELAYED, after, _NEWEST))
            cursor = DelayedCursor(row or cursor.after, 0)
        last = following.after if following else None
        return _Read(hits, str(DelayedCursor(last, 0)).removeprefix(CURSOR) if last else None)


async def newest_messages(
    node: LedgerAndLog, ids: Iterable[TaskId], goes_on: Callable[[int], bool]
) -> dict[TaskId, TaskBatch]:
    """Looks for these tasks in the partitions, newest first. ``goes_on`` gets the number of tasks that were read,
    and says whether to read more."""
    wanted = frozenset(ids)
    read = 0

    def pick(batch: TaskBatch) -> list[int]:
        nonlocal read
        read += len(batch)
        return [at for at, task_id in enumerate(batch.ids) if task_id in wanted][::-1]

    found: dict[TaskId, TaskBatch] = {}
    scan = MessageScan(node, ScanCursor({}, more_from=0), (), pick)
    while len(found) < len(wanted) and not scan.is_over and (scan.has_hit or goes_on(read)):
        if (hit := await scan.step()) is not None and hit.batch is not None:
            found.setdefault(hit.id, hit.batch)
    return found


def _hit(task: TaskBatch, source: str, after: str, at_ms: int) -> Hit:
    return Hit(next(iter(task.ids)), task, source, after, at_ms)
