"""examples/shop sells, while its nodes and its bank are killed: each order is charged once, and has one receipt."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from email import message_from_bytes
from pathlib import Path
from typing import Any

import httpx
import pytest
import sqlalchemy as sa
from aiosmtpd.controller import Controller

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports
from tests.support.cli_shop import oncekeeper
from tests.support.docs import DOCS
from tests.support.postgres import running_postgres

SHOP = Path(__file__).resolve().parents[2] / "examples" / "shop"
ORDERS = 60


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


@pytest.mark.nightly
def test_each_order_is_charged_once_and_has_one_receipt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop_port, bank_port, smtp_port = free_ports(3)
    mailbox = Mailbox()
    with ExitStack() as stack:
        postgres = stack.enter_context(running_postgres())
        database = f"postgresql+psycopg://postgres@127.0.0.1:{postgres}/postgres"
        for name, value in {
            "SHOP_DATABASE": database,
            "SHOP_BANK": f"http://127.0.0.1:{bank_port}",
            "SHOP_SMTP": f"127.0.0.1:{smtp_port}",
            "BANK_FILE": str(tmp_path / "bank.db"),
            "ONCEKEEPER_CLUSTER": str(tmp_path / "oncekeeper-data"),
        }.items():
            monkeypatch.setenv(name, value)
        smtp = Controller(mailbox, hostname="127.0.0.1", port=smtp_port)
        smtp.start()
        stack.callback(smtp.stop)
        bank = stack.enter_context(killed_after(Web("bank:web", bank_port)))
        oncekeeper(tmp_path, "cluster", "up", "--app", "shop.app:app", "--app-dir", str(SHOP), "--detach")
        stack.callback(oncekeeper, tmp_path, "cluster", "down", "--timeout", "5")
        shop = stack.enter_context(killed_after(Web("shop.web:web", shop_port)))

        ids = []
        for number in range(ORDERS):
            # One of ten customers orders more than the bank gives.
            order = {"email": f"c{number}@example.org", "cents": 200_000 if number % 10 == 0 else 999}
            ids.append(httpx.post(f"{shop.url}/orders", json=order, timeout=30).json()["id"])
            if number % 30 == 15:
                os.kill(oncekeeper(tmp_path, "nodes")["nodes"][number // 30]["pid"], signal.SIGKILL)
                bank.kill()
                bank.start()
        engine = sa.create_engine(database)

        def statuses() -> Counter[str]:
            with engine.connect() as connection:
                return Counter(connection.execute(sa.text("SELECT status FROM orders")).scalars())

        paid = ORDERS * 9 // 10
        eventually(
            "all orders are decided", lambda: statuses() == {"paid": paid, "declined": ORDERS - paid}, 120
        )
        eventually("all receipts are sent", lambda: len(set(mailbox.mails)) == paid, 120)
        counts = oncekeeper(tmp_path, "wait", "--idle", "--timeout", "120")["tasks"]
        assert (counts["executed"], counts["dead"], counts["suspect"]) == (ORDERS + paid, 0, 0)
        with sa.create_engine(f"sqlite:///{tmp_path}/bank.db").connect() as connection:
            assert connection.execute(sa.text("SELECT count(*) FROM charges")).scalar() == paid
        receipts = Counter(subject for _, subject in set(mailbox.mails))
        assert set(receipts.values()) == {1}
        assert len(receipts) == paid
        assert re.fullmatch(r"<receipt-\d+@example.org>", mailbox.mails[0][0])
        assert httpx.get(f"{shop.url}/orders/{ids[0]}").json() == {"status": "declined"}
        engine.dispose()


def test_the_page_shows_the_code_of_the_example() -> None:
    code = "\n".join(file.read_text() for file in SHOP.rglob("*.py"))
    shown = re.findall(r"```python\n(.*?)```", (DOCS / "start/fastapi.md").read_text("utf-8"), re.S)
    assert len(shown) == 3
    assert [block for block in shown if block not in code] == []
