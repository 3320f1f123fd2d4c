"""Decides which arguments of a task are passed by position, which by name, and which not at all.

A plain function cannot tell the difference. A decorator can: it may read ``kwargs.get("tenant")``, or add ``db=``
itself. So a decorated function is called as ``submit`` was called. A body has all arguments by name, and nodes of
release 0.1.0 refuse a field that they do not know. So the number of positional arguments is encoded at the end of
the body as white space, which every reader of JSON skips.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from inspect import Parameter
from typing import Any, NamedTuple

from oncekeeper.conversion.parameters import POSITIONAL, VARIADIC, Wrappers, signature_of, wrappers_of
from oncekeeper.errors import InvalidHandler

_END = b"\t \t}"


class Arguments(NamedTuple):
    """The positional and keyword arguments for one call of a handler."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def marked(body: bytes, positional: int) -> bytes:
    return body[:-1] + b" " * positional + _END


def mark_of(body: bytes) -> int | None:
    """Returns how many arguments were given by position; None if the body does not say it."""
    if not body.endswith(_END):
        return None
    rest = body[: -len(_END)]
    return len(rest) - len(rest.rstrip(b" "))


class Caller:
    """Makes the calls of one function, from arguments by name. The values for ``*args`` have the name "*args"."""

    def __init__(
        self,
        parameters: Sequence[Parameter],
        declared: Iterable[str],
        wrappers: Wrappers | None,
        copied: frozenset[str] = frozenset(),
    ) -> None:
        """``declared``: the names of the function's parameters, also of those that a decorator supplies.
        ``copied``: the parameters whose default is copied for each call."""
        self.wrappers = wrappers
        self.positional = [each.name for each in parameters if each.kind in POSITIONAL]
        self.rest = next(("*" + each.name for each in parameters if each.kind is VARIADIC[0]), "")
        self._only = sum(each.kind is Parameter.POSITIONAL_ONLY for each in parameters)
        self._defaults = {
            each.name: each.default for each in parameters if each.default is not Parameter.empty
        }
        self._copied = copied
        self._fresh = sorted(copied - wrappers.names) if wrappers else []
        # A decorator may supply an argument by name. Then all later arguments must be passed by name, too.
        taken = {each.name for each in parameters}
        self.unshifted = next((at for at, name in enumerate(declared) if name not in taken), sys.maxsize)
        self.usual = 0 if wrappers and wrappers.prefers_names else min(len(self.positional), self.unshifted)
        """How many arguments are passed by position at most, if the body does not give the number."""
        self._least = max(min(wrappers.least, self.unshifted), wrappers.required) if wrappers else 0
        self._most = min(len(self.positional), wrappers.most if wrappers else sys.maxsize)

    def count(self, positional: int | None) -> int:
        """Returns how many arguments are passed by position if none is omitted."""
        wanted = self.usual if positional is None else positional
        return min(max(wanted, self._least, self._only), self._most)

    def default(self, name: str) -> Any:
        return copy.deepcopy(self._defaults[name]) if name in self._copied else self._defaults[name]

    def is_default(self, name: str, value: object) -> bool:
        return name in self._defaults and value is self._defaults[name]

    def with_defaults(self, values: Mapping[str, Any]) -> dict[str, Any]:
        return {**values, **{name: self.default(name) for name in self._defaults if name not in values}}

    def call(self, values: dict[str, Any], positional: int | None = None) -> Arguments:
        """Returns the arguments for a call, and changes ``values``. ``positional``: how many were given by
        position."""
        rest = values.pop(self.rest, ())
        wanted = self.count(len(self.positional) if rest else positional)
        required = self.wrappers.required if self.wrappers else 0
        if self._only:
            given = (at + 1 for at, name in enumerate(self.positional[: self._only]) if name in values)
            required = max(required, *given, 0)
        args = []
        for at, name in enumerate(self.positional[: max(wanted, required)]):
            if name in values:
                args.append(values.pop(name))
            elif name in self._defaults and (rest or at < required):
                args.append(self.default(name))
            elif not rest:
                break  # the others go by name
        for name in self._fresh:
            if name not in values and name not in self.positional[: len(args)]:
                values[name] = self.default(name)
        return Arguments((*args, *rest), values)

    def values(self, arguments: Arguments) -> dict[str, Any]:
        """The inverse of ``call``."""
        values = dict(zip(self.positional, arguments.args, strict=False)) | arguments.kwargs
        return values | {self.rest: arguments.args[len(self.positional) :]} if self.rest else values


class Companion:
    """A function that gets the arguments of a handler: its check, or its function for delayed tasks.

    Each parameter gets the argument of its name. If the handler has no parameter of that name, the parameter gets
    the argument at the same position. Raises InvalidHandler if that is ambiguous, or if the function cannot take
    the arguments.
    """

    def __init__(
        self, what: str, function: Callable[..., Any], handler: Caller, names: Sequence[str]
    ) -> None:
        """``names``: all parameters of the handler, with their stars."""
        self._handler = handler
        signature = signature_of(function)
        wrappers = wrappers_of(function)
        parameters = [
            each
            for each in signature.parameters.values()
            # Otherwise a decorator supplies this argument.
            if not (wrappers and each.name not in names and each.name in wrappers.names)
        ]
        own = [each.name for each in parameters if each.kind in POSITIONAL]
        self._renamed = {
            theirs: mine for theirs, mine in zip(handler.positional, own, strict=False) if mine not in names
        }
        if any(each.kind is VARIADIC[0] for each in parameters):
            # Its *args takes the handler's other positional arguments.
            named = {each.name for each in parameters if each.kind not in VARIADIC} | self._renamed.keys()
            more = [Parameter(name, POSITIONAL[1]) for name in handler.positional if name not in named]
            parameters[len(own) : len(own)] = more
        self._caller = Caller(parameters, signature.parameters, wrappers)
        self._supplied = wrappers.names if wrappers else frozenset()
        try:
            self._try(signature.bind_partial if wrappers else signature.bind, names, own)
        except TypeError as error:
            raise InvalidHandler(
                f"{what} must take the same arguments ({', '.join(names)}): {error}"
            ) from None

    def _try(self, bind: Callable[..., object], names: Sequence[str], own: Sequence[str]) -> None:
        for theirs, mine in self._renamed.items():
            if theirs in own:
                raise TypeError(f"{mine!r} stands in the place of {theirs!r}, which it has in another place")
        if self._handler.rest and not self._caller.rest:
            raise TypeError(f"it has no {self._handler.rest}")
        named = {self._renamed.get(name, name): None for name in names if name != self._handler.rest}
        args, kwargs = self._caller.call(named)
        bind(*args, **kwargs)

    def call(self, arguments: Arguments) -> Arguments:
        """Converts the arguments of the handler to those for this function."""
        given = self._handler.values(arguments)
        rest = given.pop(self._handler.rest, ())
        values = {
            self._renamed.get(name, name): value
            for name, value in self._handler.with_defaults(given).items()
            if name not in self._supplied or (name in given and not self._handler.is_default(name, value))
        }
        is_told = self._caller.wrappers is not None and self._handler.wrappers is not None
        positional = min(len(arguments.args), self._caller.unshifted) if is_told else None
        return self._caller.call(values | {self._caller.rest: rest}, positional)
