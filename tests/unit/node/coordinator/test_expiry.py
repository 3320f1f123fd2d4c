"""A task that was postponed does not expire by its former time, whatever its neighbours and its node do."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import ids_of
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.coordinated import World, handler

EXPIRES_MS = 100_000
FAR_MS = 130_000


def new_world(version: int = NEWEST) -> World:
    world = World(1, {"app.send": replace(handler("app.send"), expires_ms=EXPIRES_MS)}, slots={"cpu": 16})
    world.wall_ahead_ms = 10**9
    while world.ledger.version < version:
        world.raise_version()
    return world


def fail_elsewhere(world: World, task: int, delay_ms: int) -> None:
    """A node runs the task, tells the ledger that it has failed, and is gone before it writes to the store."""
    (joined,) = world.propose((c.Join("gone", world.index, 3_000, speaks=NEWEST),))
    (claimed,) = world.propose((c.Claim(joined.session, ids_of([task])),))
    failure = c.Settlement(claimed.spans[0].fence, ids_of([task]), c.Result.RETRY, delay_ms)
    world.propose((c.Settle(joined.session, (failure,)), c.Leave(joined.session)))


def wait(world: World, ms: int) -> None:
    for _ in range(ms // 1_000):
        world.pass_time(1_000)


def work(world: World) -> None:
    for _ in range(30):
        world.work_for_a_moment()


@pytest.mark.parametrize("version", [7, NEWEST])
def test_a_retry_that_is_due_does_not_expire_with_the_rest_of_its_batch(version: int) -> None:
    world = new_world(version)
    ids = world.submit("app.send", 3, submitted_ms=world.wall_ms, due_ms=world.wall_ms + 500)
    wait(world, 1_000)
    fail_elsewhere(world, 1, FAR_MS)
    wait(world, FAR_MS + 10_000)
    world.start("n1")
    work(world)
    assert [world.ledger.describe(each).state for each in ids] == ["executed", "cancelled", "cancelled"]
