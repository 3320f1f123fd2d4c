"""Lets a task wait until the nodes have moved rows of the outbox to the task log.

The rows of ordered tasks are moved in the order of their numbers, and deleted only when the log has their tasks. So
it is enough to watch the table's lowest number. The task does not store the rows itself, because they would
overtake the earlier rows of other programs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection

from oncekeeper.context import CurrentTask
from oncekeeper.errors import SubmitFailed
from oncekeeper.sql.outbox_look import first_line
from oncekeeper.sql.outbox_table import OutboxTable

LOOK_S = 0.05  # between two queries
STILL_S_MAX = 60.0
"""The wait fails if the lowest number stands still for so long, or the database cannot be asked."""


class OutboxWait:
    """One wait for the committed rows with these ``keys``; None: for all that are committed when it begins.
    ``is_in_use`` tells whether the table may have rows."""

    def __init__(
        self, table: OutboxTable, is_in_use: Callable[[], bool], keys: Collection[str] | None
    ) -> None:
        self._table = table
        self._is_in_use = is_in_use
        self._keys = keys
        self._last: int | None = None
        """The number of the last row to wait for; None until the table has told it."""

    def run(self, task: CurrentTask) -> None:
        """Raises SubmitFailed."""
        before: int | None = None
        until_s = time.monotonic() + STILL_S_MAX
        while True:
            why = "no worker moves them"
            try:
                if (lowest := self._lowest_awaited()) is None:
                    return
            except Exception as error:  # noqa: BLE001 - whatever the driver raises, we ask again
                why = first_line(str(error))
            else:
                if lowest != before:
                    before = lowest
                    until_s = time.monotonic() + STILL_S_MAX
            if time.monotonic() >= until_s:
                raise SubmitFailed(
                    f"nothing was stored, because earlier ordered tasks may still be in the outbox: {why}"
                )
            task.extend(task.ttr_ms / 1000)
            time.sleep(LOOK_S)

    def _lowest_awaited(self) -> int | None:
        """Returns the table's lowest number, or None if the wait is over."""
        if self._last is None:
            if not self._is_in_use():
                return None
            if self._keys is not None:
                self._last = self._table.last_number_of(list(self._keys))
                if self._last is None:
                    return None
        if (numbers := self._table.numbers(is_apart=True)) is None:
            return None
        lowest, highest = numbers
        if self._last is None:
            self._last = highest
        return lowest if lowest <= self._last else None
