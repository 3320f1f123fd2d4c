"""Performs WalkFlows (node/coordinator/waiting/flows.py): reads the lists of children that the walks ask for."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from attrs import define

from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.log.children import Children, children_of
from oncekeeper.node.coordinator.base.messages import FlowsWalked, WalkFlows
from oncekeeper.node.coordinator.waiting.flows import FlowWalks
from oncekeeper.node.effects.retrying_log import DISK_RETRY_MS
from oncekeeper.node.ports import Clock, LogPart
from oncekeeper.sql.outbox_look import OutboxLook

_log = logging.getLogger("oncekeeper.node")

OUTBOX_S = 5.0
OUTBOX_AGAIN_S = 0.025


@define(eq=False, slots=False)
class FlowReader:
    """``look_at_outbox`` returns None only if it is certain that the application has no outbox."""

    _walks: FlowWalks
    _log: LogPart
    _clock: Clock
    _look_at_outbox: Callable[[float], Awaitable[OutboxLook | None]]
    _notes: dict[str, str]

    async def walk(self, effect: WalkFlows) -> FlowsWalked:
        rounds = self._walks.rounds(effect, self._clock.lease_ms())
        try:
            wanted = next(rounds)
            while True:
                await asyncio.sleep(0)  # a large flow must not hold up Raft
                wanted = rounds.send(await self._children(wanted) if wanted else Children())
        except StopIteration as end:
            walked: FlowsWalked = end.value
            return walked

    async def _children(self, parents: Ids) -> Children:
        # The parents have ended, so their rows are committed. A row is listed before it leaves the outbox.
        await self._until_rows_are_moved()
        while True:
            try:
                children = await self._log.query(partial(children_of, parents))
            except LogUnusable as error:
                await self._pause(f"the log cannot be read: {error}")
            else:
                self._notes.pop("flows", None)
                return children

    async def _until_rows_are_moved(self) -> None:
        """Returns when the rows that are in the outbox now have left it."""
        first: OutboxLook | None = None
        while (found := await self._look_at_outbox(OUTBOX_S)) is not None:
            if found.is_unknown:
                await self._pause(f"the outbox may have tasks of these flows: {found.trouble}")
                continue
            first = first or found
            if found.has_passed(first):
                return
            await asyncio.sleep(OUTBOX_AGAIN_S)

    async def _pause(self, why: str) -> None:
        text = f"tasks that come after flows must wait, because {why}"
        if self._notes.get("flows") != text:
            _log.warning("%s; trying again", text)
        self._notes["flows"] = text
        await asyncio.sleep(DISK_RETRY_MS / 1000)
