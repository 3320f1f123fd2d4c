"""Two people reschedule one task at once, and their steps mix in any order. One of the two times must win."""

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest

from oncekeeper.dedup.first_submits import FINGERPRINT_BYTES
from oncekeeper.dedup.ids import ids_of, keyed_id
from oncekeeper.log.delay_port import RUN, Deferral, LogPosition
from oncekeeper.log.port import Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import Unavailable
from oncekeeper.node.coordinator.base.messages import Confirm
from oncekeeper.node.operations import reschedule
from oncekeeper.node.operations.reschedule import NotDelayed, Overdue, Rescheduled
from oncekeeper.node.operations.reschedule_rows import FoundCopies, find_copies, move_rows
from oncekeeper.node.views.task.state import Circumstances, Reason, ShownState, TaskStatus, statuses
from oncekeeper.raft.ledger.commands import Cancel, Claim, Hold, Revive
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.coordinated import RescheduleCaller, World, handler

HOUR_MS = 3_600_000
TASK = keyed_id("default", "a")


def work_for(world, seconds):
    for _ in range(2 * seconds):
        world.pass_time(400)
        world.work_for_a_moment()


class SlowCaller(RescheduleCaller):
    """Before each of its steps, the other caller and the node may take some of theirs."""

    def __init__(self, world, draw):
        super().__init__(world)
        self.draw = draw
        self.node_works = draw.choice((0, 0.2, 0.5))

    async def let_others_work(self):
        for _ in range(self.draw.choice((0, 0, 1, 3, 9))):
            await asyncio.sleep(0)
        if self.draw.random() < self.node_works:
            self.world.work_for_a_moment()

    async def propose(self, commands, timeout_ms):
        await self.let_others_work()
        return await super().propose(commands, timeout_ms)

    async def with_log(self, work):
        await self.let_others_work()
        return await super().with_log(work)

    async def tell(self, name, partitions):
        await self.let_others_work()
        return await super().tell(name, partitions)


def started(seed, per=""):
    world = World(seed, {"mail": msgspec.structs.replace(handler("mail"), per=per)})
    world.start("n1")
    while world.ledger.version < NEWEST:
        world.raise_version()
    return world


def with_delayed_task(seed, then):
    world = started(seed)
    world.log.append([delayed(world, then=then)])
    work_for(world, 1)
    return world


@pytest.mark.parametrize("then", ["", "enqueue"])
async def test_the_task_runs_by_the_earlier_time_or_can_be_rescheduled_again(then, monkeypatch):
    monkeypatch.setattr(
        reschedule, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": lambda _: asyncio.sleep(0)})
    )
    winners = set()
    for seed in range(30):
        world = with_delayed_task(seed, then)
        steps = SlowCaller(world, random.Random(seed)).steps()
        later_ms = world.wall_ms + HOUR_MS
        answers = await asyncio.gather(*(steps.reschedule(TASK, ms) for ms in (later_ms, world.wall_ms)))
        assert Overdue() not in answers, seed
        work_for(world, 12)
        winners.add("earlier" if world.effects else "later")
        if not world.effects:
            assert [row.due_ms for row in world.log.delays.find(TASK)] == [later_ms], seed
            assert await steps.reschedule(TASK, world.wall_ms + 2_000) == Rescheduled(), seed
            work_for(world, 1)
            assert not world.effects, seed
            work_for(world, 4)
        assert (world.effects, world.unsettled()) == ({TASK: 1}, 0), seed
    # A task that has joined its queue cannot be moved back.
    assert winners == ({"earlier"} if then else {"earlier", "later"})


def test_a_task_in_its_queue_can_be_rescheduled_if_the_ledger_has_a_later_time():
    world = started(1)
    ids = world.submit_keys("mail", [TASK])
    world.propose((Hold(ids, 5_000), Hold(ids, 0, world.wall_ms + HOUR_MS)))
    work_for(world, 1)
    assert RescheduleCaller(world).reschedule(TASK, world.wall_ms + 1_000) == Rescheduled()
    work_for(world, 2)
    assert (world.effects, world.unsettled()) == ({TASK: 1}, 0)


