"""The client, which submits tasks and asks nodes about them.

A client that knows the cluster's data directory writes to the task log itself, also when all nodes are down. If the
log is a file on this machine, it then wakes the nodes. A client that has only addresses sends its tasks to a node.

The ids of the tasks are chosen before the first attempt to store them. So the client can store them again when it
does not know whether an attempt succeeded: the cluster runs each id once.
"""

from __future__ import annotations

import logging
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, Unpack, cast
from urllib.parse import urlencode

import msgspec

from oncekeeper.connection.discovery import Cluster, find_cluster, tls_context
from oncekeeper.connection.queries import TaskQueries
from oncekeeper.context import CurrentTask
from oncekeeper.dedup.ids import NO_IDS, Ids, keyed_id
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import (
    ClusterUnreachable,
    InvalidTask,
    KeyConflict,
    LogUnusable,
    NoCluster,
    Refused,
    SubmitFailed,
    UnknownSubmit,
)
from oncekeeper.handle import Handle, Handles, program
from oncekeeper.host import fork_safety
from oncekeeper.log.plugins import LogPlugin, plugin_of
from oncekeeper.log.port import (
    Appended,
    KeyedLog,
    NarrowLog,
    OnceLog,
    ReturnMark,
    TaskLog,
    TooLarge,
    UnknownAppend,
    Unsent,
)
from oncekeeper.message.envelope import (
    AFTER_MAX,
    SUBMITTED_BY_CHARS_MAX,
    TaskBatch,
    check_after,
    check_bodies,
    check_key,
    check_options,
    check_tracestate,
    encode_task,
)
from oncekeeper.submits.id_source import IdSource
from oncekeeper.submits.options import ONE_KEY, Options, SubmitOptions, checked
from oncekeeper.submits.owned import Numbers, Submit, SubmitRoute, SubmitState, batches_of, drop_late
from oncekeeper.submits.owned_records import submitted_at
from oncekeeper.submits.together import NOT_TOGETHER, Together, block_of, route_outside
from oncekeeper.text.cutting import cut, listed

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor

    from oncekeeper.connection.api_client import ApiClient

T = TypeVar("T")

TIMEOUT_S = 10.0
NODES_LOOK_S = 1.0
CONNECT_TIMEOUT_S = 1.0
# Short, because a submit waits for it. A suspended node accepts connections but never answers; the client then uses
# random ids instead.
IDS_TIMEOUT_S = 1.0
WAKE_PARTITIONS_MAX = 512  # the most that one datagram names
_POST_TASKS = 2000
_POST_BYTES = 2 * 1024 * 1024
_TOGETHER_BYTES = 60 << 20  # they must go in one request
_QUEUES_S = 60.0  # the handlers' queues are asked for again after so long, because applications change

_AGAIN_S = 0.2  # between two tries to store what a handler has submitted
OUTAGE_S = 600.0
"""How much more time to run a task gets if its handler has returned, and the log cannot store what it submitted.
Otherwise a short outage of the log would put the task in doubt."""

_log = logging.getLogger("oncekeeper.client")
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


