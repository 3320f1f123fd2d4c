"""Wraps the methods by which a task sends itself again, or another task in its place: ``retry`` and ``replace``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import wraps
from typing import Any

from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.sends import sends_here


def refuse_changes(task: Any) -> None:
    """For a task that is retried in place. Its stored message cannot change, and no other can take its place."""
    retry = task.retry
    replace = task.replace

    def refuse(what: str) -> None:
        if not (task.request.called_directly or task.request.is_eager):
            raise NotSupported(
                f"{what} in {task.name}",
                "an ordered, unique or debounced task keeps its place, so it can only run again as it was sent",
            )

    @wraps(retry)
    def retry_unchanged(args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        changed = options.keys() - {"exc", "throw", "eta", "countdown", "max_retries"}
        if args is not None and list(args) != list(task.request.args or ()):
            changed.add("args")
        if kwargs is not None and kwargs != task.request.kwargs:
            changed.add("kwargs")
        if changed:
            refuse(f"retry({min(changed)}=…)")
        return retry(args, kwargs, *more, **options)

    @wraps(replace)
    def replace_never(*args: Any, **kwargs: Any) -> Any:
        refuse("replace")
        return replace(*args, **kwargs)

    task.retry = retry_unchanged
    task.replace = replace_never


def held(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps ``retry`` or ``replace``, so that the message which it sends is stored only with the task's end."""

    @wraps(method)
    def holding(*args: Any, **kwargs: Any) -> Any:
        sends = sends_here()
        with nullcontext() if sends is None else sends.holding():
            return method(*args, **kwargs)

    return holding
