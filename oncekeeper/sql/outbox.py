"""Tasks that exist exactly if the user's own transaction commits (``task.submit_in``).

``submit_in`` inserts a row into a table of the user's database. After the commit the nodes' workers move the row
into the task log: they delete it and store the task, and commit the deletion last. If a worker dies in between, the
row is moved again, under the same key. The cluster runs each key once.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from oncekeeper.context import CurrentTask
from oncekeeper.errors import InvalidTask
from oncekeeper.host.own_threads import in_thread
from oncekeeper.log.delay_port import has_order
from oncekeeper.message.envelope import Header, TaskBatch
from oncekeeper.message.parent_names import parent_text
from oncekeeper.sql.database import UserDatabase
from oncekeeper.sql.outbox_look import OutboxLook, OutboxRows, first_line
from oncekeeper.sql.outbox_rows import StoredRow, row_of, rows_of_group, store_rows
from oncekeeper.sql.outbox_table import OutboxTable
from oncekeeper.sql.outbox_watch import OutboxWatch
from oncekeeper.sql.row_client import OwnRow, RowClient
from oncekeeper.submits.held import Submit, batches_of
from oncekeeper.submits.owned_records import submitted_at

if TYPE_CHECKING:
    from oncekeeper.client import Client
    from oncekeeper.handlers import Handler


POLL_S = 0.05
"""The pause between two queries for new rows. PostgreSQL's NOTIFY would be quicker. But it holds one lock for the
whole server until the commit, so all transactions that submit tasks would commit one after the other."""
AGAIN_S = 1.0  # after an error

_log = logging.getLogger("oncekeeper.outbox")


class DatabaseOutbox:
    """The outbox of an application, with a table in each of ``databases``. A subclass adds what depends on the
    library that the application uses for its database. ``handlers``: those of the application, by name."""

    takes_submits = False
    """Whether ``transaction_here`` may return a transaction."""
    move_in_test: Callable[[], object] | None = None
    """Set while a cluster in memory takes the rows: lets it take them now. No node has made the table then, and
    tests drop it at will."""

    def __init__(self, app: str, databases: Sequence[UserDatabase], handlers: Mapping[str, Handler]) -> None:
        self._app = app
        self._handlers = handlers
        self._tables = [OutboxTable(app, each, handlers) for each in databases]
        self.spare_movers: deque[threading.Thread] = deque()
        """In a worker that moves no rows: a thread that would, and is not started. The workers that do move them
        end at once when their node stops, while a task here may still have to wait for its rows."""
        self._watches = [
            OutboxWatch(table, partial(self.is_in_use, table), self._help_to_move) for table in self._tables
        ]

    # --- submitting -------------------------------------------------------------------------------------------

    def put(self, transaction: Any, rows: Sequence[Mapping[str, Any]]) -> None:
        """Inserts rows in the caller's transaction, all or none. Raises InvalidTask if that is not possible."""
        raise NotImplementedError

    def transaction_here(self, submit_now: bool) -> object | None:
        """Returns what ``put`` gets for a plain ``submit`` that is made here and now; None: the task does not go
        through the outbox."""
        return None

    async def call_async[T](self, submit: Callable[[], T]) -> T:
        """Calls ``submit`` for ``submit_async``, in a thread that may use the database."""
        return await in_thread(submit)

    def row_client(
        self, client: Callable[[], Client], row: OwnRow | None = None, has_key: bool = False
    ) -> RowClient:
        """Returns the client for the handles of tasks that may still be in the outbox."""
        return RowClient(lambda: self._tables, client, row, has_key)

    def rows(
        self,
        header: Header,
        keys: Sequence[str],
        bodies: Sequence[bytes],
        now_ms: int,
        parent: str,
        call: int = 0,
    ) -> list[dict[str, Any]]:
        """Returns the rows of tasks. Only the row of a task that may expire has the time of its submit. The other
        rows stay plain, and more of them share one write to the log. ``call``: as in ExtendedBody."""
        if "\0" in "".join(keys):
            raise InvalidTask("key", "must have no NUL character, because databases cannot store it")
        handler = self._handlers.get(header.handler)
        may_expire = handler is None or handler.expires_ms
        header = replace(header, submitted_ms=now_ms if may_expire else 0, submitted_by=parent)
        return [row_of(self._app, header, key, body, call) for key, body in zip(keys, bodies, strict=True)]

    def rows_of_owned(self, ours: Client, submits: list[Submit]) -> tuple[list[Submit], list[dict[str, Any]]]:
        """Returns those of a handler's submits that the outbox can take, and their rows.

        Leaves out tasks for other clusters. Also leaves out large groups without keys if the log has notes of them,
        unless they keep an order: the rows of later tasks could overtake them."""
        cluster_id = ours.cluster_id or ours._told_cluster_id or ""
        submitted = [
            each
            for each in submits
            # The client of another application may lead to our cluster, too.
            if each.client is ours or each.client.cluster_id == cluster_id != ""
            if all(batch.keys or has_order(batch) for batch in each.batches) or each.note is None
        ]
        batches = submitted_at(batches_of(submitted), ours.wall_ms())
        return submitted, [row for batch in batches for row in self._rows_of(ours, batch)]

    def _rows_of(self, ours: Client, batch: TaskBatch) -> Iterable[dict[str, Any]]:
        if not batch.keys:
            return rows_of_group(self._app, ours.cluster_id, batch)
        return self.rows(batch, batch.keys, batch.bodies, ours.wall_ms(), parent_text(batch.submitted_by))

    def store(self, client: Client, rows: Sequence[Mapping[str, Any]]) -> None:
        """Stores the tasks of rows that are in no table. Raises InvalidTask for the first that is refused."""
        numbered = [StoredRow(number, **row) for number, row in enumerate(rows)]
        for reason in store_rows(client, numbered, self._handlers).values():
            raise InvalidTask("task", reason)

    # --- moving -----------------------------------------------------------------------------------------------

    def create(self) -> None:
        for table in self._tables:
            table.database.prepare()

    def is_in_use(self, table: OutboxTable, may_be_late: bool = False) -> bool:
        """Whether the table may have rows. ``may_be_late``: an answer of a moment ago will do."""
        return True

    def move(self, client: Client) -> int:
        """Moves rows into the task log, and returns how many. Raises an error if a database or the cluster cannot
        be reached; then no row is lost."""
        return sum(table.move(client) for table in self._tables)

    def serve(self, client: Client) -> None:
        """Moves rows until this process ends. Call it in a thread of its own."""
        self._serve(client, lambda: time.sleep(POLL_S))

    def _serve(self, client: Client, pause: Callable[[], object]) -> None:
        prepared: set[OutboxTable] = set()
        while True:
            due = [table for table in self._tables if table.again_s <= time.monotonic()]
            if not sum(self._turn(table, client, prepared) for table in due):
                pause()

    def _turn(self, table: OutboxTable, client: Client, prepared: set[OutboxTable]) -> int:
        """Moves some rows, and returns how many. After an error the table is left alone for a while."""
        try:
            if not self.is_in_use(table, may_be_late=True):
                return 0
            if table not in prepared:
                table.database.prepare()
                prepared.add(table)
            moved = table.move(client)
        except Exception as error:  # noqa: BLE001 - it is logged; without this thread, rows would wait for ever
            prepared.discard(table)
            table.again_s = time.monotonic() + AGAIN_S
            if str(error) != table.trouble:
                table.trouble = str(error)
                _log.warning("tasks wait in the outbox: %s; trying again", first_line(table.trouble))
            return 0
        if table.trouble and not table.has_given_way:
            _log.info("tasks are taken from the outbox again")
            table.trouble = ""
        return moved

    def wait_until_moved(self, task: CurrentTask, keys: Collection[str] | None = None) -> None:
        """As ``AwaitedOutbox.wait_until_moved`` (oncekeeper/submits/insertions.py)."""
        if self.move_in_test is not None:
            self.move_in_test()
            return
        for watch in self._watches:
            watch.wait(task, keys)

    def _help_to_move(self) -> None:
        with suppress(IndexError):
            # In an empty context, or the thread's writes would count as the waiting task's.
            Context().run(self.spare_movers.pop().start)

    # --- what people see --------------------------------------------------------------------------------------

    def survey(self) -> OutboxLook:
        """Returns what waits in the tables, also of other applications. Call it in a thread of its own."""
        found: list[OutboxRows] = []
        try:
            used = [table for table in self._tables if self.is_in_use(table)]
            for table in used:
                found += table.oldest_rows()
            numbers = tuple(table.numbers() if table in used else None for table in self._tables)
        except Exception as error:  # noqa: BLE001 - whatever the driver raises, the node shows it
            return OutboxLook(trouble=first_line(str(error)), is_unknown=True)
        trouble = first_line(max((each.trouble for each in self._tables), default=""))
        return OutboxLook(tuple(found), trouble, numbers=numbers)
