"""Notices that this node's Raft store was rolled back to a snapshot, before the node votes with it.

Such a store looks sound, but lacks entries that the node has acknowledged. With a second node that lags a little,
it would form a majority without entries that were committed, and their tasks would run again. The node's own disk
cannot show that. So each voter notes in the task log how far its store has come (node/session/generation.py), and
compares at its next start. If the store ends earlier, the node has no vote until the others have brought it up to
date (raft/consensus/election.py). The store is kept, because a recovery needs it if all nodes were rolled back.

A node that cannot read the log at its start votes as usual. Otherwise an outage of the log could cost the cluster
its majority, and put running tasks in doubt.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from oncekeeper.errors import LogUnusable
from oncekeeper.log.generation import StoreEnd
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.node.ports import Parts
from oncekeeper.node.session.generation import COMMAND
from oncekeeper.raft.replica import Replica

_log = logging.getLogger("oncekeeper.node")

READ_S: Final = 5.0
"""For so long the start waits for the log."""
LEADERLESS_MS: Final = 10_000
"""If there is no leader so long after this node has met all others, they are no majority without it."""
LOOK_S: Final = 0.1
_WHAT: Final = (
    "this node's ledger is older than its task log says it was, as after the rollback to a snapshot. So the node "
    "has no vote until a majority of other nodes has brought it up to date"
)
_WAY_OUT: Final = f"If most nodes were put back or are lost, run `{COMMAND}`"


class NoWholeMajority(Exception):
    """This node was rolled back, and the other nodes find no leader without it."""

    def __init__(self) -> None:
        super().__init__(
            f"{_WHAT}. They have elected no leader. If they are only down, start them, and then this node. "
            f"{_WAY_OUT}"
        )


@dataclass(frozen=True, slots=True)
class RollbackWatch:
    parts: Parts
    replica: Replica
    incarnation: Callable[[], int]
    """Returns the number of this node's present run."""
    notes: dict[str, str]
    """What this node shows to people about its troubles, by topic."""

    def own_end(self) -> dict[str, StoreEnd]:
        """Returns what this node notes in the log; nothing if it has no vote, or the only one."""
        name = self.parts.config.node_id
        voters = self.replica.members[1].voters
        if name not in voters or len(voters) == 1:
            return {}
        # An applied entry is committed and synced, so no leader and no crash takes it away.
        return {name: StoreEnd(self.incarnation(), self.replica.status().applied_index)}

    async def compare(self) -> None:
        """Tells the replica how far its store must reach. Call it before the replica starts, and before the node
        answers requests: until then its status looks like that of an empty disk."""
        if self.parts.restore_note.at_ms() or len(self.replica.config.members.all) == 1:
            return
        try:
            async with asyncio.timeout(READ_S):
                record = await self.parts.log.run_urgent(lambda log: log.generation())
        except TimeoutError, Unsent, UnknownAppend, LogUnusable:
            _log.warning(
                "the task log cannot be reached, so a rollback of this node's disk would not be noticed"
            )
            return
        end = None if record is None else record.stores.get(self.parts.config.node_id)
        if end is not None:
            # If the directory has had a later run, or none, the note only shows that this node is not new. The log
            # may be a backup from before a recovery, which numbers the entries anew.
            is_comparable = self.parts.incarnations.is_behind(end.incarnation + 1)
            self.replica.least_index = end.entry if is_comparable else 1

    async def run(self) -> None:
        """Returns when the node has its vote. Raises NoWholeMajority, except in a container, which stays up."""
        if self.replica.is_rolled_back:
            # Leave the command out of the note. In a container, `cluster recover` takes a note that names it as a
            # sign that the nodes have a leader (cli/recovering.py).
            self.notes["rollback"] = _WHAT
            _log.critical("%s. %s", _WHAT, _WAY_OUT)
            await self._until_trusted()
            del self.notes["rollback"]
            _log.info("this node has its vote again")

    async def _until_trusted(self) -> None:
        now_ms = self.parts.clock.monotonic_ms
        give_up_ms = inf
        while self.replica.is_rolled_back:
            status = self.replica.status()
            if status.leader:
                give_up_ms = inf
            elif now_ms() > give_up_ms and not self.parts.restore_note.is_awaited:
                raise NoWholeMajority
            elif all(status.links.values()):  # it counts also if others give up before this node does
                give_up_ms = min(give_up_ms, now_ms() + LEADERLESS_MS)
            await asyncio.sleep(LOOK_S)
