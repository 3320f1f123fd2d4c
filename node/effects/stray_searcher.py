"""Performs the steps of a StraySearch (node/coordinator/waiting/strays.py)."""

from __future__ import annotations

import asyncio
import logging

from attrs import define

from oncekeeper.errors import LogUnusable
from oncekeeper.node.coordinator.base.messages import StraySearch, StraysSearched
from oncekeeper.node.effects.retrying_log import DISK_RETRY_MS
from oncekeeper.node.ports import LogPart

_log = logging.getLogger("oncekeeper.node")


@define(eq=False, slots=False)
class StraySearcher:
    _log: LogPart
    _notes: dict[str, str]

    async def step(self, search: StraySearch) -> StraysSearched:
        """Repeats the step until it succeeds. It also waits for a missing encryption key, because a task that
        cannot be decrypted may be the earliest one of any value."""
        while True:
            try:
                searched = await self._log.query(search.step)
            except LogUnusable as error:
                text = f"tasks with an order must wait, because the other partitions cannot be read: {error}"
                if "strays" not in self._notes:
                    _log.warning("%s; trying again", text)
                self._notes["strays"] = text
                await asyncio.sleep(DISK_RETRY_MS / 1000)
            else:
                self._notes.pop("strays", None)
                return searched
