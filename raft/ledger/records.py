"""What the ledger remembers of sessions, workers, queues, people and schedules.

Snapshots store these records as arrays, so the order of their fields must never change.
"""

from __future__ import annotations

import msgspec

from oncekeeper.raft.ledger.commands import (
    Timetable,
)
from oncekeeper.raft.ledger.settings import LedgerSettings


class KeyKeeping(msgspec.Struct, frozen=True, array_like=True):
    """What ``keyed_retention_ms`` shall become (raft/ledger/key_keeping.py). Version 7."""

    wishes: tuple[tuple[str, int], ...] = ()  # (node, ms) of the nodes that do not have the default
    wanted_ms: int = LedgerSettings().keyed_retention_ms
    """The longest time that any node wants."""
    known_from_ms: int = 0  # keys from before this time may have been forgotten under a shorter retention


class Session(msgspec.Struct, frozen=True, array_like=True):
    """A live session. It lapses when ledger time reaches ``expires_ms``."""

    session: int
    """Its number."""
    node: str
    incarnation: int
    """Which start of the node has opened it."""
    timeout_ms: int
    """How far each heartbeat moves ``expires_ms`` ahead of the ledger's time."""
    expires_ms: int
    consumes: bool
    """Whether the node owns partitions and takes tasks."""
    http: str
    """The address of the node's HTTP API."""


class WorkerLease(msgspec.Struct, frozen=True, array_like=True):
    """The lease of a remote worker (raft/ledger/leases.py). Its first fields are named as those of a Session,
    because claims and suspects name both in the same way."""

    session: int
    node: str  # the worker's name
    incarnation: int
    timeout_ms: int
    expires_ms: int
    since_ms: int
    """When the lease was given (ledger time)."""
    queues: tuple[str, ...]
    """Whose tasks the worker takes. Empty: those of all queues."""
    code: bytes
    """The digest of its handlers, which is their key in ``LedgerState.codes``."""
    host: str
    """With ``release``: its machine's name and its release of Oncekeeper, for people."""
    release: str
    source: str = ""
    """A digest of its application's source."""


class WorkerCode(msgspec.Struct, frozen=True, array_like=True):
    """The handlers that remote workers have declared."""

    handlers: bytes
    """The encoded list. Only nodes read it."""
    scope: tuple[str, ...]
    """The queues whose handlers the worker's token may declare. Empty: all."""
    rank: int  # higher for a code that came later


class NodeCode(msgspec.Struct, frozen=True, array_like=True):
    """A version of an application that nodes have declared. Version 8."""

    app: str
    """The application's name."""
    handlers: bytes
    """The encoded list of its handlers. Only nodes read it."""
    rank: int  # as in WorkerCode


class NodeSeen(msgspec.Struct, frozen=True, array_like=True):
    """The highest incarnation of a node, and when it joined last (ledger time)."""

    incarnation: int
    joined_ms: int


class QueueSetting(msgspec.Struct, frozen=True, array_like=True):
    """Whether a queue is paused, who has set that, and when (ledger time)."""

    paused: bool
    by: str
    since_ms: int


class Access(msgspec.Struct, frozen=True, array_like=True):
    """A person or program that may use the cluster."""

    role: str
    digest: bytes
    """The digest of its key, which no node stores."""
    expires_ms: int  # epoch; 0: never
    by: str
    """With ``since_ms``: who has set it, and when (ledger time)."""
    since_ms: int
    revision: int  # the index of the entry that has set it


class HandlerClass(msgspec.Struct, frozen=True, array_like=True):
    """What the nodes have learned about the tasks of a handler."""

    kind: str
    """"cpu" or "io"."""
    length: str
    """"short" or "long"."""


class Schedule(msgspec.Struct, frozen=True, array_like=True):
    """A schedule. Its times are epoch times, from the clock of the node that proposed the change.

    Ledger time cannot serve for this, because it has no calendar."""

    timetable: Timetable
    """When it fires, and the task that each firing submits."""
    owner: str
    """"code": the application declares it. "hand": a person has made it."""
    by: str  # who changed it last
    paused: bool
    revision: int  # grows with every change of the timetable
    since_ms: int  # firings that were due up to this time never happen
    fired_ms: int = 0  # the latest due time that fired or was left out; only a leap lowers it
    fired: int = 0  # how often it fired
    missed: int = 0  # how many firings catch_up left out

    @property
    def last_ms(self) -> int:
        """The schedule fires only for later times."""
        return max(self.since_ms, self.fired_ms)


class SetAside(msgspec.Struct, frozen=True, array_like=True):
    """A schedule as it was when the code that declares it stopped running. Version 8."""

    schedule: Schedule
    at_ms: int  # ledger time


class Leap(msgspec.Struct, frozen=True, array_like=True):
    """A schedule has left a time for a distant one (raft/ledger/leaps.py). Version 8."""

    left_ms: int  # its last time before (epoch)
    at_ms: int  # ledger time of the leap
    missed_until_ms: int = 0  # no time between ``left_ms`` and this one has fired (epoch)
    was_ahead: bool = False  # it went back to times that its clock had leapt over


class ScheduleClock(msgspec.Struct, frozen=True, array_like=True):
    era: int = 0  # how often the schedule has gone back behind a time that had fired
    leaps: tuple[Leap, ...] = ()  # the oldest first


class Overlap(msgspec.Struct, frozen=True, array_like=True):
    """Whether a schedule's tasks may overlap, and what the ledger needs to prevent that. Version 6."""

    rule: str = "allow"  # or "skip"
    task: bytes = b""  # of the last firing that made one
    task_ms: int = 0  # the time of that firing (epoch)
    has_ended: bool = True  # how ``task`` stood when the ledger last knew it
    in_a_row: int = 0  # how many firings were left out behind ``task``
    held_since_ms: int = 0  # ledger time of the first of these
    skipped: int = 0  # how many firings were left out in all
    skipped_ms: int = 0  # the time of the last of these (epoch)
    behind: bytes = b""  # the task that had not ended then


class Firing(msgspec.Struct, frozen=True, array_like=True):
    """A firing that was decided, but may not be in the task log yet.

    It holds the task as the schedule defined it at that moment."""

    name: str
    """With ``at_ms``: the schedule, and the time for which it fired (epoch)."""
    at_ms: int
    revision: int
    """The schedule's revision at that moment."""
    timetable: Timetable
