"""Lets tasks wait until the nodes have moved rows of the outbox to the task log.

The rows of ordered tasks are moved in the order of their numbers, and deleted only when the log has their tasks. So
it is enough to watch the table's lowest number. A task does not store the rows itself, because they would
overtake the earlier rows of other programs.

Hundreds of a worker's tasks may wait at once, and each query needs a new connection. So only one query runs at a
time, and the tasks share its answer.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection

from oncekeeper.context import CurrentTask
from oncekeeper.errors import SubmitFailed
from oncekeeper.sql.outbox_look import first_line
from oncekeeper.sql.outbox_table import SILENT_S, OutboxTable

LOOK_S = 0.05  # between two looks at the table's numbers
HELP_S = 1.0  # if nothing has moved for so long, the workers that move rows may have stopped
WARN_S = 5.0  # a task logs why it waits, if nothing has moved for so long
STILL_S_MAX = SILENT_S + 60
"""A wait fails if the lowest number stands still for so long, or the database cannot be asked. It outlasts a
suspended worker, which holds the rows for SILENT_S."""

_log = logging.getLogger("oncekeeper.outbox")


class OutboxWatch:
    """Watches one table for all threads of a process. ``is_in_use`` tells whether the table may have rows.
    ``on_still`` is called again and again while they do not move."""

    def __init__(
        self, table: OutboxTable, is_in_use: Callable[[], bool], on_still: Callable[[], None]
    ) -> None:
        self._on_still = on_still
        self._table = table
        self._is_in_use = is_in_use
        self._asking = threading.Lock()
        self._looked_s = -math.inf
        """When the last look began, by the monotonic clock."""
        self._seen: tuple[int, int] | Exception | None = None
        """What it found: as ``OutboxTable.numbers`` returns it, or its error."""

    def wait(self, task: CurrentTask, keys: Collection[str] | None) -> None:
        """Waits for the committed rows with these keys; None: for all that are committed now. Raises
        SubmitFailed."""
        last: int | None = None  # the number of the last row to wait for
        lowest: int | None = None
        moved_s = time.monotonic()
        has_warned = False
        while True:
            task.extend(task.ttr_ms / 1000)
            why = "they do not move, and `oncekeeper attention` says why"
            try:
                if last is None and (last := self._last_number(keys)) is None:
                    return
                if (numbers := self._look()) is None or numbers[0] > last:
                    return
                if numbers[0] != lowest:
                    lowest = numbers[0]
                    moved_s = time.monotonic()
            except Exception as error:  # noqa: BLE001 - whatever the driver raises, we ask again
                why = first_line(str(error))
                time.sleep(LOOK_S)
            still_s = time.monotonic() - moved_s
            if still_s >= STILL_S_MAX:
                raise SubmitFailed(
                    f"nothing was stored, because earlier ordered tasks may still be in the outbox: {why}"
                )
            if still_s >= HELP_S:
                self._on_still()
            if still_s >= WARN_S and not has_warned:
                has_warned = True
                _log.warning("what a handler has submitted waits for earlier rows of the outbox: %s", why)

    def _last_number(self, keys: Collection[str] | None) -> int | None:
        if not self._is_in_use():
            return None
        if keys is None:
            return None if (numbers := self._look()) is None else numbers[1]
        with self._asking:
            return self._table.last_number_of(list(keys))

    def _look(self) -> tuple[int, int] | None:
        """Returns the table's lowest and highest number at some moment after this call."""
        asked_s = time.monotonic()
        with self._asking:
            if self._looked_s <= asked_s:
                time.sleep(max(0.0, self._looked_s + LOOK_S - time.monotonic()))
                began_s = time.monotonic()
                try:
                    self._seen = self._table.numbers(is_apart=True)
                except Exception as error:  # noqa: BLE001 - all who share this look raise it
                    self._seen = error
                self._looked_s = began_s
            if isinstance(self._seen, Exception):
                raise self._seen
            return self._seen
