"""The text with which a list goes on in the store of delayed tasks."""

from __future__ import annotations

from typing import NamedTuple

from oncekeeper.log.delay_port import (
    WHEN_ADMITTED_MS,
    WHEN_RESUMED_MS,
    WaitRow,
)
from oncekeeper.node.history.model import NoCursor

CURSOR = "due."


class DelayedCursor(NamedTuple):
    """The page begins after this row. Of the next row, the first ``skip`` tasks were on the page before."""

    after: WaitRow
    skip: int

    def __str__(self) -> str:
        row = self.after
        return f"{CURSOR}{row.due_ms}.{row.partition}.{row.offset}.{self.skip}"


BEGIN = DelayedCursor(WaitRow(0, 0, 0), 0)
PAUSED = DelayedCursor(WaitRow(WHEN_RESUMED_MS, 0, 0), 0)
"""The tasks after this cursor wait for their queue to be resumed."""
IN_LINES = DelayedCursor(WaitRow(WHEN_ADMITTED_MS, 0, 0), 0)
"""The tasks after this cursor wait in the line of their value."""


def parse_cursor(after: str) -> DelayedCursor:
    if not after:
        return BEGIN
    numbers = after.removeprefix(CURSOR).split(".")
    if len(numbers) != 4 or not all(part.isascii() and part.isdigit() and len(part) < 19 for part in numbers):
        raise NoCursor(after)
    due_ms, partition, offset, skip = map(int, numbers)
    return DelayedCursor(WaitRow(due_ms, partition, offset), skip)