def test_a_task_in_its_queue_runs_soon_if_the_earlier_time_wins_just_after_its_claim_was_refused():
    world = started(1)
    ids = world.submit_keys("mail", [TASK])
    world.propose((Hold(ids, 5_000), Hold(ids, 0, world.wall_ms + HOUR_MS)))
    propose = world.propose

    def with_second_reschedule(commands):
        answers = propose(commands)
        if any(isinstance(each, Claim) for each in commands):
            propose((Hold(ids, 0, world.wall_ms),))
        return answers

    world.propose = with_second_reschedule
    work_for(world, 11)
    assert (world.effects, world.unsettled()) == ({TASK: 1}, 0)


@pytest.mark.parametrize("then", ["", "enqueue"])
def test_a_task_that_is_moved_to_the_present_does_not_wait_until_its_hold_would_have_run_out(then):
    world = with_delayed_task(1, then)
    assert RescheduleCaller(world).reschedule(TASK, world.wall_ms) == Rescheduled()
    work_for(world, 1)
    assert world.effects == {TASK: 1}


class Crash(BaseException):
    pass


class StallingCaller(RescheduleCaller):
    """It stalls once it has its hold, and crashes after the next step in the log."""

    def __init__(self, world, meanwhile):
        super().__init__(world)
        self.meanwhile = meanwhile

    async def with_log(self, work):
        if not self.world.ledger.has_reschedules(ids_of([TASK])):
            return work(self.world.log)
        await self.meanwhile()
        work(self.world.log)
        raise Crash


@pytest.mark.parametrize("has_row", [True, False])
async def test_a_reschedule_that_has_stalled_does_not_overwrite_the_time_of_a_later_one(has_row):
    world = with_delayed_task(1, "") if has_row else started(1)
    if not has_row:
        world.log.append([delayed(world)])
    later_ms = world.wall_ms + HOUR_MS

    async def meanwhile():
        for _ in range(10):
            world.pass_time(400)
        assert await RescheduleCaller(world).steps().reschedule(TASK, later_ms) == Rescheduled()

    with pytest.raises(Crash):
        await StallingCaller(world, meanwhile).steps().reschedule(TASK, world.wall_ms)
    assert [row.due_ms for row in world.log.delays.find(TASK)] == [later_ms]
    assert world.ledger.rescheduled_to_ms(TASK) == later_ms


def delayed(world, **header):
    times = {"submitted_ms": world.wall_ms, "due_ms": world.wall_ms + 2 * HOUR_MS}
    return TaskBatch(handler="mail", ids=ids_of([TASK]), bodies=(b"{}",), keys=("a",), **times, **header)


def move_row(world, due_ms):
    row = world.log.delays.find(TASK)[0]
    world.log.delays.move([LogPosition(row.partition, row.offset)], due_ms)


@pytest.mark.parametrize(("copies", "answer"), [(1, Rescheduled()), (2, Overdue())])
def test_a_reschedule_whose_row_was_moved_begins_anew_unless_it_has_changed_another(copies, answer):
    world = with_delayed_task(1, "")
    (row,) = world.log.delays.find(TASK)
    if copies == 2:
        with world.log._write() as database:  # a submit of the same id would not be stored
            world.log.put_into(database, [(row.partition, delayed(world))])
        world.log.delays.defer([Deferral(row.partition, row.offset + 1, row.due_ms, RUN, delayed(world))])
    assert len(world.log.delays.find(TASK)) == copies
    propose = world.propose

    def with_move(commands):
        world.propose = propose
        move_row(world, world.wall_ms + HOUR_MS)
        return propose(commands)

    world.propose = with_move
    assert RescheduleCaller(world).reschedule(TASK, world.wall_ms + 60_000) == answer
    assert world.wall_ms + 60_000 in [row.due_ms for row in world.log.delays.find(TASK)]


