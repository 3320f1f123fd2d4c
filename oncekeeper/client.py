"""The client, which submits tasks and asks nodes about them.

A client that knows the cluster's data directory can write to the task log itself, also when all nodes are down. A
client that has only addresses sends its tasks to a node. In a remote worker it uses the log through a node, so that
handlers have the same guarantees there. All three ways are in oncekeeper/storing/.

The ids of the tasks are chosen before the first attempt to store them. So the client can store them again when it
does not know whether an attempt succeeded: the cluster runs each id once.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypeVar, Unpack, cast
from urllib.parse import urlencode

import msgspec

from oncekeeper.connection.cluster_watch import ClusterWatch
from oncekeeper.connection.discovery import Cluster, find_cluster, tls_context
from oncekeeper.connection.known_handlers import KnownHandlers
from oncekeeper.connection.queries import TaskQueries
from oncekeeper.context import running_task
from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import (
    InvalidTask,
    LogUnusable,
    NoCluster,
    SubmitFailed,
    UnknownSubmit,
    UnknownTask,
)
from oncekeeper.handle import Handle, Handles, program
from oncekeeper.host import fork_safety
from oncekeeper.host.systems import IS_LINUX
from oncekeeper.log.finding import handlers_of
from oncekeeper.log.group_commit import Outcome
from oncekeeper.log.plugins import LogPlugin, plugin_of
from oncekeeper.log.port import (
    KeyedLog,
    NarrowLog,
    TaskLog,
    TooLarge,
    UnknownAppend,
    Unsent,
)
from oncekeeper.message.envelope import AFTER_MAX, SMALL_BODY_BYTES, SUBMITTED_BY_CHARS_MAX, TaskBatch
from oncekeeper.message.validation import (
    check_after,
    check_bodies,
    check_key,
    check_options,
    check_priority,
    check_tracestate,
)
from oncekeeper.storing.committer import Committer
from oncekeeper.storing.log_handle import LogHandle
from oncekeeper.storing.posting import post_tasks
from oncekeeper.storing.writer_link import WriterLink
from oncekeeper.submits import inherited
from oncekeeper.submits.id_source import IdSource
from oncekeeper.submits.options import ONE_KEY, Options, SubmitOptions, check_queue, checked
from oncekeeper.submits.owned import Numbers, Submit, SubmitRoute, SubmitState, batches_of, drop_late
from oncekeeper.submits.owned_records import mark_of
from oncekeeper.submits.owned_writes import OwnedWrites
from oncekeeper.submits.parent import as_child, submitter
from oncekeeper.submits.together import NOT_TOGETHER, Together, block_of, route_outside
from oncekeeper.submits.unique import FirstIds, takes_first_id
from oncekeeper.submits.value_order import ValueOrder
from oncekeeper.text.cutting import cut
from oncekeeper.tracing import trace_context

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor
    from datetime import datetime

    from oncekeeper.connection.api_client import ApiClient
    from oncekeeper.conversion.signature import Signature

T = TypeVar("T")

TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 1.0
# Short, because a submit waits for it. A suspended node accepts connections but never answers; the client then uses
# random ids instead.
IDS_TIMEOUT_S = 1.0
_IN_LOG_MS = 3_600_000  # the log keeps a task for at least so long, unless log_keep_ms was set lower

# All other methods reach the cluster through these.
_OF_NEWEST = (
    *("submit", "submit_many", "store", "together", "put_together", "put_owned"),
    *("handle", "queue_of", "request", "with_log", "wake"),
)

_encode = msgspec.json.Encoder().encode
_abandoned: list[object] = []


class Stored(NamedTuple):
    """What a submit stored."""

    ids: Ids
    known: int | None
    """How many of the tasks had been submitted before with the same keys; None if the log cannot tell (Kafka)."""

    @property
    def was_new(self) -> bool | None:
        return None if self.known is None else self.known == 0


class Client(TaskQueries, OwnedWrites):
    """Submits tasks by the names of their handlers, and asks about tasks. It is safe for threads and in a forked
    child, and opens the log and connections only when it needs them.

    ``cluster`` is a data directory, or the addresses of nodes with commas between them. Without it, the client uses
    the variable ONCEKEEPER_CLUSTER, or else ./oncekeeper-data. ``timeout_s`` limits each request to a node.
    """

    guards: ClassVar[list[Callable[[], None]]] = []
    """Called before a client without ``cluster`` looks for one. Each may raise NoCluster: so a framework can keep
    its tests away from the real cluster."""

    _of_dev: Client | None = None
    """If `oncekeeper dev` has made the cluster: the client that does the work, and that handles refer to. Each
    start of `dev` gets a new one, because in a new cluster the id of an old handle means another task."""

    def __init__(
        self,
        cluster: str | os.PathLike[str] | Cluster | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        for guard in self.guards if cluster is None else ():
            guard()
        self.cluster = cluster if isinstance(cluster, Cluster) else find_cluster(cluster)
        self._plugin: LogPlugin | None = None
        if self.cluster.log is not None:
            try:
                with fork_safety.none_meanwhile():
                    self._plugin = plugin_of(self.cluster.log.url)
            except LogUnusable as error:
                raise NoCluster(f"{self.cluster}: {error}") from error
        self._timeout_s = timeout_s
        self._watch = ClusterWatch(self.cluster)
        self._start()
        fork_safety.watch(self)
        if self.cluster.is_of_dev and not isinstance(cluster, Cluster) and type(self) is Client:
            self._of_dev = Client(self.cluster, timeout_s=timeout_s)
            for name in _OF_NEWEST:
                setattr(self, name, partial(self._call_newest, name))

    def _call_newest(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(self._newest(), name)(*args, **kwargs)

    def _newest(self) -> Client:
        """Returns the client for the cluster that `dev` runs now; without `dev`, this one."""
        if self._of_dev is None:
            return self
        if self.cluster.is_of_dev:
            with suppress(NoCluster):  # `dev` does not run, and the old client refuses to submit
                if (found := find_cluster(self.cluster.directory)).cluster_id != self._of_dev.cluster_id:
                    self._of_dev, self.cluster = Client(found, timeout_s=self._timeout_s), found
        return self._of_dev

    def _start(self) -> None:
        self._is_forking = False
        self._log: LogHandle | None = None
        self._committer: Committer | None = None
        if self._plugin is not None:
            directory = self.cluster.directory
            writer = WriterLink(directory, self.cluster_id) if IS_LINUX and directory is not None else None
            self._log = LogHandle(self._plugin, self._watch)
            self._committer = Committer(self._log, writer)
        elif self.cluster.own is not None:
            self._log = LogHandle(self._remote_log(self.cluster.own.has_marks), self._watch)
            self._committer = Committer(self._log, None)
        self._lock = threading.RLock() if self._log is None else self._log.lock  # also for making connections
        self._http: ApiClient | None = None
        self._asking: ThreadPoolExecutor | None = None
        self._ids = IdSource(self._allocate)
        self._known = KnownHandlers()
        self._firsts = FirstIds(self.request)
        self._by = cut(f"{socket.gethostname()}:{os.getpid()} {program()}", SUBMITTED_BY_CHARS_MAX)

    def _remote_log(self, has_marks: bool) -> TaskLog:
        # Not at the top: only remote workers need it, and they have imported it before any fork.
        from oncekeeper.storing.remote_log import WorkersLog, WorkersTableLog

        return cast(TaskLog, (WorkersTableLog if has_marks else WorkersLog)(self._nodes))

    def _present_cluster(self) -> Cluster:
        """Returns the cluster, with the present nodes from ``cluster.json`` if some were added or removed."""
        if (found := self._watch.present()) is not self.cluster:
            self.cluster = found
            if self._http is not None:
                self._http.addresses = found.addresses
        return found

    def before_fork(self) -> None:
        """Takes the lock, and closes the log's file. oncekeeper/host/fork_safety.py calls this, and says why."""
        self._lock.acquire()
        self._is_forking = True
        if self._log is not None:
            self._log.close_file()

    def after_fork_in_parent(self) -> None:
        self._is_forking = False
        self._lock.release()

    def begin_in_child(self) -> bool:
        has_open_file = self._log is not None and self._log.has_open_file
        # Not after a fork that Python did not notice: the socket's number may mean another file by now.
        if self._is_forking and self._committer is not None:
            self._committer.close_in_child()
        # Keep references to the inherited objects. Otherwise Python would close them, and so disturb the parent,
        # which still uses them.
        _abandoned.extend((self._log, self._committer, self._http))
        self._start()
        return has_open_file

    def close(self) -> None:
        """Closes files and connections. The client can still be used; it then opens them again."""
        fork_safety.check()
        if self._of_dev is not None:
            self._of_dev.close()
        with self._lock:
            for part in (self._committer, self._log, self._http):
                if part is not None:
                    part.close()
            self._http = None
            self._asking = None  # its threads end after the last call of result_async

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- submitting -------------------------------------------------------------------------------------------

    def submit(
        self,
        handler: str,
        body: Mapping[str, Any] | bytes,
        *,
        traceparent: str = "",
        tracestate: str = "",
        per: str = "",
        **options: Unpack[SubmitOptions],
    ) -> Handle[Any]:
        """Submits a task for the handler of this name. Only the worker checks the body against the handler's types.
        The options mean the same as in ``Task.options``. ``per``: as in ``store``, or else a node is asked.

        Raises the same errors as ``Task.submit``.
        """
        chosen = checked(lambda: self, **options)
        text = body if isinstance(body, bytes) else _encode(body)
        if chosen.queue is not None:
            check_options(handler, chosen.queue, chosen.ttr_ms, chosen.key)
        check_bodies([text])
        queue, per = (chosen.queue, per) if chosen.queue and per else self._queue_and_rule(handler, chosen)

        def store() -> Handle[Any]:
            if chosen.queue is not None and not (traceparent or tracestate):
                task = self._single(handler, queue, text, chosen, per, is_traced=False)
                if task is not None:
                    was_new = Stored(task.ids, self._put((task,))).was_new
                    return Handle(self, next(iter(task.ids)), was_new=was_new)
            keys = () if chosen.key is None else (chosen.key,)
            stored = self._submit(handler, queue, per, [text], keys, chosen, traceparent, tracestate)
            return Handle(self, next(iter(stored.ids)), was_new=stored.was_new)

        return self._submit_unique(handler, text, store) if takes_first_id(per, chosen) else store()

    def _submit_unique(
        self, handler: str, body: bytes, store: Callable[[], Handle[T]], signature: Signature | None = None
    ) -> Handle[T]:
        """Returns the handle of the task that stands for this submit. Calls ``store`` unless there is one."""
        fork_safety.check()
        if (first := self._firsts.find(handler, body)) is None:
            own = store()
            if (first := self._firsts.find(handler, body, own.task_id)) is None:
                return own
        return Handle(self, first, signature, was_new=False)

    def _queue_and_rule(self, handler: str, chosen: Options) -> tuple[str, str]:
        """For a submit by name. Raises as ``queue_of``, but only if no queue was chosen."""
        queue = self.queue_of(handler) if chosen.queue is None else chosen.queue
        if per := self._rule_of(handler):
            check_queue(parse_rule(per), queue, self._declared_queue(handler))
        return queue, per

    def _declared_queue(self, handler: str) -> str:
        return self._known.queues.get(handler, "")

    def _rule_of(self, handler: str) -> str:
        fork_safety.check()
        return self._known.rule_of(
            handler, partial(self.request, "GET", "/v1/handlers", timeout_s=IDS_TIMEOUT_S)
        )

    def submit_many(
        self,
        handler: str,
        bodies: Iterable[Mapping[str, Any] | bytes],
        *,
        keys: Sequence[str] = (),
        **options: Unpack[SubmitOptions],
    ) -> Handles[Any]:
        """Submits tasks of one handler, all or none."""
        chosen = checked(lambda: self, **options)
        if chosen.key is not None:
            raise InvalidTask("key", ONE_KEY, handler)
        queue, per = self._queue_and_rule(handler, chosen)
        return Handles(self, [self._submit(handler, queue, per, bodies, keys, chosen).ids])

    def _submit(
        self,
        handler: str,
        queue: str,
        per: str,
        bodies: Iterable[Mapping[str, Any] | bytes],
        keys: Sequence[str],
        chosen: Options,
        traceparent: str = "",
        tracestate: str = "",
    ) -> Stored:
        return self.store(
            handler,
            [body if isinstance(body, bytes) else _encode(body) for body in bodies],
            queue=queue,
            ttr_ms=chosen.ttr_ms,
            keys=keys,
            traceparent=traceparent,
            tracestate=tracestate,
            due_ms=chosen.when(self.wall_ms()),
            then=chosen.then,
            after=chosen.after,
            if_fails=chosen.if_fails,
            submit_now=chosen.submit_now,
            priority=chosen.priority,
            per=per,
        )

    def has_key(self, key: str, *, queue: str = "default", since: datetime | None = None) -> bool:
        """Returns whether a task with this idempotency key was submitted to the queue. It may have ended.

        ``since``: the caller cares only about submits after this time. If that is less than an hour ago, a client
        that can look up keys in the log needs no node. Otherwise it asks one, which knows keys for `keys_keep_ms`;
        on Kafka only from the task's start on. Raises SubmitFailed or ClusterUnreachable.
        """
        task_id = keyed_id(queue, key)
        if self.has_marks:  # the same logs can look up keys
            try:
                if self.with_log(partial(handlers_of, [task_id])):
                    return True
            except LogUnusable as error:
                raise SubmitFailed(f"the log cannot be read: {error}") from error
            if since is not None and self.wall_ms() - since.timestamp() * 1000 < _IN_LOG_MS:
                return False
        if (
            self._log is not None
        ):  # the ledger alone answers, and calls every id that it does not know "waiting"
            answer = self.request("POST", "/v1/tasks/states", json={"ids": [id_text(task_id)]})
            return "waiting" not in answer["states"]
        try:
            self.task(task_id)
        except UnknownTask:
            return False
        return True

    def has_returned(self, task_id: TaskId | str) -> bool:
        """Returns whether the log has stored what the handler of this task submitted. A person may have ruled that
        the task was executed, and then its handler may or may not have got that far. Always False on Kafka, and for
        a client that has only addresses, except in a remote worker."""
        marks = ids_of([mark_of(self.handle(task_id).task_id, "").id])
        return self.has_marks and bool(self.with_log(lambda log: log.kept_results(marks)))

    def queue_of(self, handler: str) -> str:
        """Returns the queue that the application declares for a handler.

        The client must not guess it: the same key in another queue is another task.

        Raises InvalidTask for a handler that the application does not have, and ClusterUnreachable.
        """
        fork_safety.check()
        check_options(handler, "default", 0, None)
        return self._known.queue_of(handler, partial(self.request, "GET", "/v1/handlers"), self._timeout_s)

    def send(self, handler: str, bodies: Sequence[bytes], **options: Any) -> Ids:
        """Like ``store``, but returns only the ids."""
        return self.store(handler, bodies, **options).ids

    def store(
        self,
        handler: str,
        bodies: Sequence[bytes],
        *,
        queue: str = "default",
        ttr_ms: int = 0,
        keys: Sequence[str] = (),
        traceparent: str = "",
        tracestate: str = "",
        ids: Ids | None = None,
        due_ms: int = 0,
        then: str = "",
        after: Ids = NO_IDS,
        if_fails: str = "",
        submit_now: bool = False,
        submitted_ms: int = 0,
        priority: int | None = None,
        per: str = "",
    ) -> Stored:
        """Stores tasks durably, all or none. ``bodies`` are JSON texts; the returned ids have the same order.

        In a handler, the tasks are stored when the handler has returned (oncekeeper/submits/owned.py), unless
        ``submit_now`` is True.

        ``due_ms``: when the tasks are due, in milliseconds of the epoch; 0: at once. ``keys``: an idempotency key
        for each task. ``ids``: given after UnknownSubmit, to store the same tasks again. ``after``: the tasks that
        these wait for. ``submitted_ms``: when the tasks were submitted, if they have waited elsewhere since.
        ``per``: the handler's rule (``Handler.per``), by which the log keeps the tasks of one value in order.

        Raises InvalidTask, KeyConflict, SubmitFailed or ClusterUnreachable if nothing was stored. Raises
        UnknownSubmit if the tasks may have been stored: store them again with the error's ``ids``.
        """
        fork_safety.check()
        check_options(handler, queue, ttr_ms, None)
        has_large = check_bodies(bodies)
        if keys and len(keys) != len(bodies):
            raise InvalidTask("keys", f"must be as many as the tasks: {len(keys)} keys, {len(bodies)} tasks")
        for key in keys:
            check_key(key)
        check_after(if_fails, bool(after))
        check_tracestate(tracestate)
        priority = check_priority(priority)
        if not bodies:
            return Stored(Ids(), 0)
        order = None
        gets_numbers = not keys and (ids is None or (not ids.keys and len(ids) == len(bodies)))
        if per and len(bodies) > 1 and gets_numbers:
            order = ValueOrder(per, handler, bodies)
            bodies, ids = order.sorted(bodies), None if ids is None else ids_of(order.sorted([*ids]))
        block = block_of(self)
        route = route_outside(self, submit_now) if block is None else block.route
        owned, has_keys = route.owned, bool(keys)
        numbers: Numbers = []
        # Larger groups get no keys, because ``after`` could not name so many.
        keys_max = AFTER_MAX if block is None else block.keys_max
        if owned is not None and route.needs_keys and not keys and len(bodies) <= keys_max:
            keys, numbers = owned.keys_of(self, handler, bodies)
        if ids is None and keys:
            ids = Ids(keys=tuple(keyed_id(queue, key) for key in keys))
        elif ids is None and owned is not None and route.is_held:
            ids = owned.ids_of(self, queue, handler, bodies, self._ids.take)
        elif ids is None:
            ids = self._ids.take(len(bodies))
        batches, at = [], 0
        for part in [Ids((run,)) for run in ids.runs] + ([Ids(keys=ids.keys)] if ids.keys else []):
            batches.append(
                TaskBatch(
                    queue=queue,
                    handler=handler,
                    ids=part,
                    bodies=tuple(bodies[at : (at := at + len(part))]),
                    ttr_ms=ttr_ms,
                    due_ms=due_ms,
                    then=then,
                    keys=tuple(keys),
                    traceparent=traceparent,
                    tracestate=tracestate,
                    submitted_ms=submitted_ms or self.wall_ms(),
                    submitted_by=submitter(self._by, self.cluster_id),
                    after=after,
                    if_fails=if_fails,
                    priority=priority,
                    per=per,
                )
            )
        submit = Submit(self, [as_child(batch, self.cluster_id) for batch in batches], numbers)
        try:
            if has_large:
                self._check_large(batches)
            if block is not None and block.add([submit]):
                known = None
            else:
                if block is not None:  # the block has ended meanwhile
                    route = route_outside(self, submit_now)
                known = self.put_submits([submit], route, has_keys=has_keys)
        except BaseException as error:
            if order is not None and isinstance(error, UnknownSubmit):
                error.ids = order.as_given(ids)
            if owned is not None:
                owned.give_back([submit])
            raise
        if owned is not None:
            owned.join_transactions(submit)
        return Stored(ids if order is None else order.as_given(ids), known)

    def _check_large(self, batches: Sequence[TaskBatch]) -> None:
        """Raises InvalidTask if the tasks are too large for the log. This must be checked now: a handler's tasks
        are stored after the handler has returned, when it can no longer get an error."""
        if self._log is None or self._log.is_file:
            return
        try:
            self.with_log(lambda log: log.check_large(batches) if isinstance(log, NarrowLog) else None)
        except TooLarge as error:
            raise InvalidTask("body", str(error)) from error
        except (Unsent, LogUnusable) as error:
            raise SubmitFailed(f"nothing was stored: {error}") from error

    def put_together(self, batches: Sequence[TaskBatch], submit_now: bool) -> None:
        """Stores tasks of several handlers, all or none. Raises InvalidTask if that is not possible, and otherwise
        as ``store``."""
        self.put_submits([Submit(self, batches, [])], route_outside(self, submit_now), together=True)

    def put_submits(
        self, submits: Sequence[Submit], route: SubmitRoute, together: bool = False, has_keys: bool = True
    ) -> int | None:
        """Stores submits, or leaves them to the running task, as ``route`` says. Returns and raises as ``_put``.

        ``together``: all or none; raises InvalidTask if that is not possible. ``has_keys``: whether the program may
        have given keys."""
        fork_safety.check()
        batches = batches_of(submits)
        if route.is_dropped:
            drop_late(submits)
            return None
        if route.owned is not None and route.is_held:
            known = route.owned.known(submits) if has_keys else 0
            if route.owned.hold(submits):
                return known
        known = self._put(batches, together)
        for each in submits:
            each.state = SubmitState.STORED
        return known

    def _put(self, batches: Sequence[TaskBatch], together: bool = False) -> int | None:
        """Stores tasks. Returns how many of them had been submitted before; None if the log cannot tell."""
        if self._log is None or self._committer is None or not self._log.may_open:
            return self._post(batches, _ids_of(batches), together)
        if together and not self.with_log(lambda log: isinstance(log, KeyedLog)):
            raise InvalidTask("together", NOT_TOGETHER)
        return _known(self._committer.store(batches), batches)

    def _single(
        self, handler: str, queue: str, body: bytes, options: Options, per: str = "", is_traced: bool = True
    ) -> TaskBatch | None:
        """The fast path of ``Task.submit``: returns the task for ``_put``, or None if it must go through ``store``.

        ``Task`` has checked the body and the options. Most of a submit's time would go into doing that again, and
        into the rules for handlers and blocks."""
        fork_safety.check()
        is_plain = running_task() is None and inherited.open_block.get() is inherited.pool_call.get() is None
        is_replaced = getattr(self.store, "__func__", None) is not _STORE  # by a subclass or the test kit
        if not is_plain or is_replaced or len(body) > SMALL_BODY_BYTES:
            return None
        traceparent, tracestate = trace_context() if is_traced else ("", "")
        if tracestate:
            check_tracestate(tracestate)
        key, now_ms = options.key, self.wall_ms()
        return TaskBatch(
            queue=queue,
            handler=handler,
            ids=self._ids.take(1) if key is None else Ids((), (keyed_id(queue, key),)),
            bodies=(body,),
            ttr_ms=options.ttr_ms,
            due_ms=options.when(now_ms),
            then=options.then,
            keys=() if key is None else (key,),
            traceparent=traceparent,
            tracestate=tracestate,
            submitted_ms=now_ms,
            submitted_by=self._by,
            after=options.after,
            if_fails=options.if_fails,
            priority=options.priority,
            per=per,
        )

    def _never_waits(self, options: Options) -> bool:
        """Whether ``_single`` would return at once, and ``_put_async`` can store its task."""
        fork_safety.check()
        return self._log is not None and self._log.may_open and (options.key is not None or self._ids.has_one)

    async def _put_async(self, batches: Sequence[TaskBatch]) -> int | None:
        assert self._committer is not None
        return _known(await self._committer.store_async(batches), batches)

    def together(self, once: bool = False, submit_now: bool = False) -> Together:
        """Returns a context manager. The tasks that its block submits are stored at the block's end, all or none.
        See ``App.together``."""
        return Together(self, once, submit_now)

    # --- the log and the nodes --------------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        return self.cluster.cluster_id

    @property
    def has_marks(self) -> bool:
        """Whether the log can store tasks together with a mark, which prevents storing them twice. Opens the
        log."""
        return self._log is not None and self._log.may_open and self.with_log(_takes_marks)

    def with_log(self, act: Callable[[TaskLog], T]) -> T:
        """Calls ``act`` with the task log. Only for a client that knows the cluster's directory, or in a remote
        worker."""
        fork_safety.check()
        assert self._log is not None
        return self._log.use(act)

    def wake(self, partitions: Collection[int] = ()) -> None:
        """Tells the nodes of this machine that there are new tasks in these partitions (in any, if none are named).

        If the datagram is lost, the nodes find the tasks a little later by themselves.
        """
        if self._log is not None:
            self._log.wake(partitions)

    def _grown(self, partitions: Collection[int]) -> None:
        if self._log is not None and self._log.is_file:
            self._log.wake(partitions)

    def _post(self, batches: Sequence[TaskBatch], ids: Ids, together: bool = False) -> int | None:
        """Sends the tasks to a node. Returns how many of them had been submitted before."""
        return post_tasks(self.request, batches, ids, together)

    def _allocate(self, count: int) -> tuple[int, int]:
        answer = self.request("POST", "/v1/ids", json={"count": count}, timeout_s=IDS_TIMEOUT_S)
        return int(answer["start"]), int(answer["count"])

    # --- requests ---------------------------------------------------------------------------------------------

    def request(
        self,
        method: str,
        path: str,
        *,
        json: object = None,
        content: bytes | None = None,
        content_type: str = "application/json",
        params: Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
    ) -> dict[str, Any]:
        """Sends a request to one node after the other until one answers, and returns its JSON answer."""
        fork_safety.check()
        return self._connection().ask(
            method,
            f"{path}?{urlencode(params)}" if params else path,
            _encode(json) if json is not None else content,
            kind=content_type,
            timeout_s=timeout_s or self._timeout_s,
            connect_s=CONNECT_TIMEOUT_S,
        )

    def _connection(self) -> ApiClient:
        if self.cluster.directory is None and (http := self._http) is not None:
            return http  # its addresses never change
        with fork_safety.none_meanwhile():
            # Not at the top: it takes 0.03 s to import, and a program that only submits may not need it.
            import oncekeeper.connection.api_client  # noqa: F401

        return self._nodes()

    def _nodes(self) -> ApiClient:
        """Does ``_connection`` once its module is imported. A caller that holds ``_lock`` must use this, because a
        fork takes ``none_meanwhile`` first, and then waits for ``_lock``."""
        from oncekeeper.connection.api_client import ApiClient

        with self._lock:
            self._present_cluster()
            if self._http is None:
                secure = any(url.startswith("https") for url in self.cluster.urls)
                tls = tls_context(self.cluster.ca) if secure else None
                self._http = ApiClient(self.cluster.addresses, self.cluster.token, tls, str(self.cluster))
                # A failed submit would cost a handler of a remote worker a retry.
                self._http.is_balanced = self.cluster.own is not None and len(self.cluster.urls) == 1
            return self._http


_STORE = Client.store


def _ids_of(batches: Sequence[TaskBatch]) -> Ids:
    runs = tuple(run for batch in batches for run in batch.ids.runs)
    return Ids(runs, tuple(key for batch in batches for key in batch.ids.keys))


def _takes_marks(log: TaskLog) -> bool:
    return hasattr(log, "append_once")  # as OnceLog; isinstance would take 10 microseconds for each submit


def _known(outcome: Outcome, batches: Sequence[TaskBatch]) -> int | None:
    """Returns the outcome of a submit that was stored. If the submit failed, raises the matching public error."""
    if not isinstance(outcome, Exception):
        return outcome
    if isinstance(outcome, Unsent | KeyMissing):
        raise SubmitFailed(f"nothing was stored: {outcome}") from outcome
    if isinstance(outcome, UnknownAppend):
        text = f"the tasks may or may not have been stored: {outcome}"
        raise UnknownSubmit(text, _ids_of(batches)) from outcome
    raise outcome
