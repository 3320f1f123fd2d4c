"""A check that never tells leads to a person in its time, however often the node restarts."""

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.worker.messages import Ended, Mode, Part, Report
from tests.support.coordinated import World, handler

WAIT_MS = CoordinatorSettings(node="").check_wait_ms


def never_tells(world, ms):
    """Each run crashes, and each check answers None. Returns how often one was asked."""
    node = world.nodes["n1"]
    asked = 0
    for _ in range(ms // 1_000):
        world.read()
        node.answer_all()
        while node.works:
            work, _ = node.works.popleft()
            asked += work.mode is Mode.CHECK
            part = Part(0, 1, Ended.UNSURE if work.mode is Mode.CHECK else Ended.CRASHED)
            node.feed(m.Reported((Report(work.number, (part,), world.now_ms, world.now_ms, 100, 1),)))
        world.pass_time(1_000)
    return asked


def world_with_a_task():
    world = World(1, {"pay": handler("pay")})
    world.start("n1")
    world.submit("pay", 1)
    return world


def test_a_restart_does_not_begin_the_wait_again():
    world = world_with_a_task()
    held = []
    for _ in range(3):
        never_tells(world, WAIT_MS * 2 // 5)
        held.append(world.ledger.counts().held)
        world.start("n1")
    assert held == [0, 0, 1]


def test_a_check_that_is_first_asked_after_that_time_is_still_asked_again():
    world = world_with_a_task()
    never_tells(world, 3_000)
    world.nodes["n1"].kill()
    for _ in range(WAIT_MS // 1_000):
        world.pass_time(1_000)
    world.start("n1")
    assert never_tells(world, WAIT_MS // 20) > 1
    assert world.ledger.counts().held == 0
    never_tells(world, WAIT_MS // 10)
    assert world.ledger.counts().held == 1
