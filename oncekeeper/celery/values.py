"""The options ``per``, ``ordered``, ``unique`` and ``debounce`` of a Celery task, for workers and for senders.

A node finds the value in ``args`` and ``kwargs`` by itself, so they must be plain JSON. Order also needs the rule
in the message, which a sender takes from the task. A sender that lacks the task asks the nodes.

A merged message reaches no worker, so neither the result backend nor a canvas hears of it. Therefore a message is
merged only if its sender says that nothing waits for it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

from celery import Celery
from celery._state import _get_active_apps
from celery.backends.base import DisabledBackend
from celery.utils.time import rate

from oncekeeper import App, InvalidHandler
from oncekeeper.celery.names import APP, fit, handler_of

_ASKING = ("per", "ordered", "if_dead", "unique", "debounce", "debounce_max")


class ValueOptions(NamedTuple):
    """What a task declares."""

    options: dict[str, Any]
    """For ``App.task``; empty if the task has no rule."""
    rule: str = ""

    @property
    def merges(self) -> bool:
        return "unique" in self.options or "debounce" in self.options

    @property
    def only_queue(self) -> str | None:
        """The queue of an ordered task. Tasks keep their order only in one queue."""
        return self.options.get("queue")

    @property
    def retries_in_place(self) -> bool:
        """Whether a retry must be the same task. A new one would be overtaken, or merged into another."""
        return self.merges or "ordered" in self.options


NO_OPTIONS = ValueOptions({})


@lru_cache(maxsize=4096)
def value_options(task: Any) -> ValueOptions:
    """Raises InvalidHandler if the task's options cannot work."""
    if not (options := _given(task, *_ASKING)):
        return NO_OPTIONS
    options |= _given(task, "concurrency", "rate")
    if "per" in options and task.rate_limit and "rate" in options:
        raise InvalidHandler(
            f"{handler_of(task.name)}: with per, rate and rate_limit limit the same: leave one of them out"
        )
    if "per" in options and task.rate_limit and (limit := rate_of(task)):
        options["rate"] = limit
    if "ordered" in options:
        options["queue"] = _routed_queue(task)
    declared = App(APP).task(name=fit(task.name), **options)(calling(task, lambda: None))
    found = ValueOptions(options, declared.handler.per)
    if problem := _problem(task, found):
        raise InvalidHandler(f"{handler_of(task.name)}: {problem}")
    return found


def calling(task: Any, handler: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the handler, for which ``per`` now names the parameters of the task's function."""
    handler.oncekeeper_calls = task.run  # type: ignore[attr-defined]
    return handler


def rate_of(task: Any) -> str | None:
    """Returns the task's ``rate_limit`` as a handler's ``rate``.

    Celery spreads the starts evenly, and a ``rate`` allows all starts of its window at once. So the window is as
    short as can be, but about a second at least: the ledger loses a tenth of a second or more on each."""
    if task.app.conf.worker_disable_rate_limits or not (per_second := rate(task.rate_limit)):
        return None
    starts = max(1, round(per_second))
    return f"{starts}/{math.ceil(round(1000 * starts / per_second, 6))}ms"


def as_sent(url: str, name: str, ignores_result: bool) -> tuple[ValueOptions, bool]:
    """Returns the options of the task with this name as far as this program knows them, and whether its message
    may be merged if no canvas follows it."""
    # kombu does not tell which application sends.
    apps = [app for app in list(_get_active_apps()) if app.configured and app.conf.broker_write_url == url]
    task = next((app.tasks[name] for app in apps if name in app.tasks), None)
    found = NO_OPTIONS if task is None else value_options(task)
    if task is not None and not found.merges:
        return found, False
    return found, ignores_result or not any(map(_has_results, apps))


def _given(task: Any, *names: str) -> dict[str, Any]:
    """A base class may have methods with these names, which are no options."""
    values = {name: getattr(task, name, None) for name in names}
    return {
        name: each for name, each in values.items() if not (each is None or each is False or callable(each))
    }


def _has_results(app: Celery) -> bool:
    return not isinstance(app.backend, DisabledBackend)


def _routed_queue(task: Any) -> str:
    try:
        queue = (
            getattr(task, "queue", None) or task.app.amqp.router.route({}, task.name, (), {}, task)["queue"]
        )
    except Exception as error:  # the user's router may need arguments
        raise InvalidHandler(
            f"{handler_of(task.name)}: an ordered task has one queue, and task_routes does not tell it: "
            "give the task the option queue"
        ) from error
    return fit(getattr(queue, "name", queue))


def _problem(task: Any, found: ValueOptions) -> str:
    if task.serializer != "json" or getattr(task, "compression", None) or task.app.conf.task_compression:
        return 'nodes must read the arguments to find their value: use serializer="json", and no compression'
    if found.merges and not task.ignore_result and _has_results(task.app):
        return (
            "a call that unique or debounce merges into another stores no result, so AsyncResult.get() would "
            "wait for ever: add ignore_result=True"
        )
    if found.merges and "per" in found.options and {"concurrency", "rate"} & found.options.keys():
        return (
            "calls in a chain or chord are never merged, and limits for each value would not count them: "
            "with unique or debounce, leave out per or the limits"
        )
    return ""
