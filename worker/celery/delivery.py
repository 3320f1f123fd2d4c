"""Follows one claimed task through Celery's main process, and tells the companion how it has ended.

Acknowledgements decide nothing. Mostly the task's own process says how it ended. These ends only Celery knows:

    Celery                                     the task is             Celery records
    drops a revoked or expired task            executed, with a note   REVOKED
    terminates it for a revoke                 executed, with a note   REVOKED
    cannot read the message                    a dead letter           nothing
    kills it at its hard time limit            a dead letter           TimeLimitExceeded
    the same, with a check                     in doubt                nothing, until the check has answered
    loses its process, with ``on_doubt``       in doubt                nothing: the policy decides
    loses its process, and would requeue it    in doubt, and rerun     nothing
    loses its process, with ``acks_late``      a dead letter           WorkerLostError
    loses its process otherwise                in doubt, and held      WorkerLostError
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import msgspec
from billiard.einfo import ExceptionInfo
from celery.exceptions import Terminated, TimeLimitExceeded, WorkerLostError
from celery.worker import state
from celery.worker.request import Request

from oncekeeper import context
from oncekeeper.celery.message import CeleryCall
from oncekeeper.celery.runner import TaskRunner, sending
from oncekeeper.celery.sends import sends_here
from oncekeeper.celery.values import value_options
from oncekeeper.raised.reading import one_line
from oncekeeper.worker.causes import cause_of_text
from oncekeeper.worker.celery.pool_side import REVOKED, DeclaredTasks, error_in
from oncekeeper.worker.companion_frames import TaskEnded, TaskHanded
from oncekeeper.worker.messages import Culprit, Ended, Mode, Part
from oncekeeper.worker.ticket_runner import task_of
from oncekeeper.worker.tickets import CODE_RETURNED, CodeStage, TicketTable
from oncekeeper.worker.work_journal import State

RETURNED_S = 30.0
_UNREAD = "InvalidTaskError: Celery's worker has refused the message; its log says why"

_decode = msgspec.msgpack.Decoder(TaskEnded).decode
_log = logging.getLogger("oncekeeper.celery")


class Delivery:
    """It is also the channel of its message. A check, or a task of the adapter's own, has no message and no
    request."""

    no_ack_consumers = None

    def __init__(
        self,
        handed: TaskHanded,
        declared: DeclaredTasks,
        table: TicketTable,
        on_end: Callable[[TaskEnded], None],
    ) -> None:
        self.handed = handed
        self.call = CeleryCall()
        """The task's body, decoded. It is empty until the message is made."""
        self.request: Any = None
        """Celery's ``Request`` for the task, once Celery has read the message."""
        self.is_in_pool = False
        """Whether the task was given to the pool."""
        self.is_requeued = False
        """Whether Celery has asked to put the message back into its queue."""
        self.is_sent_again = False
        """Whether Celery has sent a new message, because the task's process was lost."""
        self._is_hidden = False  # whether Celery must not record an end
        self.job: Any = None  # the pool's handle of the task
        self._has_failed = False
        """Whether the pool has reported a failure, for example a lost process."""
        self._spared_until_s = 0.0
        """Until this time, a task whose code has returned is not killed at its hard time limit. 0: nobody has asked
        yet."""
        self._put_off: list[Callable[[], None]] | None = None  # not None while Celery terminates the task
        self._declared = declared
        self._table = table
        self._on_end = on_end

    @property
    def is_valid(self) -> bool:
        return self._table.is_valid(self.handed.ticket)

    def outlasts_limit(self) -> bool:
        """Ask it from the hard time limit on. A task whose code has ended may only be waiting for the database."""
        ticket = self.handed.ticket
        now_s = time.monotonic()
        if (stage := self._table.stage(ticket)) not in CODE_RETURNED:
            return stage is CodeStage.RECORDED
        # It may also hang in a hook. A lost lease shows an outage, but only after some seconds.
        if not self._spared_until_s or not self._table.has_lease(ticket):
            self._spared_until_s = now_s + RETURNED_S
        return now_s < self._spared_until_s

    @property
    def _runner(self) -> TaskRunner:
        return self._declared.runners[self.handed.work.handler]

    def end(self, ended: Ended | None = None, why: str = "", culprit: Culprit = Culprit.ITSELF) -> None:
        """Without ``ended``, the journal tells how the task has ended."""
        part = None
        if ended is Ended.DONE:
            part = Part(0, 1, ended, (msgspec.json.encode(why),))
        elif ended is not None:
            part = Part(0, 1, ended, None, why, cause=cause_of_text(why), culprit=culprit)
        self._on_end(TaskEnded(self.handed.ticket.number, part))

    def basic_ack(self, *_: Any, **__: Any) -> None:
        if self.request is None:
            self.end(Ended.INVALID, _UNREAD)

    def basic_reject(self, _tag: object, requeue: bool) -> None:
        if not self.is_in_pool:
            self.end(None if requeue else Ended.INVALID, _UNREAD)

    @contextmanager
    def recording(self) -> Iterator[None]:
        """In this context Celery may record an end. Chords count it as they count the ends in the pool."""
        before = context.enter(task := task_of(self.handed.work))
        try:
            sends = sending(
                self._declared.app, self.request.task.backend, self.call, task.id_text, task.attempt > 1
            )
            with nullcontext() if sends_here() else sends:
                yield
        finally:
            context.leave(before)

    def send_merged_again(self) -> None:
        """Call it inside of ``recording`` if Celery drops the task as revoked before the pool gets it."""
        sends = sends_here()
        assert sends is not None
        self._runner.send_merged_again(self.call, context.current_task().id_text, sends)

    @contextmanager
    def terminating(self) -> Iterator[None]:
        """Celery first kills the task, and then records the revoke. A green pool reports the kill in between, where
        it would look like a crash. So that report waits for the end of this context."""
        put_off = self._put_off = []
        try:
            yield
        finally:
            self._put_off = None
            for report in put_off:
                report()

    # --- what the pool reports ----------------------------------------------------------------------------------

    def callbacks(self, given: dict[str, Any]) -> dict[str, Any]:
        """Returns the options of ``apply_async``, with callbacks that decide whether to call those in ``given``."""
        return given | {
            "callback": partial(self._returned, given),
            "error_callback": partial(self._failed, given),
            "timeout_callback": partial(self._timed_out, given),
        }

    def _returned(self, given: dict[str, Any], value: Any) -> None:
        if isinstance(value, ExceptionInfo):  # the pools without processes report a SystemExit in this way
            self._failed(given, value)
            return
        if not isinstance(value[0], bytes):  # the pool has killed the task's greenlet
            self._failed(given | {"error_callback": lambda _: None}, SimpleNamespace(exception=Terminated()))
            return
        ended = _decode(value[0])
        outcome = value[1]
        try:
            if self.request is not None and isinstance(outcome, tuple):
                with self.recording() if outcome[0] else nullcontext():
                    given["callback"](outcome)
            elif self.request is not None:
                self._hide(ended.part.error if ended.part else "")
                if outcome == REVOKED:
                    self.request.send_event("task-revoked", terminated=False, signum=None, expired=False)
            elif ended.part is not None and ended.part.error:
                _log.warning("%s: %s", self.handed.work.handler, ended.part.error)
        finally:
            self._on_end(ended)

    def _timed_out(self, given: dict[str, Any], soft: bool, timeout: float) -> None:
        if not (soft or self._has_failed):  # the pool gevent calls no other callback
            record = {"error_callback": lambda _: given["timeout_callback"](soft=False, timeout=timeout)}
            self._failed(record, SimpleNamespace(exception=TimeLimitExceeded(timeout)))
        elif self.request is not None and not self._is_hidden:
            with self.recording():
                given["timeout_callback"](soft=soft, timeout=timeout)

    def _failed(self, given: dict[str, Any], info: Any) -> None:
        """The task's process has not said how the task ended."""
        if self._put_off is not None:
            self._put_off.append(partial(self._failed, given, info))
            return
        self._has_failed = True
        error = error_in(info)
        ticket = self.handed.ticket
        stage = self._table.stage(ticket)
        why = one_line(error)
        if self._table.state(ticket) != State.STARTED or not self.is_valid:
            self._hide("")
            self.end()
        elif self.request is None:
            self.end(Ended.UNSURE if self.handed.work.mode is Mode.CHECK else Ended.CRASHED, why)
        elif self.request._already_cancelled or is_set(state.should_terminate):
            self._hide("")
            self.end(Ended.CRASHED, "a cold shutdown has ended it", Culprit.NODE)
        elif isinstance(error, TimeLimitExceeded) and self._is_for_check(stage):
            self._hide(why)
            self._end_overdue(why)
        elif self._is_for_policy(error, stage):
            self._hide(why)
            self.end(Ended.CRASHED, why)
        else:
            try:
                with self.recording():
                    given["error_callback"](info)
            finally:
                self.end(*self._verdict(error, stage, why))

    def _is_for_check(self, stage: CodeStage) -> bool:
        return (
            self._runner.ask is not None and stage is CodeStage.RUNNING and not self.request._already_revoked
        )

    def _end_overdue(self, why: str) -> None:
        part = Part(0, 1, Ended.TIMED_OUT, None, why, cause=cause_of_text(why))
        try:
            self._runner.note_overdue(task_of(self.handed.work))
        finally:
            self._on_end(TaskEnded(self.handed.ticket.number, part))

    def _is_for_policy(self, error: BaseException, stage: CodeStage) -> bool:
        """Whether the task may still succeed, so that Celery must not run its errbacks."""
        if stage is CodeStage.RECORDED:
            return True
        if (
            isinstance(error, Terminated | TimeLimitExceeded)
            or self.request._already_revoked
            or stage is CodeStage.EXITED
        ):
            return False
        task = self.request.task
        # A new message would lose the task's place among those of its value.
        keeps_place = getattr(task, "retry_on_worker_lost", False) and value_options(task).retries_in_place
        is_celerys = task.name.startswith("celery.") and self._runner.doubt_reruns
        return (
            stage in CODE_RETURNED or getattr(task, "on_doubt", None) is not None or keeps_place or is_celerys
        )

    def _verdict(self, error: BaseException, stage: CodeStage, why: str) -> tuple[Ended, str]:
        if self.request._already_revoked:
            return Ended.DONE, "terminated while it ran"
        if self.is_sent_again:
            return Ended.DONE, "its process was lost, and it was sent again"
        if self.is_requeued:
            return Ended.CRASHED, why
        if stage is CodeStage.RETURNED:  # not RETURNED_OPEN: the kill may have stopped that task's commit
            return Ended.DONE, f"it has returned, but Celery failed after that: {type(error).__name__}"
        if stage is CodeStage.EXITED:
            return Ended.INVALID, f"{WorkerLostError.__name__}: the task has exited"
        # Celery has recorded a failure, so a doubt must not run the task again.
        reruns = self._runner.doubt_reruns
        return Ended.INVALID if reruns or isinstance(error, TimeLimitExceeded) else Ended.CRASHED, why

    def _hide(self, doubt: str) -> None:
        self._is_hidden = True
        if self.request is not None:
            state.task_ready(self.request)
            if doubt:
                _log.warning("Task %s has no result yet: %s", self.request.humaninfo(), doubt)


