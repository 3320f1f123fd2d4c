"""Runs the messages of one Celery task through Celery's own ``Request`` and tracer.

The tracer calls the task's code, its hooks and signals, the result backend, and what follows in a canvas. It calls
the code through ``_call``, which knows when the code has ended, and can stand in for it.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial, wraps
from typing import Any

import msgspec
from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.app import trace
from celery.app.task import Context
from celery.exceptions import (
    Ignore,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.utils.imports import symbol_by_name
from celery.worker.request import Request
from celery.worker.state import REVOKE_EXPIRES, task_ready
from kombu.exceptions import KombuError

from oncekeeper import (
    AlreadyExecuted,
    App,
    CurrentTask,
    Found,
    InDoubt,
    OncekeeperError,
    Refused,
    Task,
    TimeIsUp,
    current_task,
)
from oncekeeper.celery import backends, late_commits, resends, revokes
from oncekeeper.celery.bindings import priority_max_of
from oncekeeper.celery.clients import persistently
from oncekeeper.celery.errors import LateCommitFailed
from oncekeeper.celery.interrupter import Interrupted, Watched
from oncekeeper.celery.merged import merged_calls
from oncekeeper.celery.message import STEP, CeleryCall, message_of, ready
from oncekeeper.celery.names import fit
from oncekeeper.celery.sends import Sends
from oncekeeper.celery.values import value_options
from oncekeeper.celery.worker import CeleryWorker

_STORING = timedelta(minutes=1)
"""A revoke that has its time from before a task's start may be stored only after that start."""

_log = logging.getLogger("oncekeeper.celery")

Recording = Callable[[CurrentTask], AbstractContextManager[object]]


@dataclass
class _Attempt:
    request: Request
    sends: Sends
    """Decides when the messages that the task sends are stored."""
    stand_in: Callable[[], Any] | None = None
    """Returns the result in place of the task's code, which has taken effect before. Or it raises."""
    ask: Callable[[], bool | Found | None] | None = None
    """Calls the user's check for this task."""
    is_requeued: bool = False
    """Whether Celery has rejected the message, and it was sent again."""
    has_returned: bool = False
    """Whether the task's code has returned. From then on the task has taken effect, whatever Celery reports."""
    commits: late_commits.CommitWatch = field(init=False)
    """Hears of the errors of the task's hooks."""
    reported: object = None
    """The error that Celery has logged as the task's failure."""


_attempt: ContextVar[_Attempt] = ContextVar("oncekeeper_celery_attempt")


