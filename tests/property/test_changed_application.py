"""A node's application is changed again and again while tasks run.

None is lost, dead or run twice, and none is still counted as running at the end."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.worker.messages import Ended, HandlerInfo, Part, Report
from tests.support.coordinated import FakeNode, World, handler, settle_all
from tests.support.searches import tries

BOTH = handler("app.both")
OLD = {"app.both": BOTH, "app.old": handler("app.old")}
NEW = {"app.both": replace(BOTH, kind="io", priority=3), "app.new": handler("app.new")}


class ChangingNode(FakeNode):
    def change(self, handlers: dict[str, HandlerInfo]) -> None:
        """What no worker has begun comes back. The processes of the old application end the rest."""
        self.handlers = handlers
        self.feed(m.HandlersKnown(handlers, self.world.slots))
        waiting = [work for work, at in self.works if at == 0]
        self.works = type(self.works)(each for each in self.works if each[1])
        for work in waiting:
            part = Part(0, len(work.bodies), Ended.NOT_STARTED)
            self.feed(m.Reported((Report(work.number, (part,), 0, self.world.now_ms, 0, 0),)))

    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.AskOthers):
            known = {name: name in OLD or name in NEW for name in effect.handlers}
            self._events.append(m.OthersAsked(known))
        else:
            super().perform(effect)


class ChangingWorld(World):
    def new_node(self, name: str, incarnation: int) -> FakeNode:
        return ChangingNode(self, name, incarnation)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seed", range(tries(40)))
def test_tasks_outlive_changes_of_the_application(seed: int) -> None:
    world = ChangingWorld(seed, dict(OLD), slots={"cpu": 2, "io": 2})
    nodes = [world.start(name) for name in ("n1", "n2")]
    for _ in range(150):
        node = world.random.choice(nodes)
        assert isinstance(node, ChangingNode)
        draw = world.random.random()
        if draw < 0.1:
            world.submit(
                world.random.choice(["app.both", "app.old", "app.new"]), world.random.randrange(1, 9)
            )
            node.feed(m.MoreToRead(None))
        elif draw < 0.2:
            node.change(world.random.choice([OLD, NEW]))
        elif draw < 0.5 and node.works:
            node.work_one()
        elif draw < 0.9 and node.asked:
            node.answer_one()
        else:
            world.pass_time(world.random.randrange(1, 2_000))
    for node, handlers in zip(nodes, (OLD, NEW), strict=True):
        assert isinstance(node, ChangingNode)
        node.change(handlers)
        node.feed(m.MoreToRead(None))
    # Each node owns half of the partitions. So first one application is everywhere, and then the other.
    for handlers in (OLD, NEW):
        for node in nodes:
            assert isinstance(node, ChangingNode)
            node.change(handlers)
        for _ in range(40):
            world.work_for_a_moment()
    settle_all(world)
    counts = world.ledger.counts()
    assert (counts.dead, counts.suspect, counts.claimed) == (0, 0, 0)
    assert set(world.effects.values()) <= {1}
    for node in nodes:
        for lane in node.coordinator.lanes:
            assert not lane.by_queue
            assert not any(flow.outstanding or flow.by_queue for flow in lane._handlers.values())
