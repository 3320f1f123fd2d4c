"""`attention` reports the tasks that hang in Celery's own worker, and not those that wait for a good reason."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.telemetry.stall import CAUSES
from tests.support.own_workers import OwnShop, own_shop

pytestmark = pytest.mark.nightly

SOON = {"stall_ms": 1000}


def stuck(shop: OwnShop) -> dict[str, str]:
    """Returns the text for each cause."""
    texts = {each["title"]: each["detail"] for each in shop.client.request("GET", "/v1/attention")["needs"]}
    return {cause: texts[advice.title] for cause, advice in CAUSES.items() if advice.title in texts}


def test_a_task_that_hangs_is_reported_with_a_time_limit_or_without(tmp_path: Path):
    with own_shop(tmp_path, SOON) as shop:
        shop.start("-P", "threads").ready()  # Celery keeps no time limit in this pool
        shop.set("go usual")
        assert shop.wait.delay("usual").get(60) == "gone"
        results = [shop.wait.delay("free"), shop.wait.apply_async(("limited",), time_limit=1)]
        eventually("both are reported", lambda: set(stuck(shop)) == {"lengthy", "overdue"})
        assert all("At least 1 task of celery.wait." in text for text in stuck(shop).values())
        assert all("`kill -9`" in text for text in stuck(shop).values())
        shop.set("go free")
        shop.set("go limited")
        assert [each.get(60) for each in results] == ["gone", "gone"]
        eventually("nothing is reported", lambda: not stuck(shop))
        assert (shop.effects("free"), shop.effects("limited")) == (["waits"], ["waits"])


def test_a_worker_that_starts_nothing_is_reported_unless_it_keeps_a_rate_limit(tmp_path: Path):
    with own_shop(tmp_path, SOON, task_annotations={"held": {"rate_limit": "5/m"}}) as shop:
        worker = shop.start().ready()
        for _ in range(3):
            shop.held.delay(name="limited")
        seen = {}
        eventually("two have run", lambda: seen.update(stuck(shop)) or len(shop.effects("limited")) == 2)
        assert seen == {}
        worker.process.send_signal(signal.SIGSTOP)
        text = eventually("it is reported", lambda: stuck(shop).get("unresponsive"))
        assert f"It is process {worker.process.pid} of worker w1.test" in text
        worker.process.kill()  # as the text advises
        shop.start().ready()
        shop.command("wait", "--idle", "--timeout", "60")
        eventually("nothing is reported", lambda: not stuck(shop))
        assert len(shop.effects("limited")) == 3
