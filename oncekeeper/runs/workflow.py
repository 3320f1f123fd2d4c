"""What ``@app.workflow`` makes of a function."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, NoReturn, ParamSpec, Protocol, TypeVar, Unpack, cast, overload

from msgspec.structs import replace

from oncekeeper.dedup.ids import keyed_id, parse_id
from oncekeeper.errors import InvalidHandler, InvalidTask, KeyConflict
from oncekeeper.handle import Handle
from oncekeeper.message.validation import check_key
from oncekeeper.runs.function_call import FunctionCall
from oncekeeper.runs.handlers import WorkflowHandler
from oncekeeper.runs.steps import check_size
from oncekeeper.runs.workflow_run import WorkflowRun
from oncekeeper.submits import inherited
from oncekeeper.submits.options import Options, SubmitOptions
from oncekeeper.submitter import Submitter

P = ParamSpec("P")
R = TypeVar("R")


class RunStarter[**P, R]:
    """Starts runs of one workflow, with the options that it was made with. Inside a workflow these are children."""

    def __init__(self, submitter: Submitter[P, R]) -> None:
        self._submitter = submitter
        self.handler = cast(WorkflowHandler, submitter.handler)
        self._messages: Submitter[..., Any] = Submitter(submitter.app, self.handler.messages, Options())

    @property
    def app(self) -> Any:
        """The application whose workflow this is."""
        return self._submitter.app

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> WorkflowRun[R]:
        """Stores a run durably, as ``Task.submit`` stores a task. The arguments are those of the function."""
        self._check(args, kwargs)
        return self._run_of(self._submitter.submit(*args, **kwargs))

    async def submit_async(self, /, *args: P.args, **kwargs: P.kwargs) -> WorkflowRun[R]:
        self._check(args, kwargs)
        return self._run_of(await self._submitter.submit_async(*args, **kwargs))

    def submit_in(self, transaction: object, /, *args: P.args, **kwargs: P.kwargs) -> WorkflowRun[R]:
        """Starts a run if and only if ``transaction`` commits. See ``Task.submit_in``."""
        self._check(args, kwargs)
        return self._run_of(self._submitter.submit_in(transaction, *args, **kwargs))

    def submit_many(
        self, items: Iterable[Mapping[str, Any] | tuple[Any, ...]], *, keys: Iterable[str] | None = None
    ) -> list[WorkflowRun[R]]:
        """Starts many runs. See ``Task.submit_many``."""
        return [self._run_of(each) for each in self._submitter.submit_many(items, keys=keys)]

    def _check(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        check_size("arguments", self.handler.signature.body_of(args, kwargs), self.handler.name)

    def _run_of(self, task: Handle[R]) -> WorkflowRun[R]:
        return WorkflowRun(task, self._messages)


class _StartTask(Protocol[P, R]):
    """A ``Task``. That class cannot be named here, because oncekeeper/app.py imports us."""

    def options(self, **options: Unpack[SubmitOptions]) -> Submitter[P, R]: ...


class Workflow(RunStarter[P, R]):
    """A function that was decorated with ``@app.workflow``."""

    def __init__(self, task: Submitter[P, R]) -> None:
        functools.update_wrapper(cast("Callable[..., Any]", self), task.handler.function)
        super().__init__(task)

    @property
    def name(self) -> str:
        """It must stay the same while runs are open."""
        return self.handler.name

    def options(self, **options: Unpack[SubmitOptions]) -> RunStarter[P, R]:
        """Returns a starter with other options, which are those of ``Task.options`` but ``queue``. With ``key``,
        there is one run for that key, and ``run(key=…)`` finds it."""
        if options.get("queue") not in (None, self.handler.queue):
            raise InvalidTask("queue", "is the same for all runs: give it to @app.workflow", self.name)
        return RunStarter(cast("_StartTask[P, R]", self._submitter).options(**options))

    def run(self, run_id: str | None = None, *, key: str | None = None) -> WorkflowRun[R]:
        """Returns the handle of the run with this id or key. It does not ask whether there is one."""
        if key is not None and run_id is None:
            check_key(key)
        elif not isinstance(run_id, str) or key is not None:
            raise TypeError("run() takes either an id, which is a text, or key=")
        try:
            task_id = keyed_id(self.handler.queue, key or "") if run_id is None else parse_id(run_id)
        except ValueError as error:
            raise InvalidTask("id", f"{error}; for a key, write run(key=…)", self.name) from None
        return self._run_of(Handle(cast(Any, _LateClient(self.app)), task_id, self.handler.signature))

    def run_or_start(self, key: str, /, *args: P.args, **kwargs: P.kwargs) -> WorkflowRun[R]:
        """Returns the run with this key, and starts it if there is none. Unlike ``submit``, it accepts a run that
        was started with other arguments. So ``run_or_start(…).send(…)`` needs to know nothing of earlier calls."""
        try:
            return self._starter_of(key).submit(*args, **kwargs)
        except KeyConflict:
            return self.run(key=key)

    async def run_or_start_async(self, key: str, /, *args: P.args, **kwargs: P.kwargs) -> WorkflowRun[R]:
        try:
            return await self._starter_of(key).submit_async(*args, **kwargs)
        except KeyConflict:
            return self.run(key=key)

    def _starter_of(self, key: str) -> RunStarter[P, R]:
        """A log that raises no KeyConflict would otherwise report the other arguments by a dead letter."""
        checked = cast("_StartTask[P, R]", self._submitter).options(key=key)._options
        return RunStarter(Submitter(self.app, self.handler, replace(checked, accepts_any_arguments=True)))

    def restart(self, /, *args: P.args, **kwargs: P.kwargs) -> NoReturn:
        """Inside this workflow: begins the same run again with these arguments, and with an empty history. The run
        keeps its id, its messages, its published values and its stream. So a loop can go on for ever."""
        call: FunctionCall | None = inherited.workflow.get()
        if call is None or call.handler is not self.handler:
            raise InvalidHandler(f"only a run of {self.name} can call its restart()")
        call.restart(self.handler.signature.body_of(args, kwargs))

    def _caller(self) -> FunctionCall:
        """Outside of a run, the function would call its steps in this process, where no check protects them."""
        call: FunctionCall | None = inherited.workflow.get()
        if call is None:
            raise InvalidHandler(
                f"{self.name} is a workflow, and only another one can call it: use its submit()"
            )
        return call

    def __repr__(self) -> str:
        return f"<Workflow {self.name}>"


class SyncWorkflow(Workflow[P, R]):
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Inside a workflow, runs a child and returns its result."""
        self._caller()
        return self.submit(*args, **kwargs).result()


class AsyncWorkflow(Workflow[P, R]):
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        self._caller().check_may_await(self.name)
        return self.submit(*args, **kwargs).result_async()


class _LateClient:
    """Makes the application's client only for a question. A program that sends in transactions may have none."""

    def __init__(self, app: Any) -> None:
        self._app = app

    def __getattr__(self, name: str) -> Any:
        inherited.refuse_in_workflow("ask the cluster about a run that is not its child")
        return getattr(self._app.client, name)


class WorkflowDecorator(Protocol):
    # As for tasks: a coroutine function is also a function, and type checkers take the first overload that fits.
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncWorkflow[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: Callable[P, R], /) -> SyncWorkflow[P, R]: ...
