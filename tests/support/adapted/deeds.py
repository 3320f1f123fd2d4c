"""Deeds that make their effect and return. Then their result, or some code around the task, fails."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

from tests.support.seeing_app import DEEDS

NOTES = "ADAPTED_NOTES"
"""The variable that names the file in which effects and failures are noted, a line each."""
MISHAPS: dict[str, type[BaseException]] = {
    each.__name__: each for each in (OSError, SystemExit, asyncio.CancelledError)
}
_planned: dict[str, type[BaseException]] = {}


class Lazy:
    """Stands for an object that cannot be loaded, as Django's SimpleLazyObject may."""

    def __getattribute__(self, name: str) -> Any:
        raise LookupError(name)


class Unreadable(dict[str, int]):
    def items(self) -> Any:
        raise LookupError("its rows are gone")


def circle() -> list[object]:
    found: list[object] = []
    found.append(found)
    return found


RESULTS: dict[str, Callable[[], object]] = {
    "a Decimal": lambda: Decimal("9.90"),
    "an object": object,
    "bytes": lambda: b"\xff",
    "a circle": circle,
    "a lazy object": Lazy,
    "an unreadable dict": lambda: Unreadable(a=1),
    "a generator": lambda: (each for each in "ab"),
}


def note(line: str) -> None:
    with open(os.environ[NOTES], "a") as file:
        file.write(f"{line}\n")


def fail_if_planned(place: str) -> None:
    if (error := _planned.pop(place, None)) is not None:
        note(f"{place} has failed")
        raise error


def do(deed: str) -> Any:
    if deed in DEEDS:
        return DEEDS[deed]()
    note("effect")
    place, _, error = deed.partition(" raises ")
    if error:
        _planned[place] = MISHAPS[error]
        return None
    return RESULTS[deed]()


async def do_async(deed: str) -> Any:
    if deed != "sleeps":
        return do(deed)
    try:
        await asyncio.sleep(600)
    except asyncio.CancelledError:
        note("cancelled")
        raise


def time_out(deed: str) -> None:
    note(deed)
    raise TimeoutError


def has_effect(deed: str) -> bool:
    return "effect" in Path(os.environ[NOTES]).read_text()
