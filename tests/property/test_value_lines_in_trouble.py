"""The lines of values beside late writes, large bodies and strange messages."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids, ids_of, keyed_id
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.log import reservations
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.delay_port import RUN, WHEN_ADMITTED_MS, Deferral, WaitsFor, when_admitted
from oncekeeper.message.envelope import TIME_MS_MAX, TaskBatch
from oncekeeper.message.value_keys import partition_of_value, value_keys
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.store_requests import ALL, LineWanted
from oncekeeper.node.coordinator.waiting import value_lines
from oncekeeper.node.coordinator.waiting.store_answers import answer_of_store
from oncekeeper.node.coordinator.waiting.value_store import load_lines
from oncekeeper.node.effects.delay_effects import DelayEffects, load_open_lines
from oncekeeper.raft.ledger.commands import Admit, AllocateIds, Cancel, NoteStrays, PutQueue
from oncekeeper.worker.messages import Ended
from tests.property.test_value_lines import ORDERED, TIGHT, SlowStoreNode, ValueWorld, never_fails
from tests.support.coordinated import PARTITIONS, FakeNode, handler


class KafkaWorld(ValueWorld):
    """The partitions belong to one queue, so that a pause stops them as a whole."""

    def new_node(self, name, incarnation):
        node = super().new_node(name, incarnation)
        node.queues = dict.fromkeys(range(PARTITIONS), "default")
        return node


def test_a_due_time_in_the_year_9999_is_not_taken_for_a_value():
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    world.put("app.book", [7], due_ms=TIME_MS_MAX)
    world.work(3)
    world.start("n1")
    world.work(3)
    (row,) = world.log.delays.find(1)
    assert (world.started, row.reason is not WaitsFor.TIME) == ([], False)


def test_a_keyed_task_that_its_former_owner_has_stored_late_is_not_overtaken(monkeypatch):
    never_fails(monkeypatch)
    world = KafkaWorld(1, {"app.book": ORDERED}, nodes=1)
    world.work(1)  # the node has seen that the store is empty
    keys = tuple(keyed_id("default", key) for key in "ab")
    batch = TaskBatch(
        handler="app.book",
        ids=Ids((), keys),
        keys=("a", "b"),
        bodies=(b'{"account":7}',) * 2,
        per=ORDERED.text,
    )
    (place,) = world.log.append([batch])
    number = when_admitted(value_keys(ORDERED, "app.book", batch.bodies)[0])
    world.log.delays.defer([Deferral(place.partition, place.base, number, "run", batch.part(0, 1))])
    world.read()
    world.check_end()
    assert [task_id for task_id, _ in world.started] == list(keys)


@pytest.mark.parametrize("is_paused", [True, False])
@pytest.mark.nightly
def test_large_tasks_of_many_values_leave_room_for_other_handlers(monkeypatch, is_paused):
    never_fails(monkeypatch)
    rules = {"app.book": ORDERED}
    settings = ValueSettings(admitted_max=2 if is_paused else 512, sweep_rows=4)
    world = ValueWorld(1, rules, nodes=1, values=settings, bodies_bytes_max=200_000)
    world.handlers = {**world.handlers, "app.other": msgspec.structs.replace(handler("app.other"), kind="io")}
    world.slots["io"] = 1
    node = world.start("n1")
    world.propose((PutQueue("default", is_paused),))
    for value in range(200):
        (answer,) = world.propose((AllocateIds(1),))
        body = b'{"account":%d,"text":"%b"}' % (value, b"x" * 4_000)
        ids = Ids(((answer.start, 1),))
        world.log.append([TaskBatch(handler="app.book", ids=ids, bodies=(body,), per=ORDERED.text)])
        world.value_of[answer.start] = value
        world.read()
        node.answer_all()
    world.submit("app.other", 1, queue="other")
    for _ in range(30):
        world.read()
        node.answer_all()
        world.pass_time(100)
    assert "app.other" in [work.handler for work, _ in node.works]
    assert sum(piece.weight for piece in node.coordinator.in_hand()) < 150_000
    world.propose((PutQueue("default", False),))
    world.check_end()
    assert len(world.effects) == 201


def with_tails_in_the_store(monkeypatch):
    """Returns a world whose node has died with the heads of twelve lines in its memory."""
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=TIGHT)
    world.work(2)
    node = world.nodes["n1"]
    for value in range(12):
        world.put("app.book", [value] * 6)
    while node.late:
        node.store_step()
    node.kill()
    assert 0 < sum(world.log.delays.counts().values()) < 72
    return world


def store_in_line(world, task_id):
    (found,) = world.log.find(task_id)
    number = when_admitted(value_keys(ORDERED, "app.book", found.batch.bodies)[0])
    world.log.delays.defer([Deferral(found.partition, found.offset, number, "run", found.batch)])


def answer_loads(monkeypatch, answer):
    """From now on ``answer`` gives the store's answers to the loads of lines."""
    perform = SlowStoreNode.perform
    monkeypatch.setattr(
        SlowStoreNode,
        "perform",
        lambda node, each: (
            node.late.append(answer(each)) if isinstance(each, m.LoadLines) else perform(node, each)
        ),
    )


