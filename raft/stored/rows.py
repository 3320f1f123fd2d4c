"""The rows of the stored list, and what they mean: whose commands count, and who leads (no I/O).

Nodes without disks (*containers*) append their commands for the *ledger* (the replicated record of tasks) as *rows*
to one table, *the list*. The database only numbers the rows, and stamps each with its time and its origin. Every
replica draws the same conclusions from them, so none of this needs a lock or an election. A row *counts* if
replicas apply its commands; a row that does not may still begin a recovery, or change the trusted origin. The
*leader* writes the snapshots, and does the cluster's periodic jobs.

The *origin* is a text that changes when the database is restored, copied or fails over. Rows may have been lost
then. A new origin is *trusted*, and its rows count, once a container or a person confirms that none were lost.
Otherwise the leader must *recover* the ledger: it puts the tasks in doubt that may have run in the lost time. That
begins a new *era*, and only the leader's rows count until it has finished. The *term* is something else: it counts
the leaders.

New rules need a new FORMAT.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

import msgspec

FORMAT: Final = 1
LEAD_MS: Final = 3_000
"""Another node takes the lead when the leader has written nothing for this long, plus ``RowBody.patience_ms``."""
RECOVERY_LEAD_MS: Final = 15_000
"""The same during a recovery. It is longer, because a new leader must begin the recovery anew."""
ACTIVE_WITHIN_MS: Final = 3_000
"""After a failover, only a container that wrote at most this long before the last row of the former origin can
confirm that no rows were lost. An idle one may never have seen them."""
ANY_ERA: Final = 2**62
"""The era in a row whose writer has not read the list, such as a person's ACCEPT or SEAL. It is above all real
eras, so the row is never outdated."""


class ListUnusable(Exception):
    """Starting again would not help: the list is of a newer format, is damaged, or was moved to Raft nodes."""


class Act(IntEnum):
    """What a row does to the list, besides carrying commands."""

    NONE = 0
    RECOVER = 1
    """Rows may be lost, so nothing may start until the ledger is recovered."""
    RECOVERED = 2
    """The leader has finished the recovery."""
    ACCEPT = 3
    """A person says that this database has all rows of the former one."""
    SEAL = 4
    """The cluster has moved to Raft nodes, so no later row counts."""


class RowBody(msgspec.Struct, frozen=True, array_like=True):
    """What a container or the command line writes. The database does not look into it."""

    node: str = ""
    """The writer's name. Empty if it is no container."""
    era: int = ANY_ERA
    """The era that the writer knew. The row does not count if a recovery has begun a later one."""
    wrote_ms: int = 0
    """When this node's last row that counted was appended, by the database's clock; 0 if there is none. It shows
    whether the node was active enough to confirm a new origin."""
    may_lead: bool = False
    """Whether the writer is willing to lead. A leader gives up the lead by writing False."""
    act: Act = Act.NONE
    commands: tuple[bytes, ...] = ()
    """The ledger's commands, each with its kind and the bytes that identify it in front (raft/messages.py)."""
    patience_ms: int = 0
    """The writer's appends are slow, so the leader's probably are, too. This row takes the lead only if the leader
    was silent for this much longer than usual."""


class Row(NamedTuple):
    """A row as the database returns it."""

    number: int
    """Its position in the list."""
    nonce: int
    """A random number from the writer. After a restore, another row may get the same ``number``, but not the same
    nonce."""
    at_ms: int
    """When it was appended, by the database's clock."""
    origin: str
    """The database's origin at that time."""
    body: bytes
    """An encoded RowBody."""


