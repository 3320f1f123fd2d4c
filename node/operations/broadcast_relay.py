"""Passes broadcasts from their publishers to their listeners, in memory. Neither Raft nor the log has a part in it.

    publisher --> any node, the *origin*: numbers the broadcast --> copies it to each other node, in order
    listener  --> any node: "what is there after these numbers?", and waits for the answer

A node keeps nothing about a listener between two requests. So a listener whose node has died asks another, and
misses only what the dead node had not copied yet. A listener that is slow costs no memory: each topic keeps its
broadcasts for KEPT_S, and drops the oldest earlier if it is full. Without broadcasts, nothing runs here.
"""

from __future__ import annotations

import asyncio
import heapq
import os
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import count, takewhile
from time import monotonic
from typing import Annotated, Final, NamedTuple, get_args

import msgspec

from oncekeeper.message.broadcasts import BYTES_MAX, COUNT_MAX, KEPT_S, Broadcast, Cursor, Heard, Topic
from oncekeeper.node.api import NodeApi, PeerUnreachable, Unavailable

TOPIC_BYTES_MAX: Final = 16 << 20
ORIGINS_MAX: Final = 64
_OVERHEAD_BYTES: Final = 400  # counted for each broadcast, so that empty ones fill a topic, too
_AGAIN_S: Final = 0.5
_LOOK_S: Final = 1.0  # while broadcasts are kept: how often to look for expired ones, and for new nodes
_COPY_MS: Final = 5000


class BroadcastCopy(msgspec.Struct):
    number: int
    age_ms: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]
    message: Broadcast


class _Kept(NamedTuple):
    arrival: int
    origin: str
    number: int
    published_s: float
    message: Broadcast


