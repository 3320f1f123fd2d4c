"""Ends the processes that commands have left behind, such as a cluster that was started with `--detach`.

Ctrl-C does not reach them, and a test that it interrupts may not get to its `cluster down`. They have neither our
process group nor a living parent. So they are found by a variable that they have inherited.
"""

from __future__ import annotations

import os
import secrets
import signal
import time
from contextlib import suppress
from pathlib import Path

from oncekeeper.chaos.harness.process_trees import signal_all

GRACE_S = 10.0
"""How long they get to end after each signal."""
LOOK_S = 0.05


def new_mark() -> str:
    """Returns a name for that variable. Each is another one, so that runs within a run keep the outer mark, too."""
    return f"NIGHTLY_MARK_{secrets.token_hex(8)}"


def end_marked(mark: str) -> None:
    """Asks all processes that have this variable to end, and kills those that do not."""
    signal_all(_marked(mark), signal.SIGTERM)
    kill_at = time.monotonic() + GRACE_S
    while (left := _marked(mark)) and time.monotonic() < kill_at + GRACE_S:
        if time.monotonic() > kill_at:
            signal_all(left, signal.SIGKILL)
        time.sleep(LOOK_S)


def _marked(mark: str) -> list[int]:
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # it has ended, or belongs to another user
            if f"\0{mark}=".encode() in b"\0" + Path("/proc", pid, "environ").read_bytes():
                found.append(int(pid))
    return found
