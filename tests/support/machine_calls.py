"""Finds the functions of the product that ask the real machine: its clocks, files, processes and random numbers."""

from __future__ import annotations

import contextlib
import random
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

OF_THE_MACHINE = frozenset({"time", "posix", "io", "_io", "_socket", "fcntl", "resource", "_posixsubprocess"})
OTHERS = frozenset({"now", "utcnow", "today", "start_new_thread", "start_joinable_thread"})
ONLY_TEXT = ("fspath", "_path_")


@contextlib.contextmanager
def machine_calls() -> Iterator[dict[str, str]]:
    """Yields a dict that gets each such function in this thread, with what it has called. Imports do not count."""
    found: dict[str, str] = {}
    shared_random = random.random.__self__

    def look(frame: FrameType, event: str, called: Any) -> None:
        if event != "c_call":
            return
        name = called.__name__
        module = getattr(called, "__module__", None)
        asks = (
            module in OF_THE_MACHINE or name in OTHERS or getattr(called, "__self__", None) is shared_random
        )
        if asks and not name.startswith(ONLY_TEXT) and (caller := _our_caller(frame)):
            found[caller] = name

    before = sys.getprofile()
    sys.setprofile(look)
    try:
        yield found
    finally:
        sys.setprofile(before)


def _our_caller(frame: FrameType | None) -> str:
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if "importlib" in module or frame.f_code.co_name == "<module>":
            break
        if module.startswith("oncekeeper."):
            return f"{module.removeprefix('oncekeeper.')}.{frame.f_code.co_name}"
        frame = frame.f_back
    return ""
