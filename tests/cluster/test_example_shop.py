"""examples/shop sells, while its nodes and its bank are killed: each order takes effect once."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from email import message_from_bytes
from pathlib import Path
from typing import Any

import httpx
import pytest
import sqlalchemy as sa
from aiosmtpd.controller import Controller

from oncekeeper.chaos.harness.process_trees import children
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports
from tests.support.cli_shop import oncekeeper, whole_answer
from tests.support.docs import examples
from tests.support.postgres import running_postgres
from tests.support.programs import run_program
from tests.support.worker_pool import is_running

SHOP = Path(__file__).resolve().parents[2] / "examples" / "shop"
ORDERS = 30


class Mailbox:
    """Notes the mail that a real SMTP server has accepted, as (id, text)."""

    def __init__(self) -> None:
        self.mails: list[tuple[str, str]] = []

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        mail = message_from_bytes(envelope.content)
        self.mails.append((mail["Message-ID"], mail["Subject"]))
        return "250 OK"


class Web:
    """One of the example's web applications, under uvicorn."""

    def __init__(self, name: str, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self._command = [sys.executable, "-m", "uvicorn", name, "--port", str(port), "--log-level", "warning"]
        self.start()

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, cwd=SHOP)
        eventually(f"{self.url} answers", self._answers)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _answers(self) -> bool:
        try:
            return httpx.get(f"{self.url}/openapi.json").is_success
        except httpx.HTTPError:
            return False


@contextmanager
def killed_after(web: Web) -> Iterator[Web]:
    try:
        yield web
    finally:
        web.kill()


@pytest.fixture
def database(monkeypatch: pytest.MonkeyPatch) -> Iterator[sa.Engine]:
    """A new database, which the shop and its tests get."""
    with running_postgres() as port:
        url = f"postgresql+psycopg://postgres@127.0.0.1:{port}/postgres"
        monkeypatch.setenv("SHOP_DATABASE", url)
        monkeypatch.setenv("SHOP_TEST_DATABASE", url)
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        yield engine


def in_the_shop(module: str, *arguments: str) -> str:
    command = [sys.executable, "-m", module, *arguments]
    return run_program(command, cwd=SHOP).stdout


def column(database: sa.Engine, query: str) -> list[Any]:
    with database.begin() as connection:
        found = connection.execute(sa.text(query))
        return list(found.scalars()) if found.returns_rows else []


@pytest.mark.nightly  # tests/contract/test_outbox.py submits in transactions
def test_the_shops_own_tests_pass_and_its_migrations_make_all_tables(database: sa.Engine) -> None:
    """One of them fails if Alembic's autogenerate finds a change."""
    assert "3 passed" in in_the_shop("pytest", "-q", "-p", "no:cacheprovider", "-p", "no:django")
    tables = {"alembic_version", "bookings", "oncekeeper_effects", "oncekeeper_outbox", "orders"}
    assert set(sa.inspect(database).get_table_names()) == tables


# While the test holds the advisory lock, a transaction with a booking waits in its COMMIT.
GATE = """
    CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql
      AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON bookings INITIALLY DEFERRED
      FOR EACH ROW EXECUTE FUNCTION gate()"""
WAITING = "SELECT pid FROM pg_locks WHERE NOT granted AND locktype = '{}'"


