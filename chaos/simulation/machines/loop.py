"""Virtual time, and an event loop for each simulated process.

One ``Scheduler`` has all future events, sorted by virtual time. Events with the same time keep the order in which
they were added. Nothing else decides what happens next, so a seed always gives exactly the same run. The time jumps
from one event to the next.

A ``ProcessLoop`` is the asyncio event loop of one process. It uses the clock of its machine, which may drift:

- Its callbacks run in the order that asyncio promises. The seed decides how long each turn of the loop has to wait,
  and so in which order the processes run.
- A *dead* loop never runs anything again. Its tasks stop where they are, and none of their ``finally`` blocks has
  an effect. They are kept until the end of the simulation, so that Python does not collect them earlier.
- A *held* loop (SIGSTOP) runs nothing until it is released. Events in the meantime wait, in their order.
- Time may pass *within* a step: in a sync, or when the process has used up its share of a core (``Speed``). The
  step stays on Python's stack while the scheduler runs all other processes, and it may be killed meanwhile. If a
  second process begins to wait, too, the first one goes on only after the second.

The hash of tasks and futures is their number, and not their address. So a loop over a set of them has the same
order in every run.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import random
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import msgspec

# How long a loop waits before it runs a callback that is ready: the minimum, and a random addition.
TURN_S_MIN = 10e-6
TURN_S_SPAN = 60e-6

TIMER_LATE_S = 400e-6
APART = 0.2
"""How often a loop lets other events run first, before the callbacks that have just become ready."""
CALLBACK_S = 200e-6
"""The mean processor time of a callback. It counts only while the process has a fraction of a core."""
PERIOD_S = 0.1
"""Such a process gets its share anew in each period, as in a container."""
MASK = (1 << 61) - 1


class Killed(BaseException):
    """The running process was killed. This is not an Exception, because the tested code must not handle it like an
    error."""


@dataclass
class Speed:
    """How slow a machine is, and until when."""

    sync_s: Callable[[], float] = float
    slow_until: float = 0.0
    core_share: float = 1.0
    starved_until: float = 0.0

    def next_sync_s(self, now: float) -> float:
        return min(self.sync_s(), self.slow_until - now) if now < self.slow_until else 0.0


Event = tuple[float, float, int, "Actor", Callable[..., None], tuple[Any, ...]]


class Actor:
    """A process, which can die or be held."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.dead = False
        self.held_since = self.held_until = 0.0
        self.missed: list[Event] | None = None
        """While it waits in the middle of a step: the events that have come for it."""

    def hold(self, now: float, until: float) -> None:
        if self.held_until <= now:
            self.held_since = now
        self.held_until = max(self.held_until, until)


class Scheduler:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.steps = 0
        self.trace = seed & MASK
        """A digest of all events, with their times and processes."""
        self._heap: list[Event] = []
        self._sequence = 0
        self._is_cleared = False
        self._error: BaseException | None = None

    def at(self, when: float, actor: Actor, act: Callable[..., None], *args: Any) -> None:
        self._sequence += 1
        heapq.heappush(self._heap, (when, when, self._sequence, actor, act, args))

    def after(self, delay_s: float, actor: Actor, act: Callable[..., None], *args: Any) -> None:
        self._sequence += 1
        when = self.now + delay_s
        heapq.heappush(self._heap, (when, when, self._sequence, actor, act, args))

    def run(self, until: float) -> None:
        """Runs all events before ``until``, or until an event deletes all others."""
        self._is_cleared = False
        contextvars.copy_context().run(self._run, until)  # simulated workers leave their current task set
        if self._error is not None:
            raise self._error

    def wait(self, actor: Actor, seconds: float) -> None:
        """Lets time pass in the middle of this actor's step, and runs the events of all others."""
        actor.hold(self.now, self.now + seconds)
        missed = actor.missed = []
        try:
            while self.now < (until := actor.held_until) and not (self._is_cleared or actor.dead):
                self._run(until)
                if not self._is_cleared:
                    self.now = max(self.now, until)
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001  # the waiting code must not catch it
            self._error = error
            self.clear()
        actor.missed = None
        for event in missed:
            heapq.heappush(self._heap, (self.now, *event[1:]))

    def _run(self, until: float) -> None:
        heap = self._heap
        pop = heapq.heappop
        push = heapq.heappush
        while heap and heap[0][0] < until and not self._is_cleared:
            when, asked, sequence, actor, act, args = pop(heap)
            if actor.dead:
                continue
            if actor.missed is not None:
                actor.missed.append((when, asked, sequence, actor, act, args))
                continue
            if actor.held_until > when:
                push(heap, (actor.held_until, asked, sequence, actor, act, args))
                continue
            self.now = when
            self.steps += 1
            self.trace = (self.trace * 1000003 ^ hash((when, actor.number))) & MASK
            act(*args)

    def clear(self) -> None:
        self._heap.clear()
        self._is_cleared = True  # the present event may still schedule others


