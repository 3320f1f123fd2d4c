"""The database of a container is away for longer than the grace of its tasks."""

from __future__ import annotations

import time

import pytest

from tests.support.diskless_shop import TASKS, diskless_shop
from tests.support.postgres import running_server

ORDER = """
@app.task(keep_result=True)
def order(text: str) -> str:
    wait(text)
    note.submit(text + "-receipt")
    return text
"""
GRACE_S = 4


@pytest.mark.nightly
def test_a_handler_whose_first_submit_meets_an_outage_ends_as_usual(tmp_path):
    with running_server() as server, diskless_shop(tmp_path, server.port) as shop:
        (tmp_path / "tasks.py").write_text(TASKS + ORDER)
        shop.start("a", settings={"grace_ms": 1000 * GRACE_S, "grace_ms_max": 1000 * GRACE_S})
        shop.wait_up()
        order = shop.submit("order", "o")
        shop.wait_for("o-began")
        server.kill()
        (tmp_path / "o").touch()
        time.sleep(3 * GRACE_S)
        server.start()
        assert order.result(120) == "o"
        shop.wait_for("o-receipt")
        assert (shop.stop("a"), shop.effects()) == ([0], ["o", "o-began", "o-receipt"])
