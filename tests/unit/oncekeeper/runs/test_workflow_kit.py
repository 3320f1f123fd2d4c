"""What the test kit finds in workflows."""

import logging
import random
import time
import uuid
from datetime import datetime

import pytest

from oncekeeper import (
    workflows,
)
from oncekeeper.chaos.testing import NotDeterministic
from oncekeeper.workflows import receive
from tests.support.workflow_shop import Shop


@pytest.fixture
def shop(oncekeeper_cluster):
    return Shop()


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda: time.time(), "time.time"),
        (lambda: datetime.now(), "datetime.now"),
        (lambda: random.randint(1, 2), "random.randint"),
        (lambda: uuid.uuid4(), "uuid.uuid4"),
        (lambda: open(__file__).close(), "io.open"),
    ],
)
def test_the_kit_names_a_call_that_a_replay_would_repeat(shop, call, named):
    with pytest.raises(NotDeterministic, match=rf"shop.flow calls _?{named}\(\) at test_workflow_kit.py:"):
        shop.workflow(lambda: call() and None).submit().result()


def test_the_kit_finds_state_outside_of_the_run(shop):
    with pytest.raises(NotDeterministic, match="does not fit its history"):
        shop.workflow(lambda: shop.do(f"number {len(shop.done)}")).submit().result()


def test_the_kit_allows_logging_and_seeded_chance(shop):
    def code():
        logging.getLogger("shop").warning("begins")
        return shop.do(str(random.Random(workflows.random()).random()))

    assert shop.workflow(code).submit().result() == shop.done[0]


@pytest.mark.thinned(2)
@pytest.mark.parametrize("text", ["a", "mute"])
def test_the_kit_tries_every_crash_point(oncekeeper_crash_points, text):
    shop = Shop()
    flow = shop.workflow(lambda: [shop.do(text), receive("go", timeout="1m"), shop.do("b")])

    def scenario(cluster):
        shop.done.clear()
        (run := flow.submit()).send("go", 1)
        return run.result(), [*shop.done]

    report = oncekeeper_crash_points.of_runs(scenario, fail=False)
    assert report.tried > 15
    assert len(report.failures) == (text == "mute")
    for failure in report.failures:
        assert "shop.do killed before" in failure
        assert "result is not known" in failure


@pytest.mark.parametrize("forgets", [pytest.param(False, marks=pytest.mark.nightly), True])
@pytest.mark.nightly
def test_the_kit_cancels_at_every_point_and_finds_what_is_not_undone(oncekeeper_crash_points, forgets):
    shop = Shop()

    @shop.do.undo(on_doubt="rerun")
    def undo(text: str) -> None:
        if text in shop.done and not forgets:
            shop.done.remove(text)

    flow = shop.workflow(lambda: [shop.do("a"), receive("never", timeout="1m")])

    def scenario(cluster):
        shop.done.clear()
        return flow.submit().result()

    report = oncekeeper_crash_points.of_runs(scenario, undone=lambda: not shop.done, fail=False)
    assert report.cancels == report.tried > 8
    assert {each.rpartition(": ")[2] for each in report.failures} == (
        {"not all is undone"} if forgets else set()
    )
