"""Gives the tasks that the companion has got to Celery's consumer, and sends them into the pool with their
tickets."""

from __future__ import annotations

import atexit
import logging
import os
import selectors
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
from celery.worker import state
from kombu import Message

from oncekeeper import OncekeeperError
from oncekeeper.celery import broadcasts, revokes
from oncekeeper.celery.message import CeleryCall, message_of
from oncekeeper.celery.names import application_of, fit
from oncekeeper.connection.discovery import find_cluster
from oncekeeper.host.systems import is_readable, unlock, wait_for_lock
from oncekeeper.node.pools.pools import CHECK_MS
from oncekeeper.raised.reading import one_line
from oncekeeper.worker import companion_frames as f
from oncekeeper.worker.celery.delivery import Delivery, is_set
from oncekeeper.worker.celery.link import CompanionLink
from oncekeeper.worker.celery.pool_side import DeclaredTasks, run_in_pool, sides
from oncekeeper.worker.celery.pool_size import slots_of, wake_pool
from oncekeeper.worker.celery.queue_changes import refusal_of
from oncekeeper.worker.frames import Stop
from oncekeeper.worker.main import prepare_all_marks
from oncekeeper.worker.messages import Ended, Mode
from oncekeeper.worker.ticket_runner import task_of
from oncekeeper.worker.tickets import ROWS, TicketTable

LOOK_S = 0.2
LIMIT_LOOK_S = 1.0
COMPANION_LOST = "the process that keeps this worker's lease has ended"

_decode_call = msgspec.json.Decoder(CeleryCall).decode
_log = logging.getLogger("oncekeeper.celery")


