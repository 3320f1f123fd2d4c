"""The rows of the stored list, and what they mean: whose commands count, and who leads (pure).

The database only numbers the rows, and stamps each with its time and its origin. Every replica draws the same
conclusions from them, so none of this needs a lock or an election. New rules need a new FORMAT.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple, TypeVar

import msgspec

T = TypeVar("T")

FORMAT: Final = 1
LEAD_MS: Final = 3_000
"""Another node takes the lead when the leader has written nothing for this long."""
RECOVERY_LEAD_MS: Final = 15_000
"""The same during a recovery, which the new leader must begin anew."""
WITNESS_MS: Final = 3_000
"""A node is a witness of the list's end if it wrote a row at most this long before it."""
ANY_ERA: Final = 2**62


class ListUnusable(Exception):
    """Starting again would not help: the list is of a newer format, is damaged, or was moved to Raft nodes."""


class Act(IntEnum):
    NONE = 0
    RECOVER = 1
    """Rows may be lost, so nothing may start until the ledger is recovered."""
    RECOVERED = 2
    ACCEPT = 3
    """A person says that this database has all rows of the former one."""
    SEAL = 4


class RowBody(msgspec.Struct, frozen=True, array_like=True):
    """What a container or a command writes. The database does not look into it."""

    node: str = ""
    era: int = ANY_ERA
    wrote_ms: int = 0
    """The time of this node's last row that counted; 0 if there is none."""
    may_lead: bool = False
    act: Act = Act.NONE
    commands: tuple[bytes, ...] = ()
    patience_ms: int = 0
    """The writer's appends are slow, and so are the leader's. So the leader may be silent this much longer."""


class Row(NamedTuple):
    number: int
    mark: int
    at_ms: int
    origin: str
    body: bytes


class ListState(msgspec.Struct, array_like=True):
    """What follows from the rows up to one number. It is stored with each snapshot."""

    number: int = 0
    mark: int = 0
    index: int = 0
    """How many commands have counted. The ledger knows each by its index."""
    at_ms: int = 0
    origin: str = ""
    era: int = 0
    """Grows when a recovery begins. Rows that were written for an earlier era do not count."""
    restored_ms: int = 0
    """When it was noticed that rows may be lost; 0 if the ledger was recovered since."""
    term: int = 0
    leader: str = ""
    led_ms: int = 0
    is_sealed: bool = False

    def take(self, row: Row, body: RowBody) -> bool:
        """Moves on to the next row. Returns whether its commands count. The caller adds them to ``index``."""
        self.number = row.number
        self.mark = row.mark
        if self.is_sealed or body.era < self.era:
            return False
        if body.act is Act.RECOVER:
            self._begin_era(row)
            self.restored_ms = max(self.restored_ms, row.at_ms)
            self.leader = ""
        elif self.origin not in ("", row.origin) and not self._vouches(body):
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

    def _vouches(self, body: RowBody) -> bool:
        """Whether the writer shows that the new server lacks nothing. A node can append only if the last row that
        it has read is there. That proves little if it had not been reading."""
        return body.act is Act.ACCEPT or (body.wrote_ms > 0 and self.at_ms - body.wrote_ms <= WITNESS_MS)

    def _begin_era(self, row: Row) -> None:
        self.era = max(self.era + 1, row.at_ms)  # a time, so that it is also above the eras of lost rows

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
                self._begin_era(row)  # the former leader may only be paused, in the middle of its recovery


class SnapshotHead(msgspec.Struct, frozen=True, array_like=True):
    standing: ListState
    size: int


def encode(value: RowBody | SnapshotHead) -> bytes:
    return bytes((FORMAT,)) + msgspec.msgpack.encode(value)


def decode(body: bytes, kind: type[T]) -> T:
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
