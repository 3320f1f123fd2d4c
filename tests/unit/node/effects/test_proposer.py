"""Hundreds of proposals of one node at a time, whose answers do not come at first."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.effects.proposer import SPREAD_MAX, Proposer
from oncekeeper.raft.ledger.answers import Answered, Outcome, Span
from oncekeeper.raft.ledger.commands import AllocateIds, Cancel
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.proposals import Applied, Unknown
from oncekeeper.raft.proposals import Outcome as Result

pytestmark = pytest.mark.usefixtures("run")
REQUESTS = 600


class Replica:
    """Applies every proposal. ``loses(payload, times)`` tells whether the answer to its n-th asking is lost."""

    def __init__(self, loses: Callable[[bytes, int], bool]) -> None:
        self.ledger = Ledger(1)
        self.asked: dict[bytes, int] = {}
        self._loses = loses

    async def propose(self, payload: bytes, *, timeout_ms: int, kind: int) -> Result:
        times = self.asked[payload] = self.asked.get(payload, 0) + 1
        effects = self.ledger.apply(self.ledger.applied_index + 1, payload)
        await asyncio.sleep(0)
        return Unknown("no answer in time") if self._loses(payload, times) else Applied(1, effects)


def proposer(replica: Replica) -> Proposer:
    return Proposer(cast(Any, replica), 7, lambda: 1)


async def test_hundreds_of_requests_whose_first_answers_are_lost_all_get_their_answers() -> None:
    mine = proposer(Replica(lambda _, times: times == 1))
    await mine.propose((AllocateIds(REQUESTS),))
    cancels = [mine.propose((Cancel(ids_of([each + 1])),), 30_000) for each in range(REQUESTS)]
    answers = [effects.answers for effects in await asyncio.gather(*cancels)]
    assert answers == [(Answered((Span(1, Outcome.SETTLED),)),)] * REQUESTS


async def test_one_answer_that_does_not_come_is_not_forgotten_while_others_go_on() -> None:
    """Then the first asking, a claim for example, would be refused when it is repeated."""

    replica = Replica(lambda payload, times: payload == next(iter(replica.asked)) and times < 4)
    mine = proposer(replica)
    first = asyncio.ensure_future(mine.propose((AllocateIds(1),)))
    others = [mine.propose((AllocateIds(1),)) for _ in range(REQUESTS)]
    effects: list[Effects] = await asyncio.gather(first, *others)
    assert sorted(each.answers[0].start for each in effects) == list(range(1, REQUESTS + 2))


async def test_a_request_that_cannot_start_in_time_was_surely_not_applied_and_leaves_its_place() -> None:
    replica = Replica(lambda _, times: replica.is_silent)
    replica.is_silent = True
    mine = proposer(replica)
    stuck = [asyncio.ensure_future(mine.propose((AllocateIds(1),))) for _ in range(SPREAD_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(Unavailable, match="too many requests"):
        await mine.propose((AllocateIds(1),), 20)
    waiting = asyncio.ensure_future(mine.propose((AllocateIds(1),)))
    await asyncio.sleep(0)
    waiting.cancel()
    replica.is_silent = False
    await asyncio.gather(*stuck)
    await mine.propose((AllocateIds(1),), 5_000)
    assert replica.ledger.counts().allocated == SPREAD_MAX + 1


async def test_a_forgotten_answer_is_unknown_and_no_refusal() -> None:
    replica = Replica(lambda _, times: False)
    old = proposer(replica)
    for _ in range(300):
        await old.propose((AllocateIds(1),))
    again = proposer(replica)  # under the same name: the ledger takes its sequences for repeats
    with pytest.raises(OutcomeUnknown, match="forgotten"):
        await again.propose((AllocateIds(1),), 5_000)
    assert (await again.propose((AllocateIds(1),))).answers[0].start > 0  # asked until it is known
