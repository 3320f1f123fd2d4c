# A private module that defines public names. Programs import those from `oncekeeper`.
"""``App`` and its decorator ``task``, which turn a user's functions into handlers.

A decorated function can still be called directly. It also has ``submit`` (oncekeeper/submitter.py), which takes
the same arguments. Options are passed to ``options(...)``, so that their names cannot collide with the function's
own arguments.

``Task`` and ``App`` share this file because each names the other in its public types. A declaration is checked in
oncekeeper/declarations/new_handlers.py.
"""

from __future__ import annotations

import functools
import os
import sys
import warnings
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar, Unpack, cast, overload

from oncekeeper.check_strategy import Answer
from oncekeeper.client import Client
from oncekeeper.connection.dev_follower import DevFollower
from oncekeeper.context import workers
from oncekeeper.conversion.flags import as_flag
from oncekeeper.declarations.checked_options import is_async
from oncekeeper.declarations.hooks import FailureHook, Hook, Middleware, check_middleware, failure_middleware
from oncekeeper.declarations.includes import check_include, import_included
from oncekeeper.declarations.limits import PROCESSES_MAX, QueueLimit, queue_limit, threads_of, whole
from oncekeeper.declarations.new_handlers import check_fits, function_place, make_handler, short_name
from oncekeeper.declarations.task_options import Defaults, TaskOptions, WorkflowOptions
from oncekeeper.dedup.ids import TaskId, keyed_id, parse_id
from oncekeeper.errors import (
    ApplicationError,
    InvalidHandler,
    InvalidTask,
    NoCluster,
    OncekeeperError,
    SubmitFailed,
    UnknownTask,
)
from oncekeeper.handle import Handle
from oncekeeper.handlers import Handler
from oncekeeper.host import fork_safety
from oncekeeper.host.libraries import require
from oncekeeper.host.own_threads import in_thread
from oncekeeper.letters import ON_CANCELLED, ON_DEAD, ON_HELD, Letter
from oncekeeper.message.times import wall_ms
from oncekeeper.message.validation import check_key, check_options
from oncekeeper.retries import Retry
from oncekeeper.submits import inherited
from oncekeeper.submits.options import Options, SubmitOptions, check_queue, checked
from oncekeeper.submits.together import Together
from oncekeeper.submitter import Submitter
from oncekeeper.text import hints

if TYPE_CHECKING:
    from sqlalchemy.engine import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

    from oncekeeper.runs.workflow import AsyncWorkflow, SyncWorkflow, WorkflowDecorator
    from oncekeeper.sql.outbox import DatabaseOutbox

P = ParamSpec("P")
R = TypeVar("R")
Q = ParamSpec("Q")
U = TypeVar("U")
H = TypeVar("H", bound=Hook)
C = TypeVar("C", bound=Answer)


