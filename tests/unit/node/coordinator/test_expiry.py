"""A task that was postponed does not expire by its former time, whatever its neighbours and its node do."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import LogPosition, WaitsFor
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended
from tests.support.coordinated import FakeNode, World, handler

EXPIRES_MS = 100_000
FAR_MS = 130_000
RULES = {
    "plain": "",
    "limit": ValueRule("user", 1).text,
    "ordered": ValueRule("user", ordered="user").text,
    "unique": ValueRule("user", 1, unique="waiting").text,
    "debounce": ValueRule("user", debounce_ms=200, debounce_max_ms=900).text,
}


@pytest.fixture(autouse=True)
def never_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeNode, "_run", lambda *_: Ended.DONE)


def new_world(version: int = NEWEST, per: str = "", expires_ms: int = EXPIRES_MS) -> World:
    info = replace(handler("app.send"), expires_ms=expires_ms, per=per)
    world = World(1, {"app.send": info}, slots={"cpu": 16})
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
        for node in world.nodes.values():
            node.answer_all()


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


def stored(world: World, **options: object) -> int:
    """Submits a delayed task, which a node puts into the store before it is killed."""
    times = {"submitted_ms": world.wall_ms, "due_ms": world.wall_ms + 5_000}
    (task,) = world.submit("app.send", 1, body=b'{"user":1}', **times, **options)
    node = world.start("n1")
    work(world)
    node.kill()
    return task


def move_row(world: World, task: int, delay_ms: int) -> None:
    """Only the store gets the new time, as when a reschedule is cut short, or the ledger is restored after it."""
    (row,) = world.log.delays.find(task)
    world.log.delays.move([LogPosition(row.partition, row.offset)], world.wall_ms + delay_ms)


def pause(world: World, is_paused: bool) -> None:
    world.propose((c.PutQueue("default", is_paused),))


def reasons(world: World, task: int) -> list[WaitsFor]:
    return [row.reason for row in world.log.delays.find(task)]


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize(("pause_ms", "state"), [(90_000, "executed"), (110_000, "cancelled")])
def test_a_time_that_only_the_store_has_outlasts_a_pause(rule: str, pause_ms: int, state: str) -> None:
    world = new_world(per=RULES[rule])
    task = stored(world)
    move_row(world, task, FAR_MS)
    pause(world, True)
    world.start("n1")
    wait(world, FAR_MS + pause_ms)
    assert reasons(world, task) == [WaitsFor.VALUE if rule == "ordered" else WaitsFor.QUEUE]
    world.start("n1")
    pause(world, False)
    work(world)
    assert world.ledger.describe(task).state == state
    world.ledger.check_invariants()


def test_a_time_that_only_the_store_has_outlasts_a_wait_for_another_task() -> None:
    world = new_world()
    before = world.submit("app.send", 1, submitted_ms=world.wall_ms, due_ms=world.wall_ms + FAR_MS + 20_000)
    task = stored(world, after=before)
    move_row(world, task, FAR_MS)
    world.start("n1")
    wait(world, FAR_MS + 10_000)
    assert reasons(world, task) == [WaitsFor.TASKS]
    wait(world, 10_000)
    work(world)
    assert world.ledger.describe(task).state == "executed"


def test_a_row_keeps_its_time_until_the_ledger_has_it() -> None:
    world = new_world()
    task = stored(world)
    move_row(world, task, FAR_MS)
    pause(world, True)
    wait(world, FAR_MS)
    node = world.start("n1")
    for _ in range(5):  # the node's proposals do not arrive
        world.pass_time(100)
    assert (len(node.asked), reasons(world, task)) == (1, [WaitsFor.TIME])
    node.kill()
    world.start("n1")
    wait(world, 5_000)
    pause(world, False)
    work(world)
    assert world.ledger.describe(task).state == "executed"


@pytest.mark.parametrize("has_row", [False, True])
def test_the_end_of_a_long_retry_delay_counts_for_further_attempts_even_if_no_row_has_it(
    monkeypatch: pytest.MonkeyPatch, has_row: bool
) -> None:
    monkeypatch.setattr(
        FakeNode, "_run", lambda _, work, __: Ended.RAISED if work.attempt < 3 else Ended.DONE
    )
    world = new_world()
    if has_row:
        task = stored(world)
    else:
        (task,) = world.submit("app.send", 1, submitted_ms=world.wall_ms, due_ms=world.wall_ms + 500)
    wait(world, 5_000)
    fail_elsewhere(world, task, FAR_MS)
    wait(world, FAR_MS + 10_000)
    world.start("n1")
    work(world)
    assert (world.ledger.describe(task).state, world.starts[task]) == ("executed", 2)


@pytest.mark.parametrize(
    ("version", "expires_ms", "is_moved"),
    [(7, EXPIRES_MS, True), (NEWEST, 0, True), (NEWEST, EXPIRES_MS, False)],
)
def test_the_ledger_is_told_no_time_that_it_does_not_need_or_cannot_take(
    version: int, expires_ms: int, is_moved: bool
) -> None:
    world = new_world(version, expires_ms=expires_ms)
    task = stored(world)
    if is_moved:
        move_row(world, task, 6_000)
    pause(world, True)
    world.start("n1")
    wait(world, 10_000)
    assert (reasons(world, task), world.ledger.describe(task).state) == ([WaitsFor.QUEUE], "new")
