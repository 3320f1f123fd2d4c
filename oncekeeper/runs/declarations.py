"""Tells from a workflow's code that it says what undoes, before a run has reached that line.

This finds only what the code names by global variables. A run notes all other declarations when it reaches them.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator, Mapping
from functools import lru_cache
from inspect import getattr_static
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from oncekeeper.handlers import Handler
from oncekeeper.host.lazy_imports import resolved

_COMMIT = "oncekeeper.workflows.commit"
_BLOCKS_AND_COMMIT = {"oncekeeper.workflows.shield", "oncekeeper.workflows.saga", _COMMIT}


class _Named(NamedTuple):
    tasks: list[Handler]
    blocks_and_commit: set[str]


def has_declaration(workflow: Handler) -> bool:
    """Whether the workflow names a task with an undo, ``shield``, ``saga`` or ``commit``. Its children count, and
    so do the functions of its own package that it names."""
    named = _named_by(workflow)
    return bool(named.blocks_and_commit) or any(task.undo is not None for task in named.tasks)


def hands_over_undos(child: Handler) -> bool:
    """Whether the workflow names a task with an undo, and no ``commit``, which could make that step final."""
    named = _named_by(child)
    return _COMMIT not in named.blocks_and_commit and any(task.undo is not None for task in named.tasks)


@lru_cache(maxsize=1024)
def _named_by(workflow: Handler) -> _Named:
    tasks: list[Handler] = []
    blocks_and_commit: set[str] = set()
    seen: set[FunctionType] = set()
    functions: list[object] = [workflow.function]
    while functions:
        function = functions.pop()
        if type(function) is not FunctionType or function in seen:
            continue
        seen.add(function)
        functions.append(vars(function).get("__wrapped__"))
        # ``isinstance`` would make a lazy object of the application load itself.
        for value in _values_in(function.__code__, function.__globals__):
            if type(value) is FunctionType:
                if (name := f"{value.__module__}.{value.__name__}") in _BLOCKS_AND_COMMIT:
                    blocks_and_commit.add(name)
                elif _package_of(value) == _package_of(function):
                    functions.append(value)
            elif issubclass(type(getattr_static(value, "handler", None)), Handler):
                tasks.append(value.handler)
                if value.handler.starts_runs:
                    functions.append(value.handler.function)
    return _Named(tasks, blocks_and_commit)


def _package_of(function: FunctionType) -> str:
    return str(function.__module__).partition(".")[0]


def _values_in(code: CodeType, names: Mapping[str, object]) -> Iterator[Any]:
    """Yields the global variables that the code reads, and the attributes that it reads of modules."""
    value: object = None
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            value = names.get(instruction.argval)
        elif instruction.opname == "LOAD_ATTR" and type(value) is ModuleType:
            value = vars(value).get(instruction.argval)
        elif instruction.opname != "EXTENDED_ARG":
            value = None
        try:
            value = resolved(value)
        except Exception:  # noqa: BLE001 - the function gets this error if it comes to that line
            value = None
        yield value
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _values_in(inner, names)
