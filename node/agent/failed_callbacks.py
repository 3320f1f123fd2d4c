"""The exception handler of a remote worker's event loop."""

from __future__ import annotations

import asyncio
import logging
import os


def end_at_once(loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
    """Ends the process if one of its own callbacks has failed. Otherwise it would keep its lease, and its tasks
    would wait for ever. The reapers kill the handlers."""
    error = context.get("exception")
    if "transport" in context or ("future" in context and isinstance(error, ConnectionError)):
        return  # a connection that was given up during its handshake; the agent tells of lost ones itself
    loop.default_exception_handler(context)
    if isinstance(error, Exception) and "handle" in context:
        logging.shutdown()
        os._exit(1)
