"""Measures work in lines of Python. Unlike time, that is the same on a busy machine."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from typing import Any


def lines_of(function: Callable[..., object], *arguments: object) -> int:
    """Calls the function, and returns how many lines this thread has run for it."""
    lines = 0

    def count(frame: object, event: str, argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return count

    before = sys.gettrace()
    gc.disable()  # a collection would run the finalizers of other tests
    sys.settrace(count)
    try:
        function(*arguments)
    finally:
        sys.settrace(before)
        gc.enable()
    return lines