@pytest.mark.parametrize("read_tasks", [0, 1, 7])
def test_the_stored_tail_of_a_line_does_not_overtake_a_head_that_is_not_read_yet(monkeypatch, read_tasks):
    world = with_tails_in_the_store(monkeypatch)
    read = world.log.read

    def slow(partition, offset, tasks_max, bytes_max):
        items = read(partition, offset, tasks_max, bytes_max) if offset < read_tasks else []
        return [msgspec.structs.replace(item, batch=item.batch.part(0, 1)) for item in items[:1]]

    with monkeypatch.context() as slowly:
        slowly.setattr(world.log, "read", slow)
        world.start("n1")
        world.work(30)
    world.read()
    world.check_end()
    assert [world.starts_of(value) for value in range(12)] == [[*range(at, at + 6)] for at in range(1, 73, 6)]


def test_a_delayed_task_that_is_due_does_not_overtake_an_earlier_one_that_is_not_read_yet(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    world.nodes["n1"].kill()
    due_ms = world.wall_ms + 5_000
    ids = [*world.put("app.book", [7]), *world.put("app.book", [7], due_ms=due_ms)]
    (late,) = [each for at in world.log.ends() for each in world.log.read(at, 1, 10, 1 << 20)]
    world.log.delays.defer([Deferral(late.partition, late.base, due_ms, RUN, late.batch)])
    world.pass_time(6_000)

    with monkeypatch.context() as slowly:
        slowly.setattr(world.log, "read", lambda *_: [])
        world.start("n1")
        world.work(30)
    world.read()

    world.check_end()
    assert world.starts_of(7) == ids


def test_stored_tasks_beyond_the_end_of_a_topic_that_was_made_anew_run(monkeypatch):
    never_fails(monkeypatch)
    world = KafkaWorld(1, {"app.book": ORDERED}, nodes=1)
    world.nodes["n1"].kill()
    store = world.log.delays
    _, task_id = world.put("app.book", [7, 7])
    store_in_line(world, task_id)
    monkeypatch.setattr(world.log, "read", lambda *_: [])
    answer_loads(monkeypatch, lambda load: msgspec.structs.replace(load_lines(store, load), log_end=0))
    world.start("n1")
    world.work(3)
    assert world.effects == {task_id: 1}


@pytest.mark.parametrize(("read_to", "log_end"), [(0, 3), (2, ALL)])
def test_kafka_is_asked_for_its_end_after_a_load_has_found_rows_that_were_not_read(read_to, log_end):
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    world.nodes["n1"].kill()
    *_, task_id = world.put("app.book", [7] * 3)
    store_in_line(world, task_id)
    (row,) = world.log.delays.find(task_id)

    async def run(work):
        return work(world.log)

    log = SimpleNamespace(costs=LogDefaults.costs, ask=lambda work, answer, _: answer(work(world.log)))
    crash = SimpleNamespace(reached=lambda *_: None)
    fed = []
    effects = DelayEffects(
        log, SimpleNamespace(run=run), None, None, crash, {}, fed.append, asyncio.run, None
    )
    effects.read(m.LoadLines(row.partition, 1, (LineWanted(row.line, 0, 16),), 16, None, read_to))
    assert [([each for each, _ in event.found], event.log_end) for event in fed] == [([row], log_end)]


@pytest.mark.parametrize("locked_at", [0, 2])
def test_a_stored_task_whose_key_is_missing_holds_back_only_its_value(monkeypatch, locked_at):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=TIGHT)
    # A search for strays would wait for the key.
    world.propose((NoteStrays("account", 0, (("app.book", ORDERED.grouping),)),))
    world.nodes["n1"].kill()
    store = world.log.delays
    told = []
    for value in [*range(12)] * 4:
        store_in_line(world, *world.put("app.book", [value]))
    world.log.commit(world.log.ends())
    ids = [1, 13, 25, 37]
    fetch = store.fetch
    (locked,) = store.find(ids[locked_at])

    def without_key(rows, bytes_max=0):
        if locked in rows:
            raise KeyMissing("key 1 is missing")
        return fetch(rows, bytes_max)

    answer_loads(monkeypatch, lambda load: load_open_lines(store, load, lambda _: told.append(world.now_ms)))
    with monkeypatch.context() as lacking:
        lacking.setattr(store, "fetch", without_key)
        world.start("n1")
        later = world.put("app.book", [0])
        world.work(70)
        assert [len(world.starts_of(value)) for value in range(1, 12)] == [4] * 11
        assert world.starts_of(0) == ids[:locked_at]
        told.clear()
        world.work(TIGHT.sweep_ms // 100 + 1)
        assert len(set(told)) == 1, "each sweep tries again, and renews the note for people"
        assert len(told) <= 3, "by the sweep, the value's line, and the read of all rows of its number"
    world.work(TIGHT.sweep_ms // 100 + 10)
    assert world.starts_of(0) == ids + later
    world.check_end()


def test_a_line_for_which_there_was_no_room_is_opened_again_however_slowly_it_is_stored(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=ValueSettings(ready_max=1))
    world.work(1)
    node = world.nodes["n1"]
    perform = SlowStoreNode.perform
    writes = []
    with monkeypatch.context() as slowly:
        slowly.setattr(
            SlowStoreNode,
            "perform",
            lambda node, each: writes.append(each) if isinstance(each, m.Defer) else perform(node, each),
        )
        ids = world.put("app.book", list(range(12)))
        world.work(3)
    (write,) = writes
    node.feed(answer_of_store(world.log.delays, write))
    world.work(5)
    assert sorted(world.effects) == ids


def test_large_tasks_that_wait_for_a_load_do_not_keep_the_room_that_the_load_needs(monkeypatch):
    never_fails(monkeypatch)
    settings = ValueSettings(idle_ms=300)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=settings, bodies_bytes_max=20_000)
    world.nodes["n1"].kill()
    (answer,) = world.propose((AllocateIds(8),))
    ids = Ids(((answer.start, 8),))
    bodies = (b'{"account":7,"text":"%b"}' % (b"x" * 4_000),) * 8
    world.log.append_to([(0, TaskBatch(handler="app.book", ids=ids, bodies=bodies, per=ORDERED.text))])
    world.start("n1")  # it reads the tasks before it knows that the store is empty
    world.work(30)
    assert [task_id for task_id, _ in world.started] == list(ids)


def test_a_line_goes_on_if_a_former_owner_has_given_a_place_to_a_task_in_its_middle(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=ValueSettings(idle_ms=300))
    first, second, third, fourth = world.put("app.book", [7] * 4)
    world.nodes["n1"].answer_all()
    world.propose((PutQueue("default", True),))
    world.work(1)
    (found,) = world.log.find(third)
    (key,) = value_keys(ORDERED, "app.book", found.batch.bodies)
    admit = Admit(ids_of([third]), "app.book", ORDERED, key, found.partition, (found.offset,), ())
    world.propose((Cancel(ids_of([second]), "a person"), admit))
    world.propose((PutQueue("default", False),))
    world.work(15)
    assert world.starts_of(7) == [first, third, fourth]


@pytest.mark.parametrize("are_stored", [True, False])
def test_a_new_owner_finds_the_tasks_that_take_all_room_for_places(monkeypatch, are_stored):
    """The former owner has given places to the last two lines, and has not claimed their tasks."""
    never_fails(monkeypatch)
    settings = ValueSettings(admitted_max=2, ready_max=1 if are_stored else 100, sweep_rows=1, idle_ms=300)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=settings)
    world.nodes["n1"].kill()
    world.put("app.book", list(range(100)))
    tasks = [found for task_id in world.value_of for found in world.log.find(task_id) if found.partition == 0]
    keys = {value_keys(ORDERED, "app.book", each.batch.bodies)[0]: each for each in tasks}
    if are_stored:
        for task_id in world.value_of:
            store_in_line(world, task_id)
        world.log.commit(world.log.ends())
    node = world.start("n1")
    while node.late and not are_stored:  # it puts the tasks into lines before its replica has the places
        node.store_step()
    admits = [command for each in node.asked for command in each.commands if type(command) is Admit]
    asked = {task_id for admit in admits for task_id in admit.ids}
    for key in [key for key in sorted(keys, key=when_admitted) if asked.isdisjoint(keys[key].batch.ids)][-2:]:
        world.propose((Admit(keys[key].batch.ids, "app.book", ORDERED, key, 0, (keys[key].offset,), ()),))
    world.work(70)
    assert len(world.effects) == 100


