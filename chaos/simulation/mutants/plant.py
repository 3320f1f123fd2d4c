"""Plants a bug for the time of a run.

Use ``returns`` or ``swap`` if a whole function or constant can be replaced, and ``wrap`` or ``misreads`` if it is
enough to change what a function gets or returns. These depend only on names. ``edit`` changes a piece of a
function's text. tests/unit/test_planted_bugs.py fails as soon as a bug no longer fits the code.
"""

from __future__ import annotations

import contextlib
import inspect
import textwrap
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from oncekeeper.chaos.simulation.mutants.bare_code import NoSuchCode, with_bug
from oncekeeper.raft.ledger import ledger

PutIn = Callable[[], AbstractContextManager[None]]


@dataclass(frozen=True)
class Plant:
    name: str
    what: str
    put_in: PutIn
    options: Mapping[str, Any] = field(default_factory=dict)
    """The options (chaos/simulation/world.py) that a run needs to find this bug. Empty: it needs no special
    options."""


@contextlib.contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    before = inspect.getattr_static(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def altered(function: Any, old: str, new: str) -> Any:
    """Returns the function with a piece of its source replaced. It is compiled in the function's own module."""
    function = inspect.unwrap(function)
    source = with_bug(textwrap.dedent(inspect.getsource(function)), old, new, function.__qualname__)
    module = inspect.getmodule(function)
    assert module is not None
    made: dict[str, Any] = {}
    code = compile(
        "from __future__ import annotations\n" + source, f"<planted in {function.__qualname__}>", "exec"
    )
    # Use the module's real names, so that the function also sees other replacements. The new function is put into
    # ``made``.
    exec(code, module.__dict__, made)
    return made[function.__name__]


def edit(owner: Any, name: str, old: str, new: str) -> PutIn:
    return lambda: replaced(owner, name, altered(inspect.getattr_static(owner, name), old, new))


def swap(owner: Any, name: str, value: Any) -> PutIn:
    """Plants another function or constant."""
    return lambda: replaced(owner, name, value)


def wrap(owner: Any, name: str, bug: Callable[..., Any]) -> PutIn:
    """Plants a function that gets the real one, and then the arguments."""

    def put_in() -> AbstractContextManager[None]:
        real = getattr(owner, name)
        inspect.signature(bug).bind(real, *inspect.signature(real).parameters)  # raises if they do not fit
        return replaced(owner, name, lambda *given, **named: bug(real, *given, **named))

    return put_in


def misreads(owner: Any, name: str, parameter: str, **fields: Any) -> PutIn:
    """Plants a function that sees these values in the fields of one argument, which is a msgspec.Struct."""

    def put_in() -> AbstractContextManager[None]:
        parameters = inspect.signature(getattr(owner, name), eval_str=True).parameters
        at = list(parameters).index(parameter)
        if unknown := fields.keys() - parameters[parameter].annotation.__struct_fields__:
            raise NoSuchCode(f"{parameter} of {name} has no field {', '.join(sorted(unknown))}")

        def bug(real: Callable[..., Any], *given: Any) -> Any:
            return real(*given[:at], replace(given[at], **fields), *given[at + 1 :])

        return wrap(owner, name, bug)()

    return put_in


def returns(owner: Any, name: str, value: Any) -> PutIn:
    """Plants a function that does nothing but return this value. It is async if the real one is."""

    def plain(*_: object, **__: object) -> Any:
        return value

    async def awaited(*_: object, **__: object) -> Any:
        return value

    return lambda: replaced(
        owner, name, awaited if inspect.iscoroutinefunction(getattr(owner, name)) else plain
    )


def several(*bugs: PutIn) -> PutIn:
    """Plants a bug that changes several functions."""

    @contextlib.contextmanager
    def put_in() -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for bug in bugs:
                stack.enter_context(bug())
            yield

    return put_in


def rule(module: Any, name: str, command: str, old: str, new: str) -> PutIn:
    """Plants a bug in a rule of the ledger. raft/ledger/ledger.py has these functions in a table, so the table is
    replaced."""

    def put_in() -> AbstractContextManager[None]:
        rules = dict(ledger._RULES)
        kind = next(each for each in rules if each.__name__ == command)
        rules[kind] = altered(getattr(module, name), old, new)
        return replaced(ledger, "_RULES", rules)

    return put_in
