"""The procedures of docs/operate/postgresql.md, docs/operate/history.md and "Upgrading" in
docs/operate/releases.md, word for word, on hosts of their own. The database is another host. It asks for passwords,
and its users have no special rights."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.build import installed_build
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.docs import DOCS
from tests.support.hosts import Hosts
from tests.support.postgres import running_server
from tests.support.procedures import follow, listing, procedure
from tests.support.releases import LAST, TODAY, Installation, check_out
from tests.support.terminal import ON_HOSTS, Terminal

pytestmark = ON_HOSTS

HISTORY = "Keep a year of history"
SHOP = """
import letters
from oncekeeper import App

app = App("shop")


@app.task(retries=0)
def charge(to: str, error: str = "") -> None:
    letters.send(to)
    if error:
        raise ConnectionError(error)
"""


class Database:
    """The server ``db1``, which is also ``db.example.com``."""

    def __init__(self, hosts: Hosts, port: int) -> None:
        self.hosts = hosts
        self._port = port
        ((folder,),) = self.execute("postgres", "SHOW unix_socket_directories")
        hosts.add_database(100, f"{folder}/.s.PGSQL.{port}")
        for name in ("db1", "db.example.com"):
            hosts.name(name, "10.0.0.100")

    def execute(self, database: str, statement: str) -> list[Any]:
        """Runs a statement as the administrator."""
        with psycopg.connect(
            f"postgresql://postgres@127.0.0.1:{self._port}/{database}", autocommit=True
        ) as db:
            cursor = db.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []

    def add(self, name: str) -> None:
        """Adds a user, and a database of the same name in which that user may not create schemas."""
        self.execute("postgres", f"CREATE ROLE {name} LOGIN PASSWORD 'hunter2'")
        self.execute("postgres", f"CREATE DATABASE {name}")
        ((rules,),) = self.execute("postgres", "SHOW hba_file")
        Path(rules).write_text("local all all md5\nhost all postgres 127.0.0.1/32 trust\n")
        self.execute("postgres", "SELECT pg_reload_conf()")


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    with running_server() as server, Hosts(tmp_path) as hosts:
        yield Database(hosts, server.port)


@pytest.fixture
def password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGPASSWORD", "hunter2")


def test_a_cluster_starts_after_the_administrator_has_run_what_the_error_shows(database: Database) -> None:
    database.add("letters")
    terminal = Terminal(database.hosts)
    terminal.profile += f"export HOME={terminal.folder}\n"
    (up,) = procedure("operate/postgresql.md", "Start")
    assert "password" in terminal.run(up, expect=1)
    terminal.run("umask 077; echo 'db1:5432:letters:letters:hunter2' > ~/.pgpass")
    (statement,) = re.findall(r"`(CREATE SCHEMA .*?)`", (DOCS / "operate/postgresql.md").read_text())
    assert statement in terminal.run(up, expect=1)
    database.execute("letters", statement)
    terminal.run(up)
    terminal.run("python -c 'import letters; letters.send.submit(\"ann\")'")
    terminal.expected.append("ann")
    terminal.each_letter_was_sent_once()
    assert terminal.run("grep -rl hunter2 oncekeeper-data", expect=1) == ""


@pytest.mark.usefixtures("password")
def test_a_node_whose_machine_has_another_address_says_what_helps(database: Database) -> None:
    database.add("letters")
    database.execute("letters", "CREATE SCHEMA oncekeeper AUTHORIZATION letters")
    terminal = Terminal(database.hosts)
    terminal.run("oncekeeper cluster init 10.0.0.1 --app letters:app --log postgresql://letters@db1/letters")
    terminal.send()
    terminal.run("oncekeeper cluster down")
    terminal.run("ip address del 10.0.0.1/24 dev eth0; ip address add 10.0.0.9/24 dev eth0")
    said = terminal.run("oncekeeper cluster up --detach", expect=1)
    assert ("no address of this machine" in said, "Traceback" in said) == (True, False), said
    terminal.run("oncekeeper cluster down; ip address add 10.0.0.1/24 dev eth0")
    terminal.run("oncekeeper cluster up --detach")
    terminal.each_letter_was_sent_once()


@pytest.mark.usefixtures("password")
def test_the_history_of_an_existing_cluster_is_copied_and_searched(
    database: Database, tmp_path: Path
) -> None:
    database.add("shop")
    (statement,) = re.findall(r"`(CREATE SCHEMA .*?)`", (DOCS / "operate/history.md").read_text())
    database.execute("shop", statement)
    terminal = Terminal(database.hosts)
    terminal.handler = "shop.charge"
    (terminal.folder / "shop.py").write_text(SHOP)
    Installation(terminal.folder)
    check_out(TODAY, tmp_path / "oncekeeper")
    install, up = procedure("operate/history.md", HISTORY)
    terminal.run(install)
    terminal.run("oncekeeper cluster up --app shop:app --detach")
    terminal.send(10)
    terminal.send(2, error="refused")
    terminal.send(1, error="timed out")
    terminal.wait_idle()
    terminal.run("oncekeeper cluster down")

    def counted() -> tuple[int, int]:
        rows = database.execute("shop", listing("operate/history.md", "Run your own queries"))
        return sum(row[2] or 0 for row in rows), sum(row[3] or 0 for row in rows)

    assert any("; data in " in line for line in terminal.start(up).stdout or ())
    has_tables = "SELECT to_regclass('oncekeeper.attempts')"
    eventually("the tables are there", lambda: database.execute("shop", has_tables) != [(None,)])
    eventually("what the files had is copied", lambda: counted() == (10, 3))
    terminal.run("oncekeeper cluster down")

    # 75 days pass, and the files forget.
    then = datetime.now(UTC) - timedelta(days=76)
    database.execute(
        "shop",
        f"CREATE TABLE oncekeeper.attempts_{then:%Y%m%d} PARTITION OF oncekeeper.attempts"
        f" FOR VALUES FROM ('{then}') TO ('{then + timedelta(days=2)}');"
        " UPDATE oncekeeper.attempts SET ended_at = ended_at - interval '75 days'",
    )
    terminal.run("rm oncekeeper-data/nodes/*/history.db*; oncekeeper cluster up --detach")
    terminal.send(1, error="refused")
    terminal.wait_idle()
    (search,) = procedure("operate/history.md", HISTORY, 1)
    assert len(terminal.ask(search.removeprefix("oncekeeper "))["tasks"]) == 2
    terminal.each_letter_was_sent_once()


@pytest.mark.usefixtures("password")
def test_three_machines_are_upgraded_in_turn_while_tasks_run(database: Database, tmp_path: Path) -> None:
    database.add("shop")
    database.execute("shop", "CREATE SCHEMA oncekeeper AUTHORIZATION shop")
    machines = [Terminal(database.hosts, number) for number in (1, 2, 3)]
    install, upgrade = procedure("operate/releases.md", "Upgrading")
    clone = check_out(LAST, tmp_path / "oncekeeper")
    for machine in machines:
        Installation(machine.folder)
        machine.run(install)
        app = machine.folder / "letters.py"
        app.write_text(app.read_text().replace(", strict=True", ""))  # release 0.3.0 lacks the option
    _, init = procedure("operate/cluster.md", "Several machines")
    follow(database.hosts, 1, init.replace("shop.tasks", "letters"))

    def each(field: str) -> list[object]:
        return [row.get(field) for row in machines[0].ask("nodes")["nodes"]]

    (version,) = set(each("ledger_version"))
    # As after `git pull`, the clone has the new files, and what the first install has left there.
    former = clone.rename(tmp_path / "former")
    check_out(TODAY, clone)
    for left in ("build", "oncekeeper.egg-info"):
        shutil.move(former / left, clone / left)
    for machine, other in zip(machines, [*machines[1:], machines[0]], strict=True):
        machine.run(install)
        other.send(walk_s=3)
        said = machine.run(upgrade)
        assert f"n{machine.number} restarted" in said
    assert (each("build"), each("ledger_version")) == ([installed_build()] * 3, [version] * 3)

    (finish,) = re.findall(r"If you are satisfied: (.*?)\. ", listing("operate/releases.md", "Upgrading"))
    assert finish in said
    for machine in machines:
        machine.send(walk_s=3)
        machine.run(finish)
    eventually("the new rules apply", lambda: each("ledger_version") == [NEWEST] * 3, 120)
    machines[0].each_letter_was_sent_once(*machines[1:])
