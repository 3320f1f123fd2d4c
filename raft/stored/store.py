"""What the replica of a node without a disk needs of its database. PostgreSQL implements this, and so does the
simulation.

Nodes append their commands for the *ledger* (the replicated record of tasks) as numbered *rows* to one table, *the
list*. The *known row* is the last one that the caller has read; a ``ListState`` names it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.stored.rows import ListState, Row, SnapshotHead

Load = Callable[[ByteReader], Callable[[], None]]
"""Reads a snapshot. Returns a function that replaces the ledger's state by it."""


class StoreAway(Exception):
    """The database gave no answer. What was sent may be stored, now or later."""


class RowTrimmed(Exception):
    """The known row was deleted, because a snapshot covers it. Nothing was appended."""


class RowLost(Exception):
    """The known row is not in the list: the database went back to an earlier state. Nothing was appended."""


class NewRows(NamedTuple):
    rows: list[Row]
    """The next rows after the known one, in order. If there are many, these are only the first."""
    last: int
    """The number of the list's last row. If ``rows`` ends before it, the caller must ask again."""


class RowStore(Protocol):
    """Its coroutines raise StoreAway."""

    async def connect(self) -> None:
        """Connects, unless it is connected."""

    async def exchange(self, known: ListState | None, nonce: int, body: bytes | None) -> NewRows:
        """Appends a row, if ``body`` is given, and returns the rows after the last one that ``known`` has read.
        Raises RowTrimmed or RowLost. ``nonce`` is a random number that identifies the new row.

        Without ``known`` it appends in any case, and returns no rows."""

    def announce(self, number: int) -> None:
        """Tells the other replicas of a new row. The message may be lost."""

    async def read_snapshot(self, load: Load) -> tuple[SnapshotHead, Callable[[], None]] | None:
        """Calls ``load`` with the newest snapshot, in a thread. Returns the snapshot's head and the result of
        ``load``, or None if there is no snapshot."""

    async def write_snapshot(self, standing: ListState, pieces: Iterable[bytes]) -> int:
        """Stores a snapshot, and deletes old snapshots and rows. Returns its size."""

    def close(self) -> None: ...
