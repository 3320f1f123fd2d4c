"""Polls the cluster's state, and sends each snapshot (a ``Picture``) to all open pages.

It polls once a second while a page is open, and every three seconds otherwise. A slow page gets only the newest
snapshot, so nothing is queued for it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import msgspec

from oncekeeper.console.node_client import NodeClient
from oncekeeper.console.snoozes import Snoozes
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.times import wall_ms
from oncekeeper.node.views.attention.needs import (
    CAUSE_HOURS,
    Causes,
    DoubtCause,
    DoubtCauses,
    KnownCause,
    Need,
    Queues,
    Status,
    needs,
)

POLL_S = 1.0
IDLE_POLL_S = 3.0
POINTS_MAX = 120
DOUBTS_S = 10.0  # how old the causes of doubt may be while the number of their tasks stays the same

_log = logging.getLogger("oncekeeper.console")


class Point(msgspec.Struct, frozen=True, array_like=True):
    """What happened between two polls; the overview computes the present pace from these."""

    at_ms: int
    executed_a_second: float
    waiting: int
    dead: int


class Picture(msgspec.Struct, frozen=True, kw_only=True):
    at_ms: int
    error: str = ""  # why the last poll failed; the other fields are then from an earlier poll
    tasks: dict[str, int] = {}
    paused: int = 0  # a part of the waiting tasks, like ``dependent``
    dependent: int = 0
    estimated: bool = False  # the numbers of waiting and delayed tasks
    held: int = 0
    fresh: bool = True
    nodes: tuple[dict[str, Any], ...] = ()
    remote_workers: dict[str, Any] | None = None
    partitions: tuple[dict[str, Any], ...] = ()
    unreachable: tuple[str, ...] = ()
    faults: dict[str, str] = {}  # those of ``unreachable`` that answered with an error
    voters: tuple[str, ...] = ()
    diskless: bool = False
    queues: tuple[dict[str, Any], ...] = ()
    queues_more: bool = False  # they may have more tasks than were counted
    needs: tuple[Need, ...] = ()
    aside: tuple[Need, ...] = ()
    point: Point | None = None


class NoAnswer(Exception):
    """The nodes did not answer as they should."""


class Watcher:
    def __init__(self, nodes: NodeClient, snoozes: Snoozes) -> None:
        self._nodes = nodes
        self._snoozes = snoozes
        self.picture: Picture | None = None
        self.points: deque[Point] = deque(maxlen=POINTS_MAX)
        self._changed = asyncio.Condition()
        self._open_pages = 0
        self._asked = asyncio.Event()  # a page was opened
        self._executed: tuple[float, int] | None = None
        self._dead_seen = 0, 2  # dead letters, and how often we have polled since their number changed
        self._caused: tuple[KnownCause, ...] = ()
        self._uncaused = ""  # why the causes could not be read
        self._doubts: tuple[DoubtCause, ...] = ()
        self._doubts_s = 0.0  # when they were read

    @contextmanager
    def watched(self) -> Iterator[None]:
        """While a page is open, the nodes are asked more often."""
        self._open_pages += 1
        self._asked.set()
        try:
            yield
        finally:
            self._open_pages -= 1

    async def newer(self, seen: Picture | None) -> Picture:
        """Waits for a picture that is newer than ``seen``, and returns it."""
        async with self._changed:
            while self.picture is None or self.picture is seen:
                await self._changed.wait()
            return self.picture

    async def run(self) -> None:
        while True:
            try:
                picture = await self._poll()
            except NoAnswer as error:
                picture = self._from_before(str(error))
            except Exception:  # noqa: BLE001 - a bug must not end all later polls; it is logged, and pages say it
                _log.exception("the console could not look at the cluster")
                picture = self._from_before("the console has an internal error; see its log")
            async with self._changed:
                self.picture = picture
                self._changed.notify_all()
            self._asked.clear()
            if self._open_pages:
                await asyncio.sleep(POLL_S)
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._asked.wait(), IDLE_POLL_S)

    def _from_before(self, error: str) -> Picture:
        before = self.picture or Picture(at_ms=wall_ms())
        return msgspec.structs.replace(before, error=error, point=None)

    async def _poll(self) -> Picture:
        raw = await self._ask("/v1/status")
        status = _convert(raw, Status)
        raw_queues = await self._ask("/v1/queues")
        queues = _convert(raw_queues, Queues).queues
        doubts = await self._doubt_causes(status.held)
        causes = await self._causes(status.tasks.get("dead", 0))
        point = self._point(status)
        if point is not None:
            self.points.append(point)
        found, aside = self._snoozes.part(
            needs(status, doubts, causes, queues), status.fresh, do_all_answer=not status.unreachable
        )
        return Picture(
            at_ms=wall_ms(),
            tasks=status.tasks,
            # Nodes of earlier releases lack the fields that are read with ``get``.
            paused=raw.get("paused", 0),
            dependent=raw.get("dependent", 0),
            estimated=raw.get("estimated", False),
            faults=raw.get("faults", {}),
            queues_more=raw_queues.get("more", False),
            held=status.held,
            fresh=status.fresh,
            nodes=tuple(raw["nodes"]),
            remote_workers=raw.get("remote_workers"),
            partitions=tuple(raw["partitions"]),
            unreachable=status.unreachable,
            diskless=status.diskless,
            voters=status.voters or (*(node.node for node in status.nodes), *status.unreachable),
            queues=tuple(raw_queues["queues"]),
            needs=found,
            aside=aside,
            point=point,
        )

    async def _causes(self, dead: int) -> tuple[KnownCause, ...]:
        """The causes are read again only if the number of dead letters has changed."""
        seen, polls = self._dead_seen
        polls = polls + 1 if dead == seen else 1
        if polls <= 2:  # nodes record an attempt a moment after the ledger counts it, so poll again once
            try:
                found = _convert(await self._ask(f"/v1/errors?hours={CAUSE_HOURS}"), Causes)
                if found.unreachable:
                    polls = 0  # ask again at the next poll
                # If some nodes did not answer, keep the earlier causes, unless tasks were retried since.
                if not found.unreachable or not 0 < sum(one.dead for one in self._caused) <= dead:
                    self._caused = found.errors
                self._uncaused = ""
            except NoAnswer as error:  # for example, release 107214b7 has no /v1/errors
                polls = 0
                if str(error) != self._uncaused:
                    self._uncaused = str(error)
                    _log.warning("the causes of dead tasks are unknown: %s", error)
            self._dead_seen = dead, polls
        return self._caused if dead else ()

    async def _doubt_causes(self, held: int) -> tuple[DoubtCause, ...]:
        is_same = held == sum(each.count for each in self._doubts)
        if not is_same or time.monotonic() > self._doubts_s + DOUBTS_S:
            self._doubts = ()
            self._doubts_s = time.monotonic()
            # Nodes of earlier releases lack the route. Then all tasks in doubt share one entry.
            with suppress(NoAnswer):
                if held:
                    self._doubts = _convert(await self._ask("/v1/suspects/causes"), DoubtCauses).causes
        return self._doubts

    def _point(self, status: Status) -> Point | None:
        now = time.monotonic()
        executed = status.tasks.get("executed", 0)
        # While a node reads its ledger after a start, it counts old tasks again. They were not executed just now.
        before = self._executed
        self._executed = (now, executed) if status.fresh else None
        if before is None or not status.fresh:
            return None
        a_second = max(0, executed - before[1]) / max(now - before[0], 0.001)
        return Point(
            wall_ms(), round(a_second, 1), status.tasks.get("waiting", 0), status.tasks.get("dead", 0)
        )

    async def _ask(self, path: str) -> dict[str, Any]:
        answer = await self._nodes.ask("GET", path)
        try:
            document = msgspec.json.decode(answer.body, type=dict[str, Any])
        except UNDECODABLE as error:
            raise NoAnswer(f"{path}: a node answered {answer.status}, and no JSON: {error}") from error
        if answer.status != 200:
            raise NoAnswer(str(document.get("error") or f"{path}: a node answered {answer.status}"))
        return document


def _convert[S: msgspec.Struct](document: dict[str, Any], kind: type[S]) -> S:
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        raise NoAnswer(f"a node of another release answered: {error}") from error
