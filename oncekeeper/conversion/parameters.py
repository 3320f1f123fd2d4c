"""Reads a function's parameters: their types, their defaults, and what its decorators expect of a call."""

from __future__ import annotations

import copy
import dataclasses
import dis
import functools
import inspect
import operator
import sys
import types
import typing
from annotationlib import Format
from collections.abc import Callable, Iterator
from inspect import Parameter
from typing import Any, NamedTuple

import msgspec

from oncekeeper.conversion.hints import UNKNOWN_TO_MSGSPEC
from oncekeeper.conversion.pydantic_models import is_model, unchecked
from oncekeeper.conversion.values import are_equal, parts_of
from oncekeeper.errors import InvalidHandler

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like ``inspect.signature``, but does not fail because of a type hint that cannot be resolved."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def called(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the function whose code runs first if a partial or an object with ``__call__`` is called."""
    while isinstance(function, functools.partial | staticmethod):
        function = function.func if isinstance(function, functools.partial) else function.__func__
    method = None if inspect.isroutine(function) or inspect.isclass(function) else type(function).__call__
    return types.MethodType(method, function) if inspect.isfunction(method) else function


def hints_of(name: str, function: Callable[..., Any]) -> dict[str, Any]:
    """Returns the type hints by the names of the parameters, and "return". Raises InvalidHandler."""
    # A partial has no hints that a decorator could have copied, so they are those of the function inside of it.
    while (inner := called(bare := inspect.unwrap(function))) is not bare:
        function = inner
    try:
        return typing.get_type_hints(function, include_extras=True)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise InvalidHandler(
            f"{name}: a type hint cannot be resolved: {error}. It must be known in the handler's module "
            "when the application is complete, so do not import it under TYPE_CHECKING"
        ) from error


def is_method(function: object) -> bool:
    """Whether ``function`` is defined in a class and needs ``self`` or ``cls``, which no task can give."""
    if isinstance(function, classmethod):
        return True
    *outer, _ = getattr(function, "__qualname__", "").split(".")
    if not inspect.isfunction(function) or not outer or outer[-1] == "<locals>":
        return False
    first = next(iter(signature_of(function).parameters.values()), None)
    return first is not None and first.name in ("self", "cls") and first.annotation is Parameter.empty


# --- types ------------------------------------------------------------------------------------------------------


def check_rules(name: str, field: str, hint: Any) -> None:
    if rule := unchecked(hint):
        raise InvalidHandler(
            f"{name}: {field}: {rule} would not be checked here: use a model of pydantic, or msgspec.Meta"
        )


def without_json_form(hint: Any) -> str:
    """Returns why values of this type cannot be stored; "" if they can."""
    try:
        kind = msgspec.inspect.type_info(hint)
    except RecursionError:
        return (
            "a type alias that contains itself is not supported; use Any, or a dataclass that contains itself"
        )
    except (TypeError, NameError) as error:
        remedy = "; declare a union of models as a RootModel" if "custom type" in str(error) else ""
        return f"{error}{remedy}".replace("`", "")
    if custom := _custom(kind):
        return (
            f"{custom.__module__}.{custom.__qualname__} has no JSON form; "
            "use built-in types, dataclasses, TypedDicts, msgspec structs or models of pydantic"
        )
    return ""


def is_foreign_class(hint: Any) -> bool:
    """Whether the hint names only classes that are no data, such as a lock or a session, and perhaps None."""
    members = typing.get_args(hint) if _is_union(hint) else (hint,)
    try:
        found = [msgspec.inspect.type_info(each) for each in members if each is not type(None)]
    except UNKNOWN_TO_MSGSPEC:
        return False
    bare = [each.type if isinstance(each, msgspec.inspect.Metadata) else each for each in found]
    return all(isinstance(each, msgspec.inspect.CustomType) and not is_model(each.cls) for each in bare)


def without_sentinel(hint: Any, default: object) -> Any:
    """Returns ``str`` for ``str | Missing``, if the default is a Missing and the union cannot be stored."""
    if not _is_union(hint) or default is None or not without_json_form(hint):
        return hint
    others = [each for each in typing.get_args(hint) if each is not type(default) and each is not default]
    return functools.reduce(operator.or_, others)


def _is_union(hint: Any) -> bool:
    return typing.get_origin(hint) in (typing.Union, types.UnionType)


