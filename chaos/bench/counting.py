"""Reads from outside of the system what the tasks of the bench have done."""

from __future__ import annotations

import os

from oncekeeper.chaos.bench.effect_files import EFFECTS, NUMBER, START, STARTS, home
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.output import CliError


class Inexact(CliError):
    """Tasks were lost, or took effect twice, so the figures are worthless."""


def effects() -> int:
    """Returns how many effects there are so far."""
    return _size(EFFECTS) // NUMBER.size


def starts(skip: int = 0) -> list[tuple[int, int, int]]:
    """Returns (number, submitted_ns, started_ns) for all tasks that have started, except the first ``skip``."""
    path = home() / STARTS
    if not path.exists():
        return []
    content = path.read_bytes()[skip * START.size :]
    return list(START.iter_unpack(content[: len(content) // START.size * START.size]))


def starts_so_far() -> int:
    return _size(STARTS) // START.size


def wait_for_starts(count: int, seconds: float) -> None:
    """Waits until this many tasks have started since the cluster was made."""
    eventually(f"{count} tasks have started", lambda: starts_so_far() >= count, seconds, pause_s=0.002)


def _size(name: str) -> int:
    try:
        return os.stat(home() / name).st_size
    except FileNotFoundError:
        return 0
