"""When each task began, told by its handler: by a clock that nobody bends."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

from tests.support.recorder import lines


@dataclass(frozen=True)
class Stamp:
    id: str
    fence: int
    pid: int
    node_pid: int
    boot_ns: int


def boot_ns() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def read_stamps(home: Path) -> list[Stamp]:
    return [Stamp(name, *map(int, rest)) for name, *rest in map(str.split, lines(home / "stamps"))]
