"""How the tasks of a handler are classed, learned from how long they run and compute (no I/O).

**Short or long.** A pool of workers has a *slot* for each task that it can hold. It keeps a tenth of them, its
*last slots*, for short tasks, so that these need not wait for long ones. node/coordinator/scheduling/lane.py says
which pools keep none. A handler is long if its last tasks took more than LONG_US on average, and short if they took
less than SHORT_US. A handler that was declared ``length="long"`` is long, whatever is measured. Any other is
UNKNOWN until some node has measured SURE_TASKS of its tasks. An UNKNOWN handler counts as long. But it may be
short, so there is one exception: while the pool has no task of that handler, one such task may take a last slot, if
that leaves at least one slot without a long task.

**I/O or CPU.** A handler on threads is a CPU handler if its tasks need more than CPU_US of processor time on
average (unless it was declared ``kind="io"``). If the node has processes for such handlers, its tasks then run
there, because only one thread of a process at a time can run Python code. The share of its run time that a task
computes would be a bad measure: while many tasks compute in a process, each of them mostly waits for the others.

Between the thresholds a handler stays what it was, so that it does not change back and forth (hysteresis). But an
UNKNOWN one becomes short there. Names that end in ``_US`` or ``_us`` are microseconds.

Every node measures the tasks on which its own or remote workers report to it. The classes that count are in the
*ledger* (the cluster's replicated record of tasks). If a node's measurements give another class, it proposes that
class (``PutClass``), and all nodes then use it.
"""

from __future__ import annotations

from collections.abc import Mapping

from oncekeeper.raft.ledger.commands import PutClass
from oncekeeper.raft.ledger.records import HandlerClass
from oncekeeper.worker.messages import HandlerInfo, HandlerTimes

LONG_US = 100_000
SHORT_US = 50_000
CPU_US = 20_000
IO_US = 10_000  # a CPU handler becomes an I/O handler again below this processor time
AVERAGED_TASKS = 100
"""The average is over about this many of the last tasks. One task of 10 s among a hundred makes a handler long."""
SURE_TASKS = 5
"""A node's measurements of a handler count only from this many tasks on."""
AGAIN_MS = 10_000
"""After a node has proposed a handler's length (short or long), it waits so long before it proposes another. The
kind (I/O or CPU) has its own such wait. Nodes may measure different times, and would otherwise overrule each other
all the time."""

SHORT = "short"
LONG = "long"
UNKNOWN = ""
IO = "io"
CPU = "cpu"


class Average:
    """The average run time or processor time of a handler's last tasks, by the workers' reports to this node."""

    __slots__ = ("changed_ms", "tasks", "us")

    def __init__(self) -> None:
        self.us = 0.0
        """The average, in microseconds; 0 until a task was measured."""
        self.tasks = 0
        """How many tasks were ever measured."""
        self.changed_ms = -AGAIN_MS
        """When this node last proposed to change what this average decides: the handler's length if it is the run
        time, and its kind if it is the processor time (monotonic clock). -AGAIN_MS: never, so it may do so at
        once."""

    def add(self, count: int, total_us: int) -> None:
        self.tasks += count
        if self.tasks <= AVERAGED_TASKS:
            share = count / self.tasks
        else:
            share = 1 - (1 - 1 / AVERAGED_TASKS) ** count
        self.us += share * (total_us / count - self.us)


class TaskTimes:
    """How long the tasks of one handler run and compute, and how much memory one needs at most."""

    __slots__ = ("computed", "memory_bytes", "run")

    def __init__(self) -> None:
        self.run = Average()
        """From a task's start to its end."""
        self.computed = Average()
        """The processor time of a task. Tasks on threads are only sampled."""
        self.memory_bytes = -1
        """The most by which one task has made its worker's process grow; -1: not measured. Tasks that run side
        by side count with equal shares of the growth, and only if all are of this handler (worker/room.py). It is
        only shown to people."""

    def length(self, before: str) -> str:
        """Returns SHORT, LONG or UNKNOWN, by the measured times. ``before``: the present class, which stays if the
        times decide nothing."""
        if self.run.tasks < SURE_TASKS:
            return before
        if self.run.us > LONG_US:
            return LONG
        return SHORT if self.run.us < SHORT_US or before == UNKNOWN else before

    def kind(self, before: str) -> str:
        """Like ``length``, but returns IO or CPU."""
        if self.computed.tasks < SURE_TASKS:
            return before
        if self.computed.us > CPU_US:
            return CPU
        return IO if self.computed.us < IO_US else before