class TaskRunner:
    declared: Task[..., Any]
    """The handler that calls this runner."""
    is_hosted = True
    """Whether one of our workers runs the task. False in Celery's own worker (worker/celery/pool_side.py)."""
    _prepared_in = 0  # the pid that the tracer knows

    def __init__(self, app: App, worker: CeleryWorker, task: Any, usual: CeleryCall | None = None) -> None:
        """``usual`` is the call for tasks without arguments, such as those of a schedule."""
        self.task = task
        self._usual = usual
        self.retries_in_place = value_options(task).retries_in_place
        self.recording: Recording = lambda _: nullcontext()
        self.ask: Callable[[CurrentTask, CeleryCall], bool | Found | None] | None = None
        """The user's check, if it is asked after errors."""
        self._app = app
        self._worker = worker

    @property
    def doubt_reruns(self) -> bool:
        return self.declared.handler.on_doubt == "rerun"

    # --- what handlers call -----------------------------------------------------------------------------------

    def run(self, arguments: CeleryCall) -> object:
        """Runs the task. Returns what people see as its result, or raises the task's own error."""
        running = current_task()
        began = datetime.now(UTC)
        if running.after.ids and not running.after.failed and arguments.celery:
            return "not run: it was sent for the failure of a task that was executed after all"
        with sending(self._app, self.task.backend, arguments, running.id_text, running.attempt > 1) as sends:
            try:
                request = self.request(arguments, running.id_text, sends.is_repeated)
            except Exception as error:  # for example, accept_content does not allow the message
                mark_failed(self._worker, self.task.name, arguments, running.id_text, error)
                raise
            if sends.is_repeated and self._deduplicates and (stored := self._stored_success(request)):
                return self._trace(_Attempt(self.request(arguments, running.id_text), sends, stored))
            if persistently(partial(self._is_revoked, request, revokes.REVOKE, arguments.since)):
                self.send_merged_again(arguments, running.id_text, sends)
                request._announce_revoked("revoked", False, None, False)
                return "not run: it was revoked"
            if self.is_hosted and request.revoked():
                return "not run: it has expired"
            if (
                request.eta
                and (request.eta - datetime.now(UTC)).total_seconds() > 0
                and self._is_step(arguments)
            ):
                self._send_again(request, sends, running.queue, began)
                return f"not run yet: it is due at {request.eta}"
            if self.retries_in_place:
                sends.in_place = request.id
                request.request_dict["retries"] = request.request_dict.get("retries", 0) + running.attempt - 1
            self._receive(request)
            if self.ask is not None and sends.is_repeated and self._was_overdue(running, arguments):
                return self._trace(_Attempt(request, sends, partial(self._exceed_limit, request)))
            # A copy, because the task's code may change its arguments.
            ask = None if self.ask is None else partial(self.ask, running, deepcopy(arguments))
            return self._trace(_Attempt(request, sends, ask=ask))

    def finish(self, arguments: CeleryCall, task_id: str, result: object = None) -> None:
        """Does what follows the code of a task that has taken effect, and whose worker died."""
        with sending(self._app, self.task.backend, arguments, task_id, True) as sends:
            request = self.request(arguments, task_id)
            if self._is_revoked(request, revokes.TERMINATE, arguments.since):
                request._announce_revoked("terminated", True, None, False)
                return
            self._trace(_Attempt(request, sends, self._stored_success(request) or (lambda: result)))

    def cancel(self, arguments: CeleryCall, task_id: str) -> None:
        with sending(self._app, self.task.backend, arguments, task_id, True):
            self.request(arguments, task_id)._announce_revoked("cancelled", False, None, False)

    def note_overdue(self, running: CurrentTask) -> None:
        """Call it if a task with a check was killed at its hard time limit. If the check finds no effect, the next
        attempt then records Celery's failure, and does not run the code."""
        task = self.task
        if not task.acks_late or getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout):
            with suppress(OncekeeperError):  # then the code runs again, as after a crash
                revokes.store_overdue(self._app.client, f"{running.id_text}/{running.attempt}")

    # --- around the tracer ------------------------------------------------------------------------------------

    def request(self, arguments: CeleryCall, task_id: str, is_redelivered: bool = False) -> Request:
        if self._usual is not None and not (arguments.args or arguments.kwargs or arguments.celery):
            arguments = self._usual
        arguments = msgspec.structs.replace(arguments, id=arguments.id or task_id)
        message = message_of(self.task.name, arguments, self._worker.accept, is_redelivered)
        return self._request_class(
            message, app=self._worker.app, hostname=self._worker.hostname, task=self.task
        )

    @cached_property
    def _request_class(self) -> Any:
        return symbol_by_name(self.task.Request)

    @cached_property
    def _deduplicates(self) -> bool:
        """Whether a task whose result is stored must not run again. Celery's tracer would then also leave out what
        follows the task, which the lost attempt has only held back. So it is not told of the redelivery."""
        conf = self._worker.app.conf
        return bool(conf.worker_deduplicate_successful_tasks and (conf.task_acks_late or self.task.acks_late))

    def _receive(self, request: Request) -> None:
        signals.task_received.send(sender=self._worker, request=request)

    def _stored_success(self, request: Request) -> Callable[[], Any] | None:
        """Returns a stand-in for the task's code, if an earlier attempt has stored its result."""
        if request.ignore_result or not self._worker.has_results:
            return None
        try:
            stored = self.task.backend.get_task_meta(request.id)
        except Exception as error:
            raise InDoubt(f"the result backend cannot tell whether it has succeeded: {error!r}") from error
        return (lambda: stored["result"]) if stored["status"] == states.SUCCESS else None

    def _is_revoked(self, request: Request, kind: str, since: datetime | None) -> bool:
        # Celery's own worker remembers a revoke for so long, and drops what is sent after it.
        before_s = REVOKE_EXPIRES if self.is_hosted and kind == revokes.REVOKE else 0
        client = self._app.client
        if revokes.exists(client, kind, request.id, since, before_s):
            return True
        return revokes.exists_by_headers(client, kind, request.request_dict, since, before_s)

    def _was_overdue(self, running: CurrentTask, arguments: CeleryCall) -> bool:
        before = f"{running.id_text}/{running.attempt - 1}"
        return persistently(partial(revokes.was_overdue, self._app.client, before, arguments.since))

    def _exceed_limit(self, request: Request) -> None:
        raise TimeLimitExceeded(request.time_limits[0] or self.task.time_limit)

    def _is_step(self, arguments: CeleryCall) -> bool:
        """Whether the task has waited only for a part of its ETA, because one delay lasts at most STEP. False if a
        person has let it run earlier."""
        due_ms = current_task().due_ms
        since = arguments.since
        return since is not None and due_ms / 1000 >= (since + STEP).timestamp() - 1

    def send_merged_again(self, arguments: CeleryCall, task_id: str, sends: Sends) -> None:
        """The ledger knows nothing of revokes. It would count the calls that were merged into this one as done."""
        if not (value_options(self.task).merges and arguments.celery.get("may_merge")):
            return
        for queue, call in merged_calls(self._app.client, task_id):
            request = self.request(call, task_id)
            if not persistently(partial(self._is_revoked, request, revokes.REVOKE, call.since)):
                self._send_again(request, sends, queue, call.since)

    def _send_again(self, request: Request, sends: Sends, queue: str, since: datetime | None = None) -> None:
        """``since``: from when on revokes count; by default as for the running task."""
        message = request.message
        message.properties["delivery_tag"] = os.urandom(8).hex()
        message.headers.pop("compression", None)  # kombu has decompressed the body
        conf = self._worker.app.conf
        declared = (each for name, each in self._worker.app.amqp.queues.items() if fit(name) == queue)
        most = priority_max_of(next(declared, None))
        with sends.holding():
            again = ready(
                message,
                conf.broker_write_url,
                queue,
                conf.broker_transport_options,
                since or sends.since,
                most,
            )
            sends.add(self._app.client, again)

    def _trace(self, attempt: _Attempt) -> object:
        with late_commits.CommitWatch(self.declared) as attempt.commits:
            told = self._trace_leniently(attempt)
        attempt.commits.raise_if_failed(self.task.backend, attempt.request.id, self._deduplicates)
        return told

    def _trace_leniently(self, attempt: _Attempt) -> object:
        """Celery reports a failure if it cannot serialize a result, or if a hook raises. The task is executed all
        the same: a dead letter would say that it had no effect, and a retry would repeat the effect."""
        try:
            return self._through_tracer(attempt)
        except TimeIsUp, KeyboardInterrupt, InDoubt:
            raise
        except BaseException as error:
            if not attempt.has_returned or not (self.is_hosted or isinstance(error, Exception)):
                raise
            task_ready(attempt.request)
            if error is attempt.reported:  # a second error would double the alerts
                _log.warning("it has returned before this error, so it counts as executed")
            else:
                _log.exception("it has returned, but Celery failed after that")
            return f"it has returned, but Celery failed after that: {type(error).__name__}"

    def _through_tracer(self, attempt: _Attempt) -> object:
        request = attempt.request
        args, kwargs, canvas = request.message.payload
        fields = {**request.request_dict, "is_eager": False, **(canvas or {})}
        if self._prepared_in != os.getpid():
            self.prepare()
        _attempt.set(attempt)
        attempt.sends.doubt_reruns = self.doubt_reruns
        request.on_reject = partial(self._rejected, attempt)
        request.on_accepted(os.getpid(), time.monotonic())
        try:
            result, ending, runtime, text = self._tracer(request.id, args, kwargs, fields)
        except Interrupted as stopped:
            task_ready(request)
            return self._stopped(attempt, stopped)
        except Exception as error:
            # A Reject comes from a hook, after the result was stored.
            if attempt.has_returned and (self.doubt_reruns or isinstance(error, Reject)):
                raise
            # The task's code may have taken effect, so this is no failure of the task.
            task_ready(request)
            raise InDoubt(f"Celery could not record the task's end: {error!r}") from error
        request.on_success((ending is not None, text if ending is None else result, runtime))
        if ending is None:
            is_plain = result is None or type(result) in (bool, int)
            return None if request.ignore_result else result if is_plain else text
        if ending.state in (states.RETRY, states.IGNORED):
            # Without the error's text, which may quote arguments: every submitter may read results.
            cause = getattr(ending.retval, "exc", None) or ending.retval
            return f"{ending.state.lower()}: {type(getattr(cause, 'exc', None) or cause).__name__}"
        if attempt.is_requeued:
            return "rejected, and sent again"
        attempt.reported = ending.retval
        raise ending.retval

    def _rejected(self, attempt: _Attempt, _logger: object, _errors: object, requeue: bool) -> None:
        if requeue and not attempt.has_returned:
            attempt.is_requeued = attempt.request.message.delivery_info["redelivered"] = True
            self._send_again(attempt.request, attempt.sends, current_task().queue)

    def _stopped(self, attempt: _Attempt, stopped: Interrupted) -> object:
        request = attempt.request
        (reason,) = stopped.args
        if isinstance(reason, Terminated):
            if not request._already_revoked:
                request._announce_revoked("terminated", True, reason.args[0], False)
            return "terminated while it ran"
        if isinstance(reason, TimeLimitExceeded):
            request.on_timeout(False, reason.args[0])
            if attempt.is_requeued:
                return "stopped at its time limit, and sent again"
            raise reason.with_traceback(stopped.__traceback__) from None
        if isinstance(reason, WorkerLostError):
            request.on_failure(ExceptionInfo((WorkerLostError, reason, reason.__traceback__)))
            if attempt.is_requeued:
                return "it exited, and was sent again"
        raise reason

    def prepare(self) -> None:
        """Builds the tracer. Call it before any task runs: Celery takes the function to call from the task, and for
        that moment it is ours."""
        task = self.task
        has_custom = trace.task_has_custom
        code = task if has_custom(task, "__call__") else task.run
        if not self._prepared_in:
            if self.retries_in_place:
                resends.refuse_changes(task)
            for name in ("retry", "replace"):
                setattr(task, name, resends.held(getattr(task, name)))
        self._prepared_in = os.getpid()
        late_commits.watch_process()
        with (
            ExitStack() as hooks,
            replacing(task, "run", wraps(task.run)(partial(self._call, code))),
            replacing(
                trace, "task_has_custom", lambda each, name: name != "__call__" and has_custom(each, name)
            ),
        ):
            for name in late_commits.HOOKS:
                hooks.enter_context(replacing(task, name, late_commits.watched(getattr(task, name), name)))
            app = self._worker.app
            self._tracer = trace.build_tracer(task.name, task, app.loader, self._worker.hostname, app=app)

    # --- inside of the tracer ---------------------------------------------------------------------------------

    def _call(self, code: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        attempt = _attempt.get()
        # The only effect of chord_unlock is the callback that it sends.
        attempt.sends.holds = self.task.name == "celery.chord_unlock"
        try:
            with self._around_code():
                value = (
                    attempt.stand_in or partial(self._checked, attempt, partial(code, *args, **kwargs))
                )()
        except AlreadyExecuted:  # checks.sql has found the effect of an earlier attempt
            value = None
        except InDoubt as error:
            raise Interrupted(error) from None
        finally:
            attempt.sends.holds = True
        attempt.has_returned = True
        return value

    @contextmanager
    def _around_code(self) -> Iterator[None]:
        try:
            yield
        except (SystemExit, KeyboardInterrupt) as error:
            # The tracer must not see it: Celery's Request reports a lost worker, so both would.
            lost = WorkerLostError(f"the task raised {error!r}")
            raise Interrupted(lost.with_traceback(error.__traceback__)) from None
        if (running := current_task()).ttr_ms:  # a kill at the limit would make it a dead letter
            running.extend(backends.OUTAGE_S)

    def _watching(self, request: Request) -> AbstractContextManager[object]:
        hard_s, soft_s = request.time_limits
        watched = Watched(
            soft_s or self.task.soft_time_limit,
            hard_s or self.task.time_limit,
            partial(self._is_revoked, request, since=datetime.now(UTC) - _STORING),
            partial(self._kill, request, current_task().id_text),
        )
        return self._worker.interrupter.watching(watched)

    def _checked(self, attempt: _Attempt, code: Callable[[], Any]) -> Any:
        """Calls the task's code. If that raises and the check finds the effect, Celery sees a success.

        Celery's ``retry`` does not say that there was no effect, so the error that led to it counts."""
        running = current_task()
        handler = self.declared.handler
        pid = os.getpid()
        try:
            with attempt.commits.around_code(self.recording(running)), self._watching(attempt.request):
                return code()
        except Ignore:
            raise
        except BaseException as raised:
            if os.getpid() != pid or not (isinstance(raised, Exception) or self._cuts_short(raised)):
                raise
            error: BaseException | None = raised
            if isinstance(raised, Retry | Reject):
                given = getattr(raised, "exc", None)
                error = given if isinstance(given, BaseException) else raised.__context__
            if error is not None and attempt.ask is not None:
                error = handler.errors.as_cut_short(error, self._cuts_short)
            if not isinstance(error, Exception):
                raise
            if answer := self._decide(attempt, error):
                attempt.sends.forget_retry()
                return answer.result if isinstance(answer, Found) else None
            if isinstance(raised, Retry) and handler.on_doubt == "hold":
                handler.errors.advise_on_asked_retry(error)
            raise

    def _cuts_short(self, error: BaseException) -> bool:
        """Whether it is a time limit or an exit. A terminated task needs no check, because it never runs again."""
        if isinstance(error, Interrupted):
            return isinstance(error.args[0], TimeLimitExceeded)
        return isinstance(error, SoftTimeLimitExceeded) or self._is_exit(error)

    def _is_exit(self, error: BaseException) -> bool:
        return isinstance(error, SystemExit | KeyboardInterrupt)

    def _decide(self, attempt: _Attempt, error: Exception) -> bool | Found | None:
        ask = None if attempt.ask is None else backends.closing_databases()(attempt.ask)
        while True:
            with suppress(SoftTimeLimitExceeded):  # it would fail the task before the check has answered
                return self.declared.handler.errors.decide(current_task(), error, ask)

    def _kill(self, request: Request, task_id: str) -> None:
        if not request._already_revoked:
            request._announce_revoked("terminated", True, None, False)
        with suppress(Refused):  # it has ended meanwhile
            self._app.handle(task_id).cancel(running=True)


@contextmanager
def sending(
    app: App, backend: Any, arguments: CeleryCall, task_id: str, is_repeated: bool
) -> Iterator[Sends]:
    """The context in which Celery's code runs for a task. Its end stores what was held back."""
    backends.guard(backend)
    with Sends(app.client, task_id, arguments.since, is_repeated) as sends:
        try:
            yield sends
        except InDoubt, LateCommitFailed:  # what follows the task must not build on writes that are lost
            raise
        except Exception:
            sends.retry_if_asked()
            sends.store_after_failure()
            raise
        sends.retry_if_asked()
        sends.store()


@contextmanager
def replacing(owner: object, name: str, value: object) -> Iterator[None]:
    with ExitStack() as undo:
        if name in vars(owner):
            undo.callback(setattr, owner, name, vars(owner)[name])
        else:
            undo.callback(delattr, owner, name)
        setattr(owner, name, value)
        yield


def mark_failed(
    worker: CeleryWorker, name: str, arguments: CeleryCall, task_id: str, error: Exception
) -> None:
    """Tells the result backend and the canvas of a failure outside of the tracer."""
    message = message_of(name, arguments, worker.accept)
    canvas = {}
    with suppress(KombuError):  # the message cannot be decoded, or must not be
        canvas = message.payload[2]
    fields = {
        **message.headers,
        **canvas,
        "id": arguments.id or task_id,
        "delivery_info": message.delivery_info,
    }
    stores = worker.has_results and not fields["ignore_result"]
    worker.app.backend.mark_as_failure(fields["id"], error, request=Context(fields), store_result=stores)