class ListState(msgspec.Struct, array_like=True):
    """What follows from the rows up to one number. It is stored with each snapshot."""

    number: int = 0
    """The number of the last row that was read, whether it counted or not."""
    nonce: int = 0
    """That row's nonce. The database uses both to see whether it still has the row."""
    index: int = 0
    """How many commands have counted. The ledger knows each by its index."""
    at_ms: int = 0
    """The time of the last row that had a trusted origin and was not of an earlier era. All times here are by the
    database's clock."""
    origin: str = ""
    """The origin that is trusted. Empty before the first row."""
    era: int = 0
    """Grows when a recovery begins, and with each new leader during it. It is a time in ms, not a count; 0 before
    the first recovery. Rows that were written for an earlier era do not count."""
    restored_ms: int = 0
    """During a recovery: the time of the last row with the act RECOVER. 0 at all other times."""
    term: int = 0
    """Grows with each new leader."""
    leader: str = ""
    """The node that leads. Empty if none does."""
    led_ms: int = 0
    """The time of the leader's last row."""
    is_sealed: bool = False
    """Whether a row with the act SEAL has counted."""

    def take(self, row: Row, body: RowBody) -> bool:
        """Moves on to the next row. Returns whether its commands count. The caller adds them to ``index``."""
        self.number = row.number
        self.nonce = row.nonce
        if self.is_sealed or body.era < self.era:
            return False
        if body.act is Act.RECOVER:
            self._begin_era(row)
            self.restored_ms = max(self.restored_ms, row.at_ms)
            self.leader = ""
        elif self.origin not in ("", row.origin) and not self._confirms_no_loss(body):
            return False
        self.origin = row.origin
        self.at_ms = row.at_ms
        self._choose_leader(row, body)
        if self.restored_ms and (not self.leader or body.node != self.leader):
            return False
        if body.act is Act.RECOVERED:
            self.restored_ms = 0
        self.is_sealed = body.act is Act.SEAL
        return True

    def _confirms_no_loss(self, body: RowBody) -> bool:
        """Whether this row shows that the database has lost nothing, although its origin has changed.

        A node can append only if the last row that it has read is still there. But an idle node may never have read
        the rows that were lost. So this is evidence only if the node wrote shortly before the last row of the
        former origin. A person may also confirm it."""
        return body.act is Act.ACCEPT or (
            body.wrote_ms > 0 and self.at_ms - body.wrote_ms <= ACTIVE_WITHIN_MS
        )

    def _begin_era(self, row: Row) -> None:
        # An era is a time, not a count. Lost rows may have begun eras that we do not know, and the new one must be
        # above those, too.
        self.era = max(self.era + 1, row.at_ms)

    def _choose_leader(self, row: Row, body: RowBody) -> None:
        lead_ms = RECOVERY_LEAD_MS if self.restored_ms else LEAD_MS
        is_silent = abs(row.at_ms - self.led_ms) > lead_ms + body.patience_ms
        if body.node == self.leader:
            self.leader = body.node if body.may_lead else ""
            self.led_ms = row.at_ms
        elif body.may_lead and (not self.leader or is_silent):
            self.leader = body.node
            self.led_ms = row.at_ms
            self.term += 1
            if self.restored_ms:
                # The former leader may only be paused, in the middle of its recovery. A new era makes its later
                # rows not count.
                self._begin_era(row)


class SnapshotHead(msgspec.Struct, frozen=True, array_like=True):
    """What is stored beside the bytes of a snapshot."""

    standing: ListState
    """The state of the list after the last row that the snapshot covers."""
    size: int
    """How many bytes the snapshot has."""


def encode(value: RowBody | SnapshotHead) -> bytes:
    return bytes((FORMAT,)) + msgspec.msgpack.encode(value)


def decode[T](body: bytes, kind: type[T]) -> T:
    """Raises ListUnusable."""
    if body[:1] != bytes((FORMAT,)):
        raise ListUnusable(
            f"the ledger in the database has format {int.from_bytes(body[:1])}, and this release reads {FORMAT}: "
            "run the release of Oncekeeper that wrote it"
        )
    try:
        return msgspec.msgpack.decode(memoryview(body)[1:], type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ListUnusable(f"a row of the ledger in the database is damaged: {error}") from None
