"""An I/O handler that begins to compute gets other processes, and its tasks still run once."""

from __future__ import annotations

import msgspec
import pytest

from oncekeeper.chaos.simulation.mutants.plant import edit
from oncekeeper.node.coordinator.scheduling.lane import Lane
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.worker.messages import COMPUTING
from tests.support.coordinated import World, handler, run_schedule, settle_all
from tests.support.searches import tries

SEEDS = range(5)
TASKS = 800
PHASE_MS = 12_000
"""For so long the handler computes, and then it does not. A node changes a class once in 10 s."""


def computes_us(world: World, name: str) -> int:
    return 50_000 if name == "app.turns" and world.now_ms // PHASE_MS % 2 else 100


def lane_of(world: World, node: str, name: str) -> Lane:
    lanes = world.nodes[node].coordinator.lanes
    return lanes._lanes[COMPUTING if lanes.computes(name) else "io"]


def play(seed: int) -> None:
    """Two nodes with two handlers, one of which changes. Nodes die in the meantime. Then the books must balance."""
    handlers = {
        name: msgspec.structs.replace(handler(name), kind="io") for name in ("app.turns", "app.waits")
    }
    world = World(seed, handlers, slots={"io": 4, COMPUTING: 3}, computes_us=computes_us)
    for name in ("n1", "n2"):
        world.start(name)
    seen = set()
    for _ in range(10):
        for name in handlers:
            world.submit(name, TASKS // 20)
        world.read()
        for _ in range(5):
            run_schedule(world, 30, kills=0.005)
            world.pass_time(1_000)
            seen |= {
                node.coordinator.lanes.computes("app.turns") for node in world.nodes.values() if node.alive
            }
    settle_all(world)
    assert seen == {False, True}, "its class has changed"
    assert not any(node.coordinator.lanes.computes("app.waits") for node in world.nodes.values())
    assert set(world.effects.values()) == {1}
    assert len(world.effects) == TASKS
    for name in ("n1", "n2"):
        lanes = world.nodes[name].coordinator.lanes
        for lane in lanes:
            assert not lane.by_queue
            assert {flow.outstanding for flow in lane._handlers.values()} <= {0}


def play_all() -> None:
    for seed in SEEDS:
        play(seed)


@pytest.mark.thinned(2)
@pytest.mark.parametrize("seed", SEEDS[: tries(len(SEEDS))])
def test_tasks_run_once_while_the_class_of_their_handler_changes(seed: int) -> None:
    play(seed)


PLANTS = {
    "waiting tasks are forgotten": edit(Lanes, "_move", "self.push(piece, now_ms)", "pass"),
    "running ones are counted twice": edit(Lane, "give", "self.by_queue -= stats.by_queue", "pass"),
    "or not at all": edit(
        Lane, "give", "other._handlers[handler] = self.handler(handler)", "self.handler(handler)"
    ),
}


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_the_test_finds_planted_bugs(name: str) -> None:
    with PLANTS[name](), pytest.raises(AssertionError):
        play_all()
