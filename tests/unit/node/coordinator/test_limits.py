"""What people may write about limits, in the application and over HTTP."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from oncekeeper import App, InvalidHandler
from oncekeeper.declarations.limits import parse_rate, rate_text
from oncekeeper.node.coordinator.scheduling.limit_gate import LimitGate, too_many_reserved
from oncekeeper.node.views.task.served_queues import unknown_queue
from oncekeeper.raft.ledger.commands import PutLimit, RaiseVersion
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.worker.handlers import calls_of_app
from oncekeeper.worker.messages import HandlerInfo
from tests.support.http_node import FakeNode, serving
from tests.support.ledger_driver import Driver


@pytest.mark.parametrize(
    ("text", "means", "shown"),
    [("10/m", (10, 60_000), "10/m"), ("100/s", (100, 1_000), "100/s"), ("5/30s", (5, 30_000), "5/30s"),
     ("3/0.5h", (3, 1_800_000), "3/30m"), ("7/250ms", (7, 250), "7/250ms")],
)  # fmt: skip
def test_a_rate_is_a_number_of_starts_per_time(text: str, means: tuple[int, int], shown: str) -> None:
    assert parse_rate(text) == means
    assert rate_text(*means) == shown


@pytest.mark.parametrize(
    ("given", "rule"),
    [({"rate": "ten/m"}, "rate='ten/m' must be a number of starts per time, such as 10/m"),
     ({"rate": "0/m"}, "rate=0 must be a whole number from 1"),
     ({"rate": "1/40d"}, "the time must be from 1ms to 31d"),
     ({"concurrency": 0}, "concurrency=0 must be a whole number from 1"),
     ({"weight": "much"}, "weight='much' must be a whole number from 1 to 1000"),
     ({"reserved": -1}, "reserved=-1 must be a whole number from 0")],
)  # fmt: skip
def test_a_wrong_limit_in_the_application_is_refused_with_its_rule(given: dict[str, Any], rule: str) -> None:
    app = App("shop")
    with pytest.raises(InvalidHandler, match=f"queue partner: .*{rule}"):
        app.queue("partner", **given)
    assert app.queues == {}
    if given.keys() <= {"rate", "concurrency"}:
        with pytest.raises(InvalidHandler, match=f"shop.send: .*{rule}"):
            app.task(name="send", **given)(lambda: None)


def test_a_node_ends_no_limit_that_only_another_application_declares() -> None:
    driver = Driver()
    driver.raise_version(2)
    for name in ("ours", "theirs"):
        app = App(name)
        app.queue(f"{name}-partner", concurrency=2)
        app.task(name="send", on_doubt="hold", concurrency=1)(lambda: None)
        _declare(driver, app)
    both = {"queue:ours-partner", "handler:ours.send", "queue:theirs-partner", "handler:theirs.send"}
    assert driver.ledger.limits.by_scope.keys() == both
    newer = App("ours")
    newer.task(name="send", on_doubt="hold")(lambda: None)
    assert _declare(driver, newer) == [
        PutLimit("handler:ours.send", None, "code"),
        PutLimit("queue:ours-partner", None, "code"),
    ]


def test_a_queue_belongs_to_the_application_that_declared_it_last() -> None:
    driver = Driver()
    driver.raise_version(2)
    # An earlier release names no application.
    driver.do(PutLimit("queue:partner", Limit(running=2, owner="code")))
    app = App("ours")
    app.queue("partner", concurrency=2)
    app.task(name="send", on_doubt="hold")(lambda: None)
    _declare(driver, app)
    newer = App("ours")
    newer.task(name="send", on_doubt="hold")(lambda: None)
    _declare(driver, newer)
    assert driver.ledger.limits.by_scope == {}


def test_limits_of_changed_code_are_declared_also_if_the_ledger_has_not_answered_the_former_ones() -> None:
    driver = Driver()
    driver.raise_version(2)
    gate = LimitGate(driver.ledger)

    def declare(running: int) -> None:
        app = App("ours")
        app.task(name="send", on_doubt="hold", concurrency=running)(lambda: None)
        gate.declare(_infos(app))

    def put(running: int) -> PutLimit:
        return PutLimit("handler:ours.send", Limit(running=running, owner="code"))

    declare(2)
    assert gate.declarations() == [put(2)]
    declare(5)
    assert gate.declarations() == []
    gate.declared()
    assert gate.declarations() == [put(5)]


def test_a_removed_limit_ends_also_if_the_replica_is_behind_when_the_code_is_loaded() -> None:
    """A node starts its workers while it catches up, and a new disk has nothing of the ledger."""
    older, newer = App("ours"), App("ours")
    older.task(name="send", on_doubt="hold", concurrency=1)(lambda: None)
    newer.task(name="send", on_doubt="hold")(lambda: None)
    driver = Driver()
    gate = LimitGate(driver.ledger)
    gate.declare(_infos(newer))
    driver.raise_version(2)
    _declare(driver, older)
    assert (gate.has_business, gate.declarations()) == (True, [PutLimit("handler:ours.send", None, "code")])
    gate.declared()
    assert (gate.has_business, gate.declarations()) == (False, [])


def test_a_removed_limit_ends_also_if_the_ledger_had_not_answered_its_declaration() -> None:
    older, newer = App("ours"), App("ours")
    older.task(name="send", on_doubt="hold", concurrency=1)(lambda: None)
    newer.task(name="send", on_doubt="hold")(lambda: None)
    driver = Driver()
    driver.raise_version(2)
    gate = LimitGate(driver.ledger)
    gate.declare(_infos(older))
    (put,) = gate.declarations()
    gate.declare(_infos(newer))
    assert gate.declarations() == []
    driver.do(put)
    gate.declared()
    assert gate.declarations() == [PutLimit("handler:ours.send", None, "code")]


def _declare(driver: Driver, app: App) -> list[PutLimit]:
    """Does what a node does when it starts with the application, and returns its commands."""
    gate = LimitGate(driver.ledger)
    gate.declare(_infos(app))
    commands = gate.declarations()
    for command in commands:
        driver.do(command)
    return commands


def _infos(app: App) -> dict[str, HandlerInfo]:
    """Returns what the workers of a node tell of the application."""
    return {name: calls.info for name, calls in calls_of_app(app).items()}


def test_a_node_cannot_serve_a_queue_that_the_application_does_not_name() -> None:
    app = App("shop")
    mail = app.queue("mail")
    app.task(name="send", on_doubt="hold", queue=mail)(lambda: None)
    app.task(name="charge", on_doubt="hold", queue="money")(lambda: None)
    assert unknown_queue({"mail", "money", "default"}, _infos(app)) == ""
    wrong = "queues: the application names no queue 'mial', only default, mail, money"
    assert unknown_queue({"mial", "mail"}, _infos(app)) == wrong


def test_more_reserved_slots_than_a_pool_can_spare_are_refused() -> None:
    assert too_many_reserved(15, {"io": 16}) == ""
    assert too_many_reserved(16, {"io": 16}).endswith("the pool of a node can spare 15")


async def test_limits_are_changed_over_http_or_not_at_all(tmp_path: Path) -> None:
    node = FakeNode(tmp_path)
    code = Limit(running=4, owner="code")
    async with serving(node) as call:
        node.apply(RaiseVersion(2, ()))
        node.apply(PutLimit("queue:partner", code))
        for body, status, field in (
            ({"rate": "fast"}, 400, "rate"),
            ({"concurrency": 0}, 400, "concurrency"),
            ({"weight": "much"}, 400, "weight"),
            ({"reserved": 16}, 400, "reserved"),
        ):
            answer = await call.post("/v1/queues/partner/limits", body)
            assert (answer.status, answer.body["field"]) == (status, field), answer.body
        unknown = await call.post("/v1/queues/prtner/limits", {"rate": "10/m"})
        assert (unknown.status, unknown.body["field"]) == (404, "queue")
        assert node.ledger.limits.by_scope["queue:partner"].running == 4  # nothing has changed
        answer = await call.post("/v1/queues/partner/limits", {"rate": "20/m", "weight": 3, "by": "ann"})
        assert answer.body == {
            "queue": "partner", "rate": "20/m", "concurrency": 4, "weight": 3, "reserved": 0, "set_by": "ann",
        }  # fmt: skip
        node.apply(PutLimit("queue:partner", code))  # a node with the same code starts
        assert node.ledger.limits.by_scope["queue:partner"].weight == 3
        back = await call.post("/v1/queues/partner/limits", {"as_declared": True})
        assert (back.status, back.body["rate"], "queue:partner" in node.ledger.limits.by_scope) == (
            200,
            None,
            False,
        )
        await call.post("/v1/queues/partner/limits", {"rate": "20/m", "is_new": True})
        row = next(row for row in (await call.get("/v1/queues")).body["queues"] if row["queue"] == "partner")
        assert row["limits"]["rate"] == "20/m"


def test_tasks_get_more_time_to_start_while_the_ledger_answers_slowly() -> None:
    """With a fixed time, a busy cluster gave back all tasks of a rate, and ran none."""
    driver = Driver()
    driver.raise_version(2)
    driver.do(PutLimit("queue:q", Limit(50, 1_000)))
    gate = LimitGate(driver.ledger)
    scopes = ("queue:q",)
    within = []
    for answer_ms in (5, 300, 5, *(5 for _ in range(50))):
        gate.claimed(0, scopes, 1)
        gate.answered(0, scopes, 1, answer_ms)
        within.append(gate.start_within_ms(scopes))
    assert (within[0], within[1], within[-1]) == (100, 1_200, 100)
    assert 1_000 < within[2] < 1_200
