"""Each part of the product that has a connection to PostgreSQL, behind one small interface.

``write`` makes the part commit something, and raises one of ERRORS if it cannot. It connects as the part does.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import suppress
from uuid import uuid4

import psycopg

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.diskless.client import OwnLine
from oncekeeper.encryption.keyring import NO_KEYS
from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.listener import LogListener
from oncekeeper.log.postgresql.log import PostgresLog
from oncekeeper.node.history.model import HistoryAway
from oncekeeper.node.history.shared import SharedHistory
from oncekeeper.raft.stored.postgresql import PostgresRows
from oncekeeper.raft.stored.rows import RowBody, encode
from oncekeeper.raft.stored.store import StoreAway
from tests.support.log_suite import run

ERRORS = (LogUnusable, Unsent, UnknownAppend, StoreAway, HistoryAway, psycopg.Error)
_numbers = itertools.count(1)


class Part:
    purpose = ""
    table = "causes"  # that it writes

    def __init__(self, url, identity):
        self.url = url
        self.address = parse_url(url)
        self.identity = identity

    def statement(self):
        return f"INSERT INTO {self.address.schema}.causes VALUES ('{uuid4()}', '', '')"

    def new_log(self):
        return PostgresLog(self.address, create=False, partitions=self.identity.partitions, cluster_id="")

    def works(self):
        with suppress(*ERRORS):
            self.write()
            return True
        return False


class OnLoop(Part):
    def __init__(self, url, identity):
        super().__init__(url, identity)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()

    def call(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(60)

    def close(self):
        self.call(self.leave())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()


class LedgerPart(OnLoop):
    purpose = "ledger"
    table = "ledger_rows"

    def __init__(self, url, identity):
        super().__init__(url, identity)
        self._rows = PostgresRows(self.address)

    def write(self):
        self.call(self._rows.connect())
        self.call(self._rows.exchange(None, next(_numbers) + 1, encode(RowBody())))

    async def leave(self):
        self._rows.close()


class ListenerPart(OnLoop):
    """Answerers and a container's own questions use it, too. It connects by itself, in a thread."""

    purpose = "listener"

    def __init__(self, url, identity):
        super().__init__(url, identity)
        self.listener = LogListener(self.new_log())
        self.call(self.listener.listen(lambda partitions: None))

    def write(self):
        eventually("it has tried to connect", lambda: self.listener._link or self.listener._unreachable)
        self.call(self.listener.ask(self.statement()))

    async def leave(self):
        self.listener.close()
        await asyncio.sleep(0.01)


class LogPart(Part):
    """As nodes, workers, the shared writer and programs have it."""

    purpose = "log"
    table = "batches"

    def __init__(self, url, identity):
        super().__init__(url, identity)
        self._log = self.new_log()

    def write(self):
        self._log.append([run(next(_numbers), 1)])

    def close(self):
        self._log.close()


class HistoryPart(Part):
    purpose = "history"

    def __init__(self, url, identity):
        super().__init__(url, identity)
        self.history = SharedHistory(url, identity.cluster_id, NO_KEYS)

    def write(self):
        with self.history.writing() as db, db.ours():
            db.execute(self.statement())

    def close(self):
        self.history.close()


class QuestionsPart(Part):
    purpose = "questions"

    def __init__(self, url, identity):
        super().__init__(url, identity)
        self._line = OwnLine(url)

    def write(self):
        try:
            self._line.open()
            self._line.rows(self.statement(), ())
        except LogUnusable:
            self._line.close()  # as the asker does
            raise

    def close(self):
        self._line.close()


class CommandPart(Part):
    purpose = "command"
    _connection = None

    def write(self):
        try:
            self._connection = self._connection or Connection(self.address)
            with self._connection.transaction():
                self._connection.execute(self.statement())
        except psycopg.Error:
            self.close()
            raise

    def close(self):
        if self._connection is not None:
            self._connection.close()
            self._connection = None


PARTS = (LedgerPart, ListenerPart, LogPart, HistoryPart, QuestionsPart, CommandPart)
