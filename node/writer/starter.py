"""The node's side of the shared writer: it listens for programs, and starts the process when one connects.

Only one node of a machine gets the socket. The others try again at intervals, and so take over if that node ends.
No task depends on any of this, because programs can write to the log by themselves.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from oncekeeper.host.systems import IS_LINUX
from oncekeeper.storing import writer_protocol as protocol

LISTEN_AGAIN_S: Final = 2.0
RESTART_S: Final = 10.0
"""The pause after the process has failed. A start costs processor time, and the next one is likely to fail, too."""
STOP_S: Final = 1.0
_WAITING_MAX: Final = 1024

_log = logging.getLogger("oncekeeper.node")


class WriterStarter:
    def __init__(self, directory: Path, cluster_id: str) -> None:
        self._directory = directory
        self._cluster_id = cluster_id

    async def run(self) -> None:
        """Runs until it is cancelled, and then stops the process."""
        while IS_LINUX:
            try:
                with protocol.new_socket() as listener:
                    listener.bind(protocol.address_of(self._directory, self._cluster_id))
                    listener.listen(_WAITING_MAX)
                    while True:
                        await _until_connected(listener)
                        await self._serve(listener)
            except OSError:  # another node listens, or no process can be started now
                await asyncio.sleep(LISTEN_AGAIN_S)

    async def _serve(self, listener: socket.socket) -> None:
        command = (sys.executable, "-P", "-m", "oncekeeper.node.writer", self._directory, str(os.getpid()))
        # The writer gets its own Unix session, because Linux divides processor time among sessions. It still ends
        # when the node does.
        process = await asyncio.create_subprocess_exec(
            *command, stdin=listener.fileno(), start_new_session=True
        )
        _log.info("programs share commits: the writer is process %d", process.pid)
        try:
            code = await process.wait()
        except asyncio.CancelledError:
            await _stop(process)
            raise
        if code:
            _log.warning("the shared writer ended with %d; programs write by themselves", code)
            await asyncio.sleep(RESTART_S if code > 0 else LISTEN_AGAIN_S)


async def _until_connected(listener: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    connected = asyncio.Event()
    loop.add_reader(listener.fileno(), connected.set)
    try:
        await connected.wait()
    finally:
        loop.remove_reader(listener.fileno())


async def _stop(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.terminate()
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), STOP_S)
            return
        process.kill()