class Client(TaskQueries):
    """Safe for threads, and in a forked child. Opens the log and connections only when it needs them.

    ``cluster``: see find_cluster.
    """

    def __init__(
        self,
        cluster: str | os.PathLike[str] | Cluster | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self.cluster = cluster if isinstance(cluster, Cluster) else find_cluster(cluster)
        self._plugin: LogPlugin | None = None
        if self.cluster.log is not None:
            try:
                with fork_safety.none_meanwhile():
                    self._plugin = plugin_of(self.cluster.log.url)
            except LogUnusable as error:
                raise NoCluster(f"{self.cluster}: {error}") from error
        self._timeout_s = timeout_s
        self._nodes_at_ns = self._file_time_ns()
        self._nodes_until = 0.0
        self._start()
        fork_safety.watch(self)

    def _start(self) -> None:
        # Guards the log, and the making of connections. Reentrant, because a signal handler may fork while its
        # thread holds the lock.
        self._lock = threading.RLock()
        self._appending = False
        self._log: TaskLog | None = None
        self._log_place = self.cluster.log
        self._http: ApiClient | None = None
        self._asking: ThreadPoolExecutor | None = None
        self._socket: socket.socket | None = None
        self._ids = IdSource(self._allocate)
        self._queues: dict[str, str] = {}
        self._queues_until = 0.0
        self._by = cut(f"{socket.gethostname()}:{os.getpid()} {program()}", SUBMITTED_BY_CHARS_MAX)

    def _file_time_ns(self) -> int:
        """Returns when ``cluster.json`` was written, or 0 if there is none."""
        directory = self.cluster.directory
        try:
            return 0 if directory is None else (directory / "cluster.json").stat().st_mtime_ns
        except OSError:
            return 0

    def _follow_nodes(self) -> None:
        """Takes on the nodes in ``cluster.json``, if some were added or removed. It looks once a second at most."""
        if time.monotonic() < self._nodes_until:
            return
        self._nodes_until = time.monotonic() + NODES_LOOK_S
        if (written_ns := self._file_time_ns()) not in (0, self._nodes_at_ns):
            with suppress(NoCluster):
                found = find_cluster(self.cluster.directory)
                self._nodes_at_ns = written_ns
                if found.cluster_id != self.cluster.cluster_id:
                    return  # a new cluster in the same directory; our ids are those of the old one
                self.cluster = found
                if self._http is not None:
                    self._http.addresses = self.cluster.addresses

    def before_fork(self) -> None:
        """See oncekeeper/host/fork_safety.py."""
        self._lock.acquire()
        if self._log is not None and self._has_file and not self._appending:
            self._log.close()
            self._log = None

    def after_fork_in_parent(self) -> None:
        self._lock.release()

    def begin_in_child(self) -> bool:
        has_open_file = self._has_file and self._log is not None
        # Keep references to them. Otherwise Python would close them, and so disturb the parent, which still uses
        # them.
        _abandoned.extend((self._log, self._http, self._socket))
        self._start()
        return has_open_file

    @property
    def _has_file(self) -> bool:
        """Whether the log is a file of this machine."""
        return self._plugin is not None and self._plugin.is_of_one_machine

    def close(self) -> None:
        """Closes files and connections. The client can still be used; it then opens them again."""
        fork_safety.check()
        with self._lock:
            for part in (self._log, self._http, self._socket):
                if part is not None:
                    part.close()
            self._log = self._http = self._socket = None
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
        **options: Unpack[SubmitOptions],
    ) -> Handle[Any]:
        """Submits a task for the handler of this name. Only the worker checks the body against the handler's types.
        ``options`` mean the same as in ``Task.options``.

        Raises the same errors as ``store``.
        """
        chosen = checked(lambda: self, **options)
        keys = () if chosen.key is None else (chosen.key,)
        stored = self._submit(handler, [body], keys, chosen, traceparent, tracestate)
        return Handle(self, next(iter(stored.ids)), was_new=stored.was_new)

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
        return Handles(self, [self._submit(handler, bodies, keys, chosen).ids])

    def _submit(
        self,
        handler: str,
        bodies: Iterable[Mapping[str, Any] | bytes],
        keys: Sequence[str],
        chosen: Options,
        traceparent: str = "",
        tracestate: str = "",
    ) -> Stored:
        return self.store(
            handler,
            [body if isinstance(body, bytes) else _encode(body) for body in bodies],
            queue=self.queue_of(handler) if chosen.queue is None else chosen.queue,
            ttr_ms=chosen.ttr_ms,
            keys=keys,
            traceparent=traceparent,
            tracestate=tracestate,
            due_ms=chosen.when(self.wall_ms()),
            then=chosen.then,
            after=chosen.after,
            if_fails=chosen.if_fails,
            submit_now=chosen.submit_now,
        )

    def queue_of(self, handler: str) -> str:
        """Returns the queue that the application declares for a handler.

        The client must not guess it: the same key in another queue is another task.

        Raises InvalidTask for a handler that the application does not have, and ClusterUnreachable.
        """
        fork_safety.check()
        check_options(handler, "default", 0, None)
        if handler not in self._queues or time.monotonic() > self._queues_until:
            answer = self.request("GET", "/v1/handlers")
            self._queues = {str(each["name"]): str(each["queue"]) for each in answer["handlers"]}
            self._queues_until = time.monotonic() + _QUEUES_S
            if not answer["app"]:
                return "default"  # that node runs no application, so it does not know the handlers
            if not self._queues:
                raise ClusterUnreachable("the workers have not told yet which handlers the application has")
        if handler not in self._queues:
            names = listed(sorted(self._queues), 50)
            raise InvalidTask("handler", f"{handler!r} is not registered; the application has: {names}")
        return self._queues[handler]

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
    ) -> Stored:
        """Stores tasks durably, all or none. ``bodies`` are JSON texts; the returned ids have the same order.

        In a handler, they are stored when it has returned (oncekeeper/submits/owned.py), unless ``submit_now`` is
        True.

        ``due_ms``: when the tasks are due, in milliseconds of the epoch; 0: at once. ``keys``: an idempotency key
        for each task. ``ids``: given after UnknownSubmit, to store the same tasks again. ``after``: the tasks
        before these. ``submitted_ms``: when they were submitted, if they have waited elsewhere since.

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
        if not bodies:
            return Stored(Ids(), 0)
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
                    bodies=tuple(bodies[at : at + len(part)]),
                    ttr_ms=ttr_ms,
                    due_ms=due_ms,
                    then=then,
                    keys=tuple(keys),
                    traceparent=traceparent,
                    tracestate=tracestate,
                    submitted_ms=submitted_ms or self.wall_ms(),
                    submitted_by=self._by,
                    after=after,
                    if_fails=if_fails,
                )
            )
            at += len(part)
        submit = Submit(self, batches, numbers)
        try:
            if has_large:
                self._check_large(batches)
            if block is not None and block.add([submit]):
                known = None
            else:
                if block is not None:  # it has ended meanwhile
                    route = route_outside(self, submit_now)
                known = self.put_submits([submit], route, has_keys=has_keys)
        except BaseException:
            if owned is not None:
                owned.give_back([submit])
            raise
        if owned is not None:
            owned.join_transactions(submit)
        return Stored(ids, known)

    def _check_large(self, batches: Sequence[TaskBatch]) -> None:
        """Asks the log now whether it takes such tasks. Those of a handler are stored when it has returned, and
        then nobody could be told."""
        if self._plugin is None or self._has_file:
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
        known = self._put(batches, _ids_of(batches), together)
        for each in submits:
            each.state = SubmitState.STORED
        return known

    def _put(self, batches: Sequence[TaskBatch], ids: Ids, together: bool = False) -> int | None:
        """Stores tasks. Returns how many of them had been submitted before; None if the log cannot tell."""
        if self._plugin is None or (self._has_file and not fork_safety.may_open_log()):
            return self._post(batches, ids, together)
        grown, known = self._append(batches, ids, together)
        if self._has_file:
            self.wake(grown)
        return known

    def together(self, once: bool = False, submit_now: bool = False) -> Together:
        """Returns a context manager. All tasks that its block submits exist at its end, or none. See
        ``App.together``."""
        return Together(self, once, submit_now)

    # --- what belongs to the running task (oncekeeper/submits/owned.py) -------------------------------------

    @property
    def cluster_id(self) -> str:
        return self.cluster.cluster_id

    @property
    def has_marks(self) -> bool:
        """Whether the log can store tasks together with a mark. Opens the log."""
        if self._plugin is None or (self._has_file and not fork_safety.may_open_log()):
            return False
        return self.with_log(lambda log: isinstance(log, OnceLog))

    def put_owned(
        self, batches: Sequence[TaskBatch], mark: ReturnMark | None, waiting: CurrentTask | None = None
    ) -> bool:
        """Does what ``OwnedStore`` says. Without ``waiting``, the worker is ended at the task's time to run."""
        is_told = False
        batches = submitted_at(batches, self.wall_ms())
        while True:
            try:
                if mark is not None and self.has_marks:
                    if any(batch.keys for batch in batches):
                        batches = self._without_conflicts(batches)
                    return not batches or self._append_once(batches, mark)
                self._put_each(batches)
                return True
            except (
                Unsent,
                UnknownAppend,
                SubmitFailed,
                UnknownSubmit,
                LogUnusable,
                ClusterUnreachable,
            ) as error:
                if not is_told:
                    _log.warning("what a handler has submitted cannot be stored yet: %s", error)
                    if waiting is not None:
                        waiting.extend(OUTAGE_S)
                is_told = True
            time.sleep(_AGAIN_S)

    def _append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> bool:
        appended = self.with_log(lambda log: cast(OnceLog, log).append_once(batches, mark))
        if appended and self._has_file:
            self.wake({each.partition for each in appended})
        return appended is not None

    def _without_conflicts(self, batches: Sequence[TaskBatch]) -> Sequence[TaskBatch]:
        """Leaves out tasks whose key another task got while the handler ran."""
        try:
            self.with_log(lambda log: cast(KeyedLog, log).known(batches))
        except KeyConflict as error:
            if len(batches) > 1:
                return [each for batch in batches for each in self._without_conflicts([batch])]
            if half := len(batches[0]) // 2:
                halves = batches[0].part(0, half), batches[0].part(half, len(batches[0]) - half)
                return [each for part in halves for each in self._without_conflicts([part])]
            _log.warning("a task was not submitted: %s", error)
            return []
        return batches

    def _put_each(self, batches: Sequence[TaskBatch]) -> None:
        """Stores tasks, but for those whose key another task got in the meantime."""
        try:
            self._put(batches, _ids_of(batches))
        except KeyConflict as error:
            if len(batches) == len(batches[0]) == 1:
                _log.warning("a task was not submitted: %s", error)
                return
            for batch in batches:
                for at in range(len(batch)):
                    self._put_each([batch.part(at, 1)])

    def _append(
        self, batches: Sequence[TaskBatch], ids: Ids, together: bool = False
    ) -> tuple[set[int], int | None]:
        """Appends to the log. Returns which partitions grew, and how many tasks had been submitted before."""

        def append(log: TaskLog) -> tuple[list[Appended], int | None]:
            if together and not isinstance(log, KeyedLog):
                raise InvalidTask("together", NOT_TOGETHER)
            if not isinstance(log, KeyedLog):
                return log.append(batches), None if any(batch.keys for batch in batches) else 0
            appended, stood = log.append_new(batches)
            return appended, len(stood)

        try:
            appended, known = self.with_log(append)
        except (Unsent, KeyMissing) as error:
            raise SubmitFailed(f"nothing was stored: {error}") from error
        except UnknownAppend as error:
            raise UnknownSubmit(f"the tasks may or may not have been stored: {error}", ids) from error
        return {each.partition for each in appended}, known

    def with_log(self, act: Callable[[TaskLog], T]) -> T:
        """Calls ``act`` with the task log. Only for a client that knows the cluster's directory."""
        fork_safety.check()
        if self._has_file and not fork_safety.may_open_log():
            raise LogUnusable("this process cannot read the log, because its parent had it open at the fork")
        with self._lock:
            self._follow_nodes()
            if self.cluster.log is not self._log_place:
                if self._log is not None and self.cluster.log != self._log_place:
                    self._log.close()  # its settings have changed: the cluster has begun to encrypt tasks
                    self._log = None
                self._log_place = self.cluster.log
            if self._log is None:
                self._log = self._open_log()
            self._appending = True
            try:
                return act(self._log)
            finally:
                self._appending = False

    def _open_log(self) -> TaskLog:
        assert self._plugin is not None
        assert self.cluster.log is not None
        try:
            return self._plugin.open(self.cluster.log, create=False)
        except LogUnusable as error:
            if self._plugin.is_of_one_machine:
                raise  # the file is missing or damaged, so trying again will not help
            raise SubmitFailed(f"nothing was stored: {error}") from error

    def wake(self, partitions: Collection[int] = ()) -> None:
        """Tells the nodes of this machine that there are new tasks in these partitions (in any, if none are named).

        If the datagram is lost, the nodes find the tasks a little later by themselves.
        """
        # Nodes then read only the named partitions (node/effects/wake.py). An empty datagram means all partitions.
        named = sorted(partitions)[:WAKE_PARTITIONS_MAX]
        data = struct.pack(f"<{len(named)}H", *named) if len(named) == len(partitions) else b""
        if self._socket is None:
            self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            self._socket.setblocking(False)
        self._follow_nodes()
        for port in self.cluster.wake_ports:
            try:
                self._socket.sendto(data, ("127.0.0.1", port))
            except OSError:
                continue  # the node is down, or so busy that it will read the log soon anyway

    def _post(self, batches: Sequence[TaskBatch], ids: Ids, together: bool = False) -> int | None:
        """Sends the tasks to a node. Returns how many of them had been submitted before."""
        sent = known = 0
        requests: Iterable[list[bytes]] = _requests(batches, _TOGETHER_BYTES if together else _POST_BYTES)
        if together and len(requests := list(requests)) > 1:
            rule = f"takes at most {_POST_TASKS} tasks and {_TOGETHER_BYTES} bytes if a node stores them"
            raise InvalidTask("together", rule)
        for lines in requests:
            try:
                answer = self.request(
                    "POST",
                    "/v1/tasks",
                    params={"together": 1} if together else None,
                    content=b"\n".join(lines) + b"\n",
                    content_type="application/x-ndjson",
                )
                known += int(answer.get("duplicates", 0))
            except (ClusterUnreachable, Refused) as error:
                if isinstance(error, Refused) and error.status == 409 and error.field == "key":
                    before = f"{sent} of {len(ids)} tasks were stored, and then: " if sent else ""
                    raise KeyConflict(f"{before}{error}") from error
                if sent or getattr(error, "maybe", False):
                    raise UnknownSubmit(
                        f"{sent} of {len(ids)} tasks were stored, of the rest it is not known: {error}; "
                        "sending the same ids again is safe",
                        ids,
                    ) from error
                if isinstance(error, Refused) and error.status in (400, 413):
                    field = error.field or "task"
                    raise InvalidTask(field, str(error).removeprefix(f"{field}: ")) from error
                raise
            sent += len(lines)
        return known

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
        """Sends a request to one node after the other until one answers. See ``ApiClient.ask``."""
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
        with fork_safety.none_meanwhile():
            # Not at the top: it takes 0.03 s to import, and a program that only submits may not need it.
            from oncekeeper.connection.api_client import ApiClient

        with self._lock:
            self._follow_nodes()
            if self._http is None:
                secure = any(url.startswith("https") for url in self.cluster.urls)
                tls = tls_context(self.cluster.ca) if secure else None
                self._http = ApiClient(self.cluster.addresses, self.cluster.token, tls, str(self.cluster))
            return self._http


def _ids_of(batches: Sequence[TaskBatch]) -> Ids:
    runs = tuple(run for batch in batches for run in batch.ids.runs)
    return Ids(runs, tuple(key for batch in batches for key in batch.ids.keys))


def _requests(batches: Sequence[TaskBatch], bytes_max: int) -> Iterator[list[bytes]]:
    """Yields the task messages in groups, each small enough for one request. A node stores a group all or none."""
    lines: list[bytes] = []
    size = 0
    for batch in batches:
        for at in range(len(batch)):
            line = encode_task(batch.part(at, 1))
            if lines and (len(lines) >= _POST_TASKS or size + len(line) > bytes_max):
                yield lines
                lines, size = [], 0
            lines.append(line)
            size += len(line)
    if lines:
        yield lines
