"""Decides when the leader stores a snapshot.

Nodes without disks (*containers*) append their commands for the replicated state machine as *rows* to a table. A
container that starts loads the newest snapshot, and applies the rows after it. So it starts quickly only if these
are few."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from copy import copy
from typing import Final

from attrs import define, field

from oncekeeper.raft.consensus.base import StateMachine
from oncekeeper.raft.stored.rows import ListState, SnapshotHead
from oncekeeper.raft.stored.store import RowStore, StoreAway

log = logging.getLogger(__name__)

ROW_BYTES: Final = 1_000
"""For the distance between snapshots, so many bytes of a row count as one more row."""
SNAPSHOT_BYTES_A_ROW: Final = 4_000
"""A large snapshot is written less often: only after one row for each so many of its bytes. That bounds what
snapshots add to the cost of a row."""
AGAIN_S: Final = 10.0
"""The pause after a snapshot could not be stored."""


@define(eq=False, slots=False)
class SnapshotWriter:
    _store: RowStore
    """The database."""
    _machine: StateMachine
    _rows_min: int
    """A snapshot is written after at least so many rows."""

    index = 0
    """The index of the last command in the newest snapshot that this replica has read or written."""
    _size = 0
    """How many bytes that snapshot has."""
    _rows = 0.0
    """How many rows were applied since that snapshot. Large rows count as several."""
    _writing: asyncio.Task[None] | None = field(default=None, init=False)
    """The task that writes a snapshot, until ``write_if_due`` has seen its end."""

    def covers(self, head: SnapshotHead) -> None:
        """Notes that the replica has loaded this snapshot."""
        self.index = head.standing.index
        self._size = head.size
        self._rows = 0

    def applied(self, row_bytes: int) -> None:
        self._rows += 1 + row_bytes / ROW_BYTES

    def write_if_due(self, standing: ListState) -> None:
        """Begins to write a snapshot if enough rows were applied. ``standing``: how far the rows were read. Raises
        the error of an earlier write, unless only the database was away."""
        if self._writing is not None and self._writing.done():
            self._writing.result()
            self._writing = None
        if self._writing is None and self._rows >= max(self._rows_min, self._size / SNAPSHOT_BYTES_A_ROW):
            self._writing = asyncio.ensure_future(self._write(copy(standing), self._machine.freeze()))

    async def _write(self, standing: ListState, pieces: Iterable[bytes]) -> None:
        rows = self._rows
        try:
            self._size = await self._store.write_snapshot(standing, pieces)
        except StoreAway as error:
            log.warning("no snapshot of the ledger was stored: %s; trying again", error)
            await asyncio.sleep(AGAIN_S)
        else:
            self.index = standing.index
            self._rows -= rows

    def cancel(self) -> None:
        if self._writing is not None:
            self._writing.cancel()
