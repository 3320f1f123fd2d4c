"""A task that is in the log twice waits as its first submit, or its last reschedule, says."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from oncekeeper import App
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.dedup.ids import Ids, TaskId, ids_of, keyed_id
from oncekeeper.log.locating import stored_positions
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.partitioning import partition_of_key
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import encode_task
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.waiting import second_copies
from oncekeeper.node.leader.task_requeuer import append_again
from oncekeeper.node.operations.reschedule import Rescheduled
from oncekeeper.raft.ledger.commands import Cancel, PutLimit, RaiseVersion, Revive
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.settings import LedgerSettings
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, Mode, Part, Report
from tests.support.coordinated import PARTITIONS, FakeNode, RescheduleCaller, World, handler, settle_all

DAY_MS = 86_400_000


class ByQueue(World):
    """As on Kafka: each partition has one queue, and the log takes every copy."""

    def new_node(self, name: str, incarnation: int) -> FakeNode:
        node = super().new_node(name, incarnation)
        node.queues = dict.fromkeys(range(PARTITIONS), "default")
        return node


def started(kind: type[World] = ByQueue) -> World:
    world = kind(1, {"mail": handler("mail")})
    world.start("n1")
    return world


def submit(world: World, *keys: str, handler: str = "mail", **options: Any) -> TaskId:
    ids = Ids(keys=tuple(keyed_id("default", key) for key in keys))
    bodies = (b"{}",) * len(keys)
    batch = TaskBatch(
        handler=handler, ids=ids, bodies=bodies, keys=keys, submitted_ms=world.wall_ms, **options
    )
    world.log.append([batch])
    return ids.keys[0]


def work(world: World, ahead_ms: int = 0) -> None:
    world.wall_ahead_ms += ahead_ms
    for _ in range(4):
        world.work_for_a_moment()


@pytest.mark.parametrize("between", ["nothing", "work", "restart"])
@pytest.mark.parametrize("delay_ms", [1_900, DAY_MS])
def test_a_second_copy_does_not_start_a_delayed_task(delay_ms: int, between: str) -> None:
    world = started()
    task = submit(world, "a", due_ms=world.wall_ms + delay_ms)
    if between != "nothing":
        work(world)
    if between == "restart":
        world.nodes["n1"].kill()
        world.start("n1")
    other = submit(world, "b", "a", "a")
    work(world)
    assert world.effects == {other: 1}
    world.pass_time(1_900)
    work(world, delay_ms)
    assert (world.effects, world.unsettled()) == ({other: 1, task: 1}, 0)


def test_a_new_owner_remembers_a_first_copy_that_it_reads_together_with_a_stored_task() -> None:
    def partition_of(key: str) -> int:
        return partition_of_key(keyed_id("default", key), PARTITIONS)

    world = started()
    task = submit(world, "a", due_ms=world.wall_ms + 1_900)  # it waits in memory, and holds the position
    neighbour = next(key for key in map(str, range(1000)) if partition_of(key) == partition_of("a"))
    submit(world, neighbour, due_ms=world.wall_ms + DAY_MS)
    work(world)
    world.nodes["n1"].kill()
    world.start("n1")
    work(world)
    submit(world, "a")
    work(world)
    assert not world.effects
    world.pass_time(1_900)
    work(world)
    assert world.effects == {task: 1}


def test_a_second_copy_does_not_pass_the_task_before_the_first() -> None:
    world = started()
    task = submit(world, "a", after=ids_of([keyed_id("default", "parent")]))
    submit(world, "a")
    work(world)
    assert not world.effects
    parent = submit(world, "parent")
    work(world)
    assert world.effects == {parent: 1, task: 1}


def with_backlog(tasks: int) -> World:
    """Returns a world whose node has left most tasks in the log. They wait for a rate."""
    daily = msgspec.structs.replace(handler("mail"), starts=1, window_ms=DAY_MS)
    world = ByQueue(1, {"mail": daily, "free": handler("free")}, ready_max=64)
    while world.ledger.version < NEWEST:
        world.raise_version()
    world.start("n1")
    submit(world, *map(str, range(tasks)))
    work(world)
    return world


def noted(world: World) -> int:
    return sum(len(each.first_offsets) for each in world.nodes["n1"].coordinator._state.copies._read.values())


def test_a_second_copy_does_not_overtake_a_first_one_that_was_left_in_the_log() -> None:
    world = with_backlog(100)
    other = submit(world, "other", "99", handler="free")
    work(world)
    assert (world.effects[other], world.effects[keyed_id("default", "99")]) == (1, 0)
    world.propose((PutLimit("handler:mail", Limit(by="ana")),))
    settle_all(world)
    assert (set(world.effects.values()), len(+world.effects)) == ({1}, 101)


def test_the_ids_of_ended_tasks_are_forgotten_although_a_backlog_holds_the_position() -> None:
    world = with_backlog(40)
    for number in range(10):
        submit(world, *(f"{number}/{each}" for each in range(10)), handler="free")
        work(world)
    assert noted(world) < 40 + 30


def test_the_ids_of_a_backlog_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(second_copies, "LEFT_IDS_MAX", 20)
    world = with_backlog(60)
    for number in range(4):
        submit(world, *(f"{number}/{each}" for each in range(20)))
        work(world)
    assert noted(world) == 60
    world.propose((PutLimit("handler:mail", Limit(by="ana")),))
    settle_all(world)
    assert sorted(world.effects.values()) == [1] * 140


def test_the_same_submit_again_does_not_undo_a_reschedule() -> None:
    world = started()
    due_ms = world.wall_ms + DAY_MS
    task = submit(world, "a", due_ms=due_ms)
    work(world)
    assert RescheduleCaller(world).reschedule(task, due_ms + DAY_MS) == Rescheduled()
    submit(world, "a", due_ms=due_ms)
    work(world)
    work(world, DAY_MS)
    assert not world.effects
    work(world, DAY_MS)
    assert world.effects == {task: 1}


def test_a_retried_task_is_no_second_copy() -> None:
    world = started()
    task = submit(world, "a", due_ms=world.wall_ms + DAY_MS)
    work(world)
    late = stored_positions(world.log, task)
    world.propose((Cancel(ids_of([task]), "test"), Revive(ids_of([task]), "test")))
    world.log.append([world.log.find(task)[0].batch])
    work(world)
    world.log.delays.drop(late)
    work(world, DAY_MS)
    assert world.effects == {task: 1}


def test_a_reschedule_waits_for_the_copy_of_a_retried_task_and_moves_it_too() -> None:
    world = started(World)
    due_ms = world.wall_ms + DAY_MS
    task = submit(world, "a", due_ms=due_ms)
    work(world)  # the row of the first copy stays, as after a cancel that was cut short
    parked = ParkedTask("dead", task, encode_task(world.log.find(task)[0].batch), "", world.wall_ms)
    world.log.park([parked])
    world.propose((Cancel(ids_of([task]), "test"), Revive(ids_of([task]), "test")))
    looks = 0

    class WithSlowLeader(RescheduleCaller):
        async def with_log(self, work: Any) -> Any:
            nonlocal looks
            looks += 1
            if looks == 3:
                append_again(world.log, [parked], lambda partitions: None)
            return work(world.log)

    assert WithSlowLeader(world).reschedule(task, due_ms + DAY_MS) == Rescheduled()
    append_again(world.log, [parked], lambda partitions: None)  # another look of the leader had found it, too
    work(world)
    work(world, DAY_MS)
    assert not world.effects
    work(world, DAY_MS)
    assert (world.effects, world.unsettled()) == ({task: 1}, 0)


@pytest.mark.parametrize("kind", [World, ByQueue])
@pytest.mark.parametrize("then", ["", "enqueue"])
def test_a_copy_that_a_former_leader_appends_does_not_undo_a_reschedule(kind: type[World], then: str) -> None:
    world = started(kind)
    while world.ledger.version < NEWEST:
        world.propose((RaiseVersion(world.ledger.version + 1, tuple(world.ledger.sessions)),))
    due_ms = world.wall_ms + DAY_MS
    task = submit(world, "a", due_ms=due_ms, then=then)
    work(world)
    world.propose((Cancel(ids_of([task]), "test"), Revive(ids_of([task]), "test")))
    assert RescheduleCaller(world).reschedule(task, due_ms + DAY_MS) == Rescheduled()
    world.log.append([world.log.find(task)[0].batch])
    work(world)
    work(world, DAY_MS)
    assert not world.effects
    work(world, DAY_MS + 100)
    assert (world.effects, world.unsettled()) == ({task: 1}, 0)


def test_a_retry_after_a_cancel_outlasts_the_sweep_of_an_earlier_retry(oncekeeper_cluster: Any) -> None:
    app = App("shop")
    ran = []

    @app.task
    def mail() -> None:
        ran.append(1)

    handle = oncekeeper_cluster.submit(mail.options(key="a", delay="1h"))
    log = oncekeeper_cluster._world.log
    handle.cancel()
    oncekeeper_cluster.advance("1s")
    task = keyed_id("default", "a")
    swept = ParkedTask("dead", task, encode_task(log.find(task)[0].batch), "", 1)
    log.park([swept])  # The leader has appended it for an earlier retry, and drops it at the worst moment.
    propose = oncekeeper_cluster._world.propose

    def after_the_drop(commands: Any) -> Any:
        log.drop_parked([swept])
        return propose(commands)

    oncekeeper_cluster._world.propose = after_the_drop
    handle.retry()
    oncekeeper_cluster.advance("2h")
    assert ran == [1]


def test_a_row_is_deleted_if_the_node_hears_of_the_cancel_only_after_it_wrote_the_row() -> None:
    world = started(World)
    node = world.nodes["n1"]
    held = list[m.Confirm]()
    perform = node.perform
    node.perform = lambda effect: held.append(effect) if isinstance(effect, m.Confirm) else perform(effect)  # type: ignore[method-assign]
    task = submit(world, "a", due_ms=world.wall_ms + DAY_MS)
    work(world)
    world.propose((Cancel(ids_of([task]), "test"),))
    node.feed(m.Confirmed(held[0].ticket))
    work(world)
    assert world.unsettled() == 0


@pytest.fixture
def mail(oncekeeper_cluster: InMemoryCluster) -> Any:
    app = App("letters")

    @app.task(expires="10m")
    def send() -> None: ...

    @app.task
    def again() -> None:
        send.options(key="a").submit()

    oncekeeper_cluster.use(app)
    return send


def test_the_first_submit_of_a_key_decides_by_every_way_in(
    mail: Any, oncekeeper_cluster: InMemoryCluster
) -> None:
    first = mail.options(key="a", delay="1d").submit()
    assert mail.options(key="a").submit().was_new is False
    with mail.app.together():
        mail.options(key="a").submit()
    mail.app.client.submit("letters.again", {}).result()
    oncekeeper_cluster.advance("23h")
    assert oncekeeper_cluster.runs(first) == 0
    oncekeeper_cluster.advance("1h")
    assert oncekeeper_cluster.runs(first) == 1


def test_a_task_that_is_retried_and_at_once_rescheduled_starts_at_the_new_time(
    mail: Any, oncekeeper_cluster: InMemoryCluster
) -> None:
    task = mail.options(delay="1h").submit()
    oncekeeper_cluster.run()
    task.cancel()
    mail.app.client.retry(task.task_id)
    task.reschedule(delay="3h")
    oncekeeper_cluster.advance("179m")
    assert oncekeeper_cluster.runs(task) == 0
    oncekeeper_cluster.advance("2m")
    assert oncekeeper_cluster.runs(task) == 1, "and it expires by its new time"


@pytest.mark.parametrize("forgotten", ["nothing", "the claim's time", "perhaps a run"])
def test_a_check_is_told_the_time_of_the_claim_or_else_that_of_the_submit(monkeypatch, forgotten) -> None:
    """With a later time, checks.sql would trust a table of marks that was made after the attempt. With the
    submit's, it cannot trust one that was made in between, and asks a person."""
    world = started()
    told = []
    monkeypatch.setattr(FakeNode, "work_one", lambda node, *_: told.append(node.works.popleft()[0]))
    submitted_ms = world.wall_ms
    submit(world, "a")
    world.wall_ahead_ms += DAY_MS
    before_ms = world.wall_ms
    work(world)
    claimed_ms = told.pop().claimed_ms
    assert before_ms <= claimed_ms <= world.wall_ms
    if forgotten == "the claim's time":
        world.ledger.restore(world.ledger.snapshot())
    elif forgotten == "perhaps a run":
        # Only the first submit is so old. And the node no longer knows that at the check, as when the partition has
        # moved meanwhile.
        monkeypatch.setattr(
            Partitions, "may_have_run", lambda _, piece: not piece.offset and piece.state.name != "IN_DOUBT"
        )
    world.nodes["n1"].kill()
    world.wall_ahead_ms += DAY_MS
    submit(world, "a")
    world.start("n2")
    for _ in range(10):
        world.pass_time(1_000)
        work(world)
    of_first_ms = claimed_ms if forgotten == "nothing" else submitted_ms
    # The second check is for the repeat, which does not tell the task's age.
    checks = [(Mode.CHECK, of_first_ms), (Mode.CHECK, submitted_ms)]
    assert [(each.mode, each.claimed_ms) for each in told] == checks
    assert [each.covers_older for each in told] == [forgotten == "perhaps a run"] * 2


