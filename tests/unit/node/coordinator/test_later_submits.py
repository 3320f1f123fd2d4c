"""On a log that stores every submit, the first one decides all attempts, and one that differs is reported."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.first_submits import FIRSTS_SINCE, RECENT_MS
from oncekeeper.dedup.ids import Ids, ids_of, keyed_id
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.errors import InvalidTask
from oncekeeper.log.fingerprints import ANY_ARGUMENTS, fingerprint_of, with_given_id
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import with_flows
from oncekeeper.message.wire import decode_task, encode_task
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.waiting.later_submits import Fate, LaterSubmits
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import AllocateIds, Cancel, Fact, Revive
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler, run_schedule, settle_all

DAY_MS = 86_400_000
ORDERED = ValueRule("account", ordered="account").text
KEY = keyed_id("default", "k")
FIRST = b'{"account":1,"n":1}'
LATER = b'{"account":2,"n":1}'


class Node(FakeNode):
    def _run(self, work, task_id):
        body = work.bodies[list(work.ids).index(task_id)]
        self.world.runs.append((task_id, body))
        if self.world.failures:
            self.world.failures -= 1
            self.marks[work.fence, task_id] = Fact.FAILED
            return Ended.RAISED
        self.world.effects[task_id] += 1
        self.marks[work.fence, task_id] = Fact.FINISHED
        return Ended.DONE


class AllSubmits(World):
    """As on Kafka: the log takes every record, in any partition."""

    def __init__(self, failures=0, per="", seed=1, version=NEWEST):
        super().__init__(seed, {"mail": replace(handler("mail", retries=9), per=per, retry_delay_ms=400)})
        self.failures = failures
        self.runs = []
        while self.ledger.version < version:
            self.raise_version()
        self.log._clock_ms = lambda: self.wall_ms + 1
        self.start("n1")

    def new_node(self, name, incarnation):
        node = Node(self, name, incarnation)
        node.queues = dict.fromkeys(range(PARTITIONS), "default")
        return node

    def keyed(self, body, partition=0, key="k", **options):
        ids = ids_of([keyed_id("default", key)])
        return self.put(partition, ids=ids, keys=(key,), bodies=(body,), **self.signed, **options)

    def numbered(self, number, body, **options):
        return self.put(number % PARTITIONS, ids=ids_of([number]), bodies=(body,), **options)

    def put(self, partition, **fields):
        batch = TaskBatch("mail", per=self.handlers["mail"].per, **fields)
        self.log.append_to([(partition, batch)])
        return batch

    @property
    def signed(self):
        return {"submitted_ms": self.wall_ms, "submitted_by": "shop"}

    @property
    def unsigned(self):
        """The fields of a task whose submitter has written its id."""
        return {}

    def work(self, moments=2):
        for _ in range(moments):
            self.work_for_a_moment()

    def letters(self):
        """Lets all tasks end, and returns the dead letters."""
        self.work()
        settle_all(self, 20_000)
        self.ledger.check_invariants()
        letters = [task for _, task in self.log.parked("dead", 0, 100)]
        assert self.ledger.counts().dead == len(letters), "attention shows those that the ledger counts"
        return letters


class FirstSubmitsOnly(AllSubmits):
    """As in tables, where other producers submit over HTTP."""

    def new_node(self, name, incarnation):
        return Node(self, name, incarnation)

    @property
    def unsigned(self):
        return {"submitted_ms": self.wall_ms, "submitted_by": with_given_id("HTTP from 127.0.0.1")}


on_each_log = pytest.mark.parametrize("log", [AllSubmits, FirstSubmitsOnly])


@pytest.mark.parametrize("partition", [0, 1])
@pytest.mark.parametrize("restarts", [False, True])
def test_each_retry_has_the_arguments_of_the_first_submit(partition, restarts):
    world = AllSubmits(failures=3)
    world.keyed(FIRST)
    world.work()
    world.keyed(LATER, partition)
    world.keyed(LATER, partition)
    if restarts:
        world.nodes["n1"].kill()
        world.start("n1")
    (letter,) = world.letters()
    assert world.runs == [(KEY, FIRST)] * 4
    assert LATER in letter.message
    assert f"task k{KEY.hex()} has its key" in letter.reason
    with pytest.raises(InvalidTask):
        decode_task(letter.message)  # so nobody can retry it


def test_a_retry_is_not_cancelled_by_the_after_of_a_later_submit():
    world = AllSubmits(failures=1)
    other = ids_of([keyed_id("default", "other")])
    world.propose((Cancel(other, "ann"),))
    world.keyed(FIRST)
    world.work()
    world.keyed(FIRST, after=other, if_fails="cancel")
    assert (world.letters(), world.effects) == ([], {KEY: 1})


@pytest.mark.parametrize("state", ["unread", "waits in memory", "waits in the store", "executed"])
@pytest.mark.parametrize(("body", "letters"), [(LATER, 1), (b'{"n": 1, "account": 1}', 0)])
def test_a_later_submit_is_reported_if_its_arguments_differ(state, body, letters):
    world = AllSubmits()
    delay_ms = {"waits in memory": 1_500, "waits in the store": 5_000}.get(state)
    world.keyed(FIRST, due_ms=world.wall_ms + delay_ms if delay_ms else 0)
    if state != "unread":
        world.work()
    world.keyed(body)
    assert (len(world.letters()), world.runs) == (letters, [(KEY, FIRST)])


def test_a_later_submit_with_another_value_neither_runs_nor_holds_up_that_value():
    world = AllSubmits(failures=2, per=ORDERED)
    world.keyed(FIRST)
    world.work()
    world.keyed(LATER, 1)
    (behind,) = world.keyed(LATER, 1, key="behind").ids
    assert len(world.letters()) == 1
    assert set(world.runs) == {(KEY, FIRST), (behind, LATER)}
    assert (world.effects, world.ledger.values.permits) == ({KEY: 1, behind: 1}, {})


@pytest.mark.parametrize(("body", "letters"), [(LATER, 1), (FIRST, 0)])
def test_a_later_submit_does_not_start_in_place_of_a_task_that_a_person_has_retried(body, letters):
    world = AllSubmits()
    first = world.keyed(FIRST, due_ms=world.wall_ms + 5_000)
    world.propose((Cancel(first.ids, "ann"),))
    world.work()
    world.keyed(body)
    world.propose((Revive(first.ids, fingerprints=(fingerprint_of(first),), due_times_ms=(first.due_ms,)),))
    world.log.append_to([(0, first)])
    assert (len(world.letters()), world.runs) == (letters, [(KEY, FIRST)])
    assert world.started[0][1] >= first.due_ms


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seed", range(10))
def test_all_attempts_of_a_key_are_alike_whatever_nodes_die(seed):
    world = AllSubmits(failures=9, per=["", ORDERED][seed % 2], seed=seed)
    draw = random.Random(seed)
    world.start("n2")
    submitted = set()
    for _ in range(24):
        account = draw.randrange(PARTITIONS)
        batch = world.keyed(b'{"account":%d}' % account, account, key=draw.choice("abcdef"))
        submitted.add((*batch.ids, *batch.bodies))
        world.read()
        run_schedule(world, 12, kills=0.02)
    letters = world.letters()
    assert world.effects == {task_id: 1 for task_id, _ in submitted}
    assert len(set(world.runs)) == len(world.effects)
    assert len(letters) >= len(submitted) - len(world.effects)


@pytest.mark.parametrize("moments", [0, 2])
def test_a_later_submit_that_accepts_any_arguments_leaves_no_dead_letter(moments):
    world = AllSubmits()
    world.keyed(FIRST)
    world.work(moments)
    by = "shop" + ANY_ARGUMENTS
    world.put(0, ids=ids_of([KEY]), keys=("k",), bodies=(LATER,), submitted_ms=world.wall_ms, submitted_by=by)
    assert (world.letters(), world.runs) == ([], [(KEY, FIRST)])


class Crashing(Node):
    def _run(self, work, task_id):
        return Ended.CRASHED if work.handler == "app.pay" else super()._run(work, task_id)


def test_one_doubt_is_told_once_however_many_copies_of_its_task_are_read():
    world = World(1, {"app.pay": handler("app.pay", "hold"), "app.on_held": handler("app.on_held")})
    world.runs = []
    world.failures = 0
    world.new_node = lambda name, incarnation: Crashing(world, name, incarnation)
    world.start("n1")
    world.propose((AllocateIds(9),))
    task = TaskBatch("app.pay", ids=ids_of([7]), bodies=(FIRST,))
    world.log.append_to([(0, task)])
    world.read()
    world.nodes["n1"].answer_all()
    world.nodes["n1"].work_one(die_before_report=True)
    world.nodes["n1"].kill()
    world.log.append_to([(1, task)])
    world.start("n1")
    for _ in range(200):
        world.work_for_a_moment()
    assert world.ledger.describe(7).held_by
    assert len(world.runs) == 1


# --- numbers that another producer has invented -----------------------------------------------------------------


@pytest.mark.parametrize("state", ["executed", "retrying", "cancelled", "delayed", "not submitted yet"])
@pytest.mark.parametrize("is_signed", [True, False])
@on_each_log
def test_of_two_tasks_with_one_number_each_runs_or_is_a_dead_letter(log, state, is_signed):
    world = log(failures=2 * (state == "retrying"))
    world.propose((AllocateIds(9),))
    delay = {"due_ms": world.wall_ms + 5_000} if state == "delayed" else {}
    tasks = [
        (FIRST, (world.signed if is_signed else world.unsigned) | delay),
        (LATER, world.unsigned | delay),
    ]
    if state == "not submitted yet":
        tasks.reverse()
    if state == "cancelled":
        world.numbered(7, FIRST, **world.signed)
        world.propose((Cancel(ids_of([7]), "ann"),))
        world.work()
        tasks.pop(0)
    for body, options in tasks:
        world.numbered(7, body, **options)
        world.work()
    (letter,) = world.letters()
    assert "id 7 belongs to another task" in letter.reason
    assert set(world.runs) == {(7, body) for body, _ in tasks[:-1]}
    again = decode_task(letter.message)
    assert (again.ids, again.bodies) == (ids_of([letter.id]), (tasks[-1][0],))

    world.propose((Revive(again.ids),))
    world.log.append([again])
    world.work(4)
    assert world.runs[-1] == (letter.id, tasks[-1][0])


@on_each_log
@pytest.mark.parametrize("state", ["unread", "retrying", "executed", "dead", "delayed", "waits in memory"])
def test_a_plain_repeat_of_a_task_that_oncekeeper_has_numbered_is_a_duplicate(log, state):
    world = log(failures={"retrying": 2, "dead": 10}.get(state, 0))
    world.propose((AllocateIds(9),))
    delay_ms = {"waits in memory": 1_500, "delayed": 5_000}.get(state)
    delay = {"due_ms": world.wall_ms + delay_ms} if delay_ms else {}
    world.numbered(7, FIRST, **world.signed, **delay)
    world.work({"unread": 0, "dead": 70}.get(state, 2))
    for partition in range(PARTITIONS):
        world.put(partition, ids=ids_of([7]), bodies=(b'{"n": 1, "account": 1}',), **world.unsigned, **delay)
    is_dead = state == "dead"
    assert [letter.id for letter in world.letters()] == [7] * is_dead
    assert world.effects[7] == (not is_dead)


@on_each_log
@pytest.mark.parametrize("first", ["ran", "ran under a given number", "was cancelled"])
@pytest.mark.parametrize("delay_ms", [0, 5_000])
def test_a_task_that_cannot_be_compared_is_shown_and_no_retry_runs_it(log, first, delay_ms):
    world = log()
    world.propose((AllocateIds(9),))
    world.numbered(7, FIRST, **(world.unsigned if "given" in first else world.signed))
    if first == "was cancelled":
        world.propose((Cancel(ids_of([7]), "ann"),))
    world.letters()
    world.work()
    assert world.log.retain(0, world.wall_ms + 1) == 1
    world.ledger.firsts.retire(world.ledger.now_ms + 2 * RECENT_MS)
    by_http = {"submitted_ms": world.wall_ms, "submitted_by": with_given_id("HTTP from 127.0.0.1")}
    world.numbered(7, FIRST, due_ms=delay_ms and world.wall_ms + delay_ms, **by_http)
    (letter,) = world.letters()
    assert "may be a repeat" in letter.reason
    with pytest.raises(InvalidTask):
        decode_task(letter.message)


@on_each_log
@pytest.mark.parametrize("per", ["", ORDERED, ValueRule("account", unique="waiting").text])
def test_a_late_copy_of_our_own_task_is_dropped_although_it_ran_beside_a_foreign_one(log, per):
    world = log(per=per)
    world.propose((AllocateIds(9),))
    for number in range(1, 7):  # tasks are claimed together once their handler is known to be quick
        world.numbered(number, FIRST, **world.signed)
        world.work()
    world.effects.clear()
    ours = world.put(0, ids=ids_of([7]), bodies=(FIRST,), **world.signed)
    world.put(0, ids=ids_of([8]), bodies=(LATER,), **{"submitted_ms": world.wall_ms} | world.unsigned)
    assert world.letters() == []
    world.ledger.firsts.retire(world.ledger.now_ms + 2 * RECENT_MS)
    world.log.append_to([(0, ours)])
    assert (world.letters(), world.effects) == ([], {7: 1, 8: 1})
    assert world.ledger.firsts.row().numbers == (ids_of([8]),)


@on_each_log
def test_of_two_tasks_with_one_number_that_ask_for_permits_together_the_first_runs(log):
    world = log(per=ORDERED)
    world.propose((AllocateIds(9),))
    world.numbered(7, FIRST, **world.signed)
    world.numbered(7, LATER, **world.unsigned)
    assert (len(world.letters()), world.runs) == (1, [(7, FIRST)])


@on_each_log
@pytest.mark.parametrize("answer", [Outcome.EXECUTED, Outcome.HELD, Outcome.SUSPECT, Outcome.EARLY])
@pytest.mark.parametrize(("body", "fate"), [(FIRST, Fate.GOES_ON), (LATER, Fate.REFUSED)])
def test_a_task_is_compared_although_it_was_executed_only_after_the_answer(log, answer, body, fate):
    world = log()
    world.propose((AllocateIds(9),))
    first = world.numbered(7, FIRST, **world.unsigned)
    assert (world.letters(), world.effects[7]) == ([], 1)
    piece = TaskSlice(0, 1, 0, replace(first, bodies=(body,)), 0, 1)
    piece.ready_ms = world.wall_ms
    later_submits = LaterSubmits(world.ledger)
    later_submits.are_stored = log is AllSubmits
    assert [each for _, each in later_submits.fates(piece, answer, world.wall_ms)] == [fate]


def test_a_number_that_ran_before_the_upgrade_may_be_read_again():
    world = AllSubmits(version=FIRSTS_SINCE - 1)
    world.propose((AllocateIds(9),))
    world.numbered(7, FIRST)
    world.read()
    node = world.nodes["n1"]
    node.answer_all()
    node.work_one()
    node.answer_all()
    node.kill()  # before it has committed its position
    world.pass_time(100)
    world.raise_version()
    world.start("n1")
    assert (world.letters(), world.runs) == ([], [(7, FIRST)])


@on_each_log
def test_a_producer_may_send_a_task_again_under_a_number_that_it_was_given(log):
    world = log(failures=1)
    world.propose((AllocateIds(9),))
    for _ in range(4):
        world.numbered(7, FIRST, **world.unsigned)
        world.work(3)
    assert (world.letters(), world.effects) == ([], {7: 1})


# --- the ledger -------------------------------------------------------------------------------------------------


def test_a_snapshot_has_the_fingerprints_and_they_do_not_stay():
    world = AllSubmits()
    world.propose((AllocateIds(9),))
    world.numbered(7, FIRST)
    world.keyed(FIRST, key="done")
    world.work()
    world.failures = 1
    world.keyed(FIRST)
    world.work()
    copy = Ledger(1)
    copy.restore(world.ledger.snapshot())
    assert copy.firsts.row() == world.ledger.firsts.row()
    assert (list(copy.firsts.bound), len(copy.firsts)) == ([KEY], 4)
    world.letters()
    world.ledger.firsts.retire(world.ledger.now_ms + 2 * RECENT_MS)
    assert len(world.ledger.firsts) == 1  # the number


def test_a_fingerprint_is_the_same_in_every_release_and_after_a_task_was_parked():
    after = with_flows(Ids(((3, 2),), (KEY,)), ids_of([4]))
    task = TaskBatch(
        "mail", ids=ids_of([9]), bodies=(b'{"b": 1.50, "a": "\\u00e9"}',), after=after, priority=3
    )
    assert fingerprint_of(decode_task(encode_task(task))) == fingerprint_of(task)
    assert fingerprint_of(task).hex() == "dfb5718d4ffe56a7"
