"""Keeps the ledger's schedules equal to those in the application's code.

Each node tells the ledger which code it runs. The leader compares the schedules with the codes that run
(node/leader/declared_schedules.py), at intervals and before it fires.

A version that no longer runs may have been rolled back, or may be restarting. Nobody can tell yet. So its schedules
are *set aside*, and go on as after an outage if it comes back (raft/ledger/schedules.py).

A ledger below version 8 knows no codes. There each node puts its own schedules when it starts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.node.leader.declared_schedules import (
    DECLARED,
    DeclaredSchedule,
    changes,
    declaration,
    declared,
    schedules_away,
    wanted_schedules,
)
from oncekeeper.raft.ledger.answers import Answer, Rejected, Stale
from oncekeeper.raft.ledger.code_versions import RANKS_SINCE
from oncekeeper.raft.ledger.commands import Command, Declare, DeleteSchedule, PutSchedule
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.overlaps import OVERLAPS_SINCE
from oncekeeper.worker.messages import HandlerInfo

_log = logging.getLogger("oncekeeper.schedules")

LOOK_MS: Final = 1_000
CHANGES_MAX: Final = 256  # in one proposal
_OLD_LEDGER: Final = "overlap of schedules"
_UNDECLARED: Final = "schedules of the application"


class LoadedCode(NamedTuple):
    handlers: Mapping[str, HandlerInfo]
    source: str


@define(eq=False, slots=False)
class ScheduleDeclarer:
    """``own_code`` returns the code that this node runs; None if it is about to change it. Without ``own_code`` the
    node has no application. ``of_workers`` returns the handlers of remote workers; with True also those of the last
    workers that have gone. ``propose`` asks the ledger until the outcome is known."""

    _ledger: Ledger
    _node: str
    _wall_ms: Callable[[], int]
    _is_leader: Callable[[], bool]
    _own_code: Callable[[], LoadedCode | None] | None
    _of_workers: Callable[[bool], Mapping[str, HandlerInfo]]
    _propose: Callable[[tuple[Command, ...]], Awaitable[tuple[Answer, ...]]]
    _notes: dict[str, str]

    _woken: asyncio.Event = field(factory=asyncio.Event, init=False)
    _busy: asyncio.Lock = field(factory=asyncio.Lock, init=False)
    _own: tuple[LoadedCode, Declare] | None = field(default=None, init=False)
    _compared: object = field(default=None, init=False)
    """The ``_facts`` of the last comparison."""
    _unversioned: Mapping[str, HandlerInfo] | None = field(default=None, init=False)
    """Handlers whose schedules are still to be put into a ledger below version 8."""
    _skipping: dict[str, DeclaredSchedule] = field(factory=dict, init=False)
    """The schedules with overlap="skip" that wait for version 6 of the ledger."""

    def handlers_changed(self, handlers: Mapping[str, HandlerInfo]) -> None:
        """Call it at the start, and after a change of this node's handlers or those of remote workers."""
        self._unversioned = handlers
        self._woken.set()

    async def run(self) -> None:
        while True:
            self._woken.clear()
            await self.turn()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_MS / 1000):
                    await self._woken.wait()

    async def turn(self) -> None:
        async with self._busy:
            if self._ledger.version < RANKS_SINCE:
                await self._put_own()
                return
            self._notes.pop(_OLD_LEDGER, None)
            await self._declare()
            while self._is_leader() and (facts := self._facts()) != self._compared:
                await self._put(self._changes())
                self._compared = facts

    async def _declare(self) -> None:
        if self._own_code is None:
            if self._ledger.code_of(self._node) is not None:
                await self._propose((Declare(self._node, "", b"", b""),))
            return
        if (code := self._own_code()) is None:
            return
        if self._own is None or self._own[0] != code:
            self._own = code, declaration(self._node, code.handlers, code.source)
            self._notes.pop(_UNDECLARED, None)
            self._note_taken_names(code.handlers)
        command = self._own[1]
        if self._ledger.code_of(self._node) != command.code and _UNDECLARED not in self._notes:
            (answer,) = await self._propose((command,))
            if isinstance(answer, Rejected):
                self._note(_UNDECLARED, f"the application's schedules cannot be changed: {answer.reason}")

    def _note_taken_names(self, handlers: Mapping[str, HandlerInfo]) -> None:
        for name in declared(handlers).keys() & self._ledger.schedules.keys():
            if self._ledger.schedules[name].owner != DECLARED:
                self._refused(name, "it is there already, and is owned by people, by hand")

    def _facts(self) -> object:
        """Returns all that ``_changes`` depends on, in a form that is quick to compare."""
        ledger = self._ledger
        running = ledger.running_codes(self._node)
        leases = {(each.code, each.queues) for each in ledger.all_leases()}
        return running, leases, dict(ledger.codes), ledger.declared_index, len(ledger.schedules)

    def _changes(self) -> list[PutSchedule | DeleteSchedule]:
        ledger = self._ledger
        running = ledger.running_codes(self._node)
        if not (running or ledger.codes):
            return []
        # Without an application of their own, nodes fire the schedules of workers that are scaled to zero.
        wanted = wanted_schedules(running, self._of_workers(not running))
        away = schedules_away(ledger.node_codes.values(), running)
        # The ledger does not keep the handlers of remote workers that have gone, so any schedule may be theirs.
        return [
            replace(each, seen_index=ledger.applied_index, sets_aside=each.name in away or bool(ledger.codes))
            for each in changes(ledger, wanted, f"node {self._node}", self._wall_ms())
        ]

    async def _put(self, found: Sequence[PutSchedule | DeleteSchedule]) -> None:
        for at in range(0, len(found), CHANGES_MAX):
            some = found[at : at + CHANGES_MAX]
            for change, answer in zip(some, await self._propose(tuple(some)), strict=True):
                if isinstance(answer, Stale):
                    return  # the schedules have changed, so they are compared again
                if isinstance(answer, Rejected):
                    self._refused(change.name, answer.reason)

    def _refused(self, name: str, why: str) -> None:
        self._note(f"schedule {name}", f"schedule {name} of the application: {why}")

    def _note(self, about: str, text: str) -> None:
        if self._notes.get(about) != text:
            _log.error("%s", text)
        self._notes[about] = text

    # --- until the upgrade to version 8 of the ledger is finished ---------------------------------------------

    async def _put_own(self) -> None:
        ledger = self._ledger
        by = f"node {self._node}"
        if self._unversioned is not None:
            wanted = declared(self._unversioned)
            self._unversioned = None
            can_skip = ledger.version >= OVERLAPS_SINCE
            self._skipping = {
                name: each for name, each in wanted.items() if each.overlap == "skip" and not can_skip
            }
            await self._put(changes(ledger, wanted, by, self._wall_ms()))
        if self._skipping and ledger.version < OVERLAPS_SINCE:
            self._notes[_OLD_LEDGER] = (
                f'overlap="skip" of {", ".join(sorted(self._skipping))} has no effect until the upgrade is '
                "finished: oncekeeper cluster upgrade --finish"
            )
            return
        self._notes.pop(_OLD_LEDGER, None)
        # A node that started later may have changed or deleted a schedule. Its code decides.
        unchanged = [
            PutSchedule(name, each.timetable, DECLARED, by, self._wall_ms(), "skip")
            for name, each in self._skipping.items()
            if name in ledger.schedules and ledger.schedules[name].timetable == each.timetable
        ]
        self._skipping = {}
        await self._put(unchanged)