@pytest.mark.parametrize(
    "trouble", ["not delayed", "turn is taken", Unavailable("no leader"), Unsent("no log")]
)
def test_a_reschedule_that_was_overtaken_under_its_hold_never_says_that_nothing_was_changed(
    trouble, monkeypatch
):
    world = with_delayed_task(1, "")
    caller = RescheduleCaller(world)
    assert caller.reschedule(TASK, world.wall_ms + HOUR_MS) == Rescheduled()
    propose = world.propose

    def with_move(commands):
        world.propose = propose
        move_row(world, world.wall_ms + 2 * HOUR_MS)
        return propose(commands)

    def fail(*_):
        raise trouble

    async def between_rounds(_):
        if trouble == "not delayed":
            monkeypatch.setattr(reschedule, "find_copies", lambda *_: FoundCopies())
        elif trouble == "turn is taken":
            propose((Hold(ids_of([TASK]), 5_000, turn=0),))
        else:
            monkeypatch.setattr(reschedule, "find_copies", fail)

    monkeypatch.setattr(reschedule, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": between_rounds}))
    world.propose = with_move
    due_ms = world.wall_ms + 60_000
    assert (caller.reschedule(TASK, due_ms), world.ledger.rescheduled_to_ms(TASK)) == (Overdue(), due_ms)


def test_a_reschedule_that_was_overtaken_does_not_deny_that_it_has_ended_the_delay_of_a_retry(monkeypatch):
    world = with_delayed_task(1, "")
    describe = world.ledger.describe
    propose = world.propose

    def with_move(commands):
        move_row(world, world.wall_ms + HOUR_MS)
        monkeypatch.setattr(reschedule, "find_copies", lambda *_: FoundCopies())
        return propose(commands)

    world.propose = with_move
    monkeypatch.setattr(
        type(world.ledger), "describe", lambda _, task_id: msgspec.structs.replace(describe(task_id), fence=1)
    )
    assert RescheduleCaller(world).reschedule(TASK, world.wall_ms + 60_000) == Overdue()


def test_a_row_that_the_log_leaves_at_its_time_is_not_taken_for_overtaken(monkeypatch):
    world = with_delayed_task(1, "")
    # Kafka does so if it cannot decode the message.
    monkeypatch.setattr(type(world.log.delays), "move", lambda *_: 0)
    moved = move_rows(world.log, find_copies(world.log, TASK, False), TASK, world.wall_ms)
    assert (moved.stands, moved.is_overtaken) == (False, False)


ORDERED = "customer ordered=customer"
BODIES = (b'{"customer":1}',)


def overwritten(rule, in_ms=HOUR_MS, then=""):
    """A reschedule has succeeded. Then one that had stalled has written the present time into the row, and died."""
    world = started(1, rule)
    world.log.append([msgspec.structs.replace(delayed(world, per=rule, then=then), bodies=BODIES)])
    work_for(world, 1)
    caller = RescheduleCaller(world)
    later_ms = world.wall_ms + in_ms
    assert caller.reschedule(TASK, later_ms) == Rescheduled()
    move_row(world, world.wall_ms)
    return world, caller, later_ms


def tell_of_row(world, caller):
    asyncio.run(caller.tell("n1", frozenset(row.partition for row in world.log.delays.find(TASK))))


def submit_next(world, rule):
    task = keyed_id("default", "b")
    batch = TaskBatch(handler="mail", ids=ids_of([task]), bodies=BODIES, keys=("b",), per=rule)
    world.log.append([msgspec.structs.replace(batch, submitted_ms=world.wall_ms)])
    return task


@pytest.mark.parametrize("rule", [ORDERED, "customer concurrency=1"])
@pytest.mark.parametrize("then", ["", "enqueue"])
@pytest.mark.parametrize("in_ms", [20_000, 90_000])
@pytest.mark.parametrize("is_next_waiting", [False, True])
def test_a_time_that_a_stalled_reschedule_has_written_holds_back_no_later_task(
    rule, then, in_ms, is_next_waiting
):
    world, caller, later_ms = overwritten(rule, in_ms, then)
    if not is_next_waiting:
        tell_of_row(world, caller)
        work_for(world, 1)
    following = submit_next(world, rule)
    tell_of_row(world, caller)
    work_for(world, 2)
    assert (world.effects, list(world.ledger.values.permits)) == ({following: 1}, [])
    assert [row.due_ms for row in world.log.delays.find(TASK)] == [later_ms]
    work_for(world, in_ms // 1000 + 1)
    assert (world.effects, world.unsettled()) == ({following: 1, TASK: 1}, 0)
    assert 0 <= dict(world.started)[TASK] - later_ms <= 1000


@pytest.mark.parametrize("then", ["", "enqueue"])
def test_a_task_whose_row_got_the_ledgers_time_again_can_be_brought_forward(then):
    world, caller, _ = overwritten(ORDERED, then=then)
    tell_of_row(world, caller)
    work_for(world, 1)
    assert caller.reschedule(TASK, world.wall_ms) == Rescheduled()
    work_for(world, 2)
    assert (world.effects, world.unsettled()) == ({TASK: 1}, 0)


def test_a_node_whose_replica_lacks_a_further_reschedule_does_not_write_the_former_time():
    world, caller, _ = overwritten(ORDERED)
    node = world.nodes["n1"]
    perform = node.perform

    def catching_up(effect):
        if isinstance(effect, Confirm):
            node.perform = perform
            world.propose((Hold(ids_of([TASK]), 0, world.wall_ms),))
        perform(effect)

    node.perform = catching_up
    tell_of_row(world, caller)
    work_for(world, 1)
    assert (world.effects, world.unsettled()) == ({TASK: 1}, 0)


@pytest.mark.parametrize("in_ms", [0, 120_000])
def test_a_reschedule_begins_anew_if_a_node_gives_the_row_the_ledgers_former_time(in_ms):
    world, caller, later_ms = overwritten(ORDERED)
    tell = caller.tell
    late_moves = [later_ms]

    async def after_late_move(*arguments):
        while late_moves:
            move_row(world, late_moves.pop())
        return await tell(*arguments)

    caller.tell = after_late_move
    due_ms = world.wall_ms + in_ms
    assert caller.reschedule(TASK, due_ms) == Rescheduled()
    assert [row.due_ms for row in world.log.delays.find(TASK)] == [due_ms]


def with_permit_and_later_time(rule):
    world, caller, later_ms = overwritten(rule)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(world.ledger), "was_moved", lambda *_: False)  # as on a replica that lags
        tell_of_row(world, caller)
        work_for(world, 2)
    assert TASK in world.ledger.values.permits
    return world, caller, later_ms


def test_bringing_a_task_with_a_permit_forward_can_be_repeated_after_a_failure():
    world, caller, _ = with_permit_and_later_time("customer concurrency=1")
    due_ms = world.wall_ms + 120_000
    world.propose((Hold(ids_of([TASK]), 5_000, due_ms),))  # all that the first call has done
    work_for(world, 7)
    assert caller.reschedule(TASK, due_ms) == Rescheduled()
    assert [row.due_ms for row in world.log.delays.find(TASK)] == [due_ms]


@pytest.mark.parametrize("rule", ["customer ordered=customer", "customer concurrency=1"])
@pytest.mark.parametrize("in_ms", [0, 3_000, 120_000])
def test_a_task_with_a_permit_can_be_brought_forward_if_only_the_ledger_delays_it(rule, in_ms):
    world, caller, later_ms = with_permit_and_later_time(rule)
    assert caller.reschedule(TASK, later_ms + 1) == NotDelayed()
    due_ms = world.wall_ms + in_ms
    assert caller.reschedule(TASK, due_ms) == Rescheduled()
    while world.wall_ms < due_ms:
        assert not world.effects
        work_for(world, 1)
    work_for(world, 12)
    assert (world.effects, world.unsettled()) == ({TASK: 1}, 0)


def test_a_task_that_only_the_ledger_delays_is_shown_as_delayed():
    world = started(1)
    ids = world.submit("mail", 2)
    first = ids.part(0, 1)
    later_ms = world.wall_ms + HOUR_MS
    world.propose((Hold(first, 5_000, turn=0),))
    world.propose((Hold(first, 0, later_ms),))
    assert list(statuses(world.ledger, ids, Circumstances(), world.wall_ms)) == [
        (first, TaskStatus(ShownState.DELAYED, Reason.DELAY, later_ms)),
        (ids.part(1, 1), TaskStatus(ShownState.WAITING)),
    ]


def test_a_retried_task_with_a_later_time_does_not_delay_its_neighbour_in_a_view():
    world = started(1)
    ids = world.submit("mail", 2)
    later_ms = world.wall_ms + HOUR_MS
    world.propose((Cancel(ids),))
    world.propose((Revive(ids, fingerprints=(b"f" * FINGERPRINT_BYTES,) * 2, due_times_ms=(later_ms, 0)),))
    assert list(statuses(world.ledger, ids, Circumstances(), world.wall_ms)) == [
        (ids.part(0, 1), TaskStatus(ShownState.DELAYED, Reason.DELAY, later_ms)),
        (ids.part(1, 1), TaskStatus(ShownState.WAITING)),
    ]
