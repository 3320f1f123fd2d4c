"""How many synchronous tasks an I/O worker runs at once (no I/O).

By Little's law, the number of tasks that run at a time is their rate times their duration. If N running tasks use
the share u of the interpreter, then N * 0.9 / u tasks of the same kind use nine tenths of it. More would only make
each other slower. So tasks that mostly wait get many threads, and tasks that compute get few.

Source: Little, "A Proof for the Queuing Formula L = λW", Operations Research 9 (3), 1961.
"""

from __future__ import annotations

from collections import deque

ROOM_MIN = 16
BUSY_SHARE = 0.9  # of the interpreter
USED_SHARE = 0.75  # of the room: with fewer running tasks, nothing is learned
MEMORY_SHARE = 0.5  # of memory_bytes_max that running tasks may need together
SHARES = 3
"""The largest of so many measurements counts. A single one may miss that threads wait for the interpreter."""
QUIET_SAMPLES = 200  # after so many measurements in a row with few tasks, the room is halved


class Room:
    def __init__(self, threads_max: int, memory_bytes_max: int, least: int = ROOM_MIN) -> None:
        self._least = min(least, threads_max)
        """The room shrinks below this only if the throttle demands that."""
        self.tasks = self._least
        """The room: how many tasks may run at once now."""
        self.most = threads_max
        """The throttle's limit (worker/throttle.py)."""
        self.allowed = threads_max
        """This process's share of ``App(threads=...)``, as the node has told it last."""
        self._memory_bytes = int(MEMORY_SHARE * memory_bytes_max)
        """How much memory the running tasks may need together; 0: any amount."""
        self._quiet = 0
        """How many measurements in a row found less than a quarter of the room in use."""
        self._shares = deque[float](maxlen=SHARES)
        """The last few measurements of how much of the interpreter's time was used."""

    @property
    def is_least(self) -> bool:
        return self.tasks <= self._least

    def limit_to(self, most: int) -> None:
        self.most = most
        self.tasks = min(most, max(self._least, self.tasks))

    def measured(self, running: int, share: float, grown_bytes: int) -> None:
        """``share``: of the interpreter's time that was used. ``grown_bytes``: what the process needs more than
        when it was idle."""
        self._shares.append(share)
        if running < USED_SHARE * self.tasks:
            self._quiet = self._quiet + 1 if running < self.tasks / 4 else 0
            if self._quiet >= QUIET_SAMPLES:
                self._quiet = 0
                self.tasks = min(self.most, max(self._least, self.tasks // 2))
            return
        self._quiet = 0
        fits = running * BUSY_SHARE / max(*self._shares, 0.001)
        if self._memory_bytes and grown_bytes > 0:
            fits = min(fits, running * self._memory_bytes / grown_bytes)
        # Double it at most, because the new tasks may be of another kind.
        self.tasks = min(self.most, max(self._least, min(2 * self.tasks, int(fits))))


class SharedMemory:
    """Estimates the memory that a task needs, in a process that runs several tasks at a time.

    How much each of them needs is known only while all are of the same handler. Then it is what the process has
    grown since it was idle, divided by the number of tasks."""

    def __init__(self, idle_bytes: int) -> None:
        self._idle_bytes = idle_bytes
        self._only: str | None = None  # "": tasks of several handlers have run since then; None: no task has
        self.needed: dict[str, int] = {}
        """By handler: the most that one of its tasks needed. The reader takes out what it has reported."""

    def begins(self, handler: str) -> None:
        """Tasks of the handler begin to run. "" stands for others that need memory, such as checks."""
        self._only = handler if self._only in (None, handler) else ""

    def measured(self, running: int, bytes_now: int) -> int:
        """Returns by how much the process has grown since it was idle. ``running``: how many tasks run now."""
        if not running:
            self._idle_bytes = bytes_now
            self._only = None
        grown = bytes_now - self._idle_bytes
        if running and self._only:
            self.needed[self._only] = max(self.needed.get(self._only, 0), grown // running)
        return grown
