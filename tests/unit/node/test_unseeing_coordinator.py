"""A node with ``claims_unseen`` claims the tasks that another node runs, also if it looks at them twice."""

from __future__ import annotations

import pytest

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.loans import Wish, code_of
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.unseeing_coordinator import UnseeingCoordinator
from oncekeeper.raft.ledger.answers import Answered, Outcome
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler


@pytest.mark.parametrize("meanwhile", ["a wish for a loan", "a change of owners"])
def test_it_claims_a_running_task_once_it_has_a_free_slot(monkeypatch, meanwhile):
    world = World(0, {"a": handler("a")})
    running = world.start("n1")
    world.submit("a", 1)
    world.read()
    running.answer_all()
    assert len(running.works) == 1

    heard = []
    propose = world.propose

    def listen(commands):
        answers = propose(commands)
        heard.extend(span.outcome for each in answers if isinstance(each, Answered) for span in each.spans)
        return answers

    monkeypatch.setattr(FakeNode, "assign", lambda _: None)
    monkeypatch.setattr(world, "propose", listen)
    woken = world.start("n2")
    woken.coordinator = UnseeingCoordinator(world.ledger, CoordinatorSettings("n2", keeps_journals=False))
    woken.feed(m.HandlersKnown(woken.handlers, world.slots))
    woken.feed(m.WorkersReady({"cpu": 0}))  # its worker was killed, and the next one is still starting
    woken.feed(m.SessionBegan(woken.session))

    def own(partitions):
        woken.feed(m.Assigned(dict.fromkeys(partitions, 0), woken.queues, {}, costs=woken.costs))
        woken.feed(m.MoreToRead(None))

    own(range(PARTITIONS))
    if meanwhile == "a change of owners":
        own(())
        own(range(PARTITIONS))
    else:
        wish = Wish(woken.session, "default", "a", code_of(woken.handlers["a"]), 1)
        woken.coordinator.lend(wish, world.now_ms, world.wall_ms)
    woken.answer_all()
    assert heard == []

    woken.feed(m.WorkersReady(world.slots))
    for _ in range(20):
        world.pass_time(500)
        woken.answer_all()
    assert heard == [Outcome.HELD]
