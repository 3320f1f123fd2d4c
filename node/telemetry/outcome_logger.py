"""Lines in the node's log about tasks that failed, became dead letters, or wait for a person. With the setting
``log_executed`` also about those that were executed.

Each such task has a line of its own. When thousands fail at once, the first ones of each handler have a line, and
another line counts the rest at the end of the second. One bug puts all tasks of its handler in doubt, so these are
counted for longer.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import ClassVar

from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.log.port import ParkedTask
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.text.cutting import cut_bytes

LINES_PER_S_MAX = 10  # of one handler, and one kind
COUNT_AFTER_S = 1.0
COUNT_DOUBTS_AFTER_S = 15.0
RESULT_BYTES_MAX = 500

RAISED = "raised an error, and is in doubt whether it took effect"
EXECUTED = "executed"
FAILED = "failed, and will run again"
DEAD = "became a dead letter"
UNSURE = "is in doubt, and its check could not tell yet; it is asked again"
HELD = "is in doubt, and waits for a person"

# Only for `oncekeeper dev`: see value_logger.py.
MERGED = "was merged"
BEHIND = "waits behind a dead letter of its value"
HOLDING = "holds back the later tasks of its value"

_KINDS = {Ending.DONE: EXECUTED, Ending.RETRY: FAILED, Ending.DEAD: DEAD, Ending.DOUBT: RAISED}
_DONE = Ending.DONE
_LEVELS = dict.fromkeys((EXECUTED, MERGED, BEHIND, HOLDING), logging.INFO)
"""All other kinds are warnings, and quote an error."""
_log = logging.getLogger("oncekeeper.tasks")


class OutcomeLogger:
    """Use it only on the node's event loop."""

    is_watched: ClassVar[bool] = False
    """Whether `oncekeeper dev` shows this node's log. Then executed tasks have lines, with their results."""

    def __init__(self, executed: bool = False, tells_errors: bool = True) -> None:
        """``tells_errors``: whether the lines have the texts of errors. These may quote the task's body, and the
        node's log is not encrypted."""
        self._tells_errors = tells_errors
        self._tells_executed = executed
        self._counts: Counter[tuple[str, str]] = Counter()

    def ended(self, attempts: Iterable[Attempt]) -> None:
        tells_executed = self._tells_executed or self.is_watched
        for attempt in attempts:
            # Nearly all attempts end with DONE. The first comparison saves the look-up for them.
            if (attempt.ending is not _DONE or tells_executed) and (kind := _KINDS.get(attempt.ending)):
                if kind == RAISED and not attempt.trace:
                    continue  # its process was lost or killed, and the pools have logged that
                why = attempt.error
                if kind == EXECUTED and attempt.started_ms:
                    why = f"it took {attempt.ended_ms - attempt.started_ms} ms"
                results = attempt.results if self.is_watched and self._tells_errors else None
                self.say(kind, attempt.handler, attempt.ids, why, attempt.attempt, attempt.trace, results)

    def park(self, tasks: Iterable[ParkedTask], handler: str) -> None:
        """Logs parked tasks that no attempt is recorded for: tasks in doubt,
        and dead letters that were never claimed."""
        for task in tasks:
            self.say(HELD if task.kind == "suspect" else DEAD, handler, (task.id,), task.reason)

    def unsure(self, ids: Ids, handler: str, why: str) -> None:
        self.say(UNSURE, handler, ids, why)

    def say(
        self,
        kind: str,
        handler: str,
        ids: Ids | tuple[TaskId],
        why: str,
        attempt: int = 0,
        trace: str = "",
        results: tuple[bytes, ...] | None = None,
    ) -> None:
        """Logs a line for each task, as far as there is room for them."""
        level = _LEVELS.get(kind, logging.WARNING)
        if not _log.isEnabledFor(level):
            return
        if not self._tells_errors and kind not in _LEVELS:
            why = "its error is encrypted; `oncekeeper task show` has it"
            trace = ""
        if (kind, handler) not in self._counts:
            after_s = COUNT_DOUBTS_AFTER_S if kind in (RAISED, HELD) else COUNT_AFTER_S
            asyncio.get_running_loop().call_later(after_s, self._count_others, kind, handler)
        room = max(0, LINES_PER_S_MAX - self._counts[kind, handler])
        self._counts[kind, handler] += len(ids)
        for at, task_id in enumerate(islice(ids, room)):
            task = id_text(task_id)
            text = why
            if results and results[at] != b"null":
                text = f"{why}{why and ', and '}it returned {cut_bytes(results[at], RESULT_BYTES_MAX)}"
            about = {"task": task, "handler": handler, "attempt": attempt, "exception": trace}
            _log.log(level, "task %s %s%s", task, kind, text and f": {text}", extra={"about": about})

    def _count_others(self, kind: str, handler: str) -> None:
        if (rest := self._counts.pop((kind, handler)) - LINES_PER_S_MAX) > 0:
            level = _LEVELS.get(kind, logging.WARNING)
            _log.log(
                level, "%d more tasks of %s: %s", rest, handler, kind, extra={"about": {"handler": handler}}
            )
