"""docs/start/flask.md, followed in an empty folder."""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.docs import DOCS, examples
from tests.support.procedures import commands_of

TABLES = "from shop import create_app, db\nwith create_app().app_context(): db.create_all()"
REQUESTS = """
from flask.cli import ScriptInfo
from sqlalchemy import event
from sqlalchemy.orm import Session

client = ScriptInfo({app!r}).load_app().test_client()
print([client.post("/orders", data=dict(item="cup")).json["id"] for _ in range(30)] == list(range(1, 31)))
event.listen(Session, "before_commit", lambda session: (session.flush(), 1 / 0))
print(client.post("/orders", data=dict(item="pot")).status_code)
"""


@pytest.mark.nightly
def test_the_orders_of_the_page_are_packed_and_a_failed_request_leaves_no_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def python(program: str) -> list[str]:
        ran = subprocess.run(
            [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.split()

    def rows(query: str) -> list[tuple[object, ...]]:
        with closing(sqlite3.connect(tmp_path / "shop.db", timeout=60)) as database:
            return database.execute(query).fetchall()

    page = (DOCS / "start/flask.md").read_text("utf-8")
    for name, text in re.findall(r"`(\w+\.py)`:\n\n```python\n(.*?)```", page, re.S):
        (tmp_path / name).write_text(text)
    (example,) = examples("start/flask.md", "console")
    export, up, serve = commands_of(example)
    monkeypatch.setenv(*export.split()[1].replace("$PWD", str(tmp_path)).split("="))
    python(TABLES)
    oncekeeper(tmp_path, *up.split()[1:])
    try:
        eventually(
            "the outbox is there", lambda: ("oncekeeper_outbox",) in rows("SELECT name FROM sqlite_master")
        )
        assert python(REQUESTS.format(app=serve.split()[2])) == ["True", "500"]
        eventually("all are packed", lambda: rows('SELECT status FROM "order"') == [("packed",)] * 30)
        eventually("the outbox is empty", lambda: not rows("SELECT * FROM oncekeeper_outbox"))
        oncekeeper(tmp_path, "wait", "--idle", "--timeout", "60")
        tasks = oncekeeper(tmp_path, "status")["tasks"]
        assert {state: count for state, count in tasks.items() if count} == {"executed": 30}
    finally:
        oncekeeper(tmp_path, "cluster", "down", "--timeout", "5")
