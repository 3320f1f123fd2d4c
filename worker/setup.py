"""The environment in which handlers run. Workers and the cluster in memory (chaos/testing/) both set it up here."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, copy_context

from oncekeeper.context import TaskHost
from oncekeeper.declarations.hooks import Hook
from oncekeeper.submits import inherited
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.loops import loops_on_demand, run_to_end
from oncekeeper.worker.results import KeptResults

_log = logging.getLogger("oncekeeper.worker")


@contextmanager
def as_a_worker(results: KeptResults) -> Iterator[TaskHost]:
    """Inside of this context, this process can run handlers. Use it in a ``with`` statement, or keep a reference to
    it: Python closes a context manager that nothing refers to."""
    hosts.append(host := TaskHost(results))
    inherited.pass_on()
    try:
        with loops_on_demand():
            yield host
    finally:
        hosts.remove(host)


def call_hook(hook: Hook, loop: asyncio.AbstractEventLoop) -> None:
    """Calls a function that the application has declared for the start or the end of workers. An async one runs on
    ``loop``, so it may open connections for the handlers."""
    returned = hook()
    if inspect.isawaitable(returned):
        run_to_end(loop, returned)


def call_stop_hooks(hooks: Sequence[Hook], loop: asyncio.AbstractEventLoop) -> None:
    for hook in hooks:
        try:
            call_hook(hook, loop)
        except BaseException:  # noqa: BLE001 - the others must still run
            _log.exception("a function declared by worker_stop failed")


def call_thread_stop_hooks(hooks: Sequence[Hook]) -> None:
    for hook in hooks:
        try:
            hook()
        except BaseException:  # noqa: BLE001 - the others must still run
            _log.exception("a function declared by thread_stop failed")


def task_context() -> Context:
    """Returns the context of which each task gets a copy. It has the values that are set now.

    ``decimal`` keeps a mutable object in the context, which all copies would share. So it is left out, and its
    settings become the defaults with which each task makes its own.
    """
    clean = Context()
    decimal = sys.modules.get("decimal")
    for variable, value in copy_context().items():
        if decimal is None or type(value) is not decimal.Context:
            clean.run(variable.set, value)
            continue
        for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps"):
            setattr(decimal.DefaultContext, name, getattr(value, name))
    return clean