class SimulatedTimer(msgspec.Struct, eq=False):
    """Replaces asyncio.TimerHandle, with the methods that are used."""

    _when: float
    _callback: Callable[..., Any] | None
    _args: tuple[Any, ...]
    _context: contextvars.Context | None

    def when(self) -> float:
        return self._when

    def cancel(self) -> None:
        self._callback = None
        self._args = ()

    def cancelled(self) -> bool:
        return self._callback is None


def complete(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)


class NumberedFuture(asyncio.Future):  # type: ignore[type-arg]
    __slots__ = ("number",)
    number: int

    def __hash__(self) -> int:
        return self.number


class NumberedTask(asyncio.Task):  # type: ignore[type-arg]
    def __init__(self, number: int, coroutine: Coroutine[Any, Any, Any], loop: Any, **options: Any) -> None:
        self.number = number
        super().__init__(coroutine, loop=loop, **options)
        self._log_destroy_pending = False

    def __hash__(self) -> int:
        return self.number


class SimulatedClock:
    """The clocks of a machine: a monotonic one, which drifts, and a wall clock, which may also jump."""

    def __init__(self, scheduler: Scheduler, rate: float, epoch_ms: int, booted_s: float = 1000.0) -> None:
        self._scheduler = scheduler
        self.rate = rate
        self._base = booted_s
        self._epoch_ms = epoch_ms + int((1000.0 - booted_s) * 1000)
        self._jump_ms = 0
        self._peak_ms = 0

    def time(self) -> float:
        return self._base + self._scheduler.now * self.rate

    def true_time(self, local: float) -> float:
        return (local - self._base) / self.rate

    # oncekeeper.node.ports.Clock

    def lease_ms(self) -> int:
        return int(self.time() * 1000)

    def monotonic_ms(self) -> float:
        return self.time() * 1000

    def wall_ms(self) -> int:
        return self._epoch_ms + int(self.time() * 1000) + self._jump_ms

    @property
    def wall_jump_ms(self) -> int:
        return self._jump_ms

    @wall_jump_ms.setter
    def wall_jump_ms(self, jump_ms: int) -> None:
        self._peak_ms = max(self._peak_ms, self.wall_ms())
        self._jump_ms = jump_ms

    def wall_peak_ms(self) -> int:
        """Returns the latest time that the wall clock has ever shown."""
        return max(self._peak_ms, self.wall_ms())


class Current:
    """The process that is running now. The clocks need it, also in threads."""

    loop: Any = None
    running: Any = None
    """The loop that is registered with asyncio as the running loop. We register a loop only when it changes,
    because doing so in every turn would be slow."""

    def end(self) -> None:
        events._set_running_loop(None)
        self.loop = self.running = None


current = Current()


_Loop: Any = asyncio.AbstractEventLoop  # we implement only the methods that a node uses


