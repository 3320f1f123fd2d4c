"""Computes when each schedule of a run must fire, and checks that exactly this happens.

This module follows docs/reference/timing.md and the docstring of ``every``, and does not use the code that fires
schedules. It reads the entries of the ledger's log in their order, and compares them with a calendar. A firing is a
pair (schedule, time). These are the rules:

- A firing is decided only once. At that moment the schedule exists and is not paused, and the time is one of the
  schedule's present times.
- It is never decided before its time, by the clock of the leader that decides it.
- A time is left out only if it was missed (more than ``late_ms`` late by that clock), and catch_up says to skip it.
- A schedule goes back only to a clock that is far behind it, and then it must.
- A schedule whose code was away goes on where it was.
- With overlap="skip", a firing makes no task if that of the last one has not ended, and otherwise it does.
- A firing's task is appended to the log after the decision. It is the task that the schedule had at that moment,
  and its id belongs to no other firing.
- Changes that were acknowledged to a client are in the ledger's log. At the end, the tasks of all decided firings
  are in the task log.

The other checks make sure that the task then runs once, as for every task.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from oncekeeper.chaos.invariants.task_life import TERMINAL, TaskLife
from oncekeeper.chaos.simulation.run_record import RunRecord
from oncekeeper.chaos.simulation.workload import POLICY
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.message.envelope import TaskBatch, time_text
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.ledger import Ledger

SCHEDULES = 15
"""The number of the invariant for schedules (docs/internals/simulation.md)."""
BACKLOG_MAX = 6
"""How many missed firings catch_up="all" makes up for in a simulated run."""
LEAP_MS = 300_000
"""A schedule waits for a clock that is behind it by no more than this."""
Firing = tuple[str, int]


def every_ms(timetable: c.Timetable) -> int:
    """Returns the interval of a schedule. All schedules of the simulation have the form `every 700ms`."""
    return int(timetable.when.removeprefix("every ").removesuffix("ms"))


@dataclass
class Known:
    """The state of a schedule after all decisions so far."""

    timetable: c.Timetable
    owner: str
    revision: int
    since_ms: int
    paused: bool = False
    passed_ms: int = 0
    """The latest time that has fired or was left out."""
    fired: int = 0
    decided: set[int] = field(default_factory=set)
    overlap: str = "allow"
    skipped: int = 0
    task_ms: int = 0
    """The time of the last firing that made a task."""
    is_task_noted: bool = False
    """Whether the ledger had version 6 at that firing."""

    @property
    def begin_ms(self) -> int:
        """Times up to this one need not fire any more."""
        return max(self.since_ms, self.passed_ms)

    def times(self, until_ms: int, after_ms: int | None = None) -> range:
        """Returns the times after ``after_ms``, by default ``begin_ms``, and up to ``until_ms``."""
        step = every_ms(self.timetable)
        begin_ms = self.begin_ms if after_ms is None else after_ms
        return range((begin_ms // step + 1) * step, until_ms + 1, step)


class ExpectedFirings:
    def __init__(self, record: RunRecord, late_ms: int, lives: Mapping[TaskId, TaskLife]) -> None:
        self._record = record
        self._lives = lives
        self._late_ms = late_ms
        self.known: dict[str, Known] = {}
        self._aside: dict[str, Known] = {}
        """Schedules as they were when their code stopped running."""
        self._eras: dict[str, int] = {}
        """The era of each name that has had several. It outlives a deletion of the schedule."""
        self.owed: dict[Firing, c.Timetable] = {}
        """Firings that were decided, but whose tasks are not in the log yet."""
        self._asked: dict[Firing, list[tuple[int, int]]] = {}
        """For each proposal of a firing: the leader's wall clock, and the schedule's ``begin_ms``."""
        self._by: set[str] = set()
        self._can_leap = False
        self._texts: dict[str, Firing] = {}
        self._tasks: dict[Firing, c.Timetable] = {}
        self._ids: dict[Firing, TaskId] = {}
        self._firings: dict[TaskId, Firing] = {}
        self._rules: dict[type, Callable[[Any, int, Ledger], None]] = {
            c.PutSchedule: self._put,
            c.DeleteSchedule: self._delete,
            c.PauseSchedule: self._pause,
            c.Fire: self._fire,
            c.MoveSchedule: self._move,
        }

    def _wrong(self, text: str, *ids: TaskId) -> None:
        self._record.violated(SCHEDULES, text, *ids)

    # --- what a leader is about to do ---------------------------------------------------------------------------

    def proposing(self, node: str, commands: Iterable[c.Command], wall_ms: int) -> None:
        """``wall_ms``: when the leader looked for due schedules. Any time may pass before it proposes, as it may
        before the ledger decides. A time that comes meanwhile is judged with the next firing."""
        for command in commands:
            if isinstance(command, c.Fire):
                known = self.known.get(command.name)
                asked = wall_ms, known.begin_ms if known is not None else 0
                self._asked.setdefault((command.name, command.at_ms), []).append(asked)
                if wall_ms < command.at_ms:
                    early_ms = command.at_ms - wall_ms
                    self._wrong(
                        f"schedule {command.name}: {node} fires {early_ms} ms early, by its own clock"
                    )

    # --- what was decided ---------------------------------------------------------------------------------------

    def on(self, effects: Effects, ledger: Ledger) -> None:
        """``ledger`` has just applied the entry."""
        self._can_leap = ledger.version >= 8
        for command, answer in zip(effects.proposal.commands, effects.answers, strict=True):
            rule = self._rules.get(type(command))
            if rule is not None and isinstance(answer, Done):
                text = f"{type(command).__name__} {command.name}"  # type: ignore[union-attr]
                self._record.note("ledger", "SCHEDULE", None, f"{effects.index}: {text} {_short(command)}")
                rule(command, effects.index, ledger)

    def _put(self, command: c.PutSchedule, index: int, ledger: Ledger) -> None:
        self._by.add(command.by)
        overlap = command.overlap if ledger.version >= 6 else "allow"
        former = self._aside.pop(command.name, None)
        known = self.known.get(command.name, former)
        if known is None:
            self.known[command.name] = Known(
                command.timetable, command.owner, index, command.now_ms, overlap=overlap
            )
        elif known is former or (known.timetable, known.overlap) != (command.timetable, overlap):
            if known.timetable.when != command.timetable.when:
                if command.sets_aside:
                    self._aside[command.name] = replace(known)
                known.since_ms = max(known.since_ms, command.now_ms)
                if former is not None and former.timetable.when == command.timetable.when:
                    known.since_ms = former.since_ms
                    self._record.reached.add("a schedule goes on after its code was away")
            known.timetable = command.timetable
            known.overlap = overlap
            known.revision = index
            self.known[command.name] = known

    def _delete(self, command: c.DeleteSchedule, index: int, ledger: Ledger) -> None:
        self._by.add(command.by)
        known = self.known.pop(command.name, None)
        if known is not None and command.sets_aside:
            self._aside[command.name] = known
            return
        if known is not None:
            self._aside.pop(command.name, None)
        # The tasks of decided firings that are not in the log yet may still be appended, but need not.
        self.owed = {
            firing: timetable for firing, timetable in self.owed.items() if firing[0] != command.name
        }

    def _pause(self, command: c.PauseSchedule, index: int, ledger: Ledger) -> None:
        self._by.add(command.by)
        known = self.known[command.name]
        if known.paused and not command.paused:
            known.since_ms = max(known.since_ms, command.now_ms)
        if known.paused != command.paused:
            self._aside.pop(command.name, None)
        known.paused = command.paused

    def _move(self, command: c.MoveSchedule, index: int, ledger: Ledger) -> None:
        """No run lasts until a time comes that has fired too early. So ``decided`` still holds after a move."""
        known = self.known[command.name]
        if 0 < known.begin_ms - command.to_ms < LEAP_MS / 2:
            self._wrong(f"schedule {command.name} goes back from {known.begin_ms} to {command.to_ms} only")
        self._record.reached.add(
            f"a schedule leaps {'back' if command.to_ms < known.begin_ms else 'forward'}"
        )
        self._aside.pop(command.name, None)
        if known.passed_ms > command.to_ms:
            known.passed_ms = 0
            self._eras[command.name] = self._eras.get(command.name, 0) + 1
        known.since_ms = command.to_ms
        known.revision = index

    def _fire(self, command: c.Fire, index: int, ledger: Ledger) -> None:
        name = command.name
        at_ms = command.at_ms
        known = self.known.get(name)
        what = f"schedule {name} fires for {at_ms}"
        if known is None:
            self._wrong(f"{what}, and there is none")
        elif known.paused:
            self._wrong(f"{what}, and is paused")
        elif command.revision != known.revision:
            self._wrong(f"{what} as it was at index {command.revision}, and was changed at {known.revision}")
        elif at_ms in known.decided:
            self._wrong(f"{what} for the second time")
        elif at_ms <= known.begin_ms:
            self._wrong(f"{what}, and is past {known.begin_ms}")
        elif at_ms % every_ms(known.timetable):
            self._wrong(f"{what}, which is no time of {known.timetable.when!r}")
        else:
            # A former leader's firing may be decided between the proposal and the decision of this firing. So this
            # firing is right if it fits what its leader could know at either moment.
            why = [
                self._unfit(known, command, now_ms, after_ms)
                for now_ms, begin_ms in self._asked.get((name, at_ms), ())
                for after_ms in (begin_ms, known.begin_ms)
            ]
            if not why:
                self._wrong(f"{what}, and nobody asked for it")
            elif all(why):
                self._wrong(f"{what}: {why[0]}")
            self._take(known, command, ledger)

    def _unfit(self, known: Known, command: c.Fire, now_ms: int, after_ms: int) -> str:
        """Returns why this firing was wrong at ``now_ms``, given the schedule's catch_up; "" if it was right. Times
        up to ``after_ms`` were decided before."""
        at_ms = command.at_ms
        times = known.times(now_ms, after_ms)
        skipped = times.index(at_ms) if at_ms in times else 0
        is_late = bool(times) and now_ms - times[0] > self._late_ms
        is_late = is_late or len(times) > BACKLOG_MAX
        catch_up = known.timetable.catch_up
        said = f"{skipped} are left out, and at {now_ms} {len(times)} were due from {times[:1]}, {catch_up}"
        if not is_late:
            return said if skipped or not command.runs else ""
        if catch_up == "all":
            is_right = command.runs and skipped <= max(0, len(times) - BACKLOG_MAX)
        else:
            is_right = times[-1:] == range(at_ms, at_ms + 1, times.step) and command.runs == (
                catch_up == "latest"
            )
        return "" if is_right else said

    def _check_overlap(self, known: Known, firing: Firing, has_task: bool) -> None:
        name, at_ms = firing
        last = self._ids.get((name, known.task_ms))  # None if its task is not in the log yet
        life = self._lives.get(last) if last is not None else None
        is_open = bool(known.task_ms) and (life is None or life.state not in TERMINAL)
        is_in_the_way = known.overlap == "skip" and is_open
        stands = f"the task for {known.task_ms} is {life.state.value if life else 'new'}"
        if has_task and is_in_the_way and known.is_task_noted:
            self._wrong(f"schedule {name} skips overlaps, but fires for {at_ms} while {stands}")
        elif not has_task and not is_in_the_way:
            self._wrong(f"schedule {name} leaves {at_ms} out: its overlap is {known.overlap}, and {stands}")
        elif not has_task:
            self._record.reached.add(
                f"firing skipped behind a task that is {life.state.value if life else 'new'}"
            )

    def _take(self, known: Known, command: c.Fire, ledger: Ledger) -> None:
        firing = command.name, command.at_ms
        reached = self._record.reached
        if known.times(command.at_ms)[0] < command.at_ms:
            reached.add(f"firings left out: {known.timetable.catch_up}")
        known.passed_ms = command.at_ms
        known.decided.add(command.at_ms)
        if not command.runs:
            return
        has_task = firing in ledger.firings
        self._check_overlap(known, firing, has_task)
        known.skipped += not has_task
        if has_task:
            known.fired += 1
            known.task_ms = command.at_ms
            known.is_task_noted = ledger.version >= 6
            reached.add(f"firing: {known.timetable.catch_up}")
            self.owed.setdefault(firing, known.timetable)
            self._tasks[firing] = known.timetable
            era = f", in era {self._eras[command.name]}" if command.name in self._eras else ""
            self._texts[f"schedule {command.name} for {time_text(command.at_ms)}{era}"] = firing
            # A deleted schedule of the same name may have had the same firing; it has the same task.
            if firing in self._ids:
                del self.owed[firing]

    # --- what comes into the task log ---------------------------------------------------------------------------

    def appended(self, batch: TaskBatch) -> None:
        """Called for each batch that a node has appended."""
        if not batch.submitted_by.startswith("schedule ") or " for " not in batch.submitted_by:
            return
        firing = self._texts.get(batch.submitted_by)
        (task_id,) = batch.ids
        what = f"{batch.submitted_by}: {id_text(task_id)}"
        if firing is None:
            self._wrong(f"{what} is appended, and was not decided", task_id)
            return
        timetable = self._tasks[firing]
        if self._ids.setdefault(firing, task_id) != task_id:
            self._wrong(f"{what} is the second id of that firing", task_id, self._ids[firing])
        elif self._firings.setdefault(task_id, firing) != firing:
            self._wrong(f"{what} is the id of another firing too: {self._firings[task_id]}", task_id)
        elif (batch.handler, batch.bodies) != (timetable.handler, (timetable.body,)):
            self._wrong(f"{what} is not the task that was decided", task_id)
        self.owed.pop(firing, None)
        history = self._record.history
        history.submit([task_id], POLICY[timetable.handler], acknowledged=True, t_ns=self._record.t_ns)

    # --- what clients are told, and what must be in the end -----------------------------------------------------

    def told(self, by: str) -> None:
        """Called when a node acknowledges a client's change of a schedule. ``by`` identifies the request."""
        if by not in self._by:
            self._wrong(f"{by} was acknowledged, and is not decided")

    def behind(self, name: str, wall_ms: int) -> bool:
        """Whether the schedule has a time up to ``wall_ms`` that was not decided yet, or stands far ahead of it."""
        known = self.known.get(name)
        if known is None or known.paused:
            return False
        return bool(known.times(wall_ms)) or (self._can_leap and known.begin_ms - wall_ms > LEAP_MS)

    def compare(self, node: str, ledger: Ledger) -> None:
        """Compares a node's ledger with what is known here, when everything has ended."""
        mine = {
            name: (
                known.timetable,
                known.paused,
                known.revision,
                known.since_ms,
                known.passed_ms,
                known.skipped,
            )
            for name, known in self.known.items()
        }
        its = {
            name: (
                each.timetable,
                each.paused,
                each.revision,
                each.since_ms,
                each.fired_ms,
                ledger.overlap(name).skipped,
            )
            for name, each in ledger.schedules.items()
        }
        if mine != its or ledger.firings:
            self._wrong(f"{node} has schedules {its} and firings {list(ledger.firings)}, and not {mine}")


def _short(command: Any) -> str:
    match command:
        case c.Fire(_, revision, at_ms, runs, missed):
            return f"for {at_ms} of revision {revision}, runs {runs}, missed {missed}"
        case c.PutSchedule(_, timetable, _, by, now_ms, overlap):
            return f"{timetable.when} {timetable.handler} {timetable.catch_up} {overlap} by {by} at {now_ms}"
        case c.PauseSchedule(_, paused, by, now_ms):
            return f"{'paused' if paused else 'resumed'} by {by} at {now_ms}"
        case c.MoveSchedule(_, _, from_ms, to_ms):
            return f"from {from_ms} to {to_ms}"
        case _:
            return f"by {command.by}"
