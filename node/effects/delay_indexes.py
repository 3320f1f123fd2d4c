"""The kinds of DelayIndexPart (node/ports.py): how soon a node sees the delayed tasks that others have stored."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_table import DueRanges
from oncekeeper.log.tables.delays import TableDelays
from oncekeeper.node.ports import GroupPart, LogNews, LogReads

CATCH_UP_S = 3.0

Load = Callable[[DueRanges | None], None]


class CurrentIndex:
    """For a log in which all nodes see each write at once, so that nothing needs to wait."""

    def watch(self, on_change: Callable[[frozenset[int]], None]) -> None:
        pass

    def expect(self) -> None:
        pass

    async def see(self, within_s: float) -> None:
        pass

    def may_lack(self, epoch: int) -> bool:
        return False

    async def see_former_owners(self, epoch: int) -> None:
        pass

    def with_ranges(self, load: Load) -> None:
        load(None)


class RemoteIndex(CurrentIndex):
    """For a database on another machine. Only a new life of the log (oncekeeper/log/postgresql/lives.py) moves
    delayed tasks without the node's knowledge. ``ask``: as in LogPart."""

    def __init__(self, news: LogNews, partitions: int, ask: Callable[..., None]) -> None:
        self._news = news
        self._all = frozenset(range(partitions))
        self._ask = ask
        self._loads: list[Load] = []

    def watch(self, on_change: Callable[[frozenset[int]], None]) -> None:
        self._news.on_new_life = lambda: on_change(self._all)

    def with_ranges(self, load: Load) -> None:
        if not self._loads:
            asyncio.get_running_loop().call_soon(self._load_together)
        self._loads.append(load)

    def _load_together(self) -> None:
        """All partitions are loaded anew at intervals. One query shows for which of them that finds nothing."""
        loads = self._loads
        self._loads = []

        def go_on(ranges: DueRanges | None) -> None:
            for load in loads:
                load(ranges)

        if len(loads) == 1:
            go_on(None)
        else:
            self._ask(_ranges, go_on, lambda error: go_on(None))


def _ranges(log: LogReads) -> DueRanges | None:
    """The store of another package's log has no such query."""
    return log.delays.ranges() if isinstance(log.delays, TableDelays) else None


class FollowedIndex(CurrentIndex):
    """For a log whose delayed tasks each node follows into an index of its own."""

    def __init__(
        self, follower: Any, group: GroupPart, query: Callable[[Callable[[Any], None]], Any]
    ) -> None:
        self._follower = follower
        self._group = group
        self._query = query
        self._asked_epoch = 0
        self._current_epoch = 0
        """The index has what the former owners of partitions up to this epoch have stored."""
        self._catching_up = asyncio.Lock()

    def expect(self) -> None:
        self._follower.expect_current()

    async def see(self, within_s: float) -> None:
        try:
            async with asyncio.timeout(within_s):
                await self._query(lambda log: log.delays.catch_up(within_s))
        except LogUnusable, TimeoutError:
            self.expect()

    def may_lack(self, epoch: int) -> bool:
        self._asked_epoch = max(self._asked_epoch, epoch)
        return epoch > self._current_epoch

    async def see_former_owners(self, epoch: int) -> None:
        async with self._catching_up:
            if epoch > self._current_epoch:
                asked_epoch = self._asked_epoch
                await self.see(CATCH_UP_S)  # if this fails, reads fail until the index is current
                self._current_epoch = asked_epoch

    def watch(self, on_change: Callable[[frozenset[int]], None]) -> None:
        loop = asyncio.get_running_loop()

        def tell(partitions: frozenset[int]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed: the process is leaving
                loop.call_soon_threadsafe(told, partitions)

        def told(partitions: frozenset[int]) -> None:
            if ours := partitions & self._group.positions.keys():
                on_change(ours)

        self._follower.on_change = tell
