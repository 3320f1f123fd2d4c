"""Notices when the tasks of a handler fail more often than they usually do (no I/O)."""

from __future__ import annotations

import math

import msgspec

WINDOW_S = 2.0
FAILURES_MIN = 4  # in one window; the retries of a single bad task are fewer
SUSPECT_FAILURES_MIN = 2  # the same for a handler that has just failed unusually often
SHARE_MIN = 0.02  # of the tasks in one window
SLOW_SHARE = 1 / 3  # of the slow tasks that still run
WEIGHT_TASKS = 50  # a window with so many tasks moves the usual share half of the way
FORGET_S = 60.0  # a handler that had no task for so long begins anew


class Failures(msgspec.Struct):
    """How the tasks of one handler have ended since ``since_s``."""

    since_s: float
    usual: float = 0.0  # the share of its tasks that fail, however few run at once
    is_suspect: bool = False  # then its window does not end, because few tasks run under a low limit
    tasks: int = 0
    """How many have ended."""
    failed: int = 0
    """How many of these have failed."""

    @property
    def are_unusual(self) -> bool:
        expected = self.usual * self.tasks
        # Chance alone rarely adds three standard deviations, and that of a count is its square root.
        chance = 1.5 * expected + 3 * math.sqrt(expected)
        least = SUSPECT_FAILURES_MIN if self.is_suspect else FAILURES_MIN
        return self.failed >= chance + SHARE_MIN * max(0, self.tasks - WEIGHT_TASKS) + least


class FailureWatch:
    def __init__(self) -> None:
        self._handlers: dict[str, Failures] = {}
        self._since_s = -math.inf
        """Tasks that began before this time are not counted."""

    def ended(self, handler: str, began_s: float, tasks: int, failed: int) -> None:
        if began_s >= self._since_s:
            found = self._handlers.get(handler) or self._handlers.setdefault(handler, Failures(began_s))
            found.tasks += tasks
            found.failed += failed

    def is_unusual(self, now_s: float, slow: int) -> bool:
        """Returns whether some handler fails unusually often. Then the caller must call ``begin_anew``.

        ``slow``: how many tasks have been running for some time without failing. Bad input fails long before they
        end, so the tasks that have ended make its share look too large."""
        for handler, each in list(self._handlers.items()):
            if each.are_unusual and (each.is_suspect or each.failed >= SLOW_SHARE * slow):
                return True
            if each.is_suspect:
                continue
            if each.tasks and now_s - each.since_s >= WINDOW_S:
                usual = (each.usual * WEIGHT_TASKS + each.failed) / (WEIGHT_TASKS + each.tasks)
                self._handlers[handler] = Failures(now_s, usual)
            elif now_s - each.since_s >= FORGET_S:
                del self._handlers[handler]
        return False

    def suspect(self) -> None:
        """Watches more closely the handlers that fail now."""
        for each in self._handlers.values():
            each.is_suspect |= each.are_unusual

    def excuse(self) -> None:
        """Takes the present share of failures as the usual one, because less load has not lowered it."""
        for each in self._handlers.values():
            if each.are_unusual:
                each.usual = each.failed / each.tasks

    def acquit(self) -> None:
        """Watches all handlers in the usual way again."""
        for each in self._handlers.values():
            each.is_suspect = False

    def begin_anew(self, now_s: float) -> None:
        """Counts only tasks that begin from now on."""
        self._since_s = now_s
        for handler, each in self._handlers.items():
            self._handlers[handler] = Failures(now_s, each.usual, each.is_suspect)
