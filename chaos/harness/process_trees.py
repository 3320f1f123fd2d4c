"""Treats a process and all its descendants as one, as a platform treats a container."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def children(pid: int) -> list[int]:
    found: list[int] = []
    with suppress(OSError):  # it has ended
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):  # only this thread has ended
                found += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return found


def family(*roots: int) -> list[int]:
    """Returns these processes and their descendants, parents first."""
    found = list(roots)
    for pid in found:
        found += children(pid)
    return found


def signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def freeze(pid: int) -> list[int]:
    """Suspends the whole family, also processes that start meanwhile, and returns it."""
    frozen: list[int] = []
    while new := [each for each in family(pid) if each not in frozen]:
        signal_all(new, signal.SIGSTOP)
        frozen += new
    return frozen


def pss_bytes(pid: int) -> int:
    """Returns the memory of the family. A page that several processes share counts in equal parts."""
    total = 0
    for each in family(pid):
        with suppress(OSError):  # it has ended
            rollup = Path(f"/proc/{each}/smaps_rollup").read_text()
            total += sum(1024 * int(size) for size in re.findall(r"^Pss: +(\d+)", rollup, re.MULTILINE))
    return total
