import asyncio
from types import SimpleNamespace

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.errors import LogUnusable
from oncekeeper.log.items import NotFinished
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Fetched
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.effects import delay_effects
from oncekeeper.node.effects.delay_effects import DelayEffects
from tests.support.log_suite import keyed


class Keys:
    """Looks up keys in a log in which another partition has had each key first."""

    def __init__(self):
        self.now_ms = 0
        self.probes = 0
        self.is_scattered = False
        self.failing = set()
        self.fed = []
        self.notes = {}
        self.has_backlog = False
        memory = MemoryLog(3, lambda: 0)
        log = SimpleNamespace(ask=lambda work, answer, _: answer(work(memory)), search_keys=self._search)
        clock = SimpleNamespace(monotonic_ms=lambda: self.now_ms)
        crash = SimpleNamespace(reached=lambda *_: None)
        self.effects = DelayEffects(
            log, None, None, clock, crash, self.notes, self._feed, asyncio.ensure_future, None
        )

    def _feed(self, *events):
        self.fed.append(events)

    async def _search(self, work):
        await asyncio.sleep(0)
        if self.has_backlog:
            raise NotFinished
        return work(self)

    def has_scattered_keys(self, queue):
        self.probes += 1
        self.now_ms += 5
        if self.is_scattered is None:
            raise LogUnusable("a partition has no leader")
        return self.is_scattered

    def earlier_submits(self, read, read_s):
        if read[0].partition in self.failing:
            raise LogUnusable("its topic has no leader")
        return {task_id: item.batch for item in read for task_id in item.batch.ids}

    async def look_up(self, partitions=1, prefix="k"):
        self.fed.clear()
        for number in range(partitions):
            self.effects.read(m.LookUp(number, (Fetched(number, 0, keyed(f"{prefix}{number}")),), by_id=True))
        await eventually_async("the answer comes", lambda: self.fed)
        return self.fed


async def test_the_first_scattered_key_of_a_queue_is_found_however_soon_a_later_submit_follows():
    keys = Keys()
    seen = []
    for is_scattered in (False, False, True, False):
        keys.is_scattered = is_scattered
        ((event,),) = await keys.look_up()
        seen.append((keys.probes, len(event.elsewhere)))
    assert seen == [(1, 0), (2, 0), (3, 1), (3, 1)]


async def test_a_key_waits_while_a_partition_cannot_be_probed(monkeypatch):
    monkeypatch.setattr(delay_effects, "DISK_RETRY_MS", 1)
    keys = Keys()
    keys.is_scattered = None
    looking = asyncio.ensure_future(keys.look_up())
    await eventually_async("it tries again", lambda: keys.probes > 1)
    keys.is_scattered = True
    ((event,),) = await looking
    assert len(event.elsewhere) == 1


@pytest.mark.parametrize("is_known_as_scattered", [False, True])
async def test_a_key_waits_for_the_whole_of_a_long_search_and_people_are_told(is_known_as_scattered):
    keys = Keys()
    keys.is_scattered = True
    if is_known_as_scattered:
        await keys.look_up()
    keys.has_backlog = True
    looking = asyncio.ensure_future(keys.look_up())
    await eventually_async("the node tells of it", lambda: keys.notes)
    note = "tasks with keys in queue default wait while this node searches its backlog for earlier submits"
    assert ([*keys.notes.values()], keys.fed) == ([note], [])
    keys.has_backlog = False
    ((event,),) = await looking
    assert (len(event.elsewhere), keys.notes) == (1, {})


async def test_the_look_ups_of_one_round_share_a_probe_and_those_of_runs_need_none():
    keys = Keys()
    await keys.look_up(3, "workflow-step:")
    assert keys.probes == 0
    await keys.look_up(3)
    assert keys.probes == 1


async def test_a_look_up_that_fails_holds_up_no_other_partition():
    keys = Keys()
    keys.is_scattered = True
    keys.failing = {0}
    assert [event.ticket for events in await keys.look_up(2) for event in events] == [1]


async def test_the_look_ups_for_the_keys_of_one_round_are_fed_together_so_that_they_share_a_claim():
    fed = await Keys().look_up(3)
    assert [[event.ticket for event in events] for events in fed] == [[0, 1, 2]]
