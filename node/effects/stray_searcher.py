"""Performs the steps of a StraySearch (node/coordinator/waiting/strays.py)."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from attrs import define

from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import TaskLog
from oncekeeper.node.coordinator.base.messages import StraySearch, StraysSearched
from oncekeeper.node.effects.retrying_log import DISK_RETRY_MS
from oncekeeper.node.ports import LogPart

_log = logging.getLogger("oncekeeper.node")


def search_step(search: StraySearch, log: TaskLog) -> StraysSearched:
    """Raises LogUnusable."""
    try:
        return search.step(log)
    except KeyMissing:
        return search.skipped()  # a task that nobody can read must not hold back all values


@define(eq=False, slots=False)
class StraySearcher:
    _log: LogPart
    _notes: dict[str, str]

    async def step(self, search: StraySearch) -> StraysSearched:
        while True:
            try:
                searched = await self._log.query(partial(search_step, search))
            except LogUnusable as error:
                text = f"tasks with an order must wait, because the other partitions cannot be read: {error}"
                if "strays" not in self._notes:
                    _log.warning("%s; trying again", text)
                self._notes["strays"] = text
                await asyncio.sleep(DISK_RETRY_MS / 1000)
            else:
                self._notes.pop("strays", None)
                return searched
