import asyncio
from types import SimpleNamespace

from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Fetched
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.effects.delay_effects import DelayEffects
from tests.support.log_suite import keyed


async def test_the_look_ups_for_the_keys_of_one_round_are_fed_together_so_that_they_share_a_claim():
    memory, fed = MemoryLog(3, lambda: 0), []
    log = SimpleNamespace(group=object(), ask=lambda work, answer, _: answer(work(memory)))
    crash = SimpleNamespace(reached=lambda *_: None)
    effects = DelayEffects(log, None, None, None, crash, {}, lambda *events: fed.append(events), None, None)
    for partition in range(3):
        effects.read(m.LookUp(partition, (Fetched(partition, 0, keyed(f"k{partition}")),), by_id=True))
    await asyncio.sleep(0)
    assert [[event.ticket for event in events] for events in fed] == [[0, 1, 2]]