class LearnedClasses:
    def __init__(self) -> None:
        self.handlers: Mapping[str, HandlerInfo] = {}
        """What the application declares, by the handler's name."""
        self.known: Mapping[str, HandlerClass] = {}
        """By the handler's name: its class (length and kind) in the ledger. A handler has no entry until a node
        has proposed its class."""
        self._times: dict[str, TaskTimes] = {}
        """What this node has measured of each handler."""

    def ran(self, handler: str, count: int, busy_us: int) -> None:
        self.times(handler).run.add(count, busy_us)

    def computed(self, handler: str, count: int, computed_us: int) -> None:
        self.times(handler).computed.add(count, computed_us)

    def grew(self, handler: str, memory_bytes: int) -> None:
        """A task of the handler needed this much memory."""
        times = self.times(handler)
        times.memory_bytes = max(times.memory_bytes, memory_bytes)

    def times(self, handler: str) -> TaskTimes:
        times = self._times.get(handler)
        if times is None:
            times = self._times[handler] = TaskTimes()
        return times

    def length(self, handler: str) -> str:
        """Returns SHORT, LONG or UNKNOWN. A handler that is declared long is LONG. For any other, the class in the
        ledger counts, or this node's own measurements if the ledger has none yet."""
        info = self.handlers.get(handler)
        if info is None:
            # No worker knows it, so its tasks are claimed only to be recorded as failed for good. They never start,
            # so they may use the last slots.
            return SHORT
        if info.length == LONG:
            return LONG
        known = self.known.get(handler)
        return known.length if known is not None else self.times(handler).length(UNKNOWN)

    def computes(self, handler: str) -> bool:
        """Whether measurements decide the handler's kind (``is_learned``), and the ledger has it as a CPU
        handler."""
        info = self.handlers.get(handler)
        known = self.known.get(handler)
        return info is not None and is_learned(info) and known is not None and known.kind == CPU

    def explained(self, handler: str) -> HandlerTimes:
        """Returns the handler's class, what was measured here, and why it has this class."""
        run = self.times(handler).run
        computed = self.times(handler).computed
        memory_bytes = self.times(handler).memory_bytes
        info = self.handlers.get(handler)
        return HandlerTimes(
            self.length(handler),
            self._why_length(handler),
            run.tasks,
            round(run.us / 1000, 1),
            CPU if self.computes(handler) else info.kind if info is not None else "",
            self._why_kind(handler),
            round(computed.us / 1000, 1) if computed.tasks else None,
            memory_bytes if memory_bytes >= 0 else None,
        )

    def _why_length(self, handler: str) -> str:
        length = self.length(handler)
        run = self.times(handler).run
        info = self.handlers.get(handler)
        if info is not None and info.length == LONG:
            return "the application declares it"
        if length == UNKNOWN:
            return f"only {run.tasks} of {SURE_TASKS} tasks were measured"
        if length == SHORT and run.us > LONG_US:
            return "earlier tasks were short, and it becomes long if more tasks run as long as the last ones"
        if run.tasks < SURE_TASKS:
            return "another node has measured it"
        runs = f"its tasks run for {run.us / 1000:.1f} ms on average"
        if length == LONG:
            return f"{runs}, and it is short again below {SHORT_US // 1000} ms"
        return f"{runs}, and it is long above {LONG_US // 1000} ms"

    def _why_kind(self, handler: str) -> str:
        info = self.handlers.get(handler)
        computed = self.times(handler).computed
        if info is None or not is_learned(info):
            return "the application declares it"
        if computed.tasks < SURE_TASKS:
            if self.computes(handler):
                return "another node has measured it"
            return f"only {computed.tasks} of {SURE_TASKS} tasks were measured"
        computes = f"they compute for {computed.us / 1000:.1f} ms"
        if self.computes(handler):
            return f"{computes}, and it is I/O again below {IO_US // 1000} ms"
        return f"{computes}, and it is CPU above {CPU_US // 1000} ms"

    def corrections(self, now_ms: int) -> list[PutClass]:
        """Returns the classes to propose, for handlers whose class in the ledger differs from this node's
        finding. A handler with ``kind="pulled"`` needs no class: programs outside of the cluster fetch and run its
        tasks, so they take no slot of a pool. Nothing is proposed while the length is UNKNOWN. A handler that is
        declared as neither I/O nor pulled (``info.kind`` is "cpu" or "isolated") gets the kind CPU."""
        found = []
        for handler, times in self._times.items():
            info = self.handlers.get(handler)
            if info is None or info.kind == "pulled":
                continue
            kind = IO if info.kind == IO else CPU
            length = LONG if info.length == LONG else UNKNOWN
            before = self.known.get(handler) or HandlerClass(kind, length)
            # The wait of AGAIN_MS also holds for a class that the code declares, because during a deploy other
            # nodes may run code that declares another one.
            if now_ms - times.computed.changed_ms < AGAIN_MS:
                kind = before.kind
            elif is_learned(info):
                kind = times.kind(before.kind)
            if now_ms - times.run.changed_ms < AGAIN_MS:
                length = before.length
            elif length != LONG:
                length = times.length(before.length)
            if length == UNKNOWN or (kind, length) == (before.kind, before.length):
                continue
            if kind != before.kind:
                times.computed.changed_ms = now_ms
            if length != before.length:
                times.run.changed_ms = now_ms
            found.append(PutClass(handler, kind, length))
        return found


def is_learned(info: HandlerInfo) -> bool:
    """Whether measurements decide if the handler is an I/O or a CPU handler. They do unless it was declared with a
    ``kind`` or ``isolate``, or is a coroutine. Coroutines share one thread, so how long each of them computes is
    not known. ``info.kind`` is IO both by default and with ``kind="io"``; ``info.stays`` is set in the second
    case."""
    return info.kind == IO and not info.is_async and not info.stays