def test_a_line_goes_on_if_only_a_later_copy_is_left_of_the_task_with_the_place(monkeypatch):
    never_fails(monkeypatch)
    settings = ValueSettings(line_tasks=1, idle_ms=300)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=settings)
    world.nodes["n1"].kill()
    ids = world.put("app.book", [7] * 4)
    (first,) = world.log.find(ids[0])
    world.log.append([first.batch])
    (key,) = value_keys(ORDERED, "app.book", first.batch.bodies)
    for found in (found for task_id in ids for found in world.log.find(task_id) if found != first):
        world.log.delays.defer(
            [Deferral(found.partition, found.offset, when_admitted(key), "run", found.batch)]
        )
    world.log.commit(world.log.ends())
    world.propose((Admit(first.batch.ids, "app.book", ORDERED, key, first.partition, (first.offset,), ()),))
    world.start("n1")
    world.work(15)
    assert world.starts_of(7) == ids


@pytest.mark.parametrize("has_failed_once", [False, True])
def test_a_debounced_task_does_not_wait_for_the_time_of_a_clock_that_was_ahead(monkeypatch, has_failed_once):
    def run(node, work, task_id):
        node.world.wall_ahead_ms = 0
        if has_failed_once and len(node.world.started) == 1:
            return Ended.RAISED
        node.world.effects[task_id] += 1
        return Ended.DONE

    monkeypatch.setattr(FakeNode, "_run", run)
    world = ValueWorld(1, {"app.save": ValueRule("account", debounce_ms=400, debounce_max_ms=900)}, nodes=1)
    world.wall_ahead_ms = 3_600_000
    (task_id,) = world.put("app.save", [7])
    world.nodes["n1"].answer_all()
    world.wall_ahead_ms *= has_failed_once
    for _ in range(40):
        world.pass_time(500)
        world.work(1)
    assert (world.effects, len(world.started)) == ({task_id: 1}, 1 + has_failed_once)