def _custom(kind: object) -> type | None:
    """Returns the first type that msgspec does not know. Looks into containers and unions, not into classes."""
    if isinstance(kind, msgspec.inspect.CustomType):
        return None if is_model(kind.cls) else kind.cls
    return next(filter(None, map(_custom, parts_of(kind))), None)


# --- defaults ---------------------------------------------------------------------------------------------------


def is_copied(default: object) -> bool:
    """Whether each task gets its own copy of this default. That is so for data that a handler may change, because
    later tasks would see the change. A sentinel, a lock or a client must stay the same object."""
    if type(default).__hash__ is not None:
        try:
            hash(default)
        except TypeError:
            pass  # a frozen dataclass with a list in it
        else:
            return False
    if dataclasses.is_dataclass(default) and not dataclasses.fields(default):
        return False
    try:
        return are_equal(copy.deepcopy(default), default)
    except Exception:  # noqa: BLE001 - whatever a foreign class raises: then it cannot be copied
        return False


def bound_names(function: Callable[..., Any]) -> frozenset[str]:
    """Returns the parameters to which a partial gives a value by name."""
    return frozenset(function.keywords if isinstance(function, functools.partial) else ())


# --- decorators -------------------------------------------------------------------------------------------------


class Wrappers(NamedTuple):
    """What the decorators of a function expect of a call. The function's signature does not show this."""

    required: int
    """How many arguments are always passed by position, also if they are defaults."""
    least: int
    """How many are passed by position if given: a wrapper has other names for them, or reads only args."""
    most: int
    """The outermost wrapper takes no more by position."""
    prefers_names: bool
    """A wrapper reads kwargs, and none reads args."""
    names: frozenset[str]
    """The texts in the wrappers' code. The parameters that they supply are among them."""


def wrappers_of(function: Callable[..., Any]) -> Wrappers | None:
    """Returns None for a function without decorators."""
    layers = list(_layers(function))
    if not layers:
        return None
    required = 0
    least = 0
    most = sys.maxsize
    reads_args = reads_kwargs = False
    names: set[str] = set()
    for layer in layers:
        code = getattr(layer, "__code__", None)
        if not isinstance(code, types.CodeType) or type(layer) not in (types.FunctionType, types.MethodType):
            reads_args = reads_kwargs = True  # written in C, so it may read both
            names |= bound_names(layer)
            continue
        # A copy of the function that has no __signature__.
        bare = types.FunctionType(code, {}, None, layer.__defaults__, layer.__closure__)
        own = list(signature_of(bare).parameters.values())[inspect.ismethod(layer) :]
        named = [each for each in own if each.kind in POSITIONAL]
        args, kwargs = (next((each.name for each in own if each.kind is kind), "") for kind in VARIADIC)
        if layer is layers[0]:
            required = sum(each.default is Parameter.empty for each in named)
            most = most if args else len(named)
        least = max(least, len(named) if kwargs or not args else sys.maxsize)
        # A wrapper loads args and kwargs once to pass them on. A second load means that it reads them.
        reads_args |= _loads(code, args) > 1
        reads_kwargs |= _loads(code, kwargs) > 1 or code.co_kwonlyargcount > 0
        names.update(_texts(code.co_consts))
    if reads_args and not reads_kwargs:
        least = sys.maxsize
    return Wrappers(required, least, most, reads_kwargs and not reads_args, frozenset(names))


def _layers(function: Callable[..., Any]) -> Iterator[Any]:
    """Yields the wrappers around a function, the outermost first."""
    while True:
        if hasattr(function, "__wrapped__") and not isinstance(function, staticmethod):
            yield function if isinstance(function, functools.partial) else called(function)
            function = function.__wrapped__
        elif isinstance(function, functools.partial):
            function = function.func
        elif (inner := called(function)) is not function:
            function = inner
        else:
            return


def _loads(code: types.CodeType, name: str) -> int:
    """Returns how often the code reads a variable. One instruction may read two."""
    reads = (
        each for each in dis.get_instructions(code) if "LOAD_FAST" in each.opname or "DEREF" in each.opname
    )
    return sum(name in _texts((each.argval,)) for each in reads)


def _texts(constants: tuple[Any, ...]) -> Iterator[str]:
    for each in constants:
        if isinstance(each, tuple):
            yield from _texts(each)
        elif isinstance(each, str):
            yield each
