"""Each rule of oncekeeper/log/postgresql/server_connection.py, for each part that has a connection."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from uuid import uuid4

import psycopg
import pytest

from oncekeeper.chaos.harness.relay import Relay
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.log.postgresql import listener, server_connection, server_record
from oncekeeper.log.postgresql.provider_urls import public_url
from oncekeeper.log.postgresql.server_connection import ServerConnection
from oncekeeper.log.postgresql.server_record import Hindrance, record_of
from oncekeeper.node.history import postgres
from tests.support.connection_kinds import ERRORS, PARTS, HistoryPart, LedgerPart, ListenerPart, LogPart
from tests.support.postgres import PostgresServer, pooled, running_server

nightly = pytest.mark.nightly


def each_part(*quick):
    """``make test`` runs only the parts in ``quick``."""
    cases = [pytest.param(kind, id=kind.purpose, marks=() if kind in quick else nightly) for kind in PARTS]
    return pytest.mark.parametrize("kind", cases)


each_way = pytest.mark.parametrize("way", ["direct", pytest.param("pooled", marks=nightly)])


def is_for_search(test, kind=LedgerPart, way="direct"):
    """All parts share the code for a pooler, so one of them meets it."""
    return way == "pooled" and kind is not LedgerPart


class Database:
    """A new user with a cluster of its own. It takes another role at its login, as users do whose passwords are
    rotated."""

    def __init__(self, server, stack, folder):
        self.server = server
        self._stack = stack
        self._folder = folder
        self.user = f"u{uuid4().hex}"
        self.schema = f"s{self.user}"
        self.admin = stack.enter_context(psycopg.connect(server.url, autocommit=True))
        self.admin.execute(
            f"SET synchronous_commit = local; CREATE ROLE o{self.user};"
            f" GRANT CREATE ON DATABASE postgres TO o{self.user};"
            f" CREATE ROLE {self.user} LOGIN PASSWORD 'first' IN ROLE o{self.user};"
            f" ALTER ROLE {self.user} SET role = o{self.user}"
        )
        self.identity = open_cluster(self.url(server.port), create=True, partitions=1)
        postgres.open_history(self.url(server.port), self.identity.cluster_id).close()

    def url(self, *ports, login=""):
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        return public_url(f"postgresql://{self.user}{login}@{hosts}/postgres?schema={self.schema}")

    def port(self, way, server=None):
        port = (server or self.server).port
        return port if way == "direct" else self._stack.enter_context(pooled(port, self._folder, self.user))

    def relay(self, port):
        return self._stack.enter_context(closing(Relay(port)))

    def part(self, kind, *ports, login=""):
        return self._stack.enter_context(closing(kind(self.url(*ports, login=login), self.identity)))

    def backends(self, condition="true"):
        found = self.admin.execute(
            f"SELECT pid FROM pg_stat_activity WHERE usename = '{self.user}' AND {condition}"
        )
        return [pid for (pid,) in found]

    def rows(self, table):
        return self.admin.execute(f"SELECT count(*) FROM {self.schema}.{table}").fetchall()[0][0]

    @contextmanager
    def setting(self, name, value):
        self.admin.execute(f"ALTER SYSTEM SET {name} = '{value}'")
        self.admin.execute("SELECT pg_reload_conf()")
        try:
            eventually(
                "the server has it", lambda: self.admin.execute(f"SHOW {name}").fetchall() == [(value,)]
            )
            yield
        finally:
            self.admin.execute(f"ALTER SYSTEM RESET {name}")
            self.admin.execute("SELECT pg_reload_conf()")

    @contextmanager
    def blocked_commits(self):
        def is_blocked():  # the checkpointer tells the other processes of the setting
            probe.pgconn.send_query(b"CREATE ROLE r" + uuid4().hex.encode())
            waits = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid = %s AND wait_event = 'SyncRep'"
            has_waited = False
            while probe.pgconn.is_busy():
                has_waited |= bool(self.admin.execute(waits, (probe.info.backend_pid,)).fetchall())
                probe.pgconn.consume_input()
            while probe.pgconn.get_result():
                pass
            return has_waited

        with self.setting("synchronous_standby_names", "away"), psycopg.connect(self.server.url) as probe:
            eventually("commits wait", is_blocked)
            yield

    def check_password(self):
        ((name,),) = self.admin.execute("SHOW hba_file").fetchall()
        with open(name, "r+") as rules:
            former = rules.read()
            rules.seek(0)
            rules.write(f"host all {self.user} 127.0.0.1/32 md5\n{former}")
        self.admin.execute("SELECT pg_reload_conf()")

        def is_checked():
            try:
                psycopg.connect(self.server.url, user=self.user, password="wrong").close()
            except psycopg.OperationalError:
                return True
            return False

        eventually("the server asks for it", is_checked)


@pytest.fixture(scope="module")
def server():
    with running_server() as server:
        yield server


@pytest.fixture
def database(server, tmp_path, monkeypatch):
    with ExitStack() as stack:
        made = Database(server, stack, tmp_path)
        monkeypatch.setattr(ServerConnection, "is_pooled", False)
        monkeypatch.setattr(server_connection, "END_S", 0.1)
        monkeypatch.setattr(server_connection, "AGAIN_S", 0)
        monkeypatch.setattr(listener, "RETRY_S", 0.05)
        yield made


@pytest.fixture
def impatient(database, monkeypatch):
    monkeypatch.setattr(server_connection, "ANSWER_S", 0.4)


def working(database, kind, *ports, **options):
    part = database.part(kind, *ports, **options)
    eventually("it writes", part.works)
    return part


def trouble(part):
    return record_of(part.address.parameters).troubles().get(part.purpose)


def fails(part):
    with pytest.raises(ERRORS) as error:
        part.write()
    return str(error.value)


@each_way
@each_part(LedgerPart, HistoryPart)
def test_half_open_links_are_replaced_and_leave_no_backend(database, impatient, kind, way):
    relay = database.relay(database.port(way))
    part = working(database, kind, relay.port)
    for _ in range(2):
        for link in relay.links():
            link.go_silent(tells_server=False)
        assert "no answer" in fails(part)
        eventually("it writes again", part.works)
    if way == "direct":
        eventually("only its present backend is left", lambda: len(database.backends()) == 1)


@each_way
@each_part(LedgerPart)
def test_a_held_lock_gathers_no_backends(database, impatient, monkeypatch, kind, way):
    monkeypatch.setattr(postgres, "LOCK_MS", 300)
    part = working(database, kind, database.port(way))
    with psycopg.connect(database.server.url) as person:
        person.execute(f"LOCK {database.schema}.{part.table}")
        for _ in range(4):
            if kind is ListenerPart:
                eventually("it is connected", lambda: part.listener._link)
            fails(part)
            assert len(database.backends("wait_event_type = 'Lock'")) <= 1
    eventually("it writes again", part.works)


@each_way
@each_part(LedgerPart, LogPart)
def test_a_blocked_commit_stays_hidden_and_is_not_replaced(database, impatient, monkeypatch, kind, way):
    monkeypatch.setattr("oncekeeper.node.history.shared.WRITE_MS", 200)
    part = working(database, kind, database.port(way))
    before = database.rows(part.table)
    with database.blocked_commits():
        assert "no answer" in fails(part)
        (blocked,) = database.backends("wait_event = 'SyncRep'")
        for _ in range(2):
            eventually("it names the cause", lambda: "synchronous standby" in fails(part))
        assert trouble(part) is Hindrance.UNREPLICATED
        assert database.backends("wait_event IN ('SyncRep', 'advisory', 'transactionid')") == [blocked]
        assert database.rows(part.table) == before
    eventually("it writes again", part.works)
    assert database.rows(part.table) == before + 2
    assert trouble(part) is None


@each_way
@each_part(LedgerPart, HistoryPart)
def test_a_cancelled_wait_for_the_standby_is_no_success(database, kind, way):
    part = working(database, kind, database.port(way))
    cancel = (
        "DO $$ BEGIN LOOP PERFORM pg_stat_clear_snapshot(), pg_sleep(0.01);"
        " PERFORM pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep';"
        " EXIT WHEN FOUND; END LOOP; END $$"
    )
    with database.blocked_commits(), closing(psycopg.connect(database.server.url)) as person:
        person.pgconn.send_query(cancel.encode())
        assert "might not have been replicated" in fails(part)
    eventually("it writes again", part.works)


@each_part()
def test_backends_that_ignore_their_end_are_replaced_only_once(database, impatient, kind):
    part = working(database, kind, database.server.port)
    with ExitStack() as stopped:
        suspended = set()
        for is_replaced in (True, False):
            eventually("it has one more backend", lambda: len(set(database.backends()) - suspended) == 1)
            (pid,) = set(database.backends()) - suspended
            suspended.add(pid)
            os.kill(pid, signal.SIGSTOP)
            stopped.callback(os.kill, pid, signal.SIGCONT)
            assert "no answer" in fails(part)
            if is_replaced:
                eventually("it writes again", part.works)
        eventually("it names the cause", lambda: "does not end the connections" in fails(part))
    eventually("it writes again", part.works)


@each_part(HistoryPart)
def test_a_connection_that_waits_is_reported_before_it_is_given_up(database, monkeypatch, kind):
    monkeypatch.setattr(server_record, "STUCK_S", 0.05)
    part = working(database, kind, database.server.port)
    with ThreadPoolExecutor() as pool:
        with psycopg.connect(database.server.url) as person:
            person.execute(f"LOCK {database.schema}.{part.table}")
            writing = pool.submit(part.write)
            eventually("it is reported", lambda: trouble(part) is Hindrance.SILENT)
        writing.result()
    eventually("the report ends", lambda: trouble(part) is None)


def test_a_long_statement_goes_on_while_its_backend_works(database, impatient):
    part = working(database, HistoryPart, database.server.port)
    with part.history.writing() as db, db.ours():
        assert db.execute("SELECT 1 FROM pg_sleep(1.1)").fetchall() == [(1,)]


@each_part(LogPart)
def test_a_server_that_becomes_read_only_is_named_and_used_again_later(database, kind):
    part = working(database, kind, database.server.port)
    with database.setting("default_transaction_read_only", "on"):
        eventually("it says so", lambda: not part.works() and trouble(part) is Hindrance.READ_ONLY)
    eventually("it writes again", part.works)


@nightly
@each_way
def test_all_parts_leave_a_demoted_primary_for_the_promoted_replica(database, way):
    """A pooler that has met the replica goes on saying that it is a standby."""
    replica = PostgresServer(of=database.server)
    try:
        replica.start()
        port = database.port(way, replica)
        psycopg.connect(database.url(port).partition("?")[0]).close()
        parts = [working(database, kind, port, database.server.port) for kind in PARTS]
        with database.setting("default_transaction_read_only", "on"):
            replica.promote()
            eventually("the listener goes without a write", lambda: len(database.backends()) < len(PARTS))
            for part in parts:
                eventually(f"the {part.purpose} writes again", part.works)
            eventually("all have left", lambda: not database.backends())
    finally:
        replica.remove()


@each_part(LogPart)
def test_a_refused_password_is_reported_and_its_file_is_read_again(database, tmp_path, monkeypatch, kind):
    passwords = tmp_path / "pgpass"
    passwords.touch(0o600)
    passwords.write_text("*:*:*:*:first")
    monkeypatch.setenv("PGPASSFILE", str(passwords))
    database.check_password()
    part = working(database, kind, database.server.port)
    database.admin.execute(f"ALTER ROLE {database.user} PASSWORD 'second'")
    for pid in database.backends():
        database.admin.execute("SELECT pg_terminate_backend(%s)", (pid,))
    eventually("it says so", lambda: not part.works() and trouble(part) is Hindrance.PASSWORD)
    passwords.write_text("*:*:*:*:second")
    eventually("it writes again", part.works)
    assert record_of(part.address.parameters).refusal is None


def test_a_history_that_is_refused_gets_the_connection_that_the_ledger_leaves(database):
    database.check_password()
    port = database.server.port
    ledger = working(database, LedgerPart, port, login=":first")
    database.admin.execute(f"ALTER ROLE {database.user} PASSWORD 'second'")
    history = database.part(HistoryPart, port, login=":first")
    assert "password authentication failed" in fails(history)
    ledger.call(ledger.leave())
    history.write()
    assert database.rows("causes") == 1
    history.close()
    eventually("no backend is left", lambda: not database.backends())
