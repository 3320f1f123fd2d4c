"""The simulation's check for idle slots waits for a change of leader among containers, but not for ever."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from oncekeeper.chaos.simulation.mutants.plant import PutIn, several, wrap
from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.chaos.simulation.simulated_cluster import run_seed
from oncekeeper.chaos.simulation.users.crowder import IDLE, LOOK_S, Crowder
from oncekeeper.chaos.simulation.world import RunOptions
from tests.support.seeds import seed_that_finds

WITH_CROWDER = range(1, 60, 3)


async def kill_leader_first(check: Callable[[Crowder], Awaitable[None]], crowder: Crowder) -> None:
    """Kills it when all other clients have ended, so that no other check notices what follows."""
    world = crowder.clients.world
    while not crowder._is_calm():
        await asyncio.sleep(LOOK_S)
    (leader,) = (each for each in world.processes.values() if each.node and each.node.replica.is_leader)
    world.scheduler.after(0, world.driver, leader.strike)
    await check(crowder)


def violated(seed: int, *bugs: PutIn) -> list[int]:
    put_in = several(wrap(Crowder, "end", kill_leader_first), *bugs)
    report = run_seed(seed, RunOptions(diskless=True, faults=False), put_in)
    return [each.invariant for each in report.violations]


def test_a_dead_leaders_session_is_found_if_it_stays_and_excused_until_it_ends() -> None:
    bug = BY_NAME["a-dead-container-leads"].put_in
    seed = seed_that_finds(lambda seed: violated(seed, bug) == [IDLE], WITH_CROWDER, known=16)
    assert violated(seed) == []
