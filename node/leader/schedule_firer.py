"""Fires schedules that are due, and appends their tasks to the log. Only the Raft leader does this.

    ledger.schedules --due by the wall clock--> Fire --> ledger.firings --append--> task log --> Launched

Each step may happen twice, by this node or by the next leader, and a node may die at any step. The ledger decides
each firing only once (raft/ledger/schedules.py). The task's id is made of (schedule, time), so if a task is
appended twice, only one claim wins. The next leader appends the firings that were already decided, and decides the
others.

The clock is the leader's wall clock. The leader asks only whether a time has come, so no firing is early by this
clock. If the clock is set forward, the firings in between are overdue. If it is set back a little, the schedule
waits until the clock has passed its last firing again. If it leaps back, the schedule follows it
(node/leader/schedule_clock.py).

Firings of different queues are appended separately. On Kafka a queue has a topic of its own, and a topic
that cannot be written must not stop the schedules of other queues. Meanwhile the schedules of that topic's queue do
not fire.

A firing is *missed* if it is overdue by more than ``late_ms``, because there was no leader for so long. Then
``catch_up`` decides about all overdue firings of the schedule: none runs, or the latest, or all (at most the
latest ``BACKLOG_MAX``). After a shorter gap, such as the death of a leader, all of them fire late,
unless they are more than ``BACKLOG_MAX``.

Nothing fires while the whole cluster stops. Its nodes may wait an hour for their last tasks, and start no others.
The firings of that time would all run after the next start, whatever ``catch_up`` says.

The ledger itself leaves out the firings that would overlap (raft/ledger/overlaps.py).

The firing is in the ledger before its task is appended, because the schedule may have changed while the leader was
suspended.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from attrs import define, evolve, field
from msgspec.structs import replace

from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import InvalidSchedule, LogUnusable
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch, time_text
from oncekeeper.message.firings import fired_by
from oncekeeper.node.leader.schedule_clock import goes_on_after, most_agree
from oncekeeper.node.leader.schedule_declarer import ScheduleDeclarer
from oncekeeper.raft.ledger.answers import Answer, Done
from oncekeeper.raft.ledger.commands import Command, Fire, Launched, MoveSchedule
from oncekeeper.raft.ledger.leaps import LEAPS_SINCE
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.records import Firing, Schedule
from oncekeeper.raft.ledger.schedules import AFTER_SINCE
from oncekeeper.schedules import Timing, parse
from oncekeeper.worker.messages import HandlerInfo

_log = logging.getLogger("oncekeeper.schedules")

BACKLOG_MAX: Final = 1000  # the most missed firings of one schedule that catch_up="all" runs
DECIDED_MAX: Final = 256  # the most firings in one proposal
AGAIN_MS: Final = 50
UNTRIED_MAX: Final = 30  # the most turns for which a queue is skipped after a failed write
LOOK_MS: Final = 1_000  # how often the wall clock is looked at: it may jump
SLICE: Final = 64  # schedules to compute before the event loop may serve Raft
_BEHIND: Final = "clock of schedules"

Append = Callable[[Sequence[TaskBatch]], Awaitable[object]]


def firing_task(firing: Firing, era: int, now_ms: int) -> TaskBatch:
    timetable = firing.timetable
    return TaskBatch(
        queue=timetable.queue,
        handler=timetable.handler,
        ids=Ids((), (firing_id(firing.name, firing.at_ms, era),)),
        bodies=(timetable.body,),
        ttr_ms=timetable.ttr_ms,
        submitted_ms=now_ms,
        submitted_by=fired_by(firing.name, firing.at_ms, era),
    )


@dataclass(frozen=True, slots=True)
class Due:
    """The overdue firings of a schedule. ``times`` will run. If none will, ``passed_ms`` is the last time to skip.
    ``missed`` counts those that are left out."""

    times: tuple[int, ...] = ()
    passed_ms: int = 0
    missed: int = 0

    def commands(self, name: str, schedule: Schedule) -> list[Fire]:
        revision = schedule.revision
        last_ms = schedule.last_ms
        if self.passed_ms:
            return [Fire(name, revision, self.passed_ms, False, self.missed, last_ms)]
        return [
            Fire(name, revision, at_ms, True, self.missed if after_ms == last_ms else 0, after_ms)
            for after_ms, at_ms in pairwise((last_ms, *self.times))
        ]


def due(schedule: Schedule, timing: Timing, now_ms: int, late_ms: int) -> Due:
    """Returns what fires at ``now_ms``, by the rule of catch_up (see above).

    It computes only the firings that will run. After a weekend's stop a cron line may have missed thousands, and
    going through all of them for each schedule would delay the leader's heartbeats.
    """
    since_ms = schedule.last_ms
    first_ms = timing.after(since_ms)
    if first_ms is None or first_ms > now_ms:
        return Due()
    catch_up = schedule.timetable.catch_up
    is_missed = now_ms - first_ms > late_ms
    if catch_up == "all" or not is_missed:
        times, more = timing.overdue(since_ms, now_ms, BACKLOG_MAX)
        if catch_up == "all" or not more:
            return Due(
                tuple(times), missed=max(1, timing.count(since_ms, now_ms) - len(times)) if more else 0
            )
    last_ms = timing.last(first_ms, now_ms)
    count = timing.count(since_ms, now_ms)
    if catch_up == "latest":
        return Due((last_ms,), missed=max(int(last_ms > first_ms), count - 1))
    return Due(passed_ms=last_ms, missed=max(1, count))


def next_firing_ms(schedule: Schedule, timing: Timing) -> int | None:
    """Returns when the schedule fires next; the time may be past. None if it is paused,
    or will never fire again."""
    if schedule.paused:
        return None
    return timing.after(schedule.last_ms)


@dataclass(slots=True)
class _Pause:
    """For how many turns a queue is skipped after a failed write. The number doubles with each failure."""

    turns: int = 0
    left: int = 0

    def longer(self) -> None:
        self.left = self.turns
        self.turns = min(UNTRIED_MAX, 2 * self.turns + 1)

    def waits(self) -> bool:
        self.left -= 1
        return self.left >= 0


def _note_of(queue: str) -> str:
    return f"schedules of queue {queue}"


@define(eq=False, slots=False)
class ScheduleFirer:
    """Each node has one. It works while its node leads and there are schedules, on the node's event loop.

    ``barrier`` waits until our replica of the ledger has caught up, and returns whether it has.

    ``propose`` asks the ledger until the outcome is known, however long that takes. ``append`` stores tasks
    durably and wakes the owners of their partitions; it raises what the log raises. ``spawn`` runs a
    coroutine as an asyncio task that the node cancels when it stops. ``reached`` is called at each step, for
    tests that kill the node there.
    """

    _ledger: Ledger
    _node: str
    _late_ms: int
    _wall_ms: Callable[[], int]
    _is_leader: Callable[[], bool]
    _barrier: Callable[[], Awaitable[bool]]
    _propose: Callable[[tuple[Command, ...]], Awaitable[tuple[Answer, ...]]]
    _append: Append
    _spawn: Callable[[Coroutine[Any, Any, None]], object]
    _notes: dict[str, str]
    _reached: Callable[[str], None] = lambda step: None
    _handlers: Callable[[], Mapping[str, HandlerInfo]] = dict
    _follows_clock: bool = True
    """False if ``wall_ms`` gives a time of the past, to which no schedule may be moved."""

    declarer: ScheduleDeclarer | None = field(default=None, init=False)
    _running = False
    _woken: asyncio.Event = field(factory=asyncio.Event, init=False)
    _next: dict[str, tuple[Schedule, int | None]] = field(factory=dict, init=False)
    _unwritable: dict[str, _Pause] = field(factory=dict, init=False)
    """Queues whose last firings could not be written."""
    _is_stopping = False

    # --- start and stop --------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Call it when this node has become the leader, or when schedules have changed."""
        self._woken.set()
        if not self._running and self._is_leader() and self._has_work:
            self._running = True
            self._spawn(self._lead())

    def wind_down(self) -> None:
        """Call it when this node begins to stop. From then on it fires only while another node takes tasks."""
        self._is_stopping = True

    def _with_rule(self, task: TaskBatch) -> TaskBatch:
        info = self._handlers().get(task.handler)
        return task if info is None else replace(task, per=info.per)

    def declare(self, handlers: Mapping[str, HandlerInfo]) -> None:
        """Call it at the start, and after a change of this node's handlers or those of remote workers."""
        if self.declarer is not None:
            self.declarer.handlers_changed(handlers)

    @property
    def _has_work(self) -> bool:
        return bool(self._ledger.schedules or self._ledger.firings)

    async def _catch_up(self) -> bool:
        """Waits until our replica of the ledger has caught up. False: it has not, and this node no longer leads."""
        while not await self._barrier():
            if not self._is_leader():
                return False
            await asyncio.sleep(AGAIN_MS / 1000)
        return True

    async def _lead(self) -> None:
        try:
            # A ledger that is behind would show firings that were launched long ago. They would be launched once
            # more, and their ids might be forgotten by then.
            if not await self._catch_up():
                return
            while self._is_leader() and self._has_work:
                self._woken.clear()
                wait_ms = await self.turn()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_ms / 1000):
                        await self._woken.wait()
        finally:
            self._running = False
            self._next.clear()
            self._notes.pop(_BEHIND, None)
            for queue in list(self._unwritable):
                self._written(queue)

    # --- work ------------------------------------------------------------------------------------------------

    async def turn(self) -> int:
        """Fires all that is due. Returns the milliseconds until something may be due again, LOOK_MS at most."""
        await self._launch()
        if self._is_stopping and not self._ledger.served_queues():
            return LOOK_MS
        if self.declarer is not None:
            await self.declarer.turn()  # so that nothing fires that the code has just removed
        await self._follow_clock()
        return await self._fire_due()

    async def fire_for_recovery(self, until_ms: int, append: Append) -> None:
        """Fires what was due by that time, whether or not this node leads. ``append`` stores the tasks."""
        past = evolve(
            self,
            wall_ms=lambda: until_ms,
            is_leader=lambda: True,
            barrier=lambda: asyncio.sleep(0, True),  # no leader fires during a recovery
            append=append,
            notes={},
            follows_clock=False,
        )
        await past._launch()
        await past._fire_due()

    async def _fire_due(self) -> int:
        while commands := await self._surely_due():
            self._reached("before_fire")
            answers = await self._propose(tuple(commands))
            self._reached("after_fire")
            for each, answer in zip(commands, answers, strict=True):
                if each.missed and isinstance(answer, Done):
                    _log.warning(
                        "schedule %s: %d firings were missed and are left out", each.name, each.missed
                    )
            await self._launch()
            if not any(isinstance(answer, Done) for answer in answers):
                return AGAIN_MS  # another node was quicker, or the room for firings is full
            if not self._is_leader():
                return LOOK_MS
        at_ms = self.next_ms
        return LOOK_MS if at_ms is None else max(1, min(LOOK_MS, at_ms - self._wall_ms()))

    @property
    def next_ms(self) -> int | None:
        """When the next schedule fires, as computed in the last turn; None if none will fire."""
        writable = (
            at_ms for each, at_ms in self._next.values() if each.timetable.queue not in self._unwritable
        )
        return min((at_ms for at_ms in writable if at_ms is not None), default=None)

    async def _launch(self) -> None:
        """Appends the tasks of all decided firings to the log, and only then lets the ledger forget them."""
        waits = {queue for queue, pause in self._unwritable.items() if pause.waits()}
        for queue in self._unwritable.keys() - {
            each.timetable.queue for each in self._ledger.firings.values()
        }:
            self._written(queue)  # no firing waits for this queue any more, so remove the warning about it
        while firings := [
            firing
            for _, firing in sorted(self._ledger.firings.items())
            if firing.timetable.queue not in waits
        ][:DECIDED_MAX]:
            queue = firings[0].timetable.queue
            firings = [firing for firing in firings if firing.timetable.queue == queue]
            now_ms = self._wall_ms()
            eras = [(firing, self._ledger.schedule_clock(firing.name).era) for firing in firings]
            try:
                await self._append([self._with_rule(firing_task(each, era, now_ms)) for each, era in eras])
            except (Unsent, UnknownAppend, LogUnusable) as error:
                waits.add(queue)
                self._failed(queue, error)
                continue
            self._written(queue)
            self._reached("after_fire_append")
            await self._propose(tuple(Launched(each.name, each.at_ms, era) for each, era in eras))
            self._reached("after_launch")

    def _failed(self, queue: str, error: Exception) -> None:
        self._unwritable.setdefault(queue, _Pause()).longer()
        text = f"schedules of queue {queue} cannot fire: {error}"
        if self._notes.get(_note_of(queue)) != text:
            _log.error("%s; trying again", text)
        self._notes[_note_of(queue)] = text

    def _written(self, queue: str) -> None:
        if self._unwritable.pop(queue, None) is not None:
            self._notes.pop(_note_of(queue), None)

    async def _follow_clock(self) -> None:
        """Moves the schedules that stand at a time of another clock."""
        ledger = self._ledger
        now_ms = self._wall_ms()
        clocks = (ledger.clocks() | {self._node: now_ms}).values()
        moves: list[MoveSchedule] = []
        stopped: list[str] = []
        for name, schedule in ledger.schedules.items():
            to_ms = self._goes_on_after(name, schedule, now_ms)
            if to_ms == schedule.last_ms or schedule.paused:
                continue
            if ledger.version >= LEAPS_SINCE and (to_ms > schedule.last_ms or most_agree(schedule, clocks)):
                moves.append(MoveSchedule(name, schedule.revision, schedule.last_ms, to_ms))
            else:
                stopped.append(name)
        self._note_stopped(stopped)
        for at in range(0, len(moves), DECIDED_MAX):
            some = tuple(moves[at : at + DECIDED_MAX])
            for move, answer in zip(some, await self._propose(some), strict=True):
                if isinstance(answer, Done):
                    times = time_text(move.to_ms), time_text(move.from_ms)
                    _log.warning(
                        "schedule %s: the clock has leapt, so it goes on after %s, not %s", move.name, *times
                    )

    def _goes_on_after(self, name: str, schedule: Schedule, now_ms: int) -> int:
        return goes_on_after(schedule, self._ledger.schedule_clock(name), now_ms, self._ledger.now_ms)

    def _note_stopped(self, names: Sequence[str]) -> None:
        self._notes.pop(_BEHIND, None)
        if names:
            cure = "Set the clocks of all nodes right"
            if self._ledger.version < LEAPS_SINCE:
                cure = "If this clock is right, finish the upgrade: oncekeeper cluster upgrade --finish"
            others = f" and {len(names) - 1} more" if len(names) > 1 else ""
            self._notes[_BEHIND] = (
                f"this node's clock is far behind schedule {min(names)}{others}, so nothing of that fires. {cure}"
            )

    async def _surely_due(self) -> list[Fire]:
        """A leader that was suspended may not know what its successor has fired, and take a time for missed that is
        not. The ledger refuses such a command, but only from AFTER_SINCE on. Until then, look a second time."""
        commands = await self._due()
        if self._ledger.version >= AFTER_SINCE or not any(each.missed for each in commands):
            return commands
        return await self._due() if await self._catch_up() else []

    async def _due(self) -> list[Fire]:
        """Returns the commands for the schedules that are due now, and updates ``_next``."""
        commands: list[Fire] = []
        schedules = self._ledger.schedules
        for name in self._next.keys() - schedules.keys():
            del self._next[name]
        computed = 0
        now_ms = self._wall_ms()
        for name, schedule in list(schedules.items()):
            known = self._next.get(name)
            if known is None or known[0] is not schedule:
                known = self._next[name] = (schedule, self._when(name, schedule))
                computed += 1
                if computed % SLICE == 0:
                    await asyncio.sleep(0)
            if known[1] is None or known[1] > now_ms or schedule.timetable.queue in self._unwritable:
                continue
            if self._follows_clock and self._goes_on_after(name, schedule, now_ms) != schedule.last_ms:
                continue  # the clock has leapt since ``_follow_clock`` read it, so the next turn moves the schedule
            timetable = schedule.timetable
            owed = due(schedule, parse(timetable.when, timetable.zone), now_ms, self._late_ms)
            commands += owed.commands(name, schedule)
            await asyncio.sleep(0)  # after a long stop all schedules are due; let Raft work in between
            if len(commands) >= DECIDED_MAX:
                break
        return commands[:DECIDED_MAX]

    def _when(self, name: str, schedule: Schedule) -> int | None:
        try:
            return next_firing_ms(schedule, parse(schedule.timetable.when, schedule.timetable.zone))
        except InvalidSchedule as error:
            # The node that took the schedule accepted it, so this machine must have other time zone data. The
            # schedule does not fire while this node leads, and a warning says so.
            self._note(name, f"schedule {name} cannot fire: {error}")
            return None

    def _note(self, name: str, text: str) -> None:
        self._notes[f"schedule {name}"] = text
        _log.error("%s", text)
