"""An application whose tasks run in processes of their own."""

from __future__ import annotations

import ctypes
import os
import time

from oncekeeper import App
from tests.support.recorder import lines, record

app = App("alone")
leaked: list[bytes] = []


@app.task(isolate=True, memory="300MB", ttr=60)
def do(path: str, deed: str) -> int:
    """Waits until three tasks run, and then does its deed."""
    record(path, "here")
    while len(lines(path)) < 3:
        time.sleep(0.005)
    if deed == "crash":
        ctypes.string_at(0)
    if deed == "grow":
        leaked.append(bytes(400_000_000))
    return os.getpid()
