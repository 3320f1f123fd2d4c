"""Installs a new release of the product on a running cluster, node by node, as docs/operate/releases.md says."""

from __future__ import annotations

from oncekeeper.chaos.simulation.machines.nodes import SimulatedNodes
from oncekeeper.chaos.simulation.world import World
from oncekeeper.raft.ledger.versions import NEWEST

BEGIN_S = 0.8
REBOOT_S = 0.6


def install_new_release(world: World, nodes: SimulatedNodes) -> None:
    """Restarts each node with the new release, in any order and at any time until the faults are over.

    Sometimes the first node goes back to the old release before the last one gets the new one. The operator then
    does not wait for the first node, so that node is still starting when the last node is upgraded.
    """
    if not world.upgrades:
        return
    draw = world.random
    scheduler = world.scheduler
    names = draw.sample(world.names, len(world.names))
    times = sorted(BEGIN_S + (world.healed_s - BEGIN_S) * draw.random() for _ in names)
    for name, at in zip(names, times, strict=True):
        scheduler.at(at, world.driver, _install, world, nodes, name, NEWEST)
    if draw.random() < 0.5:
        scheduler.at(times[-1] - 0.01, world.driver, _install, world, nodes, names[0], world.old_release)
        scheduler.at(world.healed_s + REBOOT_S, world.driver, _install, world, nodes, names[0], NEWEST)


def _install(world: World, nodes: SimulatedNodes, name: str, speaks: int) -> None:
    goes_back = speaks < world.speaks[name]
    world.speaks[name] = speaks
    world.judge.note(name, "INSTALL", None, f"a release that speaks ledger version {speaks}")
    world.judge.reached.add("the old release again" if goes_back else "a new release")
    process = nodes.processes[name]
    if goes_back:
        nodes.stay_down.add(name)
        process.die()
        after_s = REBOOT_S * world.random.random()
        world.scheduler.after(after_s, world.driver, _boot, nodes, name)
    elif process.alive and process.node is not None and world.random.random() < 0.5:
        process.loop.enter(process.node.stop)
    else:
        process.die()


def _boot(nodes: SimulatedNodes, name: str) -> None:
    nodes.stay_down.discard(name)
    nodes.start(name)