class Task(Submitter[P, R]):
    """A decorated function."""

    _app: App

    def __init__(self, app: App, handler: Handler) -> None:
        # Call this first, because it copies the function's attributes. If the function wraps another task, these
        # include that task's ``handler``, which must not replace ours.
        functools.update_wrapper(cast("Callable[..., Any]", self), handler.function)
        super().__init__(app, handler, Options())

    def __reduce__(self) -> str:
        """Pickles the task by its name, as Python does with functions, so that process pools can run it."""
        return self.handler.function.__qualname__

    @property
    def app(self) -> App:
        """The application whose handler this is."""
        return self._app

    @property
    def name(self) -> str:
        """The handler's name in task messages. It must stay the same while such tasks are waiting."""
        return self.handler.name

    def options(self, **options: Unpack[SubmitOptions]) -> Submitter[P, R]:
        """Returns a submitter of the same handler with other options.

        ``key``: an idempotency key. Of all tasks with the same key and queue, only one runs. ``time_limit``:
        seconds, "5m", or a timedelta. ``queue``: the queue in which the task waits. ``delay``: the task runs no
        earlier than this long after ``submit``. ``due``: the task runs no earlier than this time (a datetime
        with a time zone). ``when_due``: what happens when the task is due: "run" (the default) starts it at once,
        "enqueue" puts it at the end of its queue. ``after``: the handles of tasks; this one starts when all of them
        are executed. With ``handle.with_children`` it also waits for all that this task submits, to any depth.
        ``if_fails``: what happens if one of them died or was cancelled: "wait" (the default) until a
        person retries it, "cancel" this task, too, or "run" it anyway. ``submit_now``: a handler submits the
        task at once, instead of when the handler has returned. So the task exists even if the handler raises, and
        another attempt submits another task. ``priority``: from -100 to 100, instead of the handler's.
        ``ttr``: the older name of ``time_limit``. ``then``: the older name of ``when_due``.
        """
        try:
            # Programs give each task a key of its own, so this case skips the checks of the other options.
            if len(options) == 1 and (key := options.get("key")) is not None:
                check_key(key)
                return Submitter(self._app, self.handler, Options(key))
            hints.check_option_names(
                self.name, options, SubmitOptions.__optional_keys__, hints.SUBMIT_OPTIONS
            )
            found = checked(lambda: self._app.client, **options)
            queue = self.handler.queue if found.queue is None else found.queue
            check_options(self.name, queue, found.ttr_ms, found.key)
            check_queue(self.handler.declared_rule, queue, self.handler.queue)
        except InvalidTask as error:
            raise InvalidTask(error.field, error.rule, self.name) from None
        return Submitter(self._app, self.handler, found)

    def check(self, function: Callable[P, C]) -> Callable[P, C]:
        """Decorator: declares ``function`` as the check, which tells whether a task took effect.

        The cluster calls it with the task's arguments, after the handler has raised, or its worker has ended. It
        returns True, False, or None if it cannot tell. It may return ``Found(result)`` instead of True. False
        counts only after the handler's ``absent_after``.
        """
        if self.handler.check_function is not None or self.handler.strategy is not None:
            raise InvalidHandler(f"{self.name}: there is a check already")
        if self.handler.kind == "pulled":
            raise InvalidHandler(
                f"{self.name}: the program that runs the tasks is asked, and not this function"
            )
        if self.handler.on_doubt != "check":
            raise InvalidHandler(
                f'{self.name}: a check is never asked with on_doubt="{self.handler.on_doubt}": '
                'declare the task with on_doubt="check"'
            )
        for handler in (self.handler, *self.handler.aliases):
            if handler.on_doubt == "check" and handler.strategy is None:
                handler.check_function = function
        return function

    @overload
    def undo(self, function: Callable[Q, Coroutine[Any, Any, U]], /) -> AsyncTask[Q, U]: ...  # type: ignore[overload-overlap]
    @overload
    def undo(self, function: Callable[Q, U], /) -> SyncTask[Q, U]: ...
    @overload
    def undo(self, **options: Unpack[TaskOptions]) -> Decorator: ...
    def undo(self, function: Callable[..., Any] | None = None, **options: Any) -> Any:
        """Decorator: declares the task that undoes this one. A workflow's run calls it for each such step that has
        taken effect, if the run fails or is cancelled. See docs/guides/workflows.md.

        ``function`` becomes a task with the options of ``App.task``, in this task's queue by default. It may also
        be a task already. Its parameters get the step's arguments of the same names, and ``result`` gets the step's
        result. If ``result`` has a default, the undo is also called for a step that only may have taken effect.
        """

        def decorate(function: Callable[..., Any]) -> Task[..., Any]:
            given: object = function
            if isinstance(given, Task) and options:
                raise InvalidHandler(f"{given.name} is a task already, so its undo() takes no options")
            shared: dict[str, Any] = {"queue": self.handler.queue, "keep_types": self.handler.keep_types}
            undo = given if isinstance(given, Task) else self._app.task(**(shared | options))(function)
            self.handler.declare_undo(undo.handler)
            return undo

        return decorate if function is None else decorate(function)

    def delayed(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorator: delayed tasks call ``function`` instead of the handler's own, no matter how late they run."""
        if self.handler.delayed_function is not None:
            raise InvalidHandler(f"{self.name}: there is a function for delayed tasks already")
        if is_async(function) != self.handler.is_async:
            raise InvalidHandler(f"{self.name}: both functions must be async, or none")
        for handler in (self.handler, *self.handler.aliases):
            handler.delayed_function = function
        return function

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    if not TYPE_CHECKING:  # a type checker that saw __getattr__ would accept any name

        def __getattr__(self, name: str) -> object:
            return hints.missing_attribute(self, name, hints.TASK_ATTRIBUTES)


class SyncTask(Task[P, R]):
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Calls the function itself. Inside a workflow, runs the task as a step, and returns its result."""
        if inherited.workflow.get() is not None:
            # This asks for the result even if the workflow discards it, so a lost one stops the run.
            return self.submit(*args, **kwargs).result()
        outer = inherited.in_plain_call.set(True)
        try:
            return self.handler.function(*args, **kwargs)  # type: ignore[no-any-return]
        finally:
            inherited.in_plain_call.reset(outer)


class AsyncTask(Task[P, R]):
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        if (call := inherited.workflow.get()) is not None:
            call.check_may_await(self.name)
            return self.submit(*args, **kwargs).result_async()
        plain_call = cast("CoroutineType[Any, Any, R]", self._call_plainly(*args, **kwargs))
        plain_call.__qualname__ = self.name  # for Python's warning that it was never awaited
        return plain_call

    async def _call_plainly(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        outer = inherited.in_plain_call.get()
        inherited.in_plain_call.set(True)
        try:
            return await self.handler.function(*args, **kwargs)  # type: ignore[no-any-return]
        finally:
            # Not ``reset``, which would raise if another context closes the coroutine.
            inherited.in_plain_call.set(outer)


class Decorator(Protocol):
    # The overloads overlap: a coroutine function is also a function. Type checkers take the first that fits.
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: Callable[P, R], /) -> SyncTask[P, R]: ...


class App:
    """A named set of handlers, with the client that submits their tasks.

    ``cluster`` is a data directory, addresses of nodes, or a ``postgres://`` URL. Without it, the first submit
    uses the variable ONCEKEEPER_CLUSTER, or else ./oncekeeper-data. ``include``: modules with tasks of this
    application, such as
    ["shop.mail", "shop.tasks.*"]. Nodes import them, so the App's own module does not have to.

    The options from ``strict`` on are defaults for this application's handlers, and mean the same as in
    ``task``. Write ``App("shop", strict=True)``, so that an unexpected error never repeats an effect.
    """

    def __init__(
        self,
        name: str,
        *,
        cluster: str | os.PathLike[str] | None = None,
        include: Iterable[str] = (),
        outbox: Engine | AsyncEngine | str | None = None,
        submit_now: bool = False,
        threads: int | Callable[[], int | None] | None = None,
        processes: int | None = None,
        **defaults: Unpack[Defaults],
    ) -> None:
        """``outbox``: the database in whose transactions ``submit_in`` submits tasks, as an engine or URL.
        ``submit_now``: whether all handlers submit their tasks at once, instead of when they have returned.
        ``threads``: how many tasks a node runs on threads at once, at most, in all its worker processes together.
        It may be a function, which each worker calls after ``worker_start``. None: only ``io_threads`` limits them.
        ``processes``: how many tasks with ``isolate`` a node runs at once, instead of its ``isolated_workers``.
        """
        self._process_rules: dict[str, Any] = {}
        """For adapters: how nodes treat the worker processes, as the fields of ProcessRules (worker/frames.py)."""
        self._queue_orders: tuple[tuple[str, ...], ...] = ()  # for adapters: as in HandlerInfo
        try:
            check_options(name, "default", 0, None)
        except InvalidTask as error:
            raise InvalidHandler(f"App name: {error.rule}") from None
        try:
            self.include = check_include(include)
            self.threads = threads if callable(threads) else threads_of(threads) or None
            self.processes = None if processes is None else whole("processes", processes, 1, PROCESSES_MAX)
        except ValueError as error:
            raise InvalidHandler(f"App {name}: {error}") from None
        if unknown := sorted(defaults.keys() - Defaults.__optional_keys__):
            hint = f"; {hints.HANDLER_OPTIONS[unknown[0]]}" if unknown[0] in hints.HANDLER_OPTIONS else ""
            raise TypeError(f"App {name}: {unknown[0]} is no option that all tasks can share{hint}")
        self._defaults = defaults
        # Refuse wrong defaults here, and not at the first task.
        self._make(name, lambda: None, {})
        self.name = name
        self._application = name
        """By this name a cluster in PostgreSQL knows it. Adapters add that of the project."""
        self._may_submit = False
        """Whether it was checked that the cluster does not belong to another application."""
        self.submit_now = as_flag("submit_now", submit_now)
        self.handlers: dict[str, Handler] = {}
        self.outbox: DatabaseOutbox | None = None
        if outbox is not None:
            require("sqlalchemy", by="App(outbox=...)")
            # Not at the top: SQLAlchemy is slow to import, and may not be installed.
            from oncekeeper.sql.engine_outbox import EngineOutbox

            self.outbox = EngineOutbox(name, outbox, self.handlers)
        self.queues: dict[str, QueueLimit] = {}
        self.start_hooks: list[Hook] = []
        self.stop_hooks: list[Hook] = []
        self.thread_stop_hooks: list[Hook] = []
        self._middleware: list[Middleware] = []
        self._cluster = cluster
        self._clients: dict[str, Client] = {}  # one at most
        self._dev: DevFollower[Client] | None = None  # replaces the client if `dev` starts again

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def task(self, function: Callable[P, R], /) -> SyncTask[P, R]: ...
    @overload
    def task(self, **options: Unpack[TaskOptions]) -> Decorator: ...
    def task(self, function: Callable[..., Any] | None = None, **options: Any) -> Any:
        """Makes a function a handler of this application: ``@app.task`` or ``@app.task(time_limit=60, ...)``.

        An option that is None takes the application's default. Durations are seconds, "5m", or timedeltas.

        ``kind``: "io" (threads, or the event loop for async functions), "cpu" (a process of its own), or "pulled"
        (programs elsewhere fetch the tasks over HTTP, see docs/guides/other-languages.md). With None, tasks run as
        with "io", but handlers that turn out to use much CPU time are kept apart from the others
        (docs/guides/flow.md).
        ``length``: "short" or "long". While a cpu worker runs a long task, no other task waits behind it.
        ``time_limit``: 30 seconds by default; its older name is ``ttr``. A task that takes longer is stopped, and
        is in doubt: a thread gets TimeIsUp, a coroutine is cancelled, and a cpu worker is killed. "none": no limit.
        ``retries``: how often a task is tried again after its handler
        raised. The first retry comes after ``retry_delay``; the delay doubles each time, up to ``retry_delay_max``.
        ``retry_on``: retry only after these exceptions and ``Retry``. ``give_up_on``: never retry after these.
        ``doubt_on``: after these exceptions the task is in doubt, unless its check can tell. "no_answer" means
        every error of a request that is not known to be safe. ``strict``: an exception that none of these options
        names puts the task in doubt, unless it has a check or ``on_doubt="rerun"``; with ``on_doubt="skip"`` it
        makes a dead letter. And an argument that would arrive changed is refused.
        ``absent_after``: how long a request may still take effect after an error or a
        crash. Until then the check is asked again if it finds no effect. It is 10 seconds, or 0 for a check that
        is sure, such as ``checks.sql`` and ``checks.file``.
        ``on_doubt``: what happens with a task in doubt, which may or may not have taken effect.
        "hold" (the default) keeps it until a person decides. "rerun" runs it
        again: for effects that may happen twice. "skip" counts it as executed: for effects that may be lost.
        "check" asks the function decorated with ``.check``; a strategy such as ``checks.sql(engine)`` can be given
        instead. ``schedule``: a cron line such as "0 9 * * mon-fri" in the time zone ``tz`` (UTC if none is named),
        or ``every("10s")``: the cluster calls the function without arguments, once for each of these times.
        ``catch_up``: which missed times still fire, for example after an outage: "none", the "latest", or
        "all". ``overlap``: with "skip", a run is skipped while the previous one is unfinished; the default is
        "allow".
        ``priority``: tasks with a higher priority go first in their queue. If they leave no gap for long,
        the others get a share. ``concurrency``: how many tasks of this handler run at the same time, at most, in
        the whole cluster. ``rate``: how many of them start within a time, at most, such as "10/m".
        See docs/guides/flow.md.
        ``isolate``: run each task in a process in which no other task runs. ``memory``: how much a task may
        allocate (with ``isolate`` or "cpu"), such as "500MB"; beyond that it gets a MemoryError. ``expires``: a
        task that has not started by then is cancelled. The time counts from the submit, or from when the task was
        due. ``keep_result``: store the result durably, so that the tasks after this one can read it
        (``current_task().after.results()``). ``keep_types``: times, decimals, UUIDs, bytes, tuples, sets and keys
        keep their types also where no type hint names them. ``inline``: as a step of a workflow, it is called in
        the workflow's worker, without a task. That is much quicker, and needs ``on_doubt="rerun"``.

        ``per``: the parameter whose value tells the customers apart, a field of one ("order.customer_id"), or a
        tuple of these. ``concurrency`` and ``rate`` then hold for each value. ``ordered``: the tasks of one value
        run one at a time, in the order of their submits. Handlers with the same ``per`` share the order, and so do
        those that give the same name instead of True. ``if_dead``: whether the tasks behind an ordered dead letter
        "wait" (the default) or "run". ``unique``: a submit adds no run while a task of its value is "waiting", or
        "unfinished". ``debounce``: only the newest task of a value runs, when none has come for so long, or after
        ``debounce_max`` (by default ten times as long). Without ``per``, all arguments together are the value of
        ``unique`` and ``debounce``. See docs/guides/per-customer.md.

        A second ``@app.task(name="old")`` above the first gives the function one more name, with options of its
        own. ``submit`` still uses the original name.
        """
        name = options.pop("name", None)

        def decorate(function: Callable[..., Any]) -> Task[..., Any]:
            given: object = function
            first = given if isinstance(given, Task) else None
            if first is not None:
                function = first.handler.function
            short = short_name(function, name)
            handler = self._make(
                f"{self.name}.{name or self.default_name(function, short)}", function, options
            )
            self._register(handler)
            if first is not None:
                first.handler.aliases.append(handler)
                return first
            return (AsyncTask if handler.is_async else SyncTask)(self, handler)

        return decorate if function is None else decorate(function)

    @overload
    def workflow(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncWorkflow[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def workflow(self, function: Callable[P, R], /) -> SyncWorkflow[P, R]: ...
    @overload
    def workflow(self, **options: Unpack[WorkflowOptions]) -> WorkflowDecorator: ...
    def workflow(self, function: Callable[..., Any] | None = None, **options: Any) -> Any:
        """Makes a function a workflow: ``@app.workflow`` or ``@app.workflow(queue="orders", ...)``. Each task that
        it calls is a step, which keeps that task's guarantees and ``on_doubt``. See docs/guides/workflows.md.

        The options mean the same as in ``task``. ``rate`` and ``expires`` are about the starts of runs. Retries,
        time limits and checks belong to the steps. The application's middleware runs around steps only.
        ``if_failed``: a failed run that has steps to undo does that at once ("undo", the default), or waits for a
        retry or a cancel ("wait").
        """
        # Not at the top: workflows need asyncio, which programs without them would wait for.
        from oncekeeper.runs.handlers import WorkflowHandler
        from oncekeeper.runs.workflow import AsyncWorkflow, SyncWorkflow

        def decorate(function: Callable[..., Any]) -> Any:
            given = {option: value for option, value in options.items() if value is not None}
            short = short_name(function, given.get("name"))
            name = f"{self.name}.{given.pop('name', None) or self.default_name(function, short)}"
            for option in sorted(given.keys() - WorkflowOptions.__optional_keys__):
                known = ", ".join(sorted(WorkflowOptions.__optional_keys__))
                raise InvalidHandler(
                    f"{name}: a workflow has no option {option}, which its steps may have: only {known}"
                )
            inherits = ("queue", "keep_types", "strict")
            shared = {each: value for each in inherits if (value := self._defaults.get(each))}
            try:
                handler = WorkflowHandler(name, function, **(shared | given))
                for each in (handler, *handler.own):
                    check_options(each.name, each.queue, 0, None)
            except ValueError as error:
                raise InvalidHandler(f"{name}: {error}") from None
            for each in (handler, *handler.own):
                self._register(each)
                each.middleware = ()
                each.owns_tasks = False
            return (AsyncWorkflow if is_async(function) else SyncWorkflow)(Task(self, handler))

        return decorate if function is None else decorate(function)

    def default_name(self, function: Callable[..., Any], short: str) -> str:
        """Returns what follows the application's name in the name of a handler without ``name=``. That is
        ``short``, the function's own name, unless a subclass says otherwise."""
        return short

    def queue(
        self,
        name: str,
        *,
        rate: str | None = None,
        concurrency: int | None = None,
        reserved: int = 0,
        weight: int = 1,
    ) -> str:
        """Declares limits of a queue, for the whole cluster. Returns the queue's name.

        ``rate`` and ``concurrency``: as for a task, but for all tasks of the queue together. ``weight``: the
        queue's share of the workers' time while other queues have tasks waiting, too. ``reserved``: how many worker
        slots of each node are kept free of other queues' long tasks. See docs/guides/flow.md.
        """
        try:
            check_options("queue", name, 0, None)
            limit = queue_limit(name, rate, concurrency, reserved, weight)
        except ValueError as error:
            raise InvalidHandler(f"queue {name}: {error}") from None
        if name in self.queues:
            raise InvalidHandler(f"queue {name}: its limits are declared twice")
        self.queues[name] = limit
        return name

    def _make(self, name: str, function: Callable[..., Any], options: Mapping[str, Any]) -> Handler:
        """Django's application overrides this, to apply its settings (oncekeeper/django/project.py)."""
        return make_handler(name, function, options, self._defaults)

    def _register(self, handler: Handler) -> None:
        check_fits(handler, self.handlers)
        handler.middleware = self._middleware
        handler.owns_tasks = not self.submit_now
        handler.outbox = self.outbox
        strategy: Any = handler.strategy
        put_owned = getattr(self.outbox, "put_owned", None)  # only an engine's outbox and checks.sql have it
        if put_owned is not None and handler.owns_tasks and hasattr(strategy, "put_owned"):
            strategy.put_owned = partial(put_owned, lambda: self.client)
        self.handlers[handler.name] = handler

    def on_dead(self, function: Callable[[Letter], Any]) -> Callable[[Letter], Any]:
        """Decorator: the cluster submits a task that calls ``function`` for each task of this application that
        becomes a dead letter.

        It is an ordinary handler, with the name "on_dead" and the application's options. For other options,
        declare it with ``@app.task(name="on_dead", ...)``, and one parameter ``letter: Letter``.
        """
        return self._told(function, ON_DEAD)

    def on_held(self, function: Callable[[Letter], Any]) -> Callable[[Letter], Any]:
        """Like ``on_dead``, for each task in doubt that waits for a person."""
        return self._told(function, ON_HELD)

    def on_cancelled(self, function: Callable[[Letter], Any]) -> Callable[[Letter], Any]:
        """Like ``on_dead``, for each task that a person or a program has cancelled; not for tasks that expire,
        or dead letters that are closed.

        ``function`` is not called if the cancellation came too late to stop the task. Lists may still show a task
        "on_cancelled" then, which does nothing.
        """
        return self._told(function, ON_CANCELLED)

    def _told(self, function: Callable[[Letter], Any], name: str) -> Callable[[Letter], Any]:
        """Declares the handler ``name``, which passes a Letter to ``function``."""

        def tell(letter: Letter) -> None:
            with _before_the_effect():
                is_due = name != ON_CANCELLED or self.handle(letter.id)._was_cancelled()
            if is_due:
                function(letter)

        async def tell_async(letter: Letter) -> None:
            with _before_the_effect():
                is_due = name != ON_CANCELLED or await in_thread(self.handle(letter.id)._was_cancelled)
            if is_due:
                await function(letter)

        self.task(name=name)(tell_async if is_async(function) else tell)
        return function

    def middleware(self, function: Middleware) -> Middleware:
        """Decorator: runs ``function`` around each task of this application.

        It gets the current task, and must have one ``yield``, at which the task runs. An error before the ``yield``
        fails the attempt, which is tried again also with ``strict``, because the handler has not run.
        An error after the ``yield`` is only logged. But with ``strict``, a task that has returned is in doubt if
        the error may have stopped its commit: an error of a database, ``InDoubt``, or any error in or before a call
        of ``commit``. The first middleware that was declared is the outermost.
        """
        check_middleware(function)
        self._middleware.append(function)
        return function

    def on_failure(self, function: FailureHook) -> FailureHook:
        """Decorator: calls ``function(task, error)`` in the worker after each attempt that has raised an error.

        It is a middleware, so it cannot change what becomes of the task. Nothing calls it if the process dies."""
        self._middleware.append(failure_middleware(function))
        return function

    def worker_start(self, function: H) -> H:
        """Decorator: calls ``function`` once in each worker process, before its first task. It may be async."""
        self.start_hooks.append(function)
        return function

    def worker_stop(self, function: H) -> H:
        """Decorator: calls ``function`` when a worker process ends, after its last task. It may be async.

        A worker that was killed cannot call it, so do not rely on it for essential work.
        """
        self.stop_hooks.append(function)
        return function

    def thread_stop(self, function: H) -> H:
        """Decorator: calls ``function`` on a thread for handlers, before the thread ends because it is not
        needed or was interrupted. It can close what the thread has opened for itself, such as a connection to a
        database."""
        if is_async(function):
            raise InvalidHandler(
                f"thread_stop: {function_place(function)} must not be async: nothing would await it"
            )
        self.thread_stop_hooks.append(function)
        return function

    def import_included(self) -> None:
        """Imports the modules of ``include``, as nodes do. Raises ApplicationError if an import fails."""
        import_included(self.include)

    def verify(self) -> None:
        """Raises ApplicationError if handlers cannot work as they were declared. The error names all of them."""
        wrong = []
        for handler in self.handlers.values():
            try:
                handler.verify()
            except InvalidHandler as error:
                wrong.append(str(error))
        if wrong:
            raise ApplicationError("\n".join(wrong))

    @property
    def client(self) -> Client:
        """The client of this application; it is made when it is first asked for."""
        # There is no lock here, because a forked child could inherit it locked. If two threads each make a client
        # at the same time, setdefault keeps one of them.
        client = self._clients.get("")
        if client is None:
            made = Client(self._cluster)
            client = self._clients.setdefault("", working := made._dev.current if made._dev else made)
            if client is working and made._dev:
                self._dev = made._dev
        elif self._dev is not None and client is self._dev.current:
            client = self._clients[""] = self._dev.newest()
        return client

    def _client_for_submits(self) -> Client:
        """Raises SubmitFailed if the cluster belongs to another application, whose containers would never run the
        tasks. The database is asked until it has agreed once."""
        client = self.client
        if not self._may_submit and type(url := client.cluster.database) is str and url and not workers:
            with fork_safety.importing():  # not at the top: it needs psycopg
                from oncekeeper.diskless.applications import Application, check_submitter

            try:
                check_submitter(url, Application(self._application, self.name, tuple(self.handlers)))
            except OncekeeperError as error:
                raise SubmitFailed(f"nothing was stored: {error}") from error
        self._may_submit = True
        return client

    def handle(
        self, task_id: TaskId | str | None = None, *, key: str | None = None, queue: str | None = None
    ) -> Handle[Any]:
        """Returns the handle of a task that was submitted earlier, by its ``id`` (a text), ``task_id`` or ``key``.

        Each queue has keys of its own. Without ``queue``, this asks the cluster about the queues of all handlers.
        It raises UnknownTask if none has the key, and InvalidTask if several have it.
        """
        if key is not None and task_id is None:
            check_key(key)
            return self._handle_of_key(key) if queue is None else self.handle(keyed_id(queue, key))
        if task_id is None or key is not None or queue is not None:
            raise TypeError("handle() takes either an id, or key= and perhaps queue=")
        if self.outbox is None:
            return self.client.handle(task_id)
        task_id = parse_id(task_id) if isinstance(task_id, str) else task_id
        if not self.outbox.takes_submits:
            with suppress(NoCluster):
                return self.client.handle(task_id)
        # The task may still be a row, or the program has only the database. It can use the handle in ``after``.
        return Handle(self.outbox.row_client(lambda: self.client), task_id)

    def _handle_of_key(self, key: str) -> Handle[Any]:
        queues = sorted({"default", *(handler.queue for handler in self.handlers.values())})
        found: dict[str, Handle[Any]] = {}
        for queue in queues:
            with suppress(UnknownTask):
                handle = self.handle(keyed_id(queue, key))
                handle.status()
                found[queue] = handle
        if not found:
            raise UnknownTask(f"no task with the key {key!r} is known in the queues {', '.join(queues)}")
        if len(found) > 1:
            raise InvalidTask("key", f"{key!r} is in the queues {', '.join(found)}: choose one with queue=")
        return found.popitem()[1]

    def wall_ms(self) -> int:
        """Returns the time by the client's clock, which is virtual in tests. Needs no cluster."""
        client = self._clients.get("")
        return wall_ms() if client is None else client.wall_ms()

    def together(self, once: bool = False, submit_now: bool = False) -> Together:
        """Returns a context manager. The tasks that its block submits are stored at the block's end, all or none.

        Until then nobody can ask about them. In a handler they belong to the running task, like its other submits,
        and are stored when the handler has returned. With ``submit_now`` they are stored at the end of the block.
        ``once``: even with ``submit_now`` they run only once, however often the handler is tried. A task that the
        handler submits again with the same arguments is the same task.

        Raises the same errors as ``submit``.
        """
        if (call := inherited.workflow.get()) is not None:  # a workflow may be replayed without a cluster
            return call.steps.together()  # type: ignore[no-any-return]
        if self.outbox is not None and self.outbox.transaction_here(submit_now) is not None:
            raise InvalidTask("together", "is not for tasks in the outbox: submit them in one transaction")
        return self.client.together(once, submit_now)

    def use(self, client: Client | None) -> Client | None:
        """Submits through ``client`` from now on (None: the next submit makes one), and returns the former
        client."""
        before = self._clients.pop("", None)
        if client is not None:
            self._clients[""] = client
        return before

    def __repr__(self) -> str:
        return f"<App {self.name}: {len(self.handlers)} handlers>"


@contextmanager
def _before_the_effect() -> Iterator[None]:
    """If the nodes do not answer within this block, the task is tried again, also with ``strict``."""
    try:
        yield
    except Retry:
        raise
    except OncekeeperError as error:
        raise Retry(str(error)) from error


if not TYPE_CHECKING:  # a type checker that saw __getattr__ would accept any name

    def __getattr__(name: str) -> object:
        if name != "load_app":  # programs for release 107214b7 import load_app from this module
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        warnings.warn("oncekeeper.app.load_app is now oncekeeper.load_app", DeprecationWarning, stacklevel=2)
        return sys.modules["oncekeeper"].load_app
