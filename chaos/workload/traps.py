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

BEFORE, AFTER = "before", "after"
"""The moments: before and after the task's effect."""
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
    DEEDS[deed](home, id_text)


def node_pid() -> int:
    """Returns the node's pid. Called in a worker, whose parent is the reaper. The reaper's parent is the node."""
    stat = Path(f"/proc/{os.getppid()}/stat").read_text()
    return int(stat.rpartition(")")[2].split()[1])


def _kill_node(home: Path, id_text: str) -> None:
    os.kill(node_pid(), signal.SIGKILL)
    time.sleep(60)  # wait here: the kernel kills this worker when its parent dies


def _kill_worker(home: Path, id_text: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _crash(home: Path, id_text: str) -> None:
    ctypes.string_at(0)


def _hang(home: Path, id_text: str) -> None:
    time.sleep(600)


def _hold_interpreter(home: Path, id_text: str) -> None:
    # PyDLL keeps the interpreter's lock during the call, so no other thread of this process can run.
    ctypes.PyDLL(None).sleep(600)


def _eat_memory(home: Path, id_text: str) -> None:
    hoard = []
    while True:
        hoard.append(bytearray(os.urandom(1) * (8 << 20)))


def _fail(home: Path, id_text: str) -> None:
    raise RuntimeError("as told")


def _wait(home: Path, id_text: str) -> None:
    """Waits until the task is released, but at most a minute."""
    (home / "caught" / id_text).write_text(f"{os.getpid()} {node_pid()}")
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and not (home / "released" / id_text).exists():
        time.sleep(0.01)


DEEDS = {
    "kill_node": _kill_node,
    "kill_worker": _kill_worker,
    "crash": _crash,
    "hang": _hang,
    "hold_interpreter": _hold_interpreter,
    "eat_memory": _eat_memory,
    "fail": _fail,
    "wait": _wait,
}