def test_a_check_is_told_of_a_forgotten_run_also_after_its_partition_has_left(monkeypatch) -> None:
    """The node still rules on that task. Without ``covers_older``, checks.sql would take a mark that was deleted
    long ago for "no effect"."""
    world = ByQueue(1, {"mail": handler("mail")}, slots={"cpu": 8})
    world.start("n1")
    told = []
    monkeypatch.setattr(FakeNode, "work_one", lambda node, *_: told.append(node.works.popleft()[0]))
    old = submit(world, "a")
    work(world)
    submit(world, "c")
    work(world)
    of_old, of_other = [partition_of_key(each.ids.keys[0], PARTITIONS) for each in told]
    assert of_old != of_other
    monkeypatch.setattr(Partitions, "may_have_run", lambda _, piece: old in piece.ids)
    world.nodes["n1"].kill()
    monkeypatch.setattr(FakeNode, "assign", lambda _: None)
    node = world.start("n2")

    def own_only(partition: int) -> None:
        node.feed(m.Assigned({partition: 0}, node.queues, {}, costs=node.costs))
        for _ in range(10):
            world.pass_time(1_000)
            work(world)

    own_only(of_old)
    first = told[-1]
    own_only(of_other)
    node.feed(m.Reported((Report(first.number, (Part(0, 1, Ended.NOT_STARTED),), 0, 0, 0, 0),)))
    own_only(of_other)
    checks = [(each.covers_older, each.claimed_ms) for each in told[2:] if old in each.ids]
    assert checks == [(True, first.claimed_ms)] * 2


