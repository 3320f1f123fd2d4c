"""While the cluster is in economy (raft/consensus/economy.py), a settlement waits a moment for the next claim."""

from __future__ import annotations

import pytest

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.worker.messages import Ended, Part, Report
from tests.support.coordinated import FakeNode, World, handler


def asked(node: FakeNode) -> list[list[str]]:
    return [[type(command).__name__ for command in each.commands] for each in node.asked]


def after_a_task(*events: m.Event, ended: Ended = Ended.DONE, took_ms: int = 1) -> FakeNode:
    world = World(1, {"pay": handler("pay")})
    node = world.start("n1")
    world.submit("pay", 1)
    world.read()
    node.answer_all()
    for event in events:
        node.feed(event)
    world.now_ms += took_ms
    work, _ = node.works.popleft()
    node.feed(m.Reported((Report(work.number, (Part(0, 1, ended),), 1, 1, 100, 1),)))
    return node


def test_a_settlement_goes_with_the_next_claim() -> None:
    node = after_a_task(m.EconomyChanged(True))
    assert (asked(node), node.coordinator.idle) == ([], False)
    node.world.submit("pay", 1)
    node.world.read()
    assert asked(node) == [["Settle", "Claim"]]


def test_a_settlement_goes_alone_if_no_claim_comes() -> None:
    node = after_a_task(m.EconomyChanged(True))
    node.world.now_ms += 39
    assert node.coordinator.next_look_ms() == node.world.now_ms
    node.feed(m.Tick())
    assert asked(node) == [["Settle"]]


@pytest.mark.parametrize("event", [m.EconomyChanged(False), m.Drain(), m.SessionLost()])
def test_a_settlement_stops_waiting_when_the_reason_is_gone(event: m.Event) -> None:
    node = after_a_task(m.EconomyChanged(True))
    node.feed(event)
    assert asked(node) == [["Settle"]]


def test_a_settlement_does_not_wait_without_economy_or_after_a_failure_or_long_after_the_last_claim() -> None:
    nodes = (
        after_a_task(),
        after_a_task(m.EconomyChanged(True), ended=Ended.RAISED),
        after_a_task(m.EconomyChanged(True), took_ms=40),
    )
    assert [asked(node) for node in nodes] == [[["Settle"]]] * 3
