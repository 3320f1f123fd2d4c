"""An entry of beat_schedule with overlap "skip" waits for Celery's task itself, and not for its sending."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.celery_tasks import running_shop
from tests.support.places import PLACES

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("is_remote", PLACES)
def test_times_are_left_out_while_the_last_task_is_in_doubt(tmp_path: Path, is_remote: bool) -> None:
    entries = {
        name: {
            "task": name,
            "schedule": 0.3,
            "args": [5],
            "kwargs": {"name": name},
            "options": {"overlap": "skip"},
        }
        for name in ("held", "checked")
    }
    for name in entries:
        (tmp_path / f"trap after {name}").touch()
    with running_shop(tmp_path, is_remote=is_remote, beat_schedule=entries, worker_concurrency=2) as shop:

        def shown() -> Any:
            return shop.client.request("GET", "/v1/schedules/celery.beat:held")

        (suspect,) = eventually(
            "the first task is in doubt",
            lambda: [
                row["id"] for row in shop.client.tasks("suspect") if row["handler"] == "celery.beat:held"
            ],
        )
        skipped = shown()["skipped"]
        eventually("times are left out", lambda: shown()["skipped"] >= skipped + 3)
        assert (shown()["skipped_behind"], shop.effects("held")) == (suspect, ["[5]"])
        shop.client.request("POST", "/v1/suspects/rule", json={"ids": [suspect], "verdict": "executed"})
        for name in entries:
            eventually(f"{name} goes on", lambda name=name: len(shop.effects(name)) >= 3)
            fired = shop.client.request("POST", f"/v1/schedules/celery.beat:{name}/pause")["fired"]
            eventually("all take effect", lambda name=name, fired=fired: len(shop.effects(name)) >= fired)
            assert shop.effects(name) == ["[5]"] * fired
