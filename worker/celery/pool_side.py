"""Runs in a process or thread of Celery's pool, in place of Celery's call of its tracer.

The task goes through the same handler and runner as on a node. But Celery's main process sends the first signals,
keeps the time limits, and must get the tracer's outcome.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import msgspec
from billiard import common, pool
from celery import Celery, current_app
from celery.exceptions import Reject, SoftTimeLimitExceeded, WorkerShutdown, WorkerTerminate
from celery.worker.request import Request

from oncekeeper import App, Client, OncekeeperError, current_task
from oncekeeper.celery import clients, endings, late_commits
from oncekeeper.celery.application import declare_firings, declare_tasks
from oncekeeper.celery.names import APP, OWN_WORKER
from oncekeeper.celery.runner import TaskRunner
from oncekeeper.celery.worker import CeleryWorker
from oncekeeper.connection.discovery import Cluster, OwnCluster, find_cluster
from oncekeeper.context import CurrentTask, TaskHost, TaskProgress
from oncekeeper.submits import inherited
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.companion_frames import NodeGate, TaskEnded, TaskHanded
from oncekeeper.worker.forks import end_child
from oncekeeper.worker.handlers import calls_of_app
from oncekeeper.worker.lineage import TaskMarks
from oncekeeper.worker.remote_cluster import learn_cluster
from oncekeeper.worker.results import KeptResults
from oncekeeper.worker.source_digest import source_digest
from oncekeeper.worker.ticket_runner import run_entered
from oncekeeper.worker.tickets import CodeStage, TaskTicket, TicketTable

REVOKED = "revoked"

_decode = msgspec.msgpack.Decoder(TaskHanded).decode
_marks: dict[int, TaskMarks] = {}  # by pid
sides: dict[str, tuple[DeclaredTasks, TicketTable]] = {}
"""For each worker of this process, by the path of its journal."""


@dataclass(slots=True)
class _Job:
    table: TicketTable
    ticket: TaskTicket
    fields: dict[str, Any]  # of the request in the main process
    outcome: Any = None
    """For the main process: what the tracer has returned, or REVOKED."""
    is_in_tracer: bool = False
    """Whether Celery's tracer, which calls the task and records its end, is running."""
    is_overdue: bool = False  # its soft time limit came while the tracer was not running


_job: ContextVar[_Job] = ContextVar("oncekeeper_celery_job")


def error_in(info: Any) -> BaseException:
    """Returns the exception in one of billiard's ``ExceptionInfo``."""
    error = info.exception
    return error.exc if type(error).__name__ == "ExceptionWithTraceback" else error  # type: ignore[no-any-return]


class _PoolRequest(Request):
    """Leaves to the request in the main process what Celery does there."""

    def on_accepted(self, *_: Any) -> None:
        self.acknowledged = not self.task.acks_late
        _job.get().is_in_tracer = True

    def on_success(self, outcome: tuple[bool, Any, float]) -> None:
        job = _job.get()
        job.is_in_tracer = False
        job.outcome = outcome
        job.table.reach(job.ticket, CodeStage.RECORDED)
        if outcome[0] and isinstance(error := error_in(outcome[1]), Reject):
            self.reject(error.requeue)

    def _announce_revoked(self, *args: Any) -> None:
        super()._announce_revoked(*args)
        _job.get().outcome = REVOKED


class PoolRunner(TaskRunner):
    _request_class = _PoolRequest
    is_hosted = False

    def _receive(self, request: Request) -> None:
        request.request_dict.update(_job.get().fields)

    def _watching(self, request: Request) -> AbstractContextManager[object]:
        if _job.get().is_overdue:
            raise SoftTimeLimitExceeded
        return nullcontext()

    def _is_exit(self, error: BaseException) -> bool:
        is_celerys = _is_signalled() or isinstance(error, WorkerShutdown | WorkerTerminate)
        return super()._is_exit(error) and not is_celerys

    @contextmanager
    def _around_code(self) -> Iterator[None]:
        job = _job.get()
        pid = os.getpid()
        try:
            yield
        except BaseException as error:
            if os.getpid() != pid:
                end_child(error)
            if self._is_exit(error):
                job.table.reach(job.ticket, CodeStage.EXITED)
            raise
        if os.getpid() != pid:
            end_child()
        if (writes := late_commits.left_writes()) is None:
            job.table.reach(job.ticket, CodeStage.RETURNED)
        else:
            job.table.reach(job.ticket, CodeStage.RETURNED_OPEN)
            writes.on_committed = lambda: job.table.reach(job.ticket, CodeStage.RETURNED)


class _PoolSteward:
    """A host without a steward counts as a test, where a check is asked only once, and on the task's own thread."""

    def extend(self, task: CurrentTask, until_ns: int) -> None:
        """Celery keeps the time limits, and cannot move them."""

    def progress(self, task: CurrentTask, progress: TaskProgress) -> None:
        """Celery's tasks tell theirs to the result backend."""


