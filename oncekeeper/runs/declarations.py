"""Tells from the code of a workflow's function that it says what undoes, before a run has reached that line."""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from inspect import unwrap
from types import CodeType, FunctionType, ModuleType

_DECLARING = {f"oncekeeper.workflows.{name}" for name in ("shield", "saga", "commit")}


@lru_cache(maxsize=1024)
def has_declaration(function: Callable[..., object]) -> bool:
    """Whether the function, or one that is defined in it, names ``shield``, ``saga`` or ``commit``."""
    function = unwrap(function)
    if not isinstance(function, FunctionType):
        return False
    return any(
        isinstance(each, FunctionType) and f"{each.__module__}.{each.__name__}" in _DECLARING
        for each in _named_in(function.__code__, function.__globals__)
    )


def _named_in(code: CodeType, names: Mapping[str, object]) -> Iterator[object]:
    """Yields the global variables that the code reads, and the attributes that it reads of modules."""
    value: object = None
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            value = names.get(instruction.argval)
        elif instruction.opname in ("LOAD_ATTR", "LOAD_METHOD") and isinstance(value, ModuleType):
            value = vars(value).get(instruction.argval)
        elif instruction.opname != "EXTENDED_ARG":
            value = None
        yield value
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _named_in(inner, names)