def test_a_check_is_not_told_the_time_of_a_repeat_while_the_first_submit_is_in_the_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = started()
    told = []
    monkeypatch.setattr(FakeNode, "work_one", lambda node, *_: told.append(node.works.popleft()[0]))
    submitted_ms = world.wall_ms
    submit(world, "a", due_ms=(due_ms := world.wall_ms + DAY_MS))
    work(world)
    work(world, DAY_MS)
    assert told.pop().mode is Mode.RUN
    world.ledger.restore(world.ledger.snapshot())  # it forgets the time of the claim
    world.nodes["n1"].kill()
    world.wall_ahead_ms += DAY_MS
    submit(world, "a", due_ms=due_ms)
    perform = FakeNode.perform
    monkeypatch.setattr(  # the store is slow to bring back the first submit
        FakeNode, "perform", lambda node, effect: isinstance(effect, m.FetchDue) or perform(node, effect)
    )
    world.start("n2")
    for _ in range(10):
        world.pass_time(1_000)
        work(world)
    (check,) = told
    assert check.mode is Mode.CHECK
    assert check.claimed_ms <= submitted_ms


@pytest.mark.parametrize("forgets", ["before the reschedule", "before its first command"])
def test_a_reschedule_does_not_repeat_a_forgotten_task_that_the_position_has_not_passed(forgets: str) -> None:
    ledger = Ledger(1, LedgerSettings(keyed_retention_ms=600_000))
    world = ByQueue(1, {"mail": handler("mail")}, ledger=ledger)
    world.log = MemoryLog(PARTITIONS, lambda: world.wall_ms)
    node = world.start("n1")
    task = submit(world, "a", due_ms=world.wall_ms + 100)
    while not world.effects[task]:  # it commits no position, as if an earlier task held that back
        world.read()
        node.answer_all()
        while node.works:
            node.work_one()
        node.answer_all()
        world.pass_time(100)
    node.kill()
    assert world.ledger.describe(task).state == "executed"

    def forget() -> None:
        while world.ledger.describe(task).state == "executed":
            world.pass_time(1_000)

    class Late(RescheduleCaller):
        async def propose(self, commands: Any, timeout_ms: int) -> Any:
            forget()
            return await super().propose(commands, timeout_ms)

    if forgets == "before the reschedule":
        forget()
    answer = Late(world).reschedule(task, world.wall_ms + 1_000)
    forget()
    world.start("n1")
    settle_all(world)
    assert world.effects[task] == 1
    assert answer != Rescheduled()