class ProcessLoop(_Loop, Actor):  # type: ignore[misc]
    """The event loop of one simulated process (see the top of this file). ``on_error`` gets the errors of
    callbacks, which asyncio would only log."""

    def __init__(
        self,
        scheduler: Scheduler,
        clock: SimulatedClock,
        number: int,
        name: str,
        on_error: Callable[[ProcessLoop, BaseException], None],
    ) -> None:
        Actor.__init__(self, number)
        self.scheduler = scheduler
        self.clock = clock
        self.time = clock.time
        self.name = name
        self.kill_after = 0
        """If above 0: after how many more callbacks the process dies."""
        self.on_killed: Callable[[], None] = lambda: None
        self.machine: Any = None
        self.process: Any = None
        self.speed = Speed()
        self._used_s = 0.0  # of its share of a core
        self._is_stepping = False
        self._disk_free_at = 0.0
        self._on_error = on_error
        self._ready: deque[SimulatedTimer] = deque()
        self._turning = False
        self._numbers = 0
        self._tasks: list[NumberedTask] = []

    # --- what asyncio and the product call ----------------------------------------------------------------------

    get_debug = bool  # False, without a call of Python for each future

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> Any:
        handle = SimulatedTimer(0.0, callback, args, context)
        self._ready.append(handle)
        if not self._turning:
            self._turning = True
            scheduler = self.scheduler
            scheduler.after(TURN_S_MIN + TURN_S_SPAN * scheduler.random.random(), self, self._turn)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        return self.call_at(self.clock.time() + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Callable[..., Any], *args: Any, context: Any = None) -> Any:
        handle = SimulatedTimer(when, callback, args, context)
        scheduler = self.scheduler
        true = max(scheduler.now, self.clock.true_time(when)) + TIMER_LATE_S * scheduler.random.random()
        scheduler.at(true, self, self._due, handle)
        return handle

    def create_future(self) -> Any:
        self._numbers += 1
        future = NumberedFuture(loop=self)
        future.number = self._numbers
        return future

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None) -> Any:
        self._numbers += 1
        task = NumberedTask(self._numbers, coro, self, name=name, context=context)
        self._tasks.append(task)
        if len(self._tasks) > 256:
            self._tasks = [each for each in self._tasks if not each.done()]
        return task

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        """Runs the work of a thread at one moment, some time later. The event loop gets the result after another
        delay. Nearly all threads of a node sync, so on a slow disk the work comes a sync later."""
        future = self.create_future()
        scheduler = self.scheduler
        at = scheduler.now + 0.0005 + 0.004 * scheduler.random.random() ** 4
        sync_s = self.speed.next_sync_s(scheduler.now)
        at += sync_s
        if executor is None and (sync_s or self._disk_free_at > scheduler.now):
            at = self._disk_free_at = max(at, self._disk_free_at)  # one thread writes the task log, in order
        scheduler.at(at, self, self._work, future, func, args)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is not None and not self.dead:
            self._on_error(self, error)

    # --- running ------------------------------------------------------------------------------------------------

    def enter(self, callback: Callable[..., Any], *args: Any) -> None:
        """Runs a callback for an event from outside, such as a message, and then everything else that is ready."""
        self._ready.append(SimulatedTimer(0.0, callback, args, None))
        if self.missed is None:
            self._run_ready()

    def start_after(self, delay_s: float, work: Callable[..., Coroutine[Any, Any, None]], *args: Any) -> None:
        self.scheduler.after(delay_s, self, self.enter, lambda: self.create_task(work(*args)))

    def wait_for_disk(self) -> None:
        """Lets the time of a sync pass, if the loop itself syncs. A thread has waited before its work began."""
        if self._is_stepping and (seconds := self.speed.next_sync_s(self.scheduler.now)):
            self._wait(seconds)

    def _use_processor(self) -> None:
        speed = self.speed
        self._used_s += self.scheduler.random.expovariate(1 / CALLBACK_S)
        if self._used_s > speed.core_share * PERIOD_S:
            seconds = self._used_s / speed.core_share
            self._used_s = 0.0
            self._wait(min(seconds, speed.starved_until - self.scheduler.now))

    def _wait(self, seconds: float) -> None:
        task = asyncio.current_task(self)
        if task is not None:
            asyncio._leave_task(self, task)
        contextvars.Context().run(self.scheduler.wait, self, seconds)
        events._set_running_loop(self)
        current.loop = current.running = self
        if task is not None:
            asyncio._enter_task(self, task)
        if self.dead:
            raise Killed

    def _turn(self) -> None:
        self._turning = False
        self._run_ready()

    def _due(self, handle: SimulatedTimer) -> None:
        if handle._callback is not None:
            self._ready.append(handle)
            self._run_ready()

    def _run_ready(self) -> None:
        """Runs the callbacks that are ready, and usually also the callbacks that they make ready.

        Sometimes the new callbacks wait for the next turn instead, so that events from outside can come in
        between."""
        ready = self._ready
        # What becomes ready in here schedules no turn.
        waits = self._turning
        self._turning = True
        scheduler = self.scheduler
        if current.running is not self:
            events._set_running_loop(self)
            current.running = self
        current.loop = self
        self._is_stepping = True
        try:
            while ready:
                for _ in range(len(ready)):
                    if scheduler.now < self.speed.starved_until:
                        self._use_processor()
                    handle = ready.popleft()
                    callback = handle._callback
                    if callback is None:
                        continue
                    if self.kill_after:
                        self.kill_after -= 1
                        if not self.kill_after:
                            raise Killed
                    context = handle._context
                    try:
                        if context is None:
                            callback(*handle._args)
                        else:
                            context.run(callback, *handle._args)
                    except Exception as error:  # noqa: BLE001  # asyncio logs it; here it is a finding
                        self._on_error(self, error)
                    if self.dead:
                        raise Killed
                if scheduler.random.random() < APART:
                    break
        except Killed:
            if not self.dead:
                self.on_killed()
            self.dead = True
            ready.clear()
        self._is_stepping = False
        if ready and not waits:
            scheduler.after(TURN_S_MIN + TURN_S_SPAN * scheduler.random.random(), self, self._turn)
        elif not ready:
            self._turning = waits

    def _work(self, future: Any, func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        current.loop = self
        try:
            result = func(*args)
            error = None
        except Exception as raised:  # noqa: BLE001  # the future passes it to the caller
            result = None
            error = raised
        except Killed:
            if not self.dead:
                self.on_killed()
            self.dead = True
            return
        self.scheduler.after(
            0.0001 + 0.001 * self.scheduler.random.random(), self, complete, future, result, error
        )

    def close_all(self) -> None:
        """Called at the end of the simulation. Closes unfinished tasks, without warnings."""
        self.dead = True
        self._ready.clear()
        for task in self._tasks:
            coroutine: Any = task.get_coro()
            # A coroutine may wait again while it is closed. Python would end it later, perhaps in another run.
            while not task.done() and getattr(coroutine, "cr_frame", None) is not None:
                try:
                    coroutine.close()
                except Exception, Killed, RuntimeError:  # noqa: BLE001  # the run is over
                    continue
        self._tasks.clear()
