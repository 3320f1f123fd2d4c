import asyncio
from unittest.mock import Mock, patch

import pytest

from oncekeeper.node.effects.wake import GroupWake, NobodyWakes
from oncekeeper.node.effects.wake_pacer import WAIT_MS_MAX, WakePacer


class StillClock:
    now_ms = 5_000.0

    def monotonic_ms(self) -> float:
        return self.now_ms


async def test_a_node_with_two_hundred_tasks_a_second_never_waits():
    clock = StillClock()
    woken = []
    pacer = WakePacer(clock, woken.append)
    for number in range(1, 1000):
        clock.now_ms += 5
        pacer.woken(frozenset({1}))
        pacer.count(1)
        assert len(woken) == number


async def test_a_busy_node_is_woken_once_for_all_that_has_grown_meanwhile():
    woken = asyncio.Queue()
    pacer = WakePacer(StillClock(), woken.put_nowait)
    pacer.count(500)
    pacer.woken(frozenset({7}))
    assert woken.get_nowait() == {7}
    for named, told in (([{1}, {2}, {1}], {1, 2}), ([{3}, None, {4}], None), ([{5}], {5})):
        for partitions in named:
            pacer.woken(partitions and frozenset(partitions))
        assert woken.empty()
        assert await woken.get() == told


async def test_what_the_source_has_kept_during_the_wait_is_told_with_the_rest():
    class Source(NobodyWakes):
        is_paused = False

        def pause(self):
            self.is_paused = True

        def resume(self):
            self.is_paused = False
            pacer.woken(frozenset({3}))

    woken = asyncio.Queue()
    source = Source()
    pacer = WakePacer(StillClock(), woken.put_nowait, source)
    pacer.count(500)
    pacer.woken(frozenset({1}))
    pacer.woken(frozenset({2}))
    assert source.is_paused
    assert ([await woken.get(), await woken.get()], source.is_paused) == ([{1}, {2, 3}], False)


async def test_the_first_task_after_a_backlog_and_a_pause_does_not_wait():
    clock = StillClock()
    woken = []
    pacer = WakePacer(clock, woken.append)
    pacer.count(100_000)
    pacer.woken(frozenset({1}))
    clock.now_ms += 30
    pacer.woken(frozenset({2}))
    clock.now_ms += 400
    pacer.woken(frozenset({3}))
    pacer.woken(frozenset({4}))
    assert woken == [{1}, {2}, {3}, {4}]


async def test_a_node_counts_the_rows_of_the_other_nodes_too():
    for nodes, told in ((1, 2), (3, 1)):
        woken = []
        pacer = WakePacer(StillClock(), woken.append, nodes=nodes)
        pacer.count(60)
        pacer.woken(frozenset({1}))
        pacer.woken(frozenset({2}))
        assert len(woken) == told


async def test_a_node_that_waits_for_a_processor_gathers_only_if_more_tasks_will_come():
    for every_ms, gathers in ((5, True), (50, False)):
        clock = StillClock()
        woken = []
        pacer = WakePacer(clock, woken.append, queued_ms=clock.monotonic_ms)
        for _ in range(200):
            clock.now_ms += every_ms
            pacer.woken(frozenset({1}))
            pacer.count(1)
        assert (len(woken) < 200) == gathers


@pytest.mark.parametrize(
    ("partitions", "queued_share", "wait_ms"),
    [(4, 0.2, 2 * WAIT_MS_MAX), (1, 0.2, WAIT_MS_MAX), (4, 0, WAIT_MS_MAX)],
    ids=["scattered", "in one partition", "a processor to itself"],
)
async def test_scattered_tasks_are_gathered_for_longer_on_a_full_machine(partitions, queued_share, wait_ms):
    assert wait_under_load(partitions, queued_share) == pytest.approx(wait_ms)


def wait_under_load(partitions, queued_share, is_fetched=False):
    clock = StillClock()
    rounds = []

    def read(_):
        rounds.append(clock.now_ms)
        for _ in range(partitions):
            pacer.count(200 // partitions)

    source = GroupWake(Mock()) if is_fetched else NobodyWakes()
    pacer = WakePacer(clock, read, source, queued_ms=lambda: clock.now_ms * queued_share)
    with patch.object(asyncio.get_running_loop(), "call_later") as call_later:
        for _ in range(40):
            call_later.reset_mock()
            pacer.woken(frozenset({1}))
            for (wait_s, end_wait), _ in call_later.call_args_list:
                clock.now_ms += wait_s * 1000
                end_wait()
    return rounds[-1] - rounds[-2]


async def test_tasks_from_brokers_are_gathered_for_longer_on_a_full_machine():
    waits_ms = [wait_under_load(1, queued_share, is_fetched=True) for queued_share in (0, 0.3)]
    assert waits_ms == pytest.approx([WAIT_MS_MAX, 2 * WAIT_MS_MAX])
