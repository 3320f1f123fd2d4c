"""The replica of a process that is no container, such as a person's command.

In a cluster without disks, the nodes (*containers*) append their commands for the *ledger* (the replicated record
of tasks) as *rows* to one table, *the list*. A row *counts* if the replicas apply its commands (rows.py). A guest
reads the list when it is asked to, and appends only what a person has ordered. Its rows name no node, and do not
say when it last wrote. So a guest never leads, and after a failover it cannot confirm that the new database server
has all rows. Nor does it ever begin a recovery."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from typing import Any, Final

from oncekeeper.raft.consensus.base import StateMachine
from oncekeeper.raft.members import Members
from oncekeeper.raft.messages import INDEX_MAX, PAYLOAD, TOKEN_END, command
from oncekeeper.raft.proposals import Applied, Outcome, ProposalRefused, Unknown
from oncekeeper.raft.replica_config import ReplicaStatus
from oncekeeper.raft.stored.rows import ListState, RowBody, decode, encode
from oncekeeper.raft.stored.store import RowLost, RowStore, RowTrimmed, StoreAway

NOT_COUNTED: Final = "the database was restored or moved, so a container must look at it first"


class GuestReplica:
    """A ReplicaPort (raft/port.py). ``on_applied`` gets the result of each command, also of the containers'."""

    saves = False
    """Whether the replica holds back messages to save work. A guest never does."""
    is_leader = False
    members = 0, Members(())
    """Always empty: a guest does not follow which nodes there are."""

    def __init__(self, machine: StateMachine, store: RowStore, on_applied: Callable[[Any], None]) -> None:
        self.standing = ListState()
        """How far this replica has read the list, and what follows from those rows, such as the *era*: a number
        that each recovery raises."""
        self.is_refused = False
        """Whether a row of ours was ignored because the database was restored or moved. Later ones would be,
        too."""
        self._machine = machine
        self._store = store
        self._on_applied = on_applied
        self._exchanging = asyncio.Lock()
        """Lets only one caller at a time read and apply rows."""

    async def start(self) -> None:
        """Loads the newest snapshot. Raises StoreAway and ListUnusable."""
        await self._store.connect()
        if (found := await self._store.read_snapshot(self._machine.load)) is not None:
            head, become = found
            become()
            self.standing = head.standing

    async def stop(self) -> None:
        self._store.close()

    async def catch_up(self) -> None:
        """Raises what ``RowStore.exchange`` raises, and ListUnusable."""
        await self._exchange(0, None)

    async def barrier(self, timeout_ms: int = 5000) -> bool:
        try:
            await self.catch_up()
        except StoreAway, RowTrimmed, RowLost:
            return False
        return True

    async def propose(self, payload: bytes, *, timeout_ms: int = 5000, kind: int = PAYLOAD) -> Outcome:
        if self.is_refused:
            return ProposalRefused(NOT_COUNTED)
        nonce = secrets.randbelow(INDEX_MAX) + 1
        body = RowBody(era=self.standing.era, commands=(command(kind, nonce, 1, payload),))
        try:
            applied = await self._exchange(nonce, encode(body))
        except (StoreAway, RowTrimmed, RowLost) as error:
            return Unknown(str(error) or "the row that was read last is gone")
        self.is_refused = applied is None
        return applied or ProposalRefused(NOT_COUNTED)

    async def _exchange(self, nonce: int, own: bytes | None) -> Applied | None:
        """Appends the row ``own``, if there is one, and applies all new rows. ``nonce`` is the random number that
        identifies our row. Returns the result of its command; None if there is no such row, or it has not
        counted."""
        standing = self.standing
        applied = None
        async with self._exchanging:
            page = await self._store.exchange(standing, nonce, own)
            last = page.last
            while True:
                for row in page.rows:
                    body = decode(row.body, RowBody)
                    for each in body.commands if standing.take(row, body) else ():
                        standing.index += 1
                        result = self._machine.apply(standing.index, each[TOKEN_END:])
                        self._on_applied(result)
                        if row.nonce == nonce:
                            applied = Applied(standing.index, result)
                if standing.number >= last:
                    return applied
                page = await self._store.exchange(standing, 0, None)

    def want_news(self) -> None:
        """Does nothing: each request begins with a read."""

    def status(self) -> ReplicaStatus:
        index = self.standing.index
        return ReplicaStatus(
            node_id="",
            role="observer",
            applied_index=index,
            has_quorum=True,
            ready=True,
            pending=0,
            fatal=None,
        )
