"""A node that can only wait does not look at its tasks again and again."""

from __future__ import annotations

from msgspec.structs import replace

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.worker.messages import Ended, Part, Report
from tests.support.coordinated import FakeNode, World, handler


def looks_within(node: FakeNode, ms: int) -> int:
    """Passes time for this node alone, and counts how often it wants to look. The ledger's clock stands still."""
    world = node.world
    looks = 0
    end_ms = world.now_ms + ms
    while (at_ms := node.coordinator.next_look_ms()) is not None and at_ms < end_ms:
        world.now_ms = max(world.now_ms, at_ms)
        node.feed(m.Tick())
        looks += 1
        assert looks <= ms, "it looks again at once"
    world.now_ms = end_ms
    return looks


def test_a_node_without_a_session_does_not_look_at_suspects() -> None:
    world = World(1, {"pay": handler("pay")})
    lost = world.start("n1")
    world.submit("pay", 8)
    lost.feed(m.MoreToRead(None))
    lost.answer_all()
    lost.kill()
    node = world.start("n2")
    while world.ledger.counts().suspect == 0:
        world.pass_time(100)
    node.feed(m.MoreToRead(None))  # it waits for the testimony of n1
    node.feed(m.SessionLost())
    assert looks_within(node, 2_000) <= 10


def test_retries_are_looked_at_together_until_the_ledgers_clock_moves() -> None:
    world = World(1, {"pay": handler("pay")})
    node = world.start("n1")
    for _ in range(20):
        world.submit("pay", 1)
        world.now_ms += 7  # so that each retry is due at another time
        node.feed(m.MoreToRead(None))
        node.answer_all()
        while node.works:
            work, _ = node.works.popleft()
            now = world.now_ms
            node.feed(m.Reported((Report(work.number, (Part(0, 1, Ended.RAISED),), now, now, 100, 1),)))
            node.answer_all()
    assert 1 <= looks_within(node, 1_000) <= 25


def test_a_node_that_cannot_claim_does_not_look_at_its_limits() -> None:
    limited = replace(handler("pay"), starts=1, window_ms=10_000)
    world = World(1, {"pay": limited, "send": handler("send"), "ring": handler("ring")}, slots={"cpu": 16})
    node = world.start("n1")
    world.raise_version()
    node.feed(m.Tick())
    node.answer_all()
    world.submit("pay", 8)
    node.feed(m.MoreToRead(None))
    node.answer_all()
    node.work_one()
    node.answer_all()
    assert not node.works  # the others wait until the limit has room
    assert 1 <= looks_within(node, 2_000) <= 100
    for name in ("send", "ring"):
        world.submit(name, 1)
        node.feed(m.MoreToRead(None))
    assert len(node.asked) == 2  # and the ledger does not answer any more
    assert looks_within(node, 2_000) <= 10
    node.feed(m.SessionLost())
    assert looks_within(node, 2_000) <= 10
