"""Decides which schedules the application has while several of its versions run (no I/O).

Of the versions that run, the newest decides (raft/ledger/code_versions.py). So old code changes nothing while newer
code runs, and a rollback takes effect when the last node or remote worker with the newer code has gone.

Two codes are versions of one program if they have a handler with the same name and the same application. Other
codes leave each other's schedules alone. Remote workers add the schedules of those handlers that no node has.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from oncekeeper.raft.ledger.code_versions import VERSION_BYTES
from oncekeeper.raft.ledger.commands import Declare, DeleteSchedule, PutSchedule, Timetable
from oncekeeper.raft.ledger.overlaps import OVERLAPS_SINCE
from oncekeeper.raft.ledger.records import NodeCode
from oncekeeper.raft.ledger.schedule_reads import ScheduleReads
from oncekeeper.worker.messages import HandlerInfo

DECLARED: Final = "code"


class DeclaredSchedule(NamedTuple):
    timetable: Timetable
    overlap: str


class _Handler(msgspec.Struct, frozen=True, array_like=True):
    """A handler in ``NodeCode.handlers``. This is a stored format."""

    name: str
    app: str
    schedule: DeclaredSchedule | None


_decode = msgspec.msgpack.Decoder(tuple[_Handler, ...]).decode


def declared(handlers: Mapping[str, HandlerInfo]) -> dict[str, DeclaredSchedule]:
    """Returns the schedules that these handlers declare, each under its handler's name."""
    return {
        name: DeclaredSchedule(
            Timetable(info.schedule, info.tz, name, info.queue, b"{}", 0, info.catch_up), info.overlap
        )
        for name, info in handlers.items()
        if info.schedule
    }


def declaration(node: str, handlers: Mapping[str, HandlerInfo], source: str) -> Declare:
    """Returns the command by which a node says which code it runs. ``source``: a digest of the source files. It
    tells a new version that brings back a schedule from the old version that had it."""
    schedules = declared(handlers)
    encoded = msgspec.msgpack.encode(
        [_Handler(name, info.app, schedules.get(name)) for name, info in sorted(handlers.items())]
    )
    # The same source may declare other queues in another environment, so they are part of the digest.
    queues = tuple((name, info.queue) for name, info in sorted(handlers.items()))
    digest = hashlib.blake2b(encoded + f"{queues}{source}".encode(), digest_size=VERSION_BYTES).digest()
    apps = repr(sorted({info.app for info in handlers.values()})).encode()
    return Declare(node, hashlib.blake2b(apps, digest_size=8).hexdigest(), digest, encoded, queues)


def wanted_schedules(
    running: Iterable[NodeCode], of_workers: Mapping[str, HandlerInfo]
) -> dict[str, DeclaredSchedule]:
    """``running``: the codes that nodes run. ``of_workers``: the handlers of remote workers."""
    deciding: dict[str, _Handler] = {}
    newer: set[tuple[str, str]] = set()
    for code in sorted(running, key=lambda each: -each.rank):
        handlers = _decode(code.handlers)
        names = {(each.app, each.name) for each in handlers}
        if newer.isdisjoint(names):
            deciding = {each.name: each for each in handlers} | deciding
        newer |= names
    wanted = {name: each for name, each in declared(of_workers).items() if name not in deciding}
    return wanted | {name: each.schedule for name, each in deciding.items() if each.schedule is not None}


def schedules_away(known: Collection[NodeCode], running: Collection[NodeCode]) -> set[str]:
    """Returns the schedules of each application's newest version, if no node runs it. It may only be restarting."""
    newest = {code.app: code for code in sorted(known, key=lambda each: each.rank)}
    away = (code for code in newest.values() if code not in running)
    return {each.name for code in away for each in _decode(code.handlers) if each.schedule is not None}


def changes(
    ledger: ScheduleReads, wanted: Mapping[str, DeclaredSchedule], by: str, now_ms: int
) -> list[PutSchedule | DeleteSchedule]:
    """Returns the commands that make ``wanted`` the application's schedules. Those that people have made stay."""
    found: list[PutSchedule | DeleteSchedule] = []
    for name, schedule in wanted.items():
        known = ledger.schedules.get(name)
        overlap = schedule.overlap if ledger.version >= OVERLAPS_SINCE else "allow"
        is_same = known is not None and (known.timetable, known.owner) == (schedule.timetable, DECLARED)
        if not is_same or ledger.overlap(name).rule != overlap:
            found.append(PutSchedule(name, schedule.timetable, DECLARED, by, now_ms, overlap))
    for name, known in ledger.schedules.items():
        if known.owner == DECLARED and name not in wanted:
            found.append(DeleteSchedule(name, DECLARED, by))
    return found
