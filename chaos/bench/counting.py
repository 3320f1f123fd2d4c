"""Reads from outside of the system what the tasks of the bench have done."""

from __future__ import annotations

import os
import time
from array import array
from collections.abc import Callable

from oncekeeper.chaos.bench.effect_files import EFFECTS, NUMBER, START, STARTS, home
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.output import CliError

POLL_S = 0.002
STALL_S_MAX = 20.0


class Inexact(CliError):
    """Tasks were lost, or took effect twice, so the figures are worthless."""


def effects() -> int:
    """Returns how many effects there are so far."""
    return _size(EFFECTS) // NUMBER.size


def numbers_from(first: int) -> array[int]:
    """Returns the number in each effect, except in the first ``first`` effects."""
    numbers = array("Q")
    with (home() / EFFECTS).open("rb") as file:
        file.seek(first * NUMBER.size)
        numbers.frombytes(file.read())
    return numbers


def check_once(first: int, count: int) -> None:
    """Raises Inexact unless each of the newest tasks, whose numbers begin with ``first``, took effect once."""
    numbers = numbers_from(first)
    distinct = set(numbers)
    lost = count - len(distinct & set(range(first, first + count)))
    if lost or len(numbers) != count:
        raise Inexact(
            f"{count} tasks had {len(numbers)} effects, of them {len(distinct)} distinct; {lost} were lost"
        )


def check_not_twice(first: int) -> None:
    """Like ``check_once``, for tasks of which not all have run."""
    numbers = numbers_from(first)
    if again := len(numbers) - len(set(numbers)):
        raise Inexact(f"{again} tasks took effect twice")


def wait_for_count(count: Callable[[], int], wanted: int, what: str, check: Callable[[], object]) -> None:
    """Waits for as long as the count grows. ``check`` is called meanwhile, and may raise an error."""
    moved = time.monotonic()
    standing = -1
    while (found := count()) < wanted:
        if found != standing:
            moved = time.monotonic()
            standing = found
        elif time.monotonic() - moved > STALL_S_MAX:
            raise CliError(f"{found} {what} of {wanted}, and nothing has moved for {STALL_S_MAX:g} s")
        check()
        time.sleep(POLL_S)


def starts(skip: int = 0) -> list[tuple[int, int, int]]:
    """Returns (number, submitted_ns, started_ns) for all tasks that have started, except the first ``skip``."""
    return records(STARTS, skip)


def records(name: str, skip: int = 0) -> list[tuple[int, int, int]]:
    """Returns the records of a file in the format START, except the first ``skip``."""
    path = home() / name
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
