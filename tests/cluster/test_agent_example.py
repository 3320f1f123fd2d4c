"""examples/agent in a real browser: the worker is killed in the tool, and the refund is paid once."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.browser import PATIENCE_MS, chromium
from tests.support.places import cluster_up
from tests.support.programs import ROOT

pytestmark = pytest.mark.nightly
SORRY = "I am sorry about order 7. I will ask whether I may refund it."


@contextmanager
def site_in(folder):
    """Yields its address. The socket listens before the server starts, so nobody has to wait for that."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        number = listener.fileno()
        command = [sys.executable, "-m", "uvicorn", "web:site", "--fd", str(number)]
        env = os.environ | {"ONCEKEEPER_CLUSTER": str(folder / "oncekeeper-data")}
        with subprocess.Popen(command, cwd=folder, env=env, pass_fds=[number]) as server:
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                server.kill()


def test_the_agent_streams_asks_and_refunds_once_although_its_worker_is_killed(tmp_path, monkeypatch):
    folder = shutil.copytree(ROOT / "examples" / "agent", tmp_path / "agent")
    bank = folder / "refunds.txt"
    complaints = []
    monkeypatch.setenv("BANK_DELAY_S", "600")
    with (
        cluster_up(folder, "agent:app", "--nodes", "1"),
        site_in(folder) as address,
        chromium() as browse,
        browse(complaints) as page,
    ):
        page.goto(address)
        page.get_by_role("button", name="Ask").click()
        asking = [SORRY, "Refund order 7? Approve Refuse"]
        expect(page.locator("main p")).to_have_text(asking, timeout=PATIENCE_MS)
        page.reload()
        expect(page.locator("main p")).to_have_text(asking, timeout=PATIENCE_MS)
        assert not bank.exists()

        page.get_by_role("button", name="Approve").dblclick()
        eventually("the bank has paid", lambda: bank.exists() and bank.read_text().endswith("\n"))
        os.kill(int(bank.read_text().split()[-1]), signal.SIGKILL)
        ending = [SORRY, "This is what has happened: order 7 is refunded.", "The chat is over."]
        expect(page.locator("main p")).to_have_text(ending, timeout=PATIENCE_MS)
    assert (bank.read_text().count("order 7"), complaints) == (1, [])
