"""What the machines of every system write down, outside of that system, and the program that submits to it.

The other systems' Python lacks Oncekeeper, so this file needs only the standard library.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from typing import NamedTuple

# The names of variables of the environment.
NOTES = "BUSY_NOTES"
MACHINE = "BUSY_MACHINE"
SLOTS = "BUSY_SLOTS"
SERVER = "BUSY_SERVER"

READY = "ready"
RAN = "ran"

# The ways to submit.
SINGLY = "singly"
TOGETHER = "together"
KEYED = "keyed"
ORDERED = "ordered"


class Sleep(NamedTuple):
    """The arguments of a task."""

    case: str
    number: int
    seconds: float
    account: str = ""


def note_ready() -> None:
    """The machine's worker has loaded the application."""
    _note(READY)


def note_ran(case: str, number: int, started_s: float) -> None:
    """This is a task's effect."""
    _note(RAN, case, number, started_s)


def _note(kind: str, *values: object) -> None:
    line = json.dumps([kind, os.environ[MACHINE], time.monotonic(), *values])
    with open(os.environ[NOTES], "a") as file:
        file.write(f"{line}\n")


def sleep(case: str, number: int, seconds: float, account: str = "") -> None:
    started_s = time.monotonic()
    time.sleep(seconds)
    note_ran(case, number, started_s)


def serve_submits(submit: Callable[[str, list[Sleep]], None]) -> None:
    """Reads a way and tasks from each line of the input, submits them, and prints when it began to."""
    for line in sys.stdin:
        way, rows = json.loads(line)
        began_s = time.monotonic()
        submit(way, [Sleep(*row) for row in rows])
        print(began_s, flush=True)
