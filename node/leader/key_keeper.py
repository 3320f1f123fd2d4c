"""Tells the ledger this node's setting ``keys_keep_ms`` (raft/ledger/key_keeping.py). Unlike the other jobs here,
every node does this. A cluster with the default proposes nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from attrs import define

from oncekeeper.log.port import RESULTS_KEPT_MS
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.raft.ledger.commands import Command, KeepKeys
from oncekeeper.raft.ledger.key_keeping import KEEP_MS_MIN, with_wish
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.versions import NEW_COMMANDS

LOOK_MS = 60_000
EARLIER_MS = 3_600_000


@define(eq=False, slots=False)
class KeyKeeper:
    """``nodes``: the names of all nodes of the cluster. They may change."""

    _ledger: Ledger
    _node: str
    _keep_ms: int
    _nodes: Collection[str]
    _propose: Callable[[tuple[Command, ...]], Awaitable[object]]

    async def run(self) -> None:
        while True:
            ledger = self._ledger
            wish = KeepKeys(self._node, self._keep_ms, tuple(self._nodes))
            if (
                ledger.version >= NEW_COMMANDS[KeepKeys]
                and with_wish(ledger.key_keeping, wish) != ledger.key_keeping
            ):
                with suppress(Unavailable, OutcomeUnknown):  # the next look shows whether it was applied
                    await self._propose((wish,))
            await asyncio.sleep(LOOK_MS / 1000)


def results_kept_ms(ledger: Ledger) -> int:
    """Returns for how long the log may keep results, and the records of what handlers have submitted.

    These must be gone before their task's key is forgotten. A new task with that key has the same id: the log would
    take it for another attempt of the old one, and refuse what it submits."""
    kept_ms = ledger.settings.keyed_retention_ms
    return RESULTS_KEPT_MS if kept_ms >= RESULTS_KEPT_MS else max(kept_ms, KEEP_MS_MIN) - EARLIER_MS
