"""What a Celery application expects of its processes also holds when Oncekeeper's workers import it."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.places import cluster_up, remote_workers
from tests.support.programs import run_program

pytestmark = pytest.mark.nightly

SHOP = """
import time
from pathlib import Path
from celery import Celery, signals

app = Celery("shop", broker="oncekeeper://", task_routes={"export": {"queue": "routed"}})

def note(word):
    with open("notes", "a") as file:
        print(word, file=file)

@signals.celeryd_init.connect
def set_up(conf, **_):
    note("init")
    conf.worker_concurrency = 3

    @app.task(name="export")
    def export(size):
        table = b"x" * size
        note("began")
        while Path("notes").read_text().count("began") < 3:
            time.sleep(0.05)
        time.sleep(2)  # longer than a process may be above its bound
        note("ended")
"""


def test_a_large_routed_task_of_celeryd_init_runs_and_no_process_starts_beside_it(tmp_path: Path):
    (tmp_path / "shop.py").write_text(SHOP)
    with (
        cluster_up(tmp_path, "", "--nodes", "1"),
        remote_workers(tmp_path, "shop:app", 1, "--queues", "routed"),
    ):
        send = "import shop; [shop.app.send_task('export', (size,)) for size in (1_200_000_000, 1, 1)]"
        run_program([sys.executable, "-c", send], cwd=tmp_path)
        eventually("all have ended", lambda: (tmp_path / "notes").read_text().count("ended") == 3)
        (worker,) = oncekeeper(tmp_path, "workers")["workers"]
    assert (tmp_path / "notes").read_text().split()[:8] == ["init"] * 4 + ["began"] * 3 + ["ended"]
    assert worker["queues"] == ["celery.oncekeeper", "routed"]
