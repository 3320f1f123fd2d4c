"""The cases of tests/support/bookings.py in real workers, and what only real workers can show."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.bookings import CASES, Shop, expected
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster


@pytest.mark.parametrize(
    ("database", "has_outbox"),
    [
        ("sqlite", False),
        pytest.param("sqlite", True, marks=[pytest.mark.nightly, pytest.mark.search]),
        pytest.param("postgresql", False, marks=[pytest.mark.nightly, pytest.mark.search]),
        pytest.param("postgresql", True, marks=pytest.mark.nightly),
    ],
)
@pytest.mark.nightly
def test_each_task_runs_that_committed_work_has_submitted_and_no_other(
    tmp_path: Path, database: str, has_outbox: bool
) -> None:
    with ExitStack() as stack:
        # All cases wait for the one lock of SQLite. If one gave up after the usual 5 s, it would run again,
        # and submit other tasks than it names.
        url = f"sqlite:///{tmp_path}/shop.db?timeout=90"
        if database == "postgresql":
            url = (
                f"postgresql+psycopg://postgres@127.0.0.1:{stack.enter_context(running_postgres())}/postgres"
            )
        shop = Shop(url, has_outbox, tmp_path / "payouts")
        stack.callback(shop.engine.dispose)
        shop.create()
        env = {"BOOKINGS_URL": url, "BOOKINGS_OUTBOX": str(has_outbox), "BOOKINGS_PAYOUTS": str(shop.payouts)}
        cluster = stack.enter_context(
            RealCluster(tmp_path, nodes=1, env=env, app="tests.support.bookings:app")
        )
        cluster.up()
        shop.app.use(cluster.client)
        handles = {name: shop.submit(name) for name in CASES}
        waiter = shop.waits.submit()
        for handle in handles.values():
            handle.result(timeout=90, default=None)
        assert waiter.result(timeout=90) == ["cancelled", "bookings.payout"]
        right = expected(*CASES) + Counter(["waits: now", "waits: last"])
        eventually("all payouts", lambda: not right - shop.paid() or None)
        cluster.wait_idle()
        assert (shop.paid() - right, shop.booked()) == ({}, set(CASES))


@pytest.mark.nightly
def test_a_handler_that_submits_66000_tasks_and_raises_once_has_each_of_them_run_once(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    shop = Shop(url, False, tmp_path / "payouts")
    shop.create()
    env = {"BOOKINGS_URL": url, "BOOKINGS_OUTBOX": "False", "BOOKINGS_PAYOUTS": str(shop.payouts)}
    with RealCluster(tmp_path, nodes=1, env=env, app="tests.support.bookings:app") as cluster:
        cluster.up()
        shop.app.use(cluster.client)
        shop.spreads.submit(66_000).result(timeout=120)
        cluster.wait_idle()
    assert shop.paid() == {f"spreads: {number}": 1 for number in range(66_000)}
