"""Writes the results of a worker's tasks to the log. All results that wait at the same time share one write."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence

import msgspec

from oncekeeper.client import Client
from oncekeeper.errors import LogUnusable, SubmitFailed
from oncekeeper.log.port import TaskResult, TooLarge, UnknownAppend, Unsent

AGAIN_S = 0.2
DROPPED = "the result was dropped"  # the notes of workers say so, too
GAP_S = 0.004
"""A busy worker leaves this much time between two small writes. Each write blocks submits to an embedded log."""
SMALL_WRITE = 64  # results

_log = logging.getLogger("oncekeeper.client")


class Unstored(msgspec.Struct, eq=False):
    """A result on its way to the log. The writer fills in the outcome, and then sets ``is_over``."""

    result: TaskResult
    mark: TaskResult | None = None
    """Stored in the same write (worker/step_reports.py)."""
    is_over: bool = False
    note: str = ""
    """Why the log has refused the result. Its task is done nevertheless."""
    error: Exception | None = None
    """Why the result was not stored, if that was not expected. Its task is in doubt."""


class ResultWriter:
    """Safe for threads. ``client`` is called for each write."""

    def __init__(self, client: Callable[[], Client]) -> None:
        self._client = client
        self._waiting: dict[int, Sequence[Unstored]] = {}  # by thread
        self._writing = threading.Lock()
        """Held by the one thread that writes, for all that wait."""
        self._next_s = 0.0
        """A small write does not begin before this time, so that more results can gather."""

    @property
    def waiting(self) -> int:
        """How many results wait for a write, or are in one."""
        return sum(map(len, list(self._waiting.values())))

    def store(self, mine: Sequence[Unstored], on_outage: Callable[[], object]) -> None:
        """Returns when all of ``mine`` are over. While the log cannot be reached it tries again, and calls
        ``on_outage`` once.

        TimeIsUp may end this at any line. So a thread that writes the results of other threads only sets their
        flags, and never removes them from ``_waiting``.
        """
        thread = threading.get_ident()
        is_told = False
        try:
            self._waiting[thread] = mine
            while True:
                with self._writing:  # one thread writes for all that wait
                    if all(each.is_over for each in mine) or self._write_all():
                        return
                if not is_told:
                    on_outage()
                is_told = True
                time.sleep(AGAIN_S)
        finally:
            self._waiting.pop(thread, None)

    def _write_all(self) -> bool:
        if (early_s := self._next_s - time.monotonic()) > 0 and self.waiting < SMALL_WRITE:
            time.sleep(early_s)
        callers = list(self._waiting.values())
        is_over = self._write([each for some in callers for each in some if not each.is_over])
        # Leave a gap only if other threads have results, too. A single thread would gain nothing by waiting.
        self._next_s = time.monotonic() + GAP_S if len(self._waiting) > 1 else 0.0
        return is_over

    def _write(self, some: Sequence[Unstored]) -> bool:
        """Returns False if the log cannot be reached."""
        # Keep one result for each task. That of an abandoned attempt may still be waiting, and PostgreSQL refuses
        # two rows of one task in a statement.
        by_id = {each.result.id: each.result for each in some}
        by_id |= {each.mark.id: each.mark for each in some if each.mark is not None}
        results = list(by_id.values())
        try:
            self._client().with_log(lambda log: log.keep_results(results))
        except Exception as error:  # noqa: BLE001 - it goes to the task whose result has caused it
            is_too_large = isinstance(error, TooLarge)
            if not is_too_large and isinstance(error, Unsent | UnknownAppend | LogUnusable | SubmitFailed):
                return False
            if half := len(some) // 2:
                return self._write(some[:half]) and self._write(some[half:])
            if is_too_large:
                # The task has taken effect, so it must end. The tasks after it get ResultLost.
                some[0].note = f"{DROPPED} for the tasks after it: {error}"
                _log.error("%s", some[0].note)
            else:
                some[0].error = error
        for each in some:
            each.is_over = True
        return True
