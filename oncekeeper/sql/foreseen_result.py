"""Tells, at a handler's commit, what the handler is going to return. So the result can be stored with its mark.

That is certain if only a ``return`` is left, whose value is made of what the handler has already:

    with engine.begin() as transaction:
        number = transaction.execute(...).scalar_one()
    return Invoice(number, order.total)

Nothing is called for that but the classes of records. For any other code there is no answer.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import sys
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any

from oncekeeper.conversion.pydantic_models import is_model
from oncekeeper.host.lazy_imports import resolved

_WITH = (ast.With, ast.AsyncWith)
_JUMPS = (ast.Return, ast.Break, ast.Continue)


class Unforeseen(Exception):
    """The handler's result is not certain yet."""


def foreseen_result(code: CodeType) -> Any:
    """``code``: that of the handler, which is among the callers. Raises Unforeseen, and what a class raises."""
    frame = next((each for each in _callers() if each.f_code is code), None)
    if frame is None or sys.exception() is not None or (function := _parsed(code)) is None:
        raise Unforeseen
    path = _path_to(function, frame.f_lineno)
    names = {**frame.f_builtins, **frame.f_globals, **frame.f_locals}
    return _value(_returned_after(path, frame), names)


def _callers() -> Iterator[FrameType]:
    """SQLAlchemy commits for an async handler in a greenlet, whose frames do not lead to the handler."""
    firsts = [sys._getframe()]
    greenlet = sys.modules["greenlet"].getcurrent() if "greenlet" in sys.modules else None
    while greenlet is not None and (greenlet := greenlet.parent) is not None:
        firsts.append(greenlet.gr_frame)
    frame: FrameType | None
    for frame in firsts:
        while frame is not None:
            yield frame
            frame = frame.f_back


@lru_cache(maxsize=1024)
def _parsed(code: CodeType) -> ast.AST | None:
    """Returns None without a source, or if the file has changed since it was imported."""
    try:
        tree = ast.parse("".join(inspect.findsource(code)[0]))
    except OSError, SyntaxError:
        return None
    codes = [compile(tree, code.co_filename, "exec", dont_inherit=True)]
    for each in codes:
        codes += [inner for inner in each.co_consts if isinstance(inner, CodeType)]
    for node in ast.walk(tree) if code in codes else ():
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and code.co_firstlineno == min(
            [node.lineno, *(each.lineno for each in node.decorator_list)]
        ):
            return node
    return None


def _path_to(node: Any, line: int) -> list[tuple[Any, list[ast.stmt]]]:
    """Returns the statements that have this line, from the outermost on, each with those that follow it."""
    for block in (getattr(node, "body", []), getattr(node, "orelse", [])):
        here = [at for at, each in enumerate(block) if each.lineno <= line <= each.end_lineno]
        if len(here) > 1:
            raise Unforeseen
        if here:
            return [(block[here[0]], block[here[0] + 1 :]), *_path_to(block[here[0]], line)]
    return []


def _returned_after(path: list[tuple[Any, list[ast.stmt]]], frame: FrameType) -> ast.expr | None:
    if not path or not all(_passes_on(statement) for statement, _ in path[:-1]):
        raise Unforeseen
    statement = path[-1][0]
    if isinstance(statement, _WITH) and _is_left(statement, frame):
        last: ast.stmt = statement
        while isinstance(last, _WITH):
            last = last.body[-1]
        jumps = [each for each in ast.walk(statement) if isinstance(each, _JUMPS)]
        if jumps == [last] and isinstance(last, ast.Return):
            return last.value
        if jumps:
            raise Unforeseen
    elif not _is_commit(statement):
        raise Unforeseen
    following = next((rest[0] for _, rest in reversed(path) if rest), None)
    if not isinstance(following, ast.Return):
        raise Unforeseen
    return following.value


def _passes_on(statement: ast.stmt) -> bool:
    """Whether the code behind this statement follows when its block ends."""
    if isinstance(statement, ast.Try):
        return not (statement.orelse or statement.finalbody)
    return isinstance(statement, (*_WITH, ast.If))


def _is_left(block: ast.With | ast.AsyncWith, frame: FrameType) -> bool:
    """The line of a ``with`` runs twice. The second time, its body lies before it in the bytecode."""
    first = block.body[0].lineno
    last = block.end_lineno or 0
    return any(
        start < frame.f_lasti and first <= (line or 0) <= last for start, _, line in frame.f_code.co_lines()
    )


def _is_commit(statement: ast.stmt) -> bool:
    call = statement.value if isinstance(statement, ast.Expr) else None
    call = call.value if isinstance(call, ast.Await) else call
    return isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.func.attr == "commit"


def _value(node: ast.expr | None, names: Mapping[str, Any]) -> Any:
    match node:
        case ast.Constant(value=value):
            return value
        case ast.Name(id=name):
            return resolved(names[name])
        case ast.Attribute(value=owner, attr=name):
            return _attribute(_value(owner, names), name)
        case ast.Subscript(value=owner, slice=ast.Constant(value=key)):
            return _value(owner, names)[key]
        case ast.Tuple(elts=items):
            return tuple(_value(each, names) for each in items)
        case ast.List(elts=items):
            return [_value(each, names) for each in items]
        case ast.Dict(keys=keys, values=values):
            return {_value(key, names): _value(each, names) for key, each in zip(keys, values, strict=True)}
        case ast.Call(func=function, args=args, keywords=keywords) if _is_record(
            kind := _value(function, names)
        ):
            named = {str(each.arg): _value(each.value, names) for each in keywords}
            return kind(*(_value(each, names) for each in args), **named)
    raise Unforeseen


def _attribute(owner: object, name: str) -> Any:
    """A property might ask the database. The ORM keeps the attributes that it has loaded in ``__dict__``."""
    if type(owner).__module__.startswith("sqlalchemy.") and type(owner).__name__ == "Row":
        return getattr(owner, name)
    if name in getattr(owner, "__dict__", ()):
        return resolved(vars(owner)[name])
    raise Unforeseen


def _is_record(kind: object) -> bool:
    if not isinstance(kind, type):
        return False
    has_fields = hasattr(kind, "__struct_fields__") or hasattr(kind, "_fields")
    return kind in (int, str) or has_fields or dataclasses.is_dataclass(kind) or is_model(kind)
