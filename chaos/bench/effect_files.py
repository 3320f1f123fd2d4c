"""The effects of the bench's tasks are bytes appended to files under BENCH_DIR.

Several processes can append to a file at the same time, and each small write stays in one piece. Nothing is
overwritten, so an effect that happened twice is in the file twice.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path

EFFECTS = "effects"  # for each effect the task's number, as a little-endian u64
STARTS = "starts"  # for each effect a record in the format START
LIVE = "live"  # the same, for live traffic
SINGLES = "singles"  # the same, for single submits of the group ``values``
STEPS = "steps"  # in the format START: a task's number, and when it started and ended
NUMBER = struct.Struct("<Q")
# The task's number, and when it was submitted and started, in ns of CLOCK_MONOTONIC.
START = struct.Struct("<QQQ")

_files: dict[str, int] = {}


def home() -> Path:
    return Path(os.environ.get("BENCH_DIR", "."))


def append(name: str, record: bytes) -> None:
    file = _files.get(name)
    if file is None:
        file = _files[name] = os.open(home() / name, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(file, record)
