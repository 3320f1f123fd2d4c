"""Waits at a container's start for a database that is not up yet, or has no free connection."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

import psycopg

from oncekeeper.errors import OncekeeperError
from oncekeeper.log.postgresql.server_record import REFUSALS, Hindrance, hindrance_of

PAUSE_S_MIN = 0.1
PAUSE_S_MAX = 2.0
TELL_S: Final = 30.0

_log = logging.getLogger("oncekeeper.node")


async def when_database_answers[T](ask: Callable[[], T]) -> T:
    """Calls ``ask`` until it returns, or raises an error that waiting would not end."""
    pause_s = PAUSE_S_MIN
    tell_s = 0.0
    while True:
        try:
            return await in_daemon_thread(ask)
        except OncekeeperError as error:
            if not _may_pass(error):
                raise
            if time.monotonic() >= tell_s:
                _log.warning("waiting for the database: %s", " ".join(str(error).split()))
                tell_s = time.monotonic() + TELL_S
        await asyncio.sleep(pause_s)
        pause_s = min(PAUSE_S_MAX, 2 * pause_s)


def _may_pass(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, psycopg.Error):
        error = error.__cause__ or error.__context__
    if not isinstance(error, psycopg.OperationalError):
        return False
    return hindrance_of(error) not in (*REFUSALS, Hindrance.WRONG_URL)


def in_daemon_thread[T](ask: Callable[[], T]) -> asyncio.Future[T]:
    """Unlike with ``asyncio.to_thread``, a process that stops does not wait for a silent database."""
    answer: Future[T] = Future()

    def run() -> None:
        try:
            answer.set_result(ask())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            answer.set_exception(error)

    answer.set_running_or_notify_cancel()
    threading.Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(answer)
