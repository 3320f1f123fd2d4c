"""Gives an old task log the index with which a list finds the newest runs. Only the Raft leader does this."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress

from attrs import define

from oncekeeper.errors import LogUnusable
from oncekeeper.node.ports import LogPart

_log = logging.getLogger("oncekeeper.node")

LOOK_MS = 60_000
AGAIN_MS = 6 * 3_600_000
"""After a try. Each one reads all results and histories."""


@define(eq=False)
class RunIndexer:
    _log: LogPart
    _is_leader: Callable[[], bool]

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_MS / 1000)
            with suppress(LogUnusable):  # other parts of the node report that
                if not self._is_leader():
                    continue
                if (build := await self._log.run(lambda log: log.run_index_builder())) is None:
                    return
                # The build may take minutes, and neither the log's threads nor the node's end must wait for it.
                threading.Thread(target=_build, args=(build,), name="run index", daemon=True).start()
                await asyncio.sleep(AGAIN_MS / 1000)


def _build(build: Callable[[], None]) -> None:
    try:
        build()
    except LogUnusable as error:
        _log.warning("lists of workflow runs may be slow, because their index was not added: %s", error)
