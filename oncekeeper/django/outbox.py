"""Sends a plain ``submit`` through the outbox, on Django's own connection.

where the submit is made                            what happens with the task
in a transaction of a database with an outbox       its row is inserted in that transaction
in a transaction of another database only           it is stored after the commit, by ``on_commit``
outside of transactions, in a handler               it belongs to the running task, as without Django
outside of transactions, elsewhere                  its row is inserted at once
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from asgiref.sync import sync_to_async
from django.db import connections, transaction

from oncekeeper.databases import DatabaseOutbox, OutboxTable, RowClient, insert_rows, running_task
from oncekeeper.django.database import DjangoDatabase
from oncekeeper.django.isolation import is_for_this_test, is_testing
from oncekeeper.django.loops import djangos_executor, in_djangos_thread
from oncekeeper.errors import InvalidTask

if TYPE_CHECKING:
    from oncekeeper.app import App
    from oncekeeper.client import Client


_HERE = object()


class DjangoOutbox(DatabaseOutbox):
    takes_submits = True

    def __init__(self, app: App, aliases: Sequence[str]) -> None:
        self.databases = {alias: DjangoDatabase(alias) for alias in aliases}
        self._client: Callable[[], Client] = lambda: app.client
        super().__init__(app.name, list(self.databases.values()), app.handlers)

    def transaction_here(self, submit_now: bool) -> object | None:
        # Inside of async_to_sync, the thread that called it has the transaction.
        is_inside = running_task() is not None and djangos_executor()
        if in_djangos_thread(self._open_transaction) if is_inside else self._open_transaction():
            return None if submit_now and (running_task() or not is_testing()) else _HERE
        return _HERE if running_task() is None and self.aliases() else None

    def aliases(self) -> list[str]:
        """Returns the databases that have an outbox."""
        return [alias for alias, each in self.databases.items() if each.has_outbox()]

    def is_in_use(self, table: OutboxTable, may_be_late: bool = False) -> bool:
        return cast(DjangoDatabase, table.database).has_outbox(may_be_late)

    def _open_transaction(self) -> Any:
        """Returns the connection whose transaction decides about a submit; None if there is none."""
        found = {each.alias: each for each in connections.all(initialized_only=True) if _has_begun(each)}
        return next((found[alias] for alias in (*self.databases, *found) if alias in found), None)

    def put(self, transaction: Any, rows: Sequence[Mapping[str, Any]]) -> None:
        if transaction is _HERE:
            in_djangos_thread(partial(self._put_here, rows))
        elif (alias := getattr(transaction, "alias", None)) not in self.aliases():
            names = ", ".join(f'connections["{each}"]' for each in self.aliases()) or "none"
            rule = f'must be the connection of a database in ONCEKEEPER["DATABASES"] ({names})'
            raise InvalidTask("transaction", rule)
        elif not transaction.in_atomic_block and transaction.get_autocommit():
            rule = "has not begun, so the task would exist in any case: use `with transaction.atomic():`"
            raise InvalidTask("transaction", rule)
        else:
            self._insert(alias, rows)

    def _put_here(self, rows: Sequence[Mapping[str, Any]]) -> None:
        if (connection := self._open_transaction()) is None:
            self._put_now(rows)
        elif connection.alias in self.aliases():
            self._insert(connection.alias, rows)
        else:
            if not self.aliases():
                self._client()  # raises NoCluster now, while the transaction can still be rolled back
            connection.on_commit(partial(self._put_now, rows))

    def _put_now(self, rows: Sequence[Mapping[str, Any]]) -> None:
        if aliases := self.aliases():
            self._insert(aliases[0], rows)
        else:
            self.store(self._client(), rows)

    def _insert(self, alias: str, rows: Sequence[Mapping[str, Any]]) -> None:
        database = self.databases[alias]
        with (
            transaction.atomic(database.connection.alias, savepoint=False) if len(rows) > 1 else nullcontext()
        ):
            insert_rows(database.execute, rows)

    def row_client(self, client: Callable[[], Client], row: Any = None, has_key: bool = False) -> RowClient:
        return _RowClient(self._in_reach, client, row, has_key)

    async def call_async[T](self, submit: Callable[[], T]) -> T:
        found: T = await sync_to_async(submit)()
        return found

    def create(self) -> None:
        in_djangos_thread(lambda: [each.database.prepare() for each in self._in_reach()])

    def move(self, client: Client) -> int:
        return in_djangos_thread(lambda: sum(int(each.move(client)) for each in self._in_reach()))

    def _in_reach(self) -> list[Any]:
        """Returns the tables, without those that the running test may not use."""
        pairs = zip(self._tables, self.databases, strict=True)
        usable = [table for table, alias in pairs if not is_testing() or is_for_this_test(alias)]
        return [table for table in usable if self.is_in_use(table, may_be_late=True)]


class _RowClient(RowClient):
    read_errors = ()

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.in_test = is_testing()
        # status_async asks in another thread, which would not see the rows of a TestCase.
        self._executor = djangos_executor() if self.in_test else None
        self.advice = (
            "call oncekeeper.django.testing.run_tasks() first, or use an InMemoryCluster"
            if self.in_test
            else f"{self.advice}, which ATOMIC_REQUESTS does after the view"
        )

    def find_row(self, text: str) -> Any:
        return in_djangos_thread(partial(super().find_row, text), self._executor)


def _has_begun(connection: Any) -> bool:
    """Whether the application has begun a transaction. That of a TestCase does not count."""
    if connection.in_atomic_block:
        blocks = connection.atomic_blocks
        return not blocks or not getattr(blocks[-1], "_from_testcase", False)
    return connection.connection is not None and not connection.autocommit
