"""Each pool of Celery's own worker runs as many tasks at once as it has slots."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.node.coordinator.scheduling.learned_classes import LONG_US
from tests.support.own_workers import OwnShop, own_shop
from tests.support.programs import tool
from tests.support.searches import each_once

pytestmark = [pytest.mark.nightly, pytest.mark.slow]


def with_libraries(pool: str, version: str) -> dict[str, str]:
    """Returns the variables for a worker with this Celery ("": that of the lock)."""
    wanted = filter(None, (version, pool if pool == "eventlet" else ""))
    return {"PYTHONPATH": ":".join(tool("get-celery", each) for each in wanted)}


def fill(shop: OwnShop, name: str, slots: int) -> None:
    """Sends one task more than there are slots, and lets them end when all slots are busy."""
    sent = [shop.wait.delay(name) for _ in range(slots + 1)]
    eventually(f"{slots} run at once", lambda: len(shop.effects(name)) == slots)
    time.sleep(3 * LONG_US / 1e6)  # if they were short, the node would claim the next ones ahead
    assert len(shop.in_state("running")) == slots
    shop.set(f"go {name}")
    eventually(
        "all have ended", lambda: all(each.successful() for each in sent) and not shop.in_state("running")
    )
    assert len(shop.effects(name)) == slots + 1


@pytest.mark.parametrize(("pool", "version"), each_once(["gevent", "eventlet"], ["5.3", "5.6", ""]))
def test_a_green_pool_fills_its_slots_also_after_it_has_grown(tmp_path: Path, pool: str, version: str):
    with own_shop(tmp_path) as shop:
        options = "-P", pool, "-c", "12", "--prefetch-multiplier", "1"
        worker = shop.start(*options, **with_libraries(pool, version)).ready()
        revoked = shop.echo.apply_async((1,), queue="unserved")
        revoked.revoke()  # its own small task comes to an idle pool
        eventually("that task has run", lambda: shop.in_state("executed"))
        fill(shop, "first", 12)
        shop.app.control.pool_grow(8, reply=True, limit=1, timeout=WAIT_S)
        fill(shop, "grown", 20)
        assert worker.end() == 0


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_a_task_that_a_green_pool_terminates_is_not_in_doubt(tmp_path: Path, pool: str):
    """The task's greenlet ends while Celery is still storing the revoke, as with any backend on the network."""
    (tmp_path / "yielding.py").write_text(
        "import time\n"
        "from celery.backends.base import Backend\n"
        "mark = Backend.mark_as_revoked\n"
        "Backend.mark_as_revoked = lambda *args, **named: (time.sleep(0.2), mark(*args, **named))[1]\n"
    )
    with own_shop(tmp_path) as shop:
        path = f"{tmp_path}:{with_libraries(pool, '')['PYTHONPATH']}"
        worker = shop.start("-P", pool, "-I", "yielding", PYTHONPATH=path).ready()
        result = shop.wait.delay("terminated")
        eventually("it runs", lambda: shop.effects("terminated"))
        (task,) = shop.in_state("running").values()
        result.revoke(terminate=True)
        eventually("it has ended", lambda: result.ready() and not shop.in_state("running"))
        assert (result.state, shop.client.handle(task).status()) == ("REVOKED", "executed")
        assert (worker.end(), shop.effects("terminated")) == (0, ["waits"])
