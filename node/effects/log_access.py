"""The ways in which a node uses its task log: ``LogThread`` for a local file, ``GroupLog`` for Kafka, and
``RemoteLog`` for a database.

The event loop reads directly from a file and from Kafka's buffers. Everything that may wait for a disk, for locks
of other processes or for another machine runs in threads.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, cast

from oncekeeper.errors import LogUnusable
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.delay_port import WaitReads
from oncekeeper.log.items import PAGE_BYTES, NotInMemory
from oncekeeper.log.plugins import LogAddress, LogPlugin
from oncekeeper.log.port import Costs, Item, TaskLog, UnknownAppend
from oncekeeper.node.effects.delay_indexes import CurrentIndex, FollowedIndex, RemoteIndex
from oncekeeper.node.ports import DelayIndexPart, GroupPart, LogNews, OnRead, ReadSpan
from oncekeeper.node.views.cluster.old_workers import overlooks_marks

PAGE_TASKS = 16_384
"""How many tasks a GroupLog fetches again at once. A fetch takes long however few they are."""


class LogAccess(ABC):
    """What LogPart (node/ports.py) does for a log in tables. Other kinds override what differs."""

    costs = Costs()
    group: GroupPart | None = None
    delay_index: DelayIndexPart = CurrentIndex()

    @property
    def trouble(self) -> str:
        return ""

    @abstractmethod
    async def run[T](self, work: Callable[[TaskLog], T]) -> T: ...

    async def query[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self.run(work)

    async def fetch[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self.query(work)

    async def search_keys[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self.query(work)

    async def run_urgent[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self.query(work)  # the thread that writes may be busy with retention

    def has_lost_tasks(self, log: TaskLog) -> bool:
        return False

    def hides_marks_from(self, release: str) -> bool:
        return False


class NearLog(LogAccess):
    """The part of LogPart for a log that the event loop can read directly."""

    reader: Any

    def ask[T](
        self, work: Callable[[Any], T], answer: Callable[[T], None], failed: Callable[[LogUnusable], None]
    ) -> None:
        try:
            found = work(self.reader)
        except LogUnusable as error:
            failed(error)
        else:
            answer(found)

    def read(self, wanted: ReadSpan, answer: OnRead, failed: Callable[[LogUnusable], None]) -> None:
        self.ask(lambda log: log.read(*wanted), answer, failed)

    @property
    def partitions(self) -> int:
        return int(self.reader.partitions)


class LogThread(NearLog):
    """LogPart (node/ports.py) over a log in a local file.

    A read is one range scan of pages that were just written. It takes some tens of microseconds, less than
    handing it to a thread would. A write may wait, so it uses another handle, in a thread.
    """

    def __init__(self, open_log: Callable[[], TaskLog]) -> None:
        self.reader = open_log()
        self._writer = open_log()
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="log")

    async def run[T](self, work: Callable[[TaskLog], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work, self._writer)

    def close(self) -> None:
        self._executor.shutdown(wait=True)
        self._writer.close()
        self.reader.close()


class GroupReader:
    """Reads this node's partitions from the group's buffers, and all delayed tasks from their index."""

    def __init__(self, group: Any, partitions: int, delays: WaitReads) -> None:
        self._group = group
        self.partitions = partitions
        self.delays = delays

    def read(self, partition: int, offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
        items: list[Item] = self._group.read(partition, offset, tasks_max, bytes_max)
        return items

    def committed(self) -> dict[int, int]:
        return dict(self._group.positions)


class _Handle:
    """One thread, and the log as this thread has it open.

    A log that cannot be reached takes seconds to fail. The calls that were queued meanwhile fail at once with the
    same error. Otherwise the queue would grow for as long as the log is away.
    """

    def __init__(self, name: str, open_log: Callable[[], TaskLog]) -> None:
        self._open = open_log
        self._log: TaskLog | None = None
        self._failed_s = 0.0
        self._why = ""
        self._is_closed = False
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix=name)

    def start[T](self, work: Callable[[TaskLog], T]) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self._executor, self._work, work, time.monotonic())

    def ask[T](
        self, work: Callable[[Any], T], answer: Callable[[T], None], failed: Callable[[LogUnusable], None]
    ) -> None:
        def answered(asked: asyncio.Future[T]) -> None:
            if asked.cancelled():
                return  # the node stops
            error = asked.exception()
            if error is None:
                answer(asked.result())
            elif isinstance(error, LogUnusable):
                failed(error)
            else:
                raise error

        if not self._is_closed:  # the timer that repeats a failed read may fire while the node stops
            self.start(work).add_done_callback(answered)

    def _work[T](self, work: Callable[[TaskLog], T], asked_s: float) -> T:
        if asked_s < self._failed_s:
            raise LogUnusable(f"not tried, because the log was out of reach a moment ago: {self._why}")
        try:
            if self._log is None:
                self._log = self._open()
            return work(self._log)
        except (LogUnusable, UnknownAppend) as error:
            self._failed_s = time.monotonic()
            self._why = str(error)
            raise

    def close(self) -> None:
        self._is_closed = True
        self._executor.shutdown(wait=True, cancel_futures=True)
        if self._log is not None:
            self._log.close()


class _TwoThreads(LogAccess):
    """One thread writes and one searches: a search through the log must not delay dead letters and commits."""

    _writer: _Handle
    _reader: _Handle

    async def run[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self._writer.start(work)

    async def query[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self._reader.start(work)


class GroupLog(_TwoThreads, NearLog):
    """LogPart (node/ports.py) over a plugin that has a group: buffers to read from, and threads for all else.

    A thread opens the log when it first needs it, and tries again if that fails. So a node votes, answers
    requests and keeps its session while the log cannot be reached.
    """

    costs = LogDefaults.costs

    def __init__(self, plugin: LogPlugin, address: LogAddress) -> None:
        group = plugin.group(address)
        if group is None:
            raise LogUnusable(f"log={address.url!r} has no group that assigns partitions")
        self._member = group
        self.group: GroupPart = group
        # One follower for all handles: it writes the index, and they read it.
        self._follower = cast(Any, plugin).delays(address)
        self._delays = self._follower.reads()
        self.reader = GroupReader(group, address.partitions, self._delays)
        self._writer = _Handle("log", lambda: self._as_member(plugin.open(address, create=True)))
        self._reader = _Handle("look", lambda: self._as_member(plugin.open(address, create=False)))
        # A thread of its own, because workers wait for these reads, and a search may take seconds.
        self._second_reader = _Handle("again", lambda: plugin.open(address, create=False))
        self._keys = _Handle("keys", lambda: self._as_member(plugin.open(address, create=False)))
        self._fetcher = _Handle("fetch", lambda: self._as_member(plugin.open(address, create=False)))
        self.delay_index = FollowedIndex(self._follower, group, self.fetch)
        self._follower.start()

    async def fetch[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self._fetcher.start(work)

    async def search_keys[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self._keys.start(work)

    async def run_urgent[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self.run(work)  # the thread that reads may be busy with a search

    def hides_marks_from(self, release: str) -> bool:
        return overlooks_marks(release)

    def _as_member(self, log: Any) -> Any:
        log.keep_delayed(self._follower)
        # Only a member of the group may commit, and only for its own partitions.
        log.commit = self._member.commit
        return log

    @property
    def trouble(self) -> str:
        return self.group.trouble

    def read(self, wanted: ReadSpan, answer: OnRead, failed: Callable[[LogUnusable], None]) -> None:
        def fetched(items: list[Item]) -> None:
            if self._member.add_again(wanted.partition, wanted.offset, items):
                self.read(wanted, answer, failed)
            else:
                answer([])

        try:
            super().read(wanted, answer, failed)
        except NotInMemory:
            self._second_reader.ask(partial(_page_at, wanted), fetched, failed)

    def close(self) -> None:
        self._member.close()
        self._writer.close()
        self._reader.close()
        self._second_reader.close()
        self._keys.close()
        self._fetcher.close()
        self._delays.close()
        self._follower.close()


def _page_at(wanted: ReadSpan, log: TaskLog) -> list[Item]:
    try:
        return log.read(wanted.partition, wanted.offset, PAGE_TASKS, PAGE_BYTES)
    except ValueError as error:  # somebody has deleted the queue's partitions
        raise LogUnusable(str(error)) from error


class RemoteLog(_TwoThreads):
    """LogPart (node/ports.py) over a log on another machine that is queried directly, such as a database.

    Each thread has a connection of its own. Like with GroupLog, a node runs on while the log cannot be reached.
    Small reads of new tasks need no thread: they use the connection that receives the notifications.
    """

    def __init__(
        self, plugin: LogPlugin, address: LogAddress, news: LogNews, has_one_thread: bool = False
    ) -> None:
        """``has_one_thread`` saves a connection. Then reads and writes wait for each other."""
        self.partitions = address.partitions
        self._news = news
        self.delay_index = RemoteIndex(news, address.partitions, self.ask)
        self._writer = _Handle("log", lambda: plugin.open(address, create=True))
        self._reader = (
            self._writer if has_one_thread else _Handle("read", lambda: plugin.open(address, create=True))
        )

    @property
    def trouble(self) -> str:
        return self._news.trouble

    def has_lost_tasks(self, log: TaskLog) -> bool:
        return self._news.has_lost_tasks(log)

    def ask[T](
        self, work: Callable[[Any], T], answer: Callable[[T], None], failed: Callable[[LogUnusable], None]
    ) -> None:
        self._reader.ask(work, answer, failed)

    def read(self, wanted: ReadSpan, answer: OnRead, failed: Callable[[LogUnusable], None]) -> None:
        if not self._news.read(wanted, answer, failed):
            self.ask(lambda log: log.read(*wanted), answer, failed)

    def close(self) -> None:
        self._news.close()
        self._writer.close()
        self._reader.close()
