"""Places in a handler where a demonstration may stop a worker process, in order to kill it there.

The demonstration sets a trap by putting a file into ``HOME/traps``. The first worker that reaches the place removes
the file, so that a second attempt passes. The worker then writes its pid to ``HOME/caught``, and waits to be
killed. Without a trap, a place costs only one failing system call.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

WAIT_S_MAX = 20.0


def set_trap(home: Path, place: str) -> None:
    for folder in ("traps", "caught"):
        (home / folder).mkdir(parents=True, exist_ok=True)
    (home / "traps" / place).touch()


def caught(home: Path) -> dict[str, int]:
    """Returns the places where a process waits to be killed, with its pid. Each place is returned only once."""
    found: dict[str, int] = {}
    for path in sorted((home / "caught").glob("[!.]*")):
        found[path.name] = int(path.read_text())
        path.unlink()
    return found


def is_told(home: Path, place: str) -> bool:
    """Takes away the trap at this place, and returns whether there was one."""
    try:
        (home / "traps" / place).unlink()
    except FileNotFoundError:
        return False
    return True


def pause_if_told(home: Path, place: str) -> None:
    """Waits here to be killed, if a file ``traps/PLACE`` in ``home`` asks for that."""
    if not is_told(home, place):
        return
    note = home / "caught" / f".{place}"
    note.write_text(str(os.getpid()))
    note.rename(home / "caught" / place)
    deadline = time.monotonic() + WAIT_S_MAX
    while time.monotonic() < deadline:
        time.sleep(0.01)