def is_set(flag: int | None) -> bool:
    """Celery's flags for a shutdown are exit codes, so 0 counts."""
    return flag is not None and flag is not False


class _DeliveredRequest(Request):
    def __init__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(message, *args, **kwargs)
        self._delivery: Delivery = message.channel
        self._delivery.request = self
        if self.eta is not None and self.eta > datetime.now(UTC):
            self._eta = None  # it has waited in the log, and a person may have ended its wait

    def revoked(self) -> bool:
        if self._delivery.is_in_pool or self._delivery.is_valid:
            return bool(super().revoked())
        state.task_ready(self)
        self._delivery.end()
        return True  # it has gone back to the cluster

    def send_event(self, type: str, **fields: Any) -> None:
        # A pool of threads also accepts a task that has gone back to the cluster, and only then finds that out.
        if type != "task-started" or self._delivery.is_valid:
            super().send_event(type, **fields)

    def terminate(self, *args: Any, **kwargs: Any) -> None:
        with self._delivery.terminating():
            super().terminate(*args, **kwargs)

    def _announce_revoked(self, reason: str, *args: Any, **kwargs: Any) -> None:
        try:
            with self._delivery.recording():
                if reason == "revoked" and not self._delivery.is_in_pool:
                    self._delivery.send_merged_again()
                super()._announce_revoked(reason, *args, **kwargs)
        except Exception:
            if not self._delivery.is_in_pool:  # Celery drops the request, so its claim would stay open
                self._delivery.end()
            raise
        if not self._delivery.is_in_pool:
            self._delivery.end(
                Ended.DONE, f"not run: it {'has expired' if reason == 'expired' else 'was revoked'}"
            )

    def reject(self, requeue: bool = False) -> None:
        self._delivery.is_requeued |= requeue and not self.acknowledged
        super().reject(requeue)

    def _retry_worker_lost(self, *args: Any) -> bool:
        self._delivery.is_sent_again = bool(super()._retry_worker_lost(*args))
        return self._delivery.is_sent_again


@cache
def delivered(request_class: type) -> type:
    """Returns a task's class of requests, with what tells a Delivery of the ends in the main process."""
    return type(request_class.__name__, (_DeliveredRequest, request_class), {})
