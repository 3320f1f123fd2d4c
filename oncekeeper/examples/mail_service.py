"""Stands for the other company that sends the shop's receipts. It appends each to a file.

It works on a thread of its own, so it goes on when the shop has stopped waiting for its answer."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from oncekeeper.examples.traps import is_told


def send(home: Path, order_id: int, to: str, timeout_s: float) -> None:
    """Raises TimeoutError if the service has not answered in time."""

    def serve() -> None:
        if is_told(home, f"late-answer-{order_id}"):
            time.sleep(1.5 * timeout_s)
        # One write to a file opened for appending: lines of several processes do not mix.
        file = os.open(home / "receipts.txt", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        try:
            os.write(file, f"{order_id} {to}\n".encode())
        finally:
            os.close(file)

    service = ThreadPoolExecutor(1)
    answer = service.submit(serve)
    service.shutdown(wait=False)
    answer.result(timeout_s)


def has_sent(home: Path, order_id: int, to: str) -> bool:
    try:
        return f"{order_id} {to}" in (home / "receipts.txt").read_text().splitlines()
    except FileNotFoundError:
        return False  # nobody has sent any yet
