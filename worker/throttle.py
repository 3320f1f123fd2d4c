"""Finds out how many tasks at once the services behind the handlers can bear (no I/O).

room.py knows what the worker's own process can bear. A database is invisible to it: tasks that wait for an
overloaded database look like tasks that sleep. So the throttle changes its limit, and sees what the tasks do.

- **It doubles the limit while that finishes more tasks.** By Little's law, twice as many tasks at once finish no
  more if each takes twice as long. Then it goes back, and tries again later. Durations are compared for each
  handler, so another mix of handlers does not look like overload.
- **It tries half the limit if tasks have become much slower**, and keeps that if no fewer tasks finish. It also
  tries that once after it has grown without evidence.
- **It halves the limit when tasks begin to fail.** If that ends the failures, it is the ceiling for five minutes,
  because each new try would fill the database again. Otherwise the throttle halves it again, pauses, and then grows
  in small steps. A handler that still fails at the lowest limit does not fail because of load: its failures count
  as usual, and the former limit is back at once.
- **It grows without evidence if slow tasks fill the pool.** They may run for hours, or wait for tasks that need a
  thread. It even passes the ceiling if none of them ends for a while, which doubles each time that failures return.

Source: Jacobson, "Congestion Avoidance and Control", SIGCOMM 1988.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from oncekeeper.worker.failure_watch import FailureWatch
from oncekeeper.worker.room import ROOM_MIN, USED_SHARE

LIMIT_MIN = 4
CROWD = 12  # failures among fewer running tasks are not taken for overload
SLOW_S = 0.5  # a task that runs longer is slow
AWAITED_S = 2.0  # the throttle does not wait for the ends of tasks that take longer
TRIAL_S = 0.1  # the shortest time for which a limit is tried
# How the limit grows after failures.
STEP = 1.25
STEP_S = 1.0
PAUSE_S = 5.0
PAUSE_S_MAX = 160.0
CEILING_S = 300.0
QUIET_S = 30.0  # after so long with a pool that is not full, the next burst begins as the first one did
SURE_TASKS = 64  # so many tasks at least give a sure measurement
MUCH_SLOWER = 3.0

# Bounds for x, if durations change with the x-th power of the limit. At 0 tasks do not slow each other down, and
# at 1 more of them finish no more.
HARMLESS = 0.2
USELESS = 0.8


class Times(msgspec.Struct):
    """Tasks of one handler that have succeeded."""

    tasks: int = 0
    busy_s: float = 0.0


class TriedLimit(msgspec.Struct, frozen=True):
    """A limit, and how long a task of each handler took under it."""

    limit: int
    took_s: Mapping[str, float]
    is_sure: bool
    """Whether enough tasks were measured, after those of the former limit had ended."""


class Throttle:
    """All times are seconds of one clock."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._start = min(ROOM_MIN, most)
        """The limit with which a burst of tasks begins."""
        self.limit = self._start
        """How many tasks may run at once now."""
        self._proven = self.limit  # the limit before the last growth
        self._changed_s = -math.inf  # when the limit last changed
        self._full_s = -math.inf  # when the pool was last full
        self._moved_s = -math.inf  # when a slow task last ended, or the pool had room
        self._times: dict[str, Times] = {}  # of tasks that began under the present limit
        self._was_full = False  # while these tasks ran
        # The first tasks to end after a change are the quick ones, and have run beside those of the former limit.
        # So they give only a rough measurement. It is enough for growing, until growth seems to do harm.
        self._is_settled = False
        self._is_careful = False
        """Set after a change had to be taken back. Then a rough measurement is not enough for growing."""
        self._before: TriedLimit | None = None  # with which the present limit is still to be compared
        self._quickest_s: dict[str, float] = {}
        """By handler: how long a task takes when nothing slows it down, as far as that was measured."""
        self._was_slower = False  # whether the last measurement found the tasks much slower than that
        self._is_guessed = False  # whether the limit has grown without evidence
        self._needs_all = False  # whether half the limit was tried in this burst, and finished fewer tasks
        self._patience_s = SLOW_S  # for how long slow tasks may fill the pool before it grows
        self._pause_s = 0.0  # how long the last pause was
        self._paused_until_s = -math.inf
        """No trial of another limit begins before this time."""
        self._failures = FailureWatch()
        self._failed_at = 0  # the limit at which tasks failed; 0: none is known
        self._uncut = 0  # the limit before the present series of cuts; 0: there is no such series
        self._ceiling = most
        """Trials do not go beyond this limit. It is below ``_most`` after tasks have failed under load."""
        self._ceiling_until_s = math.inf
        """When the ceiling goes back to ``_most``."""

    def ended(self, handler: str, began_s: float, done: int, failed: int, busy_s: float) -> None:
        """Tasks have ended, which took ``busy_s`` together. The first of them began at ``began_s``."""
        self._failures.ended(handler, began_s, done + failed, failed)
        if not done:
            return
        took_s = busy_s / (done + failed)
        if took_s > SLOW_S:
            self._moved_s = max(self._moved_s, began_s + took_s)
        if self._is_settled or began_s >= self._changed_s:
            times = self._times.get(handler) or self._times.setdefault(handler, Times())
            times.tasks += done
            times.busy_s += done * took_s

    def adapt(self, now_s: float, running: int, slow: int) -> None:
        """Adapts the limit. ``running``: the most tasks that ran at once since the last call. ``slow``: how many
        have been running for SLOW_S now."""
        if now_s - self._full_s > QUIET_S:
            self._forget_trouble()
            self._change(now_s, max(min(self._start, self._ceiling), min(self.limit, 2 * slow)))
            self._full_s = now_s
            self._is_guessed = False
            self._needs_all = False
        if now_s >= self._ceiling_until_s:
            self._ceiling = self._most
        is_full = running >= USED_SHARE * self.limit
        if is_full:
            self._full_s = now_s
            self._was_full = True
        else:
            self._moved_s = now_s
        if self._failures.is_unusual(now_s, slow):
            self._cut(now_s, running)
        elif is_full and self.limit < self._most and self._is_stalled(now_s, slow):
            self._needs_all |= self._before is not None and self._before.limit > self.limit
            self._grow(now_s, max(self.limit, slow))
            self._is_guessed = True
        elif now_s - self._changed_s >= (STEP_S if self._failed_at else TRIAL_S):
            self._judge(now_s)

    def _is_stalled(self, now_s: float, slow: int) -> bool:
        if self.limit >= self._ceiling and now_s - self._moved_s < max(PAUSE_S, self._pause_s):
            return False
        is_patient = self._patience_s > SLOW_S
        since_s = max(self._changed_s, self._moved_s) if is_patient else self._changed_s
        return 3 * slow >= self.limit and now_s - since_s >= self._patience_s

    def _judge(self, now_s: float) -> None:
        """Ends the trial of the present limit, if enough tasks have ended."""
        tasks = sum(times.tasks for times in self._times.values())
        before = self._before
        power = self._power(before) if before is not None else 0.0
        has_grown = before is None or self.limit > before.limit
        if self._is_settled and tasks >= max(SURE_TASKS, 2 * self.limit):
            if before is not None and has_grown == (power > USELESS):
                self._go_back(now_s, before)
                return
            if before is not None and has_grown and not self._failed_at:
                self._pause_s = 0.0
                self._is_careful &= power >= HARMLESS
            self._go_on(now_s, is_sure=True)
        elif 2 * tasks >= self.limit and has_grown and power < HARMLESS and self._may_hurry(now_s):
            self._go_on(now_s, is_sure=False)
        elif not self._is_settled and tasks >= self.limit:
            self._times = {}
            self._is_settled = True

    def _may_hurry(self, now_s: float) -> bool:
        may_grow = self._was_full and self.limit < self._ceiling and now_s >= self._paused_until_s
        return may_grow and not self._is_careful

    def _power(self, before: TriedLimit) -> float:
        return math.log(self._stretch(before.took_s)) / math.log(self.limit / before.limit)

    def _go_back(self, now_s: float, before: TriedLimit) -> None:
        if before.limit > self.limit:  # the tasks have become slower for reasons of their own
            self._quickest_s.update(before.took_s)
            self._needs_all = True
        self._change(now_s, before.limit)
        self._is_careful = True
        self._patience_s = PAUSE_S
        if before.is_sure:
            self._pause(now_s)

    def _go_on(self, now_s: float, *, is_sure: bool) -> None:
        """Begins the next trial."""
        took_s = {name: each.busy_s / each.tasks for name, each in self._times.items()}
        trial = TriedLimit(self.limit, took_s, is_sure)
        longest_s = max(took_s.values())
        if is_sure:
            for name, each_s in took_s.items():
                self._quickest_s[name] = min(each_s, self._quickest_s.get(name, each_s))
        is_slower = is_sure and self._stretch(self._quickest_s) > MUCH_SLOWER
        # Twice in a row, because the first measurement may have mixed quick and slow times.
        is_doubted = is_slower and self._was_slower
        is_doubted |= is_sure and self._is_guessed and not self._needs_all and longest_s < QUIET_S
        self._was_slower = is_slower
        may_change = self._was_full and now_s >= self._paused_until_s
        if may_change and is_doubted and self.limit > self._start:
            self._change(now_s, max(self._start, self.limit // 2))
            self._before = trial
            self._patience_s = PAUSE_S
        elif may_change and self.limit < self._ceiling and not (is_slower and self.limit > self._start):
            self._grow(now_s, self.limit)
            self._before = trial
            self._is_guessed = False
            if longest_s < AWAITED_S or self._is_careful:
                self._patience_s = max(SLOW_S, min(PAUSE_S, 4 * longest_s))
        else:
            self._times = {}
            self._was_full = False
            self._before = None

    def _stretch(self, former_s: Mapping[str, float]) -> float:
        """Returns how many times longer the tasks have taken than they would have at these durations."""
        known = [(times, former_s[name]) for name, times in self._times.items() if former_s.get(name)]
        busy_s = sum(times.busy_s for times, _ in known)
        return busy_s / sum(times.tasks * took_s for times, took_s in known) if busy_s else 1.0

    def _grow(self, now_s: float, beyond: int) -> None:
        most = self._ceiling if self.limit < self._ceiling else self._most
        self._change(now_s, min(most, math.ceil(beyond * (STEP if self._failed_at else 2))))
        self._proven = beyond
        self._uncut = 0
        self._failures.acquit()
        if self._failed_at and self.limit > 1.5 * self._failed_at:
            self._forget_trouble()

    def _cut(self, now_s: float, running: int) -> None:
        is_in_vain = bool(self._uncut) and self.limit <= LIMIT_MIN
        if is_in_vain:
            self._failures.excuse()
            self._change(now_s, self._uncut)
            self._ceiling = self._most
            self._forget_trouble()
        elif running >= CROWD or self._failed_at:
            self._failures.suspect()
            # Half of what worked, because other nodes and programs need their part of the service, too.
            half = max(LIMIT_MIN, min(self._proven, max(running, CROWD)) // 2)
            # If one cut has not helped, the cause may be bad input or an outage. Neither needs a ceiling.
            self._ceiling = self._most if self._uncut else half
            self._ceiling_until_s = now_s + CEILING_S
            if not self._uncut:
                self._uncut = self.limit
                self._failed_at = self.limit
                self._pause(now_s)
            self._change(now_s, half)
            self._paused_until_s = now_s + self._pause_s
            self._patience_s = self._pause_s
        self._failures.begin_anew(now_s)

    def _pause(self, now_s: float) -> None:
        self._pause_s = min(PAUSE_S_MAX, max(PAUSE_S, 2 * self._pause_s))
        self._paused_until_s = now_s + self._pause_s

    def _forget_trouble(self) -> None:
        self._failed_at = self._uncut = 0
        self._is_careful = False
        self._failures.acquit()
        self._pause_s = 0.0
        self._paused_until_s = -math.inf

    def _change(self, now_s: float, limit: int) -> None:
        self.limit = self._proven = limit
        self._changed_s = now_s
        self._patience_s = SLOW_S
        self._is_settled = False
        self._times = {}
        self._was_full = False
        self._before = None