class BroadcastRelay:
    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._origin = os.urandom(6).hex()
        self._arrivals = count()
        self._latest: Cursor = {}  # the origin that was silent for the longest time is first
        self._numbers = count(1)
        self._kept: defaultdict[Topic, dict[str, deque[_Kept]]] = defaultdict(dict)
        self._bytes = Counter[Topic]()
        self._listeners: defaultdict[Topic, set[asyncio.Event]] = defaultdict(set)
        self._copied: dict[str, int] = {}
        self._copiers: dict[str, asyncio.Task[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def publish(self, messages: Iterable[Broadcast]) -> None:
        self._check_open()
        self.add(self._origin, (BroadcastCopy(next(self._numbers), 0, each) for each in messages))
        self._copy_to_all()

    def add(self, origin: str, copies: Iterable[BroadcastCopy]) -> None:
        latest = self._latest.pop(origin, 0)
        now_s = monotonic()
        for copy in copies:
            if copy.number <= latest:
                continue  # the origin has repeated its request
            latest = copy.number
            topic = copy.message.topic
            kept = _Kept(next(self._arrivals), origin, latest, now_s - copy.age_ms / 1000, copy.message)
            self._kept[topic].setdefault(origin, deque()).append(kept)
            self._bytes[topic] += len(copy.message.data) + _OVERHEAD_BYTES
            while self._listeners[topic]:
                self._listeners[topic].pop().set()
        self._latest[origin] = latest
        if len(self._latest) > ORIGINS_MAX:
            del self._latest[next(iter(self._latest))]
        self._trim()
        self._look_again_soon()

    async def listen(
        self, topics: Collection[Topic], to: str, after: Cursor | None, age_s_max: float, wait_s: float
    ) -> Heard:
        """Without ``after``, returns only the present cursor. Raises Unavailable when the node stops."""
        if after is None:
            return Heard([], dict(self._latest))
        since_s = monotonic() - age_s_max
        until_s = monotonic() + wait_s
        while True:
            self._check_open()
            found, is_full = _first(
                each
                for each in self._after(topics, after)
                if each.message.to == to and each.published_s >= since_s
            )
            passed = {each.origin: each.number for each in found} if is_full else self._latest
            # Keep the listener's other origins: this node may have started after their last broadcast.
            others = [(origin, number) for origin, number in after.items() if origin not in passed]
            after = dict(others[-ORIGINS_MAX:]) | {
                origin: max(number, after.get(origin, 0)) for origin, number in passed.items()
            }
            if found or monotonic() >= until_s:
                return Heard([each.message for each in found], after, is_full)
            await self._wait(topics, until_s - monotonic())

    async def close(self) -> None:
        """Sends the listeners to other nodes, and gives the last copies a moment."""
        self._is_closed = True
        for woken in set().union(*self._listeners.values()):
            woken.set()
        self._copy_to_all()
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*self._copiers.values()), _AGAIN_S)

    def _check_open(self) -> None:
        if self._is_closed:
            raise Unavailable("this node stops")

    async def _wait(self, topics: Collection[Topic], wait_s: float) -> None:
        woken = asyncio.Event()
        for topic in topics:
            self._listeners[topic].add(woken)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await woken.wait()
        finally:
            for topic in topics:
                self._listeners[topic].discard(woken)

    def _after(self, topics: Iterable[Topic], cursor: Cursor) -> Iterable[_Kept]:
        lines = (each for topic in topics for each in self._kept[topic].items())
        return heapq.merge(*(_newer(line, cursor.get(origin, 0)) for origin, line in lines))

    def _copy_to_all(self) -> None:
        for gone in self._copiers.keys() - self._node.peers.keys():  # a container's name never returns
            self._copiers.pop(gone).cancel()
            self._copied.pop(gone, None)
        for peer in self._node.peers:
            if peer not in self._copiers or self._copiers[peer].done():
                self._copiers[peer] = asyncio.create_task(self._copy_to(peer))

    async def _copy_to(self, peer: str) -> None:
        """Ends when the peer has all of this node's broadcasts, or when they have expired."""
        while True:
            lines = (self._kept[topic].get(self._origin, deque()) for topic in get_args(Topic))
            found, _ = _first(heapq.merge(*(_newer(line, self._copied.get(peer, 0)) for line in lines)))
            if not found:
                return
            now_s = monotonic()
            copies = [
                BroadcastCopy(one.number, int((now_s - one.published_s) * 1000), one.message) for one in found
            ]
            body = {"origin": self._origin, "copies": copies}
            try:
                # Any answer counts. A node of an earlier release has no such route, and no listeners.
                await self._node.ask_peer(peer, "POST", "/v1/broker/copies", body, timeout_ms=_COPY_MS)
                self._copied[peer] = found[-1].number
            except PeerUnreachable:
                await asyncio.sleep(_AGAIN_S)

    def _trim(self) -> None:
        expired_s = monotonic() - KEPT_S
        for topic, lines in self._kept.items():
            while lines:
                oldest = min((line[0] for line in lines.values()), key=lambda each: each.published_s)
                if oldest.published_s > expired_s and self._bytes[topic] <= TOPIC_BYTES_MAX:
                    break
                self._bytes[topic] -= len(lines[oldest.origin].popleft().message.data) + _OVERHEAD_BYTES
                if not lines[oldest.origin]:
                    del lines[oldest.origin]

    def _look_again_soon(self) -> None:
        if self._timer is None and self._bytes.total():
            self._timer = asyncio.get_running_loop().call_later(_LOOK_S, self._look)

    def _look(self) -> None:
        self._timer = None
        if not self._is_closed:
            self._trim()
            self._copy_to_all()  # a node may have joined since the last broadcast
            self._look_again_soon()


def _newer(line: deque[_Kept], number: int) -> list[_Kept]:
    return list(takewhile(lambda each: each.number > number, reversed(line)))[::-1]


def _first(kept: Iterable[_Kept]) -> tuple[list[_Kept], bool]:
    """Returns as many as fit into one request or answer, and whether there are more."""
    found: list[_Kept] = []
    size = 0
    for each in kept:
        size += len(each.message.data)
        if size > BYTES_MAX or len(found) == COUNT_MAX:
            return found, True
        found.append(each)
    return found, False
