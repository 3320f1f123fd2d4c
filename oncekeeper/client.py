# A private module that defines public names. Programs import those from `oncekeeper`.
"""The client, which submits tasks and asks nodes about them.

The ids of the tasks are chosen before the first attempt to store them. So the client can store them again when it
does not know whether an attempt succeeded: the cluster runs each id once.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Unpack, cast
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from oncekeeper.connection.cluster_watch import ClusterWatch
from oncekeeper.connection.dev_follower import DevFollower
from oncekeeper.connection.discovery import Cluster, find_cluster
from oncekeeper.connection.known_handlers import KnownHandlers
from oncekeeper.connection.queries import TaskQueries
from oncekeeper.context import CurrentTask, running_task
from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import (
    ClusterUnreachable,
    InvalidTask,
    LogUnusable,
    NoCluster,
    Refused,
    SubmitFailed,
    UnknownSubmit,
    UnknownTask,
)
from oncekeeper.handle import Handle, Handles, program
from oncekeeper.host import fork_safety
from oncekeeper.log.finding import handlers_of
from oncekeeper.log.plugins import LogPlugin, plugin_of
from oncekeeper.log.port import (
    ReturnMark,
    TaskLog,
)
from oncekeeper.log.run_port import PageWrite, runs_of
from oncekeeper.message.envelope import (
    AFTER_MAX,
    SMALL_BODY_BYTES,
    SUBMITTED_BY_CHARS_MAX,
    Header,
    TaskBatch,
    ids_in,
)
from oncekeeper.message.validation import (
    check_after,
    check_bodies,
    check_key,
    check_options,
    check_priority,
    check_tracestate,
)
from oncekeeper.storing.posting import post_tasks
from oncekeeper.storing.routes import ClientRoutes, known_or_raise
from oncekeeper.submits import inherited
from oncekeeper.submits.held import Numbers, Submit, SubmitState, batches_of, drop_late
from oncekeeper.submits.id_source import IdSource
from oncekeeper.submits.options import ONE_KEY, Options, SubmitOptions, check_queue, checked, store_arguments
from oncekeeper.submits.owned_records import mark_of
from oncekeeper.submits.owned_writes import OwnedWrites
from oncekeeper.submits.parent import as_child, submitter
from oncekeeper.submits.route import SubmitRoute
from oncekeeper.submits.together import Together, block_of, route_outside
from oncekeeper.submits.unique import FirstIds, takes_first_id
from oncekeeper.submits.value_order import ValueOrder
from oncekeeper.text.cutting import cut

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor
    from datetime import datetime

    from oncekeeper.conversion.signature import Signature


TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 1.0
# Short, because a submit waits for it. A suspended node accepts connections but never answers; the client then uses
# random ids instead.
IDS_TIMEOUT_S = 1.0
_IN_LOG_MS = 3_600_000  # the log keeps a task for at least so long, unless log_keep_ms was set lower

_encode = msgspec.json.Encoder().encode


class Stored(NamedTuple):
    """What a submit stored."""

    ids: Ids
    known: int | None
    """How many of the tasks had been submitted before with the same keys; None if the log cannot tell (Kafka)."""

    @property
    def was_new(self) -> bool | None:
        return None if self.known is None else self.known == 0


class Client(TaskQueries):
    """Submits tasks by the names of their handlers, and asks about tasks. It is safe for threads and in a forked
    child, and opens the log and connections only when it needs them.

    ``cluster`` is a data directory, the addresses of nodes with commas between them, or the ``postgres://`` URL of
    a cluster without disks. Without it, the client uses the variable ONCEKEEPER_CLUSTER, or else ./oncekeeper-data.
    ``timeout_s`` limits each request to a node.
    """

    guards: ClassVar[list[Callable[[], None]]] = []
    """Called before a client without ``cluster`` looks for one. Each may raise NoCluster: so a framework can keep
    its tests away from the real cluster."""

    _dev: DevFollower[Client] | None = None
    _told_cluster_id: str | None = None
    """The cluster's id as a node has told it, for a client that has only addresses. None: not asked yet."""
    _runs_while_asked = False
    """Whether the cluster is in memory, where tasks run only while a request waits for them."""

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
        if log := self.cluster.database if self.cluster.log is None else self.cluster.log.url:
            try:
                with fork_safety.none_meanwhile():
                    self._plugin = plugin_of(log)
            except LogUnusable as error:
                raise NoCluster(f"{self.cluster}: {error}") from error
        self._timeout_s = timeout_s
        self._outwaits_nodes = bool(self.cluster.database)
        """Whether a wait for a result goes on while no node answers. Containers come and go."""
        self._watch = ClusterWatch(self.cluster)
        self._start()
        fork_safety.watch(self)
        if self.cluster.is_of_dev and not isinstance(cluster, Cluster) and type(self) is Client:
            self._dev = DevFollower(self, partial(Client, timeout_s=timeout_s))

    def _start(self) -> None:
        self._routes = ClientRoutes(self._plugin, self._watch)
        self._owned_writes = OwnedWrites(self)
        self._asking: ThreadPoolExecutor | None = None
        self._ids = IdSource(self._allocate, waits_again=not self.cluster.database)
        self._known = KnownHandlers(is_diskless=bool(self.cluster.database))
        self._firsts = FirstIds(self.request)
        self._by = cut(f"{socket.gethostname()}:{os.getpid()} {program()}", SUBMITTED_BY_CHARS_MAX)

    def before_fork(self) -> None:
        """Takes the client's lock, and closes the log's file. Oncekeeper calls this by itself before each fork."""
        self._routes.before_fork()

    def after_fork_in_parent(self) -> None:
        self._routes.after_fork_in_parent()

    def begin_in_child(self) -> bool:
        has_open_file = self._routes.abandon_in_child()
        self._start()
        return has_open_file

    def close(self) -> None:
        """Closes files and connections. The client can still be used; it then opens them again."""
        fork_safety.check()
        if self._dev is not None:
            self._dev.current.close()
        self._routes.close()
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
        The options mean the same as in ``Task.options``. Without ``per`` (see ``store``), a node is asked for it.

        Raises the same errors as ``Task.submit``.
        """
        chosen = checked(lambda: self, **options)
        text = body if isinstance(body, bytes) else _encode(body)
        check_options(handler, "default" if chosen.queue is None else chosen.queue, chosen.ttr_ms, chosen.key)
        check_bodies([text])
        queue, per = (chosen.queue, per) if chosen.queue and per else self._queue_and_rule(handler, chosen)

        def store() -> Handle[Any]:
            header = chosen.header(handler, queue, per, self.wall_ms, (traceparent, tracestate))
            handle = self._store_one(header, text, chosen)
            if chosen.key is not None and not per and not self._declared_queue(handler):
                # The handler may be ordered, though no node has told us. Keyed ids do not show which submit came
                # first, so the next submit needs a later time.
                time.sleep(0.001)
            return handle

        return self._submit_unique(handler, text, store) if takes_first_id(per, chosen) else store()

    def _submit_unique[T](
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
        texts = [body if isinstance(body, bytes) else _encode(body) for body in bodies]
        header = chosen.header(handler, queue, per, self.wall_ms)
        return Handles(self, [self._store_many(header, texts, keys, chosen.submit_now).ids])

    def has_key(self, key: str, *, queue: str = "default", since: datetime | None = None) -> bool:
        """Returns whether a task with this idempotency key was submitted to the queue. It may have ended.

        ``since``: the caller cares only about submits after this time. If that is less than an hour ago, a client
        that can look up keys in the log needs no node. Otherwise it asks one, which knows keys for `keys_keep_ms`;
        on Kafka only from the task's start on. Raises SubmitFailed or ClusterUnreachable.
        """
        return self._has_any_key([key], queue, since)

    def _has_any_key(self, keys: Sequence[str], queue: str, since: datetime | None) -> bool:
        task_ids: list[TaskId] = [keyed_id(queue, key) for key in keys]
        if self._has_index:
            try:
                if self.with_log(partial(handlers_of, task_ids)):
                    return True
            except LogUnusable as error:
                raise SubmitFailed(f"the log cannot be read: {error}") from error
            if since is not None and self.wall_ms() - since.timestamp() * 1000 < _IN_LOG_MS:
                return False
        if self._routes.log is not None:
            # The ledger alone answers, and calls every id that it does not know "waiting".
            answer = self.request("POST", "/v1/tasks/states", json={"ids": [*map(id_text, task_ids)]})
            return any(state != "waiting" for state in answer["states"])
        for task_id in task_ids:
            with suppress(UnknownTask):
                self.task(task_id)
                return True
        return False

    def has_returned(self, task_id: TaskId | str) -> bool:
        """Returns whether the log has stored what the handler of this task submitted. A person may have resolved
        the task as executed, and then its handler may or may not have got that far. Always False for a client that
        has only addresses, except in a remote worker."""
        marks = ids_of([mark_of(self.handle(task_id).task_id, "").id])
        return self.has_marks and bool(self.with_log(lambda log: log.kept_results(marks)))

    def queue_of(self, handler: str) -> str:
        """Returns the queue that the application declares for a handler.

        The client must not guess it: the same key in another queue is another task.

        Raises InvalidTask for a handler that the application does not have, and ClusterUnreachable.
        """
        fork_safety.check()
        check_options(handler, "default", 0, None)
        return self._known.queue_of(handler, partial(self._ask_for_queue, handler), self._timeout_s)

    def _ask_for_queue(self, handler: str) -> Any:
        try:
            return self.request("GET", "/v1/handlers")
        except ClusterUnreachable as error:
            if self._plugin is None:  # this client submits through a node, so naming the queue would not help
                raise
            advised = copy(error)  # keeps its class and fields
            advised.args = (
                f"{str(error).rstrip('.')}. Only the nodes know the queue of {handler}: to submit while they "
                "are down, name it with queue=",
            )
            raise advised from error.__cause__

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

        In a handler, the tasks are stored when the handler has returned, unless
        ``submit_now`` is True.

        ``due_ms``: when the tasks are due, in milliseconds of the epoch; 0: at once. ``keys``: an idempotency key
        for each task. ``ids``: given after UnknownSubmit, to store the same tasks again. ``after``: the tasks that
        these wait for. ``submitted_ms``: when the tasks were submitted, if they have waited elsewhere since.
        ``per``: the handler's rule (``Handler.per``), by which the log keeps the tasks of one value in order.

        Raises InvalidTask, KeyConflict, SubmitFailed or ClusterUnreachable if nothing was stored. Raises
        UnknownSubmit if the tasks may have been stored: store them again with the error's ``ids``.
        """
        header = Header(
            handler,
            queue,
            ttr_ms,
            due_ms,
            then,
            traceparent=traceparent,
            submitted_ms=submitted_ms,
            after=after,
            if_fails=if_fails,
            tracestate=tracestate,
            priority=check_priority(priority),
            per=per,
        )
        return self._store(header, bodies, keys, submit_now, ids)

    def _store_many(
        self, header: Header, bodies: Sequence[bytes], keys: Sequence[str], submit_now: bool
    ) -> Stored:
        """Does ``store``. A subclass or a test that has replaced that method gets every submit."""
        if self._has_own_store():
            return self._store(header, bodies, keys, submit_now)
        return self.store(header.handler, bodies, keys=keys, submit_now=submit_now, **store_arguments(header))

    def _has_own_store(self) -> bool:
        return getattr(self.store, "__func__", None) is _STORE

    def _store_one(
        self, header: Header, body: bytes, options: Options, signature: Signature | None = None
    ) -> Handle[Any]:
        """Does ``store`` for one task whose body and options were checked."""
        if (task := self._single(header, body, options.key)) is not None:
            return self._handle_of(task.ids, self._put((task,)), signature)
        keys = () if options.key is None else (options.key,)
        stored = self._store_many(header, [body], keys, options.submit_now)
        return self._handle_of(stored.ids, stored.known, signature)

    def _handle_of(self, ids: Ids, known: int | None, signature: Signature | None) -> Handle[Any]:
        task_id = ids.keys[0] if ids.keys else ids.runs[0][0]
        return Handle(self, task_id, signature, None if known is None else not known)

    def _single(self, header: Header, body: bytes, key: str | None) -> TaskBatch | None:
        """The fast path: returns the task for ``_put``, or None if it must go through ``_store``. Most of a
        submit's time would go into checking it again, and into the rules for handlers and blocks."""
        fork_safety.check()
        is_plain = running_task() is None and inherited.open_block.get() is inherited.pool_call.get() is None
        is_plain = is_plain and inherited.workflow.get() is None
        if not (is_plain and self._has_own_store()) or len(body) > SMALL_BODY_BYTES:
            return None
        if header.tracestate != "":
            check_tracestate(header.tracestate)
        ids = self._ids.take(1) if key is None else Ids((), (keyed_id(header.queue, key),))
        header = replace(header, submitted_ms=self.wall_ms(), submitted_by=self._by + header.submitted_by)
        return header.with_tasks(ids, (body,), () if key is None else (key,))

    def _store(
        self,
        header: Header,
        bodies: Sequence[bytes],
        keys: Sequence[str],
        submit_now: bool,
        ids: Ids | None = None,
    ) -> Stored:
        fork_safety.check()
        inherited.refuse_in_workflow("submit by a handler's name")
        handler = header.handler
        queue = header.queue
        per = header.per
        check_options(handler, queue, header.ttr_ms, None)
        has_large = check_bodies(bodies)
        if keys and len(keys) != len(bodies):
            raise InvalidTask("keys", f"must be as many as the tasks: {len(keys)} keys, {len(bodies)} tasks")
        for key in keys:
            check_key(key)
        check_after(header.if_fails, bool(header.after))
        check_tracestate(header.tracestate)
        if not bodies:
            return Stored(Ids(), 0)
        order = None
        gets_numbers = not keys and (ids is None or (not ids.keys and len(ids) == len(bodies)))
        if per and len(bodies) > 1 and gets_numbers:
            order = ValueOrder(per, handler, bodies)
            bodies = order.sorted(bodies)
            ids = None if ids is None else ids_of(order.sorted([*ids]))
        block = block_of(self)
        route = route_outside(self, submit_now) if block is None else block.route
        owned = route.owned
        has_keys = bool(keys)
        keeper = cast(Client, route.keeper or self)  # the client that stores the tasks in the end
        numbers: Numbers = []
        # Larger groups get no keys, because ``after`` could not name so many.
        keys_max = AFTER_MAX if block is None else block.keys_max
        if owned is not None and not keys and len(bodies) <= keys_max:
            if route.needs_keys:
                keys, numbers = owned.keys.make(self, handler, bodies)
            else:
                keys, numbers = owned.keys.former(self, keeper, queue, handler, bodies)
        if ids is None and keys:
            ids = Ids(keys=tuple(keyed_id(queue, key) for key in keys))
        elif ids is None and owned is not None and route.is_held:
            ids = owned.ids_of(keeper, queue, handler, bodies, self._ids.take)
        elif ids is None:
            ids = self._ids.take(len(bodies))
        batches = self._batches(header, ids, tuple(bodies), tuple(keys))
        submit = Submit(keeper, [as_child(batch, keeper.cluster_id) for batch in batches], numbers)
        try:
            if has_large:
                keeper._routes.check_large(batches)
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

    def _batches(
        self, header: Header, ids: Ids, bodies: tuple[bytes, ...], keys: tuple[str, ...]
    ) -> list[TaskBatch]:
        """Returns a batch for each run of ids, and one for all keyed ids."""
        by = submitter(self._by, self.cluster_id) + header.submitted_by
        header = replace(header, submitted_ms=header.submitted_ms or self.wall_ms(), submitted_by=by)
        if len(ids.runs) + bool(ids.keys) == 1:
            return [header.with_tasks(ids, bodies[: len(ids)], keys)]
        parts = [Ids((run,)) for run in ids.runs] + ([Ids(keys=ids.keys)] if ids.keys else [])
        at = 0
        return [header.with_tasks(part, bodies[at : (at := at + len(part))], keys) for part in parts]

    def put_owned(
        self, batches: Sequence[TaskBatch], mark: ReturnMark | None, waiting: CurrentTask | None = None
    ) -> bool:
        """Stores what a handler has submitted, and tries until it succeeds. Workers call this. Returns False if
        another attempt has stored its submits already."""
        return self._owned_writes.put(batches, mark, waiting)

    def put_together(self, batches: Sequence[TaskBatch], submit_now: bool) -> None:
        """Stores tasks of several handlers, all or none. Raises as ``store``."""
        route = route_outside(self, submit_now)
        self.put_submits([Submit(route.keeper or self, batches, [])], route, together=True)

    def put_submits(
        self, submits: Sequence[Submit], route: SubmitRoute, together: bool = False, has_keys: bool = True
    ) -> int | None:
        """Stores submits, or leaves them to the running task, as ``route`` says. Returns ``Stored.known``.

        ``together``: all or none, also if a node stores them. ``has_keys``: whether the program may have given
        keys."""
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
        if (committer := self._routes.direct()) is None:
            return self._post(batches, ids_in(batches), together)
        return known_or_raise(committer.store(batches), batches)

    def _never_waits(self, options: Options) -> bool:
        """Whether ``_single`` would return at once, and ``_put_async`` can store its task."""
        fork_safety.check()
        return self._routes.direct() is not None and (options.key is not None or self._ids.has_one)

    async def _put_async(self, batches: Sequence[TaskBatch]) -> int | None:
        assert self._routes.committer is not None
        return known_or_raise(await self._routes.committer.store_async(batches), batches)

    def together(self, once: bool = False, submit_now: bool = False) -> Together:
        """Returns a context manager. The tasks that its block submits are stored at the block's end, all or none.
        See ``App.together``."""
        if (call := inherited.workflow.get()) is not None:
            return call.steps.together()  # type: ignore[no-any-return]
        return Together(self, once, submit_now)

    # --- the log and the nodes --------------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        if self.cluster.database and not self.cluster.cluster_id:
            fork_safety.check()
            with self._routes.lock:
                cluster = self.cluster = self._watch.present()
                return cluster.cluster_id
        return self.cluster.cluster_id

    @property
    def has_marks(self) -> bool:
        """Whether the log can store tasks together with a record that their parent has returned, which prevents
        storing them twice. Opens the log."""
        return self._routes.direct() is not None and self.with_log(lambda log: log.takes_marks())

    @property
    def _has_index(self) -> bool:
        """Whether this client can look up a task in the log without a search. Opens the log."""
        return self.has_marks and self.with_log(lambda log: log.costs.has_index)

    def _missing_for_marks(self) -> str:
        """Returns what a person must create before ``has_marks`` can be True, such as a topic; "": nothing."""
        return "" if self._routes.direct() is None else self.with_log(lambda log: log.missing_for_marks())

    def _ask_for_cluster_id(self) -> str:
        if self._told_cluster_id is None:
            try:  # every token that may submit may ask for ids
                answer = self.request("POST", "/v1/ids", json={"count": 1})
            except (ClusterUnreachable, Refused) as error:
                if isinstance(error, Refused) and error.status < 500 and error.status != 429:
                    raise
                raise SubmitFailed(f"nothing was stored: {error}") from error
            self._told_cluster_id = str(answer.get("cluster", ""))
        return self._told_cluster_id

    def with_log[T](self, act: Callable[[TaskLog], T]) -> T:
        """Calls ``act`` with the task log. Only for a client that knows the cluster's directory, or in a remote
        worker."""
        fork_safety.check()
        assert self._routes.log is not None
        return self._routes.log.use(act)

    def wake(self, partitions: Collection[int] = ()) -> None:
        """Tells the nodes of this machine that there are new tasks in these partitions (in any, if none are named).

        If the datagram is lost, the nodes find the tasks a little later by themselves.
        """
        if self._routes.log is not None:
            self._routes.log.wake(partitions)

    def _append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> bool:
        appended = self.with_log(lambda log: log.append_once(batches, mark))
        if appended and self._routes.log is not None and self._routes.log.is_file:
            self.wake({each.partition for each in appended})
        return appended is not None

    def _append_pages(self, writes: Sequence[PageWrite]) -> list[bool]:
        are_stored, appended = self.with_log(lambda log: runs_of(log).append_pages(writes))
        if appended and self._routes.log is not None and self._routes.log.is_file:
            self.wake({each.partition for each in appended})
        return are_stored

    def _ask_about_run(self, method: str, run: str, what: str, given: Mapping[str, Any]) -> dict[str, Any]:
        """``what``: the end of the path. ``given``: the query, or the body."""
        path = f"/v1/runs/{run}/{what}".rstrip("/")
        timeout_s = self._timeout_s + given.get("wait_ms", 0) / 1000
        if method == "GET":
            return self.request(method, path, params=given, timeout_s=timeout_s)
        return self.request(method, path, json={"by": self._by, **given})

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
        inherited.refuse_in_workflow("ask the cluster")
        nodes = self._routes.nodes()
        self.cluster = self._watch.cluster  # nodes may have been added or removed
        return nodes.ask(
            method,
            f"{path}?{urlencode(params)}" if params else path,
            _encode(json) if json is not None else content,
            kind=content_type,
            timeout_s=timeout_s or self._timeout_s,
            connect_s=CONNECT_TIMEOUT_S,
        )


_STORE = Client.store
