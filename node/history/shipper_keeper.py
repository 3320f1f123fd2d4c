"""The node's side of the shipper (node/history/shipper.py): keeps the process alive, and knows how far it is."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from asyncio.subprocess import PIPE, Process

import msgspec

from oncekeeper.message.times import wall_ms
from oncekeeper.node.history.shipper import LAST_ROWS_S, ShipperConfig, ShipperState
from oncekeeper.node.history.store import HistoryStore

RESTART_S = 1.0

_log = logging.getLogger("oncekeeper.records")


class ShipperKeeper:
    def __init__(self, config: ShipperConfig, records: HistoryStore) -> None:
        self._config = config
        self._records = records
        self._process: Process | None = None
        records.copied = 0  # until the shipper says more
        records.uncopied_since_ms = wall_ms()
        self.trouble = ""

    async def run(self) -> None:
        """Keeps a shipper alive until this is cancelled. Then call ``finish``."""
        while True:
            try:
                how = f"ended with {await self._ship()}"
            except OSError as error:  # no memory, or too many processes
                how = f"cannot be started: {error}"
            self._told(ShipperState(trouble=f"the process that copies the history {how}"))
            await asyncio.sleep(RESTART_S)

    async def _ship(self) -> int:
        """Starts a shipper, and returns its exit code when it has ended."""
        command = (sys.executable, "-P", "-m", "oncekeeper.node.history.shipper")
        self._process = process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(msgspec.json.encode(self._config) + b"\n")
        async for line in process.stdout:
            self._told(msgspec.json.decode(line, type=ShipperState))
        return await process.wait()

    async def finish(self) -> None:
        """Lets the shipper copy the last rows, which must be in the file, and end."""
        process = self._process
        if process is None or process.stdin is None or process.returncode is not None:
            return
        process.stdin.close()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), LAST_ROWS_S + 1)
            return
        process.kill()
        await process.wait()

    def _told(self, state: ShipperState) -> None:
        if state.trouble != self.trouble:
            if state.trouble:
                _log.warning("%s; history waits in the node's file", state.trouble)
            else:
                _log.info("history is copied to PostgreSQL again")
            self.trouble = state.trouble
        if state.trouble:
            self._records.uncopied_since_ms = self._records.uncopied_since_ms or wall_ms()
        else:
            self._records.copied = state.copied
            self._records.uncopied_since_ms = state.waits_since_ms
            self._records.copy_bytes = state.stored_bytes or self._records.copy_bytes