class DeclaredTasks:
    """The handlers for the tasks that a Celery application has now. Raises ApplicationError."""

    def __init__(self, celery: Celery, hostname: str) -> None:
        self._url = celery.conf.broker_write_url
        self.tasks = dict(celery.tasks)
        self.worker = CeleryWorker(celery, hostname)
        self.app = App(APP, cluster=self._url)
        self.runners = declare_tasks(self.app, self.worker, PoolRunner)
        endings.declare(self.app, self.worker, self.runners)
        declare_firings(celery, self.app)
        self.calls = calls_of_app(self.app)
        # All run in the same pool, and so share its slots.
        self.infos = tuple(
            msgspec.structs.replace(each.info, kind="isolated") for each in self.calls.values()
        )
        modules = (type(task).__module__ for task in self.tasks.values())
        self.source = OWN_WORKER + source_digest(os.getcwd(), modules)
        self._host = TaskHost(KeptResults(self._client, self.app.handlers))
        self._host.steward = _PoolSteward()
        self._gate: NodeGate | None = None  # until this process uses it
        self._used_gate: NodeGate | None = None

    def _client(self) -> Client:
        """A fork may outlive the worker and its gate. Then it connects to the database, as other senders do."""
        if self._used_gate is not None and self._used_gate.companion.has_ended():
            self._used_gate = None
            self.app.use(None)
        return self.app.client

    def install(self, gate: NodeGate | None) -> None:
        """Lets this process, and those that it forks, run the handlers."""
        self._gate = gate
        cluster = find_cluster(self._url)
        if cluster.directory is None and cluster.own is None:
            learn_cluster(self._url)
        clients.served[self._url] = self._client
        hosts.append(self._host)
        inherited.pass_on()
        for name in ("oncekeeper.celery", "oncekeeper.worker"):
            logging.getLogger(name).addFilter(_name_task)

    def use_gate(self) -> None:
        """From now on this process needs no connection to the cluster's database. Only the main process keeps its
        own, because it also sends before the companion's start and after its end."""
        if (gate := self._gate) is not None:
            self._gate = None
            self._used_gate = gate
            cluster = Cluster(
                directory=None,
                urls=(f"http://127.0.0.1:{gate.port}",),
                token=gate.token,
                cluster_id=gate.cluster_id,
                own=OwnCluster(gate.cluster_id, has_marks=True),
            )
            self.app.use(Client(cluster))
            self._host.results = KeptResults(self._client, self.app.handlers)

    def uninstall(self) -> None:
        hosts.remove(self._host)


def _use_gates() -> None:
    for declared, _ in sides.values():
        declared.use_gate()


os.register_at_fork(after_in_child=_use_gates)


def run_in_pool(
    journal: str, hostname: str, gate: NodeGate | None, packed: bytes, fields: dict[str, Any]
) -> tuple[bytes, Any]:
    """``packed``: a TaskHanded. Returns a packed TaskEnded, and the outcome for Celery, if there is one."""
    if journal not in sides:  # the pool has spawned this process, and not forked it
        sides[journal] = DeclaredTasks(current_app._get_current_object(), hostname), TicketTable(journal)
        sides[journal][0].install(gate)
        _use_gates()
    declared, table = sides[journal]
    handed = _decode(packed)
    job = _Job(table, handed.ticket, fields)
    ended = TaskEnded(handed.ticket.number)
    calls = declared.calls.get(handed.work.handler)
    marks = _marks.get(os.getpid()) or _first_task()
    with marks.of_task() as lineage:
        if calls is not None and table.enter(handed.ticket, lineage):
            before = _job.set(job)
            try:
                ended = run_entered(table, handed, calls)
            finally:
                _job.reset(before)
                # A process that is being ended keeps the ticket, so that the companion kills its programs.
                if ended.part is not None or not _is_signalled():
                    table.leave(handed.ticket)
    return msgspec.msgpack.encode(ended), job.outcome


def _name_task(record: logging.LogRecord) -> bool:
    """A node's log names the task of each line. Celery's log does not."""
    with suppress(OncekeeperError):  # no task runs here
        task = current_task()
        fields = job.fields if (job := _job.get(None)) else {}
        name = f"{fields.get('task', task.handler)}[{fields.get('id', task.id_text)}]"
        text = record.getMessage()
        record.msg = "Task %s: %s"
        record.args = name, text
    return True


def _first_task() -> TaskMarks:
    if signal.getsignal(signal.SIGUSR1) is pool.soft_timeout_sighandler:
        signal.signal(signal.SIGUSR1, _at_soft_limit)
    return _marks.setdefault(os.getpid(), TaskMarks())


def _at_soft_limit(*_: object) -> None:
    """Outside of the tracer, the error would make a dead letter of a task that has not failed."""
    if (job := _job.get(None)) is None or job.is_in_tracer:
        raise SoftTimeLimitExceeded
    job.is_overdue = True


def _is_signalled() -> bool:
    """Whether billiard has raised SystemExit because of a signal."""
    return bool(common._should_have_exited[0])
