"""Lets the workers empty the outbox before a recovery.

Its rows may have come back with the database, after their tasks ran in the lost time. The recovery can put them in
doubt only if they are in the log by then. Otherwise they would be moved later, and run again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from oncekeeper.sql.outbox_look import OutboxLook

_log = logging.getLogger("oncekeeper.node")

LOOK_S: Final = 5.0
AGAIN_S: Final = 0.1
STUCK_S: Final = 60.0
"""An outbox that cannot be read or moved for this long does not keep all other tasks waiting."""


async def until_rows_are_moved(look: Callable[[float], Awaitable[OutboxLook | None]]) -> None:
    """Returns when the rows that the outbox has now have left it."""
    clock = asyncio.get_running_loop().time
    first: OutboxLook | None = None
    lowest: list[int] = []
    moved_s = clock()
    while (found := await look(LOOK_S)) is not None:
        if not found.is_unknown:
            first = first or found
            if found.has_passed(first):
                return
            if lowest != (now := [each[0] for each in found.numbers if each]):
                lowest = now
                moved_s = clock()
        if clock() > moved_s + STUCK_S:
            _log.critical(
                "the recovery goes on without the outbox, whose old rows may run a second time: %s",
                found.trouble,
            )
            return
        await asyncio.sleep(AGAIN_S)
