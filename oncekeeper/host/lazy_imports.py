"""For code that reads a module's names from its dictionary, where ``lazy import`` leaves a placeholder."""

from __future__ import annotations

from types import LazyImportType
from typing import Any


def resolved(value: Any) -> Any:
    """Imports what a placeholder stands for, and raises what that import raises. Other values stay as they are."""
    return value.resolve() if type(value) is LazyImportType else value
