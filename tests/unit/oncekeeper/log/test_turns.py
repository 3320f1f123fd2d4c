"""Which partitions a writer gives to single tasks."""

from collections import Counter
from itertools import groupby

from oncekeeper.log.partitioning import STAY_TASKS_MAX, STREAMS_MAX, Turns, partition_of_key
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import FlowIds
from tests.support.log_suite import keyed, run


def of(handler):
    return TaskBatch(handler=handler, ids=run(1, 1).ids, bodies=(b"{}",))


def partitions(turns, batch, times_ms):
    return [turns.rows([batch], at_ms)[0][0] for at_ms in times_ms]


def stays(numbers):
    return [len(list(same)) for _, same in groupby(numbers)]


def test_tasks_that_come_slowly_take_the_partitions_in_turn_for_ever():
    assert partitions(Turns(12, 0, True), of("a"), range(0, 600_000, 100)) == list(range(12)) * 500


def test_a_burst_of_any_size_gives_no_third_of_the_partitions_half_of_the_tasks():
    for count in (12, 30, 100, 1000, 20_000):
        got = Counter(partitions(Turns(12, 5, True), of("a"), [0] * count))
        assert 2 * sum(number for _, number in got.most_common(4)) < count


def test_a_stay_grows_with_the_rate_and_ends_with_it():
    turns = Turns(12, 0, True)
    assert max(stays(partitions(turns, of("a"), range(0, 3000, 5)))) == 8
    assert max(stays(partitions(turns, of("b"), range(3000)))) == 100
    assert max(stays(partitions(turns, of("a"), [3000] * 20_000))) == STAY_TASKS_MAX
    assert max(stays(partitions(turns, of("a"), [5000] * 20))) == 1


def test_the_tasks_of_a_rare_handler_are_spread_also_beside_a_flood():
    turns = Turns(12, 0, True)
    rare = []
    partitions(turns, of("flood"), [0] * 10_000)
    for _ in range(12):
        partitions(turns, of("flood"), [0] * 12)
        rare += partitions(turns, of("rare"), [0])
    assert len(set(rare)) == 12


def test_a_key_keeps_its_partition_unless_the_log_can_find_it_elsewhere():
    task = keyed("order-1")
    its_own = {partition_of_key(task.ids.keys[0], 12)}
    assert set(partitions(Turns(12, 0, False), task, [0] * 200)) == its_own
    assert set(partitions(Turns(12, 0, True), task, [0] * 20)) == its_own
    assert len(set(partitions(Turns(12, 0, True), task, [0] * 200))) == 12


def test_very_many_handlers_take_no_more_memory():
    turns = Turns(12, 0, True)
    turns.rows([of(f"h{n}") for n in range(3 * STREAMS_MAX)], 0)
    assert len(turns._streams) <= STREAMS_MAX


def test_a_chain_stays_in_one_partition_and_the_tasks_of_a_fan_out_are_spread():
    def after(number, before):
        return TaskBatch(handler="a", ids=run(number, 1).ids, bodies=(b"{}",), after=FlowIds(((before, 1),)))

    batches = [of("a"), after(2, 1), after(3, 2), after(4, 2), after(5, 2)]
    assert [partition for partition, _ in Turns(12, 0, True).rows(batches, 0)] == [0, 0, 0, 1, 2]
