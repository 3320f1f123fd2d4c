"""The record that a task log keeps about the ledger that works with it.

Log and ledger are two stores, and each can be lost or restored from a copy without the other. So the nodes keep a
record in the log. node/session/generation.py says what they do with it.

The record is JSON. A release ignores the fields that it does not know.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from oncekeeper.dedup.ids import keyed_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.reach import Reach
from oncekeeper.message.formats import too_new

FORMAT: Final = 1
RESTORE_MARK: Final = keyed_id("+restored", "")  # no user's queue begins with "+"
"""The id of a result by which a restore ends the nodes of before (node/session/generation.py)."""


class Progress(NamedTuple):
    """How far a ledger has come. All three numbers only grow, and a recovery raises ``allocated`` by a large step.
    So of two ledgers, the one that compares lower is an older copy, or of a former generation."""

    allocated: int = 0
    last_session: int = 0
    now_ms: int = 0


class StoreEnd(NamedTuple):
    """How far the Raft store on one node's disk has come."""

    incarnation: int
    """The number of the node's run that has noted this."""
    entry: int
    """The index of a committed entry that the store had."""


class Generation(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT
    number: int = 0
    """How many recoveries have begun on this log."""
    is_recovering: bool = False
    progress: Progress = Progress()
    """The ledger has reached at least this progress."""
    ledger_version: int = 0
    stores: dict[str, StoreEnd] = {}
    """By the names of voting nodes (node/recovery/rollback.py). A recovery empties it."""

    horizon_ms: int = 0
    """Tasks that were submitted or due at this time (epoch) or later have never been claimed."""
    life: str = ""
    """The life of the log in which ``horizon_ms`` was written; "" if the nodes keep no horizon."""
    reach: Reach = Reach()
    """Which of the tasks before the horizon may have started. Like ``horizon_ms``, it is valid only in ``life``."""
    rescheduled_ms: int = 0
    """Each reschedule that has changed this log began at this time of the ledger, or before; 0: there was none
    (node/recovery/reschedules.py). A recovery lowers it to 1, because the ledger's clock may have gone back."""

    recovered_by: str = ""
    recovered_ms: int = 0
    recovery_entries: tuple[int, int] = (0, 0)
    """The ledger's last entry before the latest recovery, and the last entry of that recovery."""

    asked: int = 0
    """A command raises this number to find out whether nodes work with this log."""
    answered: tuple[int, str] = (0, "")
    """The highest ``asked`` that a node with a majority has seen, and the node's address."""

    @property
    def stage(self) -> tuple[int, bool]:
        return self.number, not self.is_recovering

    def merged(self, new: Generation) -> Generation:
        """Returns the record after a write of ``new``. Only a recovery moves a value backwards, so a
        late write does no harm."""
        if new.stage < self.stage:
            return self
        # On Kafka, compaction may have deleted the record with which that recovery began.
        has_recovered = new.stage > self.stage and not new.is_recovering
        rescheduled_ms = max(self.rescheduled_ms, new.rescheduled_ms)
        ends = (
            [*self.stores.items(), *new.stores.items()] if new.number == self.number else new.stores.items()
        )
        return replace(
            new,
            stores=dict(sorted(ends)),  # the last end of each name stays, which is its highest
            reach=new.reach if has_recovered else self.reach.merged(new.reach),
            progress=max(self.progress, new.progress),
            horizon_ms=max(self.horizon_ms, new.horizon_ms),
            rescheduled_ms=new.rescheduled_ms if has_recovered else rescheduled_ms,
            asked=max(self.asked, new.asked),
            answered=max(self.answered, new.answered),
        )


class _Written(msgspec.Struct):
    """What every format of the record has."""

    format: int = 1


def encode_generation(generation: Generation) -> str:
    return msgspec.json.encode(generation).decode()


def decode_generation(text: str | bytes) -> Generation:
    try:
        if why := too_new(msgspec.json.decode(text, type=_Written).format, FORMAT):
            raise LogUnusable(f"the record 'generation' of the task log: {why}")
        return msgspec.json.decode(text, type=Generation)
    except msgspec.DecodeError as error:
        raise LogUnusable(f"the record 'generation' of the task log is damaged: {error}") from error