@pytest.mark.parametrize("followers", [2, 300])
@pytest.mark.parametrize("other_is", ["new", "delayed", "only in the store"])
def test_a_dead_letter_does_not_hold_back_another_value_with_the_same_number(
    monkeypatch, followers, other_is
):
    rule = ValueRule("account", ordered="account")
    twins = (330311, 1625596)
    keys = value_keys(rule, "app.book", [b'{"account":%d}' % each for each in twins])
    assert len({(when_admitted(key), partition_of_value(key, PARTITIONS)) for key in keys}) == 1
    world = ValueWorld(1, {"app.book": rule}, nodes=1, values=TIGHT)
    due_ms = (world.wall_ms + 100) * (other_is == "delayed")
    held = world.put("app.book", [twins[0]] * (1 + followers), due_ms=due_ms)
    never_fails(monkeypatch, held[:1])
    world.work(20)
    if other_is == "only in the store":
        world.nodes["n1"].kill()
    others = world.put("app.book", [twins[1]] * 3, due_ms=due_ms)
    if other_is == "only in the store":
        for task_id in others:
            store_in_line(world, task_id)
        world.log.commit(world.log.ends())
        world.start("n1")
    world.work(20)
    assert ([*map(world.starts_of, twins)], +world.effects) == ([held[:1], others], dict.fromkeys(others, 1))


@pytest.mark.parametrize("others", [1, 6])
@pytest.mark.parametrize("rule", [ValueRule("account", 0, 1, 3_600_000), ValueRule("account", 1)])
def test_a_long_line_that_moves_slowly_hides_no_other_value_with_the_same_number(monkeypatch, rule, others):
    never_fails(monkeypatch)
    settings = ValueSettings(line_tasks=16, ready_max=1, admitted_max=1, sweep_rows=2, sweep_ms=600_000)
    world = ValueWorld(1, {"app.book": rule}, nodes=1, values=settings)
    monkeypatch.setattr(world.log, "append", lambda batches: world.log.append_to([(0, *batches)]))
    for module in (reservations, value_lines):
        monkeypatch.setattr(module, "when_admitted", lambda key: WHEN_ADMITTED_MS)
    world.nodes["n1"].kill()
    for values in [0] * 60, [0] * 60, [*range(1, 1 + others)]:
        (found,) = world.log.find(world.put("app.book", values)[0])
        (item,) = world.log.read(0, found.offset, 1, 1 << 20)
        world.log.delays.defer([Deferral(0, item.base, WHEN_ADMITTED_MS, RUN, item.batch)])
    world.log.commit(world.log.ends())
    world.start("n1")
    world.work(2 + 3 * others)
    assert [len(world.starts_of(value)) for value in range(1, 1 + others)] == [1] * others