@pytest.mark.nightly
def test_each_order_is_charged_and_booked_once_and_has_one_receipt(
    database: sa.Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop_port, bank_port, smtp_port = free_ports(3)
    mailbox = Mailbox()
    ids = []
    for name, value in {
        "SHOP_BANK": f"http://127.0.0.1:{bank_port}",
        "SHOP_SMTP": f"127.0.0.1:{smtp_port}",
        "BANK_FILE": str(tmp_path / "bank.db"),
        "ONCEKEEPER_CLUSTER": str(tmp_path / "oncekeeper-data"),
    }.items():
        monkeypatch.setenv(name, value)
    in_the_shop("alembic", "upgrade", "head")
    column(database, GATE)

    def order(cents: int) -> None:
        wanted = {"email": f"c{len(ids)}@example.org", "cents": cents}
        ids.append(httpx.post(f"{shop.url}/orders", json=wanted, timeout=30).json()["id"])

    def kill_all_nodes() -> None:
        """Returns when no worker of the killed nodes can go on."""
        nodes = [each["pid"] for each in whole_answer(tmp_path, "nodes")["nodes"]]
        workers = [pid for node in nodes for pid in children(node)]
        for pid in nodes:
            os.kill(pid, signal.SIGKILL)
        eventually("the workers have ended", lambda: not any(map(is_running, workers)))

    def counts() -> tuple[int, int, int]:
        tasks = oncekeeper(tmp_path, "wait", "--idle", "--timeout", "120")["tasks"]
        return tasks["executed"], tasks["dead"], tasks["suspect"]

    with ExitStack() as stack:
        smtp = Controller(mailbox, hostname="127.0.0.1", port=smtp_port)
        smtp.start()
        stack.callback(smtp.stop)
        bank = stack.enter_context(killed_after(Web("bank:web", bank_port)))
        shop = stack.enter_context(killed_after(Web("shop.web:web", shop_port)))
        gate = stack.enter_context(database.connect())

        # The very first booking is killed before its commit. The check must find that out without a person.
        gate.execute(sa.text("LOCK TABLE bookings"))
        order(999)
        oncekeeper(tmp_path, "cluster", "up", "--app", "shop.app:app", "--app-dir", str(SHOP), "--detach")
        stack.callback(oncekeeper, tmp_path, "cluster", "down", "--timeout", "5")
        eventually("a booking waits", lambda: column(database, WAITING.format("relation")), 120)
        kill_all_nodes()
        gate.rollback()
        for number in range(1, ORDERS):
            order(200_000 if number % 10 == 5 else 999)  # one of ten is more than the bank gives
            if number == ORDERS // 2:
                bank.kill()
                bank.start()
        paid = ORDERS * 9 // 10
        eventually("all receipts are sent", lambda: len(set(mailbox.mails)) == paid, 120)
        assert counts() == (2 * ORDERS + paid, 0, 0)

        # Another one is killed in its commit, and a script empties the table of marks before the check is asked.
        gate.execute(sa.text("SELECT pg_advisory_xact_lock(1)"))
        order(999)
        eventually("a booking commits", lambda: column(database, WAITING.format("advisory")), 120)
        script = threading.Thread(target=column, args=(database, "TRUNCATE oncekeeper_effects"))
        script.start()
        eventually("the script waits for it", lambda: column(database, WAITING.format("relation")))
        kill_all_nodes()
        gate.rollback()
        script.join()
        log = tmp_path / "oncekeeper-data" / "nodes"
        eventually(
            "the check says that it cannot tell",
            lambda: any("emptied or restored" in each.read_text() for each in log.glob("*/**/*.log")),
            120,
        )
        paid += 1
        eventually("the last receipt is sent", lambda: len(set(mailbox.mails)) == paid, 120)
        eventually("the booking is in doubt", lambda: oncekeeper(tmp_path, "status")["tasks"]["suspect"] == 1)

        assert httpx.get(f"{shop.url}/orders/{ids[5]}").json() == {"status": "declined"}
        paid_ids = column(database, "SELECT id FROM orders WHERE status = 'paid' ORDER BY id")
        assert column(database, "SELECT order_id FROM bookings ORDER BY order_id") == paid_ids
        assert column(sa.create_engine(f"sqlite:///{tmp_path}/bank.db"), "SELECT count(*) FROM charges") == [
            paid
        ]
        assert set(mailbox.mails) == {
            (f"<receipt-{each}@example.org>", f"Receipt {each}") for each in paid_ids
        }


@pytest.mark.parametrize(
    ("page", "blocks"),
    [
        ("start/fastapi.md", slice(None)),
        ("guides/transactions.md", slice(1, 2)),
        ("guides/testing.md", slice(5, None)),
    ],
)
def test_the_pages_show_the_code_of_the_example(page: str, blocks: slice) -> None:
    code = "\n".join(file.read_text() for file in SHOP.rglob("*.py"))
    shown = examples(page, "python")[blocks]
    assert shown
    assert [block for block in shown if block not in code] == []
