"""Makes the handler for a decorated function, and checks that it fits into its application.

A *handler* is a function with its name and options, as workers call it (oncekeeper/handlers.py). Its name is that
of the application, a dot, and a second part. ``App`` (oncekeeper/app.py) calls these functions while the user's
module is imported, so a wrong declaration fails there, and not when a task runs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from oncekeeper.conversion.parameters import called, is_method
from oncekeeper.declarations.per_value import OrderMember, check_same_order
from oncekeeper.declarations.task_options import Defaults, TaskOptions
from oncekeeper.errors import (
    InvalidHandler,
)
from oncekeeper.handlers import Handler
from oncekeeper.message.validation import check_options
from oncekeeper.text import hints


def short_name(function: Callable[..., Any], name: str | None) -> str:
    """Returns the second part of a handler's name. Raises InvalidHandler if no task could call ``function``."""
    if is_method(function):
        raise InvalidHandler(
            f"{function.__qualname__} is a method, and a task has no object to call it on: make it a function or a "
            "staticmethod, or declare the method of one object, as in app.task(mailer.send)"
        )
    if not callable(function):
        raise InvalidHandler(
            f"app.task takes a function, not {function!r}: give options by name, as in name=..."
        )
    name = name or getattr(function, "__name__", None) or getattr(called(function), "__name__", "__call__")
    if name == "__call__":
        raise InvalidHandler(f"{function!r} has no name: give it one, as in app.task(name=...)(handler)")
    return str(name)


def make_handler(
    name: str, function: Callable[..., Any], options: Mapping[str, Any], defaults: Defaults
) -> Handler:
    """Returns the handler with these options. One that is missing or None comes from the application's
    ``defaults``. Raises InvalidHandler if a value is wrong."""
    named = [option for option, value in options.items() if value is not None]
    hints.check_option_names(name, named, TaskOptions.__optional_keys__, hints.HANDLER_OPTIONS)
    given: dict[str, Any] = {**defaults}
    if "time_limit" in named or "ttr" in named:  # either name replaces the default under the other, too
        given.update(time_limit=None, ttr=None)
    given.update((option, options[option]) for option in named)
    try:
        handler = Handler(
            name, function, **{option: value for option, value in given.items() if value is not None}
        )
        check_options(name, handler.queue, 0, None)
    except ValueError as error:
        raise InvalidHandler(f"{name}: {error}") from None
    return handler


def check_fits(handler: Handler, others: Mapping[str, Handler]) -> None:
    """Raises InvalidHandler if one of the application's ``others`` has the same name, or shares the handler's order
    (the option ``ordered``) and declares it differently."""
    if (standing := others.get(handler.name)) is not None:
        raise InvalidHandler(
            f"two tasks of one name: {handler.name} is {function_place(standing.function)} and "
            f"{function_place(handler.function)}; give one of them another with name=..."
        )
    if handler.declared_rule is None:
        return
    new = OrderMember(handler.name, handler.queue, handler.declared_rule)
    try:
        for other in others.values():
            if other.declared_rule is not None:
                check_same_order(new, OrderMember(other.name, other.queue, other.declared_rule))
    except ValueError as error:
        raise InvalidHandler(f"{handler.name}: {error}") from None


def function_place(function: Callable[..., Any]) -> str:
    """Returns the function's name, file and line, for error messages."""
    code = getattr(function, "__code__", None)
    place = f" ({code.co_filename}:{code.co_firstlineno})" if code else ""
    return f"{getattr(function, '__module__', '?')}.{getattr(function, '__qualname__', '?')}{place}"
