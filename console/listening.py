"""Runs the console's server on a port, until the process is asked to end."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence

from aiohttp import web

from oncekeeper.console.server import ConsoleServer

PORTS = range(8300, 8310)
STOP_S = 1.0  # how long a shutdown waits; open streams never end by themselves


async def serve(
    console: ConsoleServer, host: str, ports: Sequence[int], ready: Callable[[int], None]
) -> None:
    """Listens on the first free of these ports, calls ``ready`` with it, and serves until SIGTERM or Ctrl-C.

    Raises OSError if none is free."""
    runner = web.AppRunner(console.app(), access_log=None, shutdown_timeout=STOP_S)
    await runner.setup()
    ending = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, ending.set)
    try:
        ready(await _listen(runner, host, ports))
        await ending.wait()
    finally:
        await runner.cleanup()


async def _listen(runner: web.AppRunner, host: str, ports: Sequence[int]) -> int:
    for port in ports:
        try:
            await web.TCPSite(runner, host, port).start()
        except OSError:
            if port == ports[-1]:
                raise
        else:
            return int(runner.addresses[0][1])
    raise OSError("no port was named")
