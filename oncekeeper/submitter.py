# Private: programs import nothing from here.
"""Submits the tasks of one handler: encodes the arguments, and hands them to the client or to the outbox."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

from oncekeeper.client import Client, Stored
from oncekeeper.connection.dev_follower import DevFollower
from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.errors import (
    InvalidHandler,
    InvalidTask,
    KeyConflict,
    SubmitFailed,
    UnknownSubmit,
)
from oncekeeper.handle import Handle, Handles
from oncekeeper.handlers import Handler
from oncekeeper.host.own_threads import in_thread
from oncekeeper.message.envelope import Header
from oncekeeper.message.validation import check_key
from oncekeeper.submits import inherited
from oncekeeper.submits.held import next_order
from oncekeeper.submits.insertions import Inserted
from oncekeeper.submits.options import ONE_KEY, Options
from oncekeeper.submits.owner_here import insertions_here
from oncekeeper.submits.parent import parent_here
from oncekeeper.submits.unique import takes_first_id
from oncekeeper.submits.value_order import ordered_values
from oncekeeper.tracing import trace_context

if TYPE_CHECKING:
    from oncekeeper.sql.outbox import DatabaseOutbox


SUBMIT_TASKS_MAX = 65_536
"""The most tasks that one transaction stores. Nodes write to the same log, and must wait until it has ended."""
_ENCODE_TASKS = 4096


class SubmittingApp(Protocol):
    """What a submitter needs of its ``App`` (oncekeeper/app.py)."""

    name: str
    outbox: DatabaseOutbox | None
    _clients: dict[str, Client]
    _dev: DevFollower[Client] | None
    _may_submit: bool

    @property
    def client(self) -> Client: ...

    def wall_ms(self) -> int: ...

    def _client_for_submits(self) -> Client: ...


class Submitter[**P, R]:
    """Submits tasks of one handler, with the options that it was made with."""

    def __init__(self, app: SubmittingApp, handler: Handler, options: Options) -> None:
        self._app = app
        self._options = options
        self.handler = handler
        self._usual_header: Header | None = None
        """The header of each submit without a trace, if the options name no time."""

    @property
    def app(self) -> Any:
        """The application whose handler this is."""
        # Users may call any method of ``App`` on it. That type cannot be named here, because app.py imports us.
        return self._app

    def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Stores one task durably and returns its handle. The arguments are those of the function.

        In a handler, the new task belongs to the running task: it is stored when the handler has returned, and
        dropped if the attempt fails. See ``options(submit_now=True)``. In a workflow, it starts a step.

        Raises InvalidTask, KeyConflict, SubmitFailed or ClusterUnreachable if nothing was stored, and UnknownSubmit
        if the task may have been stored.
        """
        signature = self.handler.signature
        body = signature.body_of(args, kwargs)
        if (call := inherited.workflow.get()) is not None:
            return call.steps.submit(self.handler, self._options, body)  # type: ignore[no-any-return]
        if self._app.outbox is not None and (transaction := self._transaction_here()) is not None:
            return self._put_one(transaction, body)
        client = self._app._client_for_submits()
        if self.handler.per and takes_first_id(self.handler.per, self._options):
            store = partial(self._store_one, client, body)
            return client._submit_unique(self.handler.name, body, store, signature)
        return self._store_one(client, body)

    def _header(self, clock_ms: Callable[[], int]) -> Header:
        trace = trace_context()
        options = self._options
        if self._usual_header is not None and not trace[0]:
            return self._usual_header
        header = options.header(self.handler.name, self._queue, self.handler.per, clock_ms, trace)
        if not (trace[0] or options.due_ms) and options.delay_ms is None:
            self._usual_header = header
        return header

    def _store_one(self, client: Client, body: bytes) -> Handle[R]:
        header = self._header(client.wall_ms)
        key = self._options.key
        while True:
            try:
                return client._store_one(header, body, self._options, self.handler.signature)
            except KeyConflict as conflict:
                (body,) = self._as_first(conflict, [key] if key else [], [body])

    def submit_in(self, transaction: object, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submits a task that exists if and only if ``transaction`` commits. Needs ``App(..., outbox=engine)``.

        ``transaction``: a Session or Connection of SQLAlchemy, an AsyncSession, ``django.db.connection``, or the
        connection of a database driver. The nodes take the task after the commit; until then the cluster does not
        know it. Raises InvalidTask if an argument is wrong, or if no transaction has begun.
        """
        if self._app.outbox is None:
            raise InvalidHandler(
                f"{self.handler.name}: submit_in needs the database whose transactions submit tasks: "
                f'App("{self._app.name}", outbox=engine)'
            )
        return self._put_one(transaction, self.handler.signature.body_of(args, kwargs))

    def _transaction_here(self) -> object | None:
        outbox = self._app.outbox
        return None if outbox is None else outbox.transaction_here(self._options.submit_now)

    def _put_one(self, transaction: object, body: bytes) -> Handle[R]:
        key = self._options.key or uuid.uuid4().hex
        outbox = self._put(transaction, [body], [key])
        row = self.handler.name, self._queue, key, body.decode()
        # The program may have no access to the cluster, so make the client only when it is needed.
        client = outbox.row_client(lambda: self._app.client, row, has_key=bool(self._options.key))
        return Handle(client, keyed_id(self._queue, key), self.handler.signature)

    def _put_many(self, transaction: object, bodies: list[bytes], keys: Iterable[str] | None) -> Handles[R]:
        chosen = [uuid.uuid4().hex for _ in bodies] if keys is None else list(islice(keys, len(bodies)))
        if len(chosen) < len(bodies):
            raise InvalidTask("keys", "are fewer than the tasks", self.handler.name)
        for key in chosen:
            check_key(key)
        outbox = self._put(transaction, bodies, chosen)
        ids = Ids(keys=tuple(keyed_id(self._queue, key) for key in chosen))
        return Handles(outbox.row_client(lambda: self._app.client), [ids], self.handler.signature)

    def _put(self, transaction: object, bodies: list[bytes], keys: list[str]) -> DatabaseOutbox:
        """Inserts tasks into the outbox, and returns it."""
        inherited.refuse_in_workflow("submit in a transaction")
        outbox = self._app.outbox
        now_ms = self._app.wall_ms()
        assert outbox is not None
        header = self._header(lambda: now_ms)
        insertions = insertions_here(is_ordered=bool(header.per))
        order = next_order()
        call = order if insertions is not None and insertions.may_overtake else 0
        rows = outbox.rows(header, keys, bodies, now_ms, parent_here(), call)
        outbox.put(transaction, rows)
        if insertions is not None:
            insertions.add(outbox, Inserted(order, ordered_values(header.per, header.handler, bodies), rows))
        return outbox

    async def _in_thread[T](self, submit: Callable[[], T]) -> T:
        if inherited.workflow.get() is not None:
            return submit()
        outbox = self._app.outbox
        return await (in_thread(submit) if outbox is None else outbox.call_async(submit))

    async def submit_async(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Like ``submit``, but does not block the event loop while the disk writes."""
        if inherited.workflow.get() is not None:
            return self.submit(*args, **kwargs)
        client = self._app._clients.get("")  # making a client here would read files, and block the loop
        if self._app.outbox is not None and self._app.outbox.takes_submits:
            client = None
        is_mocked = getattr(self.submit, "__func__", None) is not _SUBMIT
        asks_node = self.handler.per and takes_first_id(self.handler.per, self._options)
        is_plain = not (is_mocked or asks_node) and self._app._dev is None and self._app._may_submit
        if client is not None and is_plain and client._never_waits(self._options):
            # Only the storing leaves the event loop. A thread for each call would cost more than the other steps.
            body = self.handler.signature.body_of(args, kwargs)
            task = client._single(self._header(client.wall_ms), body, self._options.key)
            if task is not None:
                try:
                    return client._handle_of(
                        task.ids, await client._put_async((task,)), self.handler.signature
                    )
                except KeyConflict as conflict:
                    self._as_first(conflict, task.keys, task.bodies)  # raises, unless ``submit`` can store it
        return await self._in_thread(lambda: self.submit(*args, **kwargs))

    def submit_many(
        self,
        items: Iterable[Mapping[str, Any] | tuple[Any, ...]],
        *,
        keys: Iterable[str] | None = None,
    ) -> Handles[R]:
        """Stores many tasks durably. Each item is a mapping of arguments, or a tuple of positional ones.

        ``keys`` has the idempotency key of each task. Up to 65,536 tasks are stored in one transaction,
        all or none; more tasks take several transactions. If a later transaction fails, the error's ``submitted``
        has the handles of the tasks that the earlier ones stored. The items of a sequence are all validated before
        the first is stored; an iterator is read and stored piece by piece.
        """
        if self._options.key is not None:
            raise InvalidTask("key", ONE_KEY, self.handler.name)
        parts: list[Ids] = []
        chunks: Iterable[list[bytes]] = self._chunks(items)
        if (call := inherited.workflow.get()) is not None:
            bodies = [body for bodies in chunks for body in bodies]
            given = None if keys is None else [*islice(keys, len(bodies))]
            return call.steps.submit_many(self.handler, self._options, bodies, given)  # type: ignore[no-any-return]
        if (transaction := self._transaction_here()) is not None:
            return self._put_many(transaction, [body for bodies in chunks for body in bodies], keys)
        if isinstance(items, Sequence):
            chunks = list(chunks)
        client = self._app._client_for_submits()
        signature = self.handler.signature
        header = self._header(client.wall_ms)
        wanted = iter(keys) if keys is not None else None
        try:
            for bodies in chunks:
                some = tuple(islice(wanted, len(bodies))) if wanted is not None else ()
                if wanted is not None and len(some) < len(bodies):
                    raise InvalidTask("keys", "are fewer than the tasks", self.handler.name)
                parts.append(self._store(client, header, bodies, some).ids)
        except (KeyConflict, SubmitFailed, UnknownSubmit) as error:
            error.submitted = Handles(client, parts, signature)
            raise
        return Handles(client, parts, signature)

    async def submit_many_async(
        self,
        items: Iterable[Mapping[str, Any] | tuple[Any, ...]],
        *,
        keys: Iterable[str] | None = None,
    ) -> Handles[R]:
        """Like ``submit_many``, but runs in a thread."""
        return await self._in_thread(lambda: self.submit_many(items, keys=keys))

    def _store(self, client: Client, header: Header, bodies: list[bytes], keys: tuple[str, ...]) -> Stored:
        while True:
            try:
                return client._store_many(header, bodies, keys, self._options.submit_now)
            except KeyConflict as conflict:
                bodies = self._as_first(conflict, keys, bodies)

    def _as_first(self, conflict: KeyConflict, keys: Sequence[str], bodies: Sequence[bytes]) -> list[bytes]:
        """Returns the bodies for another try. Raises ``conflict`` if it is a real one.

        The log compares JSON texts, and does not know the handler's types. If the arguments mean the same (a set in
        another order, for example), the text of the first task is submitted again."""
        if not keys:
            raise conflict
        first = conflict.standing
        are_equal = self.handler.signature.are_equal
        again = [
            first[key] if key in first and are_equal(first[key], body) else body
            for key, body in zip(keys, bodies, strict=True)
        ]
        if again == list(bodies):
            raise conflict
        return again

    @property
    def _queue(self) -> str:
        return self._options.queue or self.handler.queue

    def _chunks(self, items: Iterable[object]) -> Iterator[list[bytes]]:
        source = iter(items)
        done = 0
        while True:
            bodies: list[bytes] = []
            while len(bodies) < SUBMIT_TASKS_MAX and (some := list(islice(source, _ENCODE_TASKS))):
                bodies += self.handler.signature.encode_many(some, done + len(bodies))
            if not bodies:
                return
            done += len(bodies)
            yield bodies


_SUBMIT = Submitter.submit
