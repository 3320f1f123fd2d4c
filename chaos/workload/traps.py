"""Faults for single tasks. Each strikes one task once, at one step of its handler; the next attempt runs
undisturbed.

A trap is a file with the task's id as its name and MOMENT:DEED as its content. The handler deletes the file just
before the fault happens. A task without a trap only costs one failing system call.
"""

from __future__ import annotations

import ctypes
import os
import signal
import time
from pathlib import Path

# The moments: before and after the task's effect.
BEFORE = "before"
AFTER = "after"

HOME = "CHAOS_HOME"
"""The environment variable with the directory of traps and sink."""


def set_trap(home: Path, id_text: str, moment: str, deed: str) -> None:
    part = home / "traps" / f".{id_text}"
    part.write_text(f"{moment}:{deed}")
    part.rename(home / "traps" / id_text)


def release(home: Path, id_text: str) -> None:
    """Ends the fault "wait" of a task, so that the task continues."""
    (home / "released" / id_text).touch()


def befall(home: Path, id_text: str, moment: str) -> None:
    trap = home / "traps" / id_text
    try:
        where, _, deed = trap.read_text().partition(":")
        if where != moment:
            return
        trap.unlink()
    except FileNotFoundError:
        return
    _strike(deed, home, id_text)


def node_pid() -> int:
    """Returns the node's pid. Called in a worker, whose parent is the reaper. The reaper's parent is the node."""
    stat = Path(f"/proc/{os.getppid()}/stat").read_text()
    return int(stat.rpartition(")")[2].split()[1])


def _strike(deed: str, home: Path, id_text: str) -> None:
    match deed:
        case "kill_node":
            os.kill(node_pid(), signal.SIGKILL)
            time.sleep(60)  # wait here: the kernel kills this worker when its parent dies
        case "kill_worker":
            os.kill(os.getpid(), signal.SIGKILL)
        case "crash":
            ctypes.string_at(0)
        case "hang":
            time.sleep(600)
        case "hold_interpreter":
            # PyDLL keeps the interpreter's lock during the call, so no other thread of this process can run.
            ctypes.PyDLL(None).sleep(600)
        case "eat_memory":
            hoard = []
            while True:
                hoard.append(bytearray(os.urandom(1) * (8 << 20)))
        case "fail":
            raise RuntimeError("as told")
        case "wait":
            _wait(home, id_text)
        case _:
            raise KeyError(deed)


def _wait(home: Path, id_text: str) -> None:
    """Waits until the task is released, but at most a minute."""
    (home / "caught" / id_text).write_text(f"{os.getpid()} {node_pid()}")
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and not (home / "released" / id_text).exists():
        time.sleep(0.01)