class TaskFeed:
    """``worker``: Celery's ``WorkController``. Raises ApplicationError."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker
        self.declared = DeclaredTasks(worker.app, worker.hostname)
        self._link = CompanionLink(worker.app.conf.broker_write_url, worker.hostname.replace("@", "."))
        self._queues = {fit(name) for name in worker.app.amqp.queues.consume_from}
        """The queues that this worker serves, by their names in the cluster."""
        self._reserved: set[str] = set()  # queues that Celery has agreed to add, and has not added yet
        self._consumers: dict[str, tuple[str, Callable[[Message], None]]] = {}  # with their tags, by queue
        self._waiting: deque[f.TaskHanded] = deque()
        """Tasks that the companion has handed over, and that Celery's consumer has not got yet."""
        self._delivered: dict[int, Delivery] = {}  # by ticket
        self._prefetch: int = worker.consumer.initial_prefetch_count
        """Celery's prefetch count; 0: no limit."""
        self._capacity = f.Capacity(0, 0)
        """What the companion was last told of the pool's size."""
        self._journal = ""
        """The path of the work journal. Empty until the worker has its first lease."""
        self._trouble = ""
        """Why this worker must stop; empty while all is well."""
        self._gate: f.NodeGate | None = None
        self._pid = os.getpid()
        """Of Celery's main process. Its forks inherit this object, and must not stop the companion."""
        self._is_waking = False
        """Whether Celery's loop has been asked to call ``_woken``, and has not yet."""
        self._is_stopped = False
        """Whether ``stop`` was called."""
        self._is_lost = False
        """Whether the companion has ended."""
        self._apply = worker.pool.apply_async
        """The pool's own ``apply_async``, which ``start`` replaces with ours."""
        self._limit_keeper: object = None
        """The pool's object that enforces time limits, once we have wrapped its ``on_hard_timeout``."""

    # --- start and stop -----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Returns when the worker has a lease. Call it before the pool forks. Raises OncekeeperError."""
        if why := self._refusal(self._queues):
            raise OncekeeperError(why)
        if (slots := slots_of(self._worker)) > len(ROWS):
            _log.warning("this worker runs at most %d tasks at once, not %d: start several", len(ROWS), slots)
        self.tell_capacity()
        self._serve()
        while not self._journal:
            self._await_frames()
            if self._trouble:
                raise OncekeeperError(self._trouble)
            state.maybe_shutdown()
        self._table = TicketTable(self._journal)
        wait_for_lock(self._table.fd)
        self._install()
        self._worker.pool.apply_async = self._apply_async

    def _install(self) -> None:
        self.declared.install(self._gate)
        sides[self._journal] = self.declared, self._table
        prepare_all_marks(self.declared.app)

    def declare_anew(self) -> None:
        """Follows the application if it has other tasks now, as after ``reload``."""
        if self.declared.tasks != dict(self._worker.app.tasks):
            former = self.declared
            self.declared = DeclaredTasks(self._worker.app, self._worker.hostname)
            self._install()
            former.uninstall()
            self._serve()

    def stop(self) -> None:
        """Call it when the pool has stopped. Waits until the cluster knows how all tasks have ended."""
        if self._is_stopped or os.getpid() != self._pid:
            return
        self._is_stopped = True
        if self._journal in sides:
            broadcasts.before_node_stops(self.declared.app.client)
        self._link.send(Stop())
        if self._journal in sides and any(holder.pid == self._pid for holder, _ in self._table.holders()):
            atexit.register(self._close)  # Python waits for the pool's threads first
        else:
            self._close()

    def _close(self) -> None:
        has_died = self._is_lost
        while not self._is_lost:
            self._await_frames()
        self._link.close()
        if sides.pop(self._journal, None) is not None:
            self.declared.uninstall()
            unlock(self._table.fd)
            self._table.close()
        if not has_died or self._pid == 1:  # its reaper testifies, which a container must wait for
            self._link.process.wait()

    # --- for the channel ----------------------------------------------------------------------------------------

    def attach(self, transport: Any) -> None:
        """Call it for each new connection of the consumer."""
        transport.feed = self
        self._call_soon = transport.inbox.put
        self._is_waking = False

    def reserve(self, queue: str) -> str:
        """Returns why the worker cannot serve this queue, too; "" if it may add the queue."""
        if why := self._refusal(self._queues | self._reserved | {fit(queue)}):
            _log.error("this worker does not serve the queue %s: %s", queue, why)
        else:
            self._reserved.add(fit(queue))
        return why

    def _refusal(self, queues: set[str]) -> str:
        return refusal_of(queues, find_cluster(self._worker.app.conf.broker_write_url).token)

    def consume(self, queue: str, tag: str, callback: Callable[[Message], None]) -> None:
        self._reserved.discard(fit(queue))
        self._consumers[fit(queue)] = tag, callback
        if fit(queue) not in self._queues:
            self._queues.add(fit(queue))
            self._serve()
        self._wake()

    def cancel(self, tag: str) -> None:
        for queue in [queue for queue, (its_tag, _) in self._consumers.items() if its_tag == tag]:
            del self._consumers[queue]
            self._queues.discard(queue)
            self._reserved.discard(queue)
            self._serve()

    def qos(self, prefetch_count: int) -> None:
        self._prefetch = prefetch_count
        self.tell_capacity()

    def fileno(self) -> int:
        return self._link.fileno()

    def deliver(self) -> bool:
        if is_readable(self._link.fileno()):
            self._receive()
        return self._deliver_waiting()

    # --- the companion ------------------------------------------------------------------------------------------

    def tell_capacity(self) -> None:
        """Long tasks are claimed only for free slots, because all claimed tasks are in doubt if the machine is
        lost. But tasks that wait for Celery's ``rate_limit`` must not keep the slots from others."""
        worker = self._worker
        slots = min(slots_of(worker), len(ROWS))
        # Celery's count leaves out the running tasks, and does not always grow with the pool.
        prefetch = max(slots, self._prefetch or len(ROWS))
        limited = sum(
            len(bucket.contents) for bucket in list(worker.consumer.task_buckets.values()) if bucket
        )
        if (capacity := f.Capacity(min(slots + limited, prefetch), prefetch)) != self._capacity:
            self._capacity = capacity
            self._link.send(capacity)
        if limited:
            self._link.send(f.RateLimited())
        # Celery drops the requests that wait if its consumer restarts, or a rate limit changes.
        for each in list(self._delivered.values()):
            if not each.is_in_pool and not each.is_valid:
                each.end()

    def _serve(self) -> None:
        queues = tuple(sorted(self._queues))
        application = application_of(self._worker.app.main)
        self._link.send(f.Serve(self.declared.infos, queues, self.declared.source, application))

    def _wake(self) -> None:
        if not self._is_waking:
            self._is_waking = True
            self._call_soon(self._woken)

    def _woken(self) -> None:
        self._is_waking = False
        self._deliver_waiting()

    def _await_frames(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._link, selectors.EVENT_READ)
            if selector.select(LOOK_S):
                self._receive()

    def _receive(self) -> None:
        try:
            frames = self._link.receive()
        except EOFError:
            self._is_lost = True
            frames = []
            self._give_up(COMPANION_LOST)
            if self._journal in sides:
                self._table.end_all()  # its reaper may be dead, too
        for frame in frames:
            match frame:
                case f.TaskHanded():
                    self._waiting.append(frame)
                case f.LineToLog(level, text):
                    _log.log(level, "%s", text)
                case f.Enlisted(journal, gate):
                    self._journal = journal
                    self._gate = gate
                case f.QueuesRefused(added, why) if not self._is_stopped:
                    self._drop_queues(added, why)
                case f.CannotServe(why):
                    self._give_up(why)

    def _drop_queues(self, added: tuple[str, ...], why: str) -> None:
        _log.error("this worker does not serve the queues %s: %s", ", ".join(added), why)
        consumer = self._worker.consumer
        for queue in list(consumer.task_consumer.queues if consumer.task_consumer else ()):
            if fit(queue.name) in added:
                consumer.cancel_task_queue(queue.name)
        self._queues -= set(added)  # also if the consumer is restarting, and has cancelled nothing
        self._serve()

    def _give_up(self, why: str) -> None:
        if self._journal and not (self._trouble or self._is_stopped):
            _log.critical("this worker stops: %s", why)
            state.should_stop = 1  # its exit code
        self._trouble = self._trouble or why

    # --- tasks --------------------------------------------------------------------------------------------------

    def _deliver_waiting(self) -> bool:
        count = 0
        most = self._capacity.prefetch
        # The pool solo runs each task within ``_deliver``, and the loop needs its turn.
        while self._waiting and self._consumers and max(count, len(self._delivered)) < most:
            if is_set(state.should_stop) or is_set(state.should_terminate):
                break
            if self._table.is_valid((handed := self._waiting.popleft()).ticket):
                count += 1
                self._deliver(handed)
        return count > 0

    def _deliver(self, handed: f.TaskHanded) -> None:
        work = handed.work
        number = handed.ticket.number
        delivery = self._delivered[number] = Delivery(handed, self.declared, self._table, self._ended)
        runner = self.declared.runners.get(work.handler)
        if work.mode is Mode.RUN and revokes.is_stamp(work.handler, work.bodies[0]):
            delivery.end(Ended.DONE)  # in the pool it would count for ``max_tasks_per_child``
            return
        if work.mode is Mode.CHECK or (runner is None and work.mode is Mode.RUN):
            self._run_unseen(delivery)
            return
        try:
            if runner is None or work.mode is Mode.VALIDATE:
                self.declared.calls[work.handler].decode(work.bodies[0])
                delivery.end(Ended.DONE)
                return
            message = self._message(delivery, runner.task.name)
        except Exception as error:  # noqa: BLE001 - anybody may have submitted it, in any form
            delivery.end(Ended.INVALID, one_line(error))
            return
        if runner.retries_in_place:
            message.headers["retries"] = message.headers.get("retries", 0) + work.attempt - 1
        # Celery has the same callback for all its queues.
        (self._consumers.get(work.queue) or next(iter(self._consumers.values())))[1](message)

    def _message(self, delivery: Delivery, name: str) -> Message:
        work = delivery.handed.work
        call = delivery.call = _decode_call(work.bodies[0])
        call.id = call.id or task_of(work).id_text
        call.kwargs = call.kwargs or {}
        message = message_of(name, call, self.declared.worker.accept, work.attempt > 1)
        message.channel = delivery
        message.delivery_tag = message.properties["delivery_tag"] = delivery.handed.ticket.number
        return message

    def _run_unseen(self, delivery: Delivery) -> None:
        """Runs a check, or a task of the adapter's own. The pool has prepared its processes for the user's code."""
        wake_pool(self._worker)
        limit_s = (delivery.handed.work.ttr_ms or CHECK_MS) / 1000
        options = {"timeout": limit_s, "soft_timeout": limit_s} if self._worker.pool.uses_semaphore else {}
        send = partial(self._to_pool, delivery, {}, options)
        self._worker.process_task(SimpleNamespace(execute_using_pool=lambda _: send()))

    def _apply_async(self, target: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        delivery = getattr(getattr(options.get("accept_callback"), "__self__", None), "_delivery", None)
        if delivery is None:
            return self._apply(target, args, kwargs, **options)
        fields = {name: each for name, each in args[2].items() if name not in ("args", "kwargs")}
        return self._to_pool(delivery, fields, options)

    def _to_pool(self, delivery: Delivery, fields: dict[str, Any], options: dict[str, Any]) -> Any:
        delivery.is_in_pool = True
        place = self._journal, self._worker.hostname, self._gate
        given = *place, msgspec.msgpack.encode(delivery.handed), fields
        delivery.job = self._apply(run_in_pool, given, **delivery.callbacks(options))
        self._watch_hard_limits()
        return delivery.job

    def _watch_hard_limits(self) -> None:
        """The pool prefork makes the object that keeps the time limits only when it starts."""
        keeper = getattr(self._worker.pool, "_pool", None)
        if keeper is not None and keeper is not self._limit_keeper and hasattr(keeper, "on_hard_timeout"):
            self._limit_keeper = keeper
            keeper.on_hard_timeout = partial(self._at_hard_limit, keeper.on_hard_timeout)

    def _at_hard_limit(self, kill: Callable[[Any], None], job: Any) -> None:
        if any(each.job is job and each.outlasts_limit() for each in self._delivered.values()):
            self._worker.timer.call_after(LIMIT_LOOK_S, self._at_hard_limit, (kill, job))
        else:
            kill(job)  # it ignores a job that has ended

    def _ended(self, ended: f.TaskEnded) -> None:
        if self._delivered.pop(ended.ticket, None) is not None:
            self._link.send(ended)
            if self._waiting:
                self._wake()
