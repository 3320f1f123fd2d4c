"""Tasks that programs elsewhere fetch over HTTP, run, and answer for. docs/guides/other-languages.md describes this
for their authors.

The node claims tasks only for requests that are open, and gives back those that are left when the last request
ends. A program may go away at any time, and a claimed task can neither expire nor be cancelled or paused.

A task that waits here has never started. The node first marks tasks as started in the work journal, and then sends
them. From then on each has its time limit. If no answer comes within it, the task is in doubt, because this node
cannot stop that program. If the node gives the task up before that time is over, it tells the ledger how much time
is left, so that no other program gets the task meanwhile.

The answer with the tasks may be lost on its way. So each request has a name, which the program chooses: if it asks
again under the same name, it gets the same tasks.

A check has the fence of the attempt that it asks about. So an answer should also name the request that has fetched
its task, or the repeated answer for that attempt would pass for the check's. Older programs name only the fence and
the task. But two checks may have both in common: the node may have read the task twice, or a person may ask for a
check, too. So the second is given out only when the first has ended.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import groupby

import msgspec
from attrs import define, field

from oncekeeper.dedup.ids import TaskId
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.node.pools.events import PoolEvent, RoomChanged
from oncekeeper.node.pools.handed import Handed
from oncekeeper.worker.messages import (
    TOO_LATE,
    WITHHELD,
    Culprit,
    Ended,
    HandlerInfo,
    Mode,
    Part,
    Report,
    Work,
    pulled_lane,
    ttr_text,
)
from oncekeeper.worker.work_journal import State

PULLED = "pulled"
FETCH_BYTES_MAX = 4 << 20  # of the arguments in one answer; one task always fits
POLL_S = 0.1  # how often to look for tasks whose time limit is over
CLAIM_S = 2.0  # how long even a request that does not want to wait waits for the claim of its tasks
CLAIM_POLL_S = 0.02

_STATES = {Ended.DONE: State.FINISHED, Ended.RAISED: State.FAILED, Ended.INVALID: State.REFUSED}


class PulledTask(msgspec.Struct, eq=False):
    """One task of a Work."""

    work: Work
    info: HandlerInfo
    at: int
    """Its position in the Work."""
    task_id: TaskId
    request: str = ""
    """The name of the request that has fetched it; "" while it waits."""
    sent_ns: int = 0
    """When it was fetched (CLOCK_BOOTTIME)."""
    until_ns: int = 0
    """When its time limit is over, by the same clock; 0: it has none."""
    sent_ms: int = 0
    """When it was fetched (epoch)."""

    @property
    def key(self) -> tuple[int, TaskId]:
        return self.work.fence, self.task_id

    @property
    def left_ms(self) -> int:
        """How much time the program has from now on; 0: without end."""
        return max(1, (self.until_ns - _now_ns()) // 1_000_000) if self.until_ns else 0


class PulledEnd(msgspec.Struct, frozen=True):
    """How a task ended, as the program says.

    The same values of ``ended`` answer a check, which asks whether a lost task took effect. So a late answer from
    the program that had the lost task also answers the check, unless it names its ``request``."""

    fence: int
    """With ``task``: names the attempt."""
    task: TaskId
    ended: str  # a key of ENDS
    result: bytes | None = None
    """What the task has returned, as JSON."""
    error: str = ""
    again_ms: int = 0
    """After a failure: how long the retry shall wait; 0: as the handler declares."""
    request: str = ""
    """The name of the request that has fetched the task; "" if the program does not say."""


NO_ERROR = "the program that pulled the task gave no reason"
RESOLVED = "the task was resolved before a program pulled its check"
ENDS = {
    "done": {Mode.RUN: Ended.DONE, Mode.CHECK: Ended.TRUE},
    "failed": {Mode.RUN: Ended.RAISED, Mode.CHECK: Ended.FALSE},
    "refused": {Mode.RUN: Ended.INVALID, Mode.CHECK: Ended.FALSE},
    "doubt": {Mode.RUN: Ended.CRASHED, Mode.CHECK: Ended.UNSURE},
}


@define(eq=False, slots=False)
class PulledTasks:
    """``hand_over`` writes a Work to the journal, and returns None if there is no room. ``tell`` reports."""

    _hand_over: Callable[[Work, HandlerInfo], Handed | None]
    _tell: Callable[[Handed | None, Report], None]
    _has_lease: Callable[[], bool]
    _on_event: Callable[[PoolEvent], None]

    _waiting: dict[str, deque[PulledTask]] = field(factory=dict, init=False)
    """The tasks that no program has fetched yet, by handler."""
    _handed: dict[int, Handed] = field(factory=dict, init=False)
    """By Work number, while a program has some of its tasks, or some still wait."""
    _out: dict[tuple[int, TaskId], PulledTask] = field(factory=dict, init=False)
    """The tasks that programs have now, by fence and id."""
    _wanted: Counter[str] = field(factory=Counter, init=False)
    """How many tasks of each handler the open requests want."""
    _room: Counter[str] = field(factory=Counter, init=False)
    """How many the node was last told that it may hold claims for."""
    _news: asyncio.Event = field(factory=asyncio.Event, init=False)
    """Set, and replaced by a new event, when the open requests should look again."""
    _overdue_timer: asyncio.TimerHandle | None = field(default=None, init=False)
    """Fires when it is time to look for tasks that have passed their time limit."""
    _stopping = False
    """Whether ``stop`` was called. No more tasks are given out."""

    @property
    def waiting(self) -> int:
        return sum(map(len, self._waiting.values()))

    def fetched_handlers(self) -> set[str]:
        """Returns the handlers of the tasks that programs have now."""
        return {task.work.handler for task in self._out.values()}

    def put(self, work: Work, info: HandlerInfo) -> None:
        tasks = self._waiting.setdefault(work.handler, deque())
        tasks.extend(PulledTask(work, info, at, task_id) for at, task_id in enumerate(work.ids))
        self._release_unwanted(work.handler)
        self.wake()

    def wake(self) -> None:
        """Lets requests look again."""
        self._news.set()
        self._news = asyncio.Event()

    # --- what programs ask -------------------------------------------------------------------------------------

    async def fetch(
        self,
        handlers: Sequence[str],
        tasks_max: int,
        wait_s: float,
        request: str,
        is_gone: Callable[[], bool],
        is_coming: Callable[[], bool],
    ) -> list[PulledTask]:
        """Returns tasks of these handlers, and waits for the first one up to ``wait_s``.

        ``is_gone``: whether the program has closed its connection, so that it would not get them.
        ``is_coming``: whether the node has tasks for it that are not claimed yet.
        """
        began_s = time.monotonic()
        wanted = dict.fromkeys(handlers, tasks_max)
        self._wanted.update(wanted)
        try:
            while True:
                if found := [task for task in self._out.values() if task.request == request]:
                    return found
                if self._stopping or is_gone():
                    return []
                if found := self._take(handlers, tasks_max, request):
                    return found
                news = self._news
                waited_s = time.monotonic() - began_s
                self._tell_room(wanted)
                if waited_s < wait_s:
                    # Also wake up each second without news: the program may be gone.
                    await _wait(news, min(wait_s - waited_s, 1.0))
                elif waited_s < CLAIM_S and is_coming():
                    await _wait(news, CLAIM_POLL_S)
                else:
                    return []
        finally:
            self._wanted.subtract(wanted)
            self._tell_room(wanted)
            for handler in wanted:
                self._release_unwanted(handler)

    def answer(self, answers: Sequence[PulledEnd]) -> list[PulledEnd]:
        """Records how tasks ended. Returns the answers for tasks that no program has any more."""
        late = []
        ends = []
        for each in answers:
            task = self._out.get((each.fence, each.task))
            if task is None or each.request not in ("", task.request):
                late.append(each)
            else:
                ended = ENDS[each.ended][task.work.mode]
                results = (each.result,) if each.result is not None and ended is Ended.DONE else None
                # A failure without a text would have no cause, and be missing in the list of errors.
                has_failed = each.ended != "done" and task.work.mode is Mode.RUN
                error = each.error or (NO_ERROR if has_failed else "")
                part = Part(task.at, 1, ended, results, error, again_ms=each.again_ms)
                ends.append(self._take_back(task, part))
        self._report(ends)
        return late

    def extend(self, fence: int, task_id: TaskId, ms: int) -> bool:
        """Lets a task run for this long from now, if its time ends earlier. Returns False if no program has it."""
        task = self._out.get((fence, task_id))
        if task is not None and task.until_ns:
            task.until_ns = max(task.until_ns, _now_ns() + ms * 1_000_000)
        return task is not None

    def _take(self, handlers: Sequence[str], tasks_max: int, request: str) -> list[PulledTask]:
        found: list[PulledTask] = []
        if not self._has_lease():
            return found
        now_ns = _now_ns()
        now_ms = time.time_ns() // 1_000_000
        size = 0
        second_checks = []
        for task in self._next(handlers):
            if task.key in self._out:
                second_checks.append(task)
                continue
            size += len(task.work.bodies[task.at])
            if found and size > FETCH_BYTES_MAX:
                self._waiting[task.work.handler].appendleft(task)
                break
            if task.work.start_by_ms and now_ns > task.work.start_by_ms * 1_000_000:
                self._give_back(task, TOO_LATE)
                continue
            handed = self._handed.get(task.work.number) or self._hand_over(task.work, task.info)
            if handed is None:  # there is room again when the ledger has confirmed how earlier tasks ended
                self._waiting[task.work.handler].appendleft(task)
                break
            self._handed[task.work.number] = handed
            handed.record.states[task.at] = State.STARTED
            task.request = request
            task.sent_ns = now_ns
            task.sent_ms = now_ms
            task.until_ns = now_ns + task.work.ttr_ms * 1_000_000 if task.work.ttr_ms else 0
            self._out[task.key] = task
            found.append(task)
            if len(found) == tasks_max:
                break
        for task in reversed(second_checks):
            self._waiting[task.work.handler].appendleft(task)
        if found and self._overdue_timer is None:
            self._overdue_timer = asyncio.get_running_loop().call_later(POLL_S, self._time_out_overdue)
        return found

    def _next(self, handlers: Sequence[str]) -> Iterator[PulledTask]:
        for handler in handlers:
            tasks = self._waiting.get(handler)
            while tasks:
                yield tasks.popleft()

    # --- how tasks end -----------------------------------------------------------------------------------------

    def _take_back(self, task: PulledTask, part: Part) -> tuple[PulledTask, Part]:
        """Marks the end of a task that a program had fetched. ``_report`` must follow."""
        del self._out[task.key]
        if task.work.mode is Mode.CHECK:
            self.wake()  # a second check of the task may be waiting
        elif part.ended in _STATES:
            self._handed[task.work.number].record.states[task.at] = _STATES[part.ended]
        return task, part

    def _report(self, ends: list[tuple[PulledTask, Part]]) -> None:
        """Reports the tasks of each Work together, because a program answers for many at once."""
        now_ns = _now_ns()
        now_ms = time.time_ns() // 1_000_000
        # Before the reports, or the node would claim other tasks in the place of these.
        self._tell_room({task.work.handler for task, _ in ends})
        ends.sort(key=lambda end: (end[0].work.number, end[0].at))
        for number, some in groupby(ends, key=lambda end: end[0].work.number):
            tasks, parts = zip(*some, strict=True)
            handed = self._handed[number]
            if handed.untold == len(tasks):
                del self._handed[number]
            busy_us = sum(now_ns - task.sent_ns for task in tasks) // 1000
            began_ms = min(task.sent_ms for task in tasks)
            self._tell(handed, Report(number, tuple(_united(parts)), began_ms, now_ms, busy_us, 0))

    def _give_back(self, first: PulledTask, why: str) -> None:
        """Reports ``first`` as not started, together with all other waiting tasks of its Work. The caller has
        removed ``first`` from the waiting tasks already."""
        work = first.work
        waiting = self._waiting[first.work.handler]
        others = [task for task in waiting if task.work is work]
        for task in others:
            waiting.remove(task)
        handed = self._handed.get(work.number)
        parts = tuple(_united(Part(task.at, 1, Ended.NOT_STARTED, None, why) for task in (first, *others)))
        if handed is not None and handed.untold == 1 + len(others):
            del self._handed[work.number]
        self._tell(handed, Report(work.number, parts, 0, time.time_ns() // 1_000_000, 0, 0))

    def _time_out_overdue(self) -> None:
        """Looks for tasks whose time limit is over."""
        self._overdue_timer = None
        now_ns = _now_ns()
        for task in [task for task in self._out.values() if task.until_ns and task.until_ns <= now_ns]:
            self._lose(
                task, f"the program that fetched it did not answer within {ttr_text(task.work.ttr_ms)}"
            )
        if self._out:
            self._overdue_timer = asyncio.get_running_loop().call_later(POLL_S, self._time_out_overdue)

    def _lose(self, task: PulledTask, why: str, culprit: Culprit = Culprit.ITSELF) -> None:
        ended = Ended.UNSURE if task.work.mode is Mode.CHECK else Ended.TIMED_OUT
        # In whole seconds, so that the tasks of one request share a settlement.
        left_ms = 1000 * math.ceil(max(0, task.until_ns - _now_ns()) / 1e9)
        part = Part(task.at, 1, ended, None, why, again_ms=left_ms, culprit=culprit)
        self._report([self._take_back(task, part)])

    def stop_task(self, task_id: TaskId) -> None:
        """The task was cancelled. A program that has it is not told before it answers."""
        self.withhold(task_id)
        for task in [task for task in self._out.values() if task.task_id == task_id]:
            self._lose(task, "it was cancelled while a program had it")

    def withhold(self, task_id: TaskId) -> None:
        waiting = [task for tasks in self._waiting.values() for task in tasks if task.task_id == task_id]
        # One for each Work, because the rest goes back with it. A check may have the same task twice.
        for task in {task.work.number: task for task in reversed(waiting)}.values():
            self._waiting[task.work.handler].remove(task)
            self._give_back(task, WITHHELD)

    def withdraw_checks(self, resolved: Container[tuple[int, TaskId]]) -> None:
        """Gives back the waiting checks about these attempts (fence and id), which are not in doubt any more.

        The rest of each Work goes back with them, and the node asks again about the tasks that are still in doubt.
        """
        waiting = (task for tasks in self._waiting.values() for task in reversed(tasks))
        checks = (task for task in waiting if task.work.mode is Mode.CHECK)
        firsts = {task.work.number: task for task in checks if task.key in resolved}
        for task in firsts.values():
            self._waiting[task.work.handler].remove(task)
            self._give_back(task, RESOLVED)

    def return_waiting(self, why: str) -> None:
        for task in self._next(tuple(self._waiting)):
            self._give_back(task, why)

    def lose_all(self, why: str) -> None:
        """Puts all tasks that programs have in doubt, because this node's claims are no longer valid."""
        for task in list(self._out.values()):
            self._lose(task, why, Culprit.NODE)

    def lose_closed(self, is_open: Callable[[int, TaskId], bool]) -> None:
        """Gives up the tasks whose claims the ledger has closed while this node was absent."""
        for task in list(self._out.values()):
            if task.work.mode is Mode.RUN and not is_open(*task.key):
                self._lose(task, "the node that gave it out was out of reach", Culprit.NODE)

    async def stop(self, grace_s: float, why: str) -> None:
        """Gives out no more tasks, and waits for answers up to ``grace_s``."""
        self._stopping = True
        self.wake()
        deadline_s = time.monotonic() + grace_s
        while self._out and time.monotonic() < deadline_s:
            await asyncio.sleep(0.01)
        self.lose_all(why)
        if self._overdue_timer is not None:
            self._overdue_timer.cancel()

    # --- how many are claimed for them ---------------------------------------------------------------------------

    def running(self) -> Counter[str]:
        """Returns how many claimed tasks of each handler programs have now. A check has no claim."""
        return Counter(task.work.handler for task in self._out.values() if task.work.mode is Mode.RUN)

    def _tell_room(self, handlers: Iterable[str]) -> None:
        """Lets the node hold claims for the tasks that programs have, and for those that open requests want."""
        running = self.running()
        for handler in handlers:
            if (room := running[handler] + self._wanted[handler]) != self._room[handler]:
                self._room[handler] = room
                self._on_event(RoomChanged(room, pulled_lane(handler)))

    def _release_unwanted(self, handler: str) -> None:
        """Gives the claimed tasks back if no request is open. Checks stay, because they hold no claim."""
        waiting = self._waiting.get(handler, ())
        firsts = {task.work.number: task for task in reversed(waiting) if task.work.mode is Mode.RUN}
        for _, task in sorted(firsts.items()) if not self._wanted[handler] else ():
            self._waiting[handler].remove(task)
            self._give_back(task, "no program asks for it")


def _united(parts: Iterable[Part]) -> Iterator[Part]:
    """Makes one part of neighbours that ended alike, if they have no results."""

    def kind(numbered: tuple[int, Part]) -> object:
        number, part = numbered
        return part.at - number, part.ended, part.error, part.again_ms, part.results and number

    for _, some in groupby(enumerate(parts), key=kind):
        alike = [part for _, part in some]
        yield msgspec.structs.replace(alike[0], count=len(alike))


async def _wait(news: asyncio.Event, seconds: float) -> None:
    try:
        async with asyncio.timeout(seconds):
            await news.wait()
    except TimeoutError:
        pass


def _now_ns() -> int:
    return time.clock_gettime_ns(BOOT_CLOCK)
