"""What an application does around its tasks, and at the start and the end of worker processes."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Generator, Sequence
from functools import wraps
from types import TracebackType

from oncekeeper.context import CurrentTask
from oncekeeper.errors import AlreadyExecuted, InDoubt, Interruption, InvalidHandler
from oncekeeper.raised.error_rule import no_effect
from oncekeeper.raised.late_errors import doubt_after_return
from oncekeeper.submits.owner_here import end_owning

Middleware = Callable[[CurrentTask], Generator[None]]
Hook = Callable[[], object]

FailureHook = Callable[[CurrentTask, Exception], object]

_log = logging.getLogger("oncekeeper.worker")


def check_middleware(function: Middleware) -> None:
    if not inspect.isgeneratorfunction(function):
        raise InvalidHandler(
            f"middleware {_name(function)} must be a function with one yield, where the task runs"
        )


def failure_middleware(function: FailureHook) -> Middleware:
    """Returns a middleware that tells ``function`` of errors. Raises InvalidHandler."""
    if inspect.iscoroutinefunction(function):
        raise InvalidHandler(f"on_failure: {_name(function)} must not be async: nothing would await it")

    @wraps(function)
    def around(task: CurrentTask) -> Generator[None]:
        try:
            yield
        except AlreadyExecuted:
            raise  # the task is done: an earlier attempt took effect
        except Exception as error:
            function(task, error)
            raise

    return around


class Hooks:
    """A context manager in which a task runs, with the application's middleware around it.

    An error after a middleware's ``yield`` never fails the task, because its effect has happened, and would be
    repeated. But it may put a task in doubt that has returned (oncekeeper/raised/late_errors.py)."""

    __slots__ = ("_entered", "_middleware", "_task")

    def __init__(self, middleware: Sequence[Middleware], task: CurrentTask) -> None:
        self._middleware = middleware
        self._task = task
        self._entered: list[tuple[Middleware, Generator[None]]] = []

    def __enter__(self) -> None:
        """Raises what a middleware raises before its ``yield``: then the handler has not run."""
        for each in self._middleware:
            steps = each(self._task)
            try:
                next(steps)
            except StopIteration:
                error = InvalidHandler(f"middleware {_name(each)} ended without a yield")
                self._leave(error)
                raise error from None
            except BaseException as error:
                self._leave(no_effect(error))
                raise
            self._entered.append((each, steps))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave(error)

    def _leave(self, error: BaseException | None) -> None:
        trace = error.__traceback__ if error is not None else None
        if error is not None:
            end_owning(self._task)
        while self._entered:
            middleware, steps = self._entered.pop()
            try:
                if error is None:
                    next(steps)
                else:
                    steps.throw(error)
                steps.close()
                _log.error("middleware %s has a second yield, after which nothing ran", _name(middleware))
            except StopIteration:
                continue
            except (Interruption, KeyboardInterrupt) as other:
                if other is not error:  # it comes from outside, and the worker must see it
                    raise
            except BaseException as other:  # the task has ended, so this error cannot fail it
                if error is None and (doubt := self._doubt(middleware, other)) is not None:
                    self._leave(doubt)  # the outer middleware must not commit either
                    raise doubt from other
                # Python turns a StopIteration that leaves a generator into a RuntimeError.
                is_passed_on = type(error) is StopIteration and other.__cause__ is error
                if other is not error and not is_passed_on:
                    _log.exception("middleware %s failed after the task had ended", _name(middleware))
            finally:
                if error is not None:
                    BaseException.with_traceback(error, trace)  # without the frames of the middleware

    def _doubt(self, middleware: Middleware, error: BaseException) -> InDoubt | None:
        if not self._task.strict:
            return None
        if str(getattr(middleware, "__module__", "")).startswith("oncekeeper.django."):
            return None  # ours closes connections and sends signals, and commits nothing for the handler
        return doubt_after_return(self._task, error, f"middleware {_name(middleware)}")


def _name(function: Callable[..., object]) -> str:
    return str(getattr(function, "__qualname__", function))
