"""Drawn auctions meet paused queues, old code and changed classes. Each must charge what the clock and the newest
code say; and planted bugs are found."""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass

import pytest

from oncekeeper import App, workflows
from oncekeeper.chaos.simulation.mutants.plant import edit, misreads, returns
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.runs import recorded_values
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.replay import RunReplay
from oncekeeper.runs.workflow_loop import WorkflowLoop
from tests.support.fixed_course import fixed_course
from tests.support.seeds import nightly, seed_that_finds

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
app = App("auctions")
charged = []
code = {"version": "new"}
OPEN_S = 630


@dataclass
class Price:
    cents: int

    def __post_init__(self):
        if code["version"] == "refuses":
            raise ValueError("it lacks a field")
        self.cents *= 100 if code["version"] == "scales" else 1


@app.task(on_doubt="rerun")
def quote() -> Price:
    return Price(7)


@app.task(on_doubt="rerun")
async def charge(cents: int, bids: list[int]) -> None:
    charged.append((cents, bids))


async def _take_bids(style, name):
    bids = []
    loop = asyncio.get_running_loop()
    deadline = loop.time() + OPEN_S
    with suppress(TimeoutError):
        if style == "receive":
            bids += filter(None, [await workflows.receive_async(name, timeout=OPEN_S)])
        elif style == "wait_for":
            bids.append(await asyncio.wait_for(workflows.receive_async(name), OPEN_S))
        elif style == "around":
            async with asyncio.timeout(OPEN_S):
                while True:
                    bids.append(await workflows.receive_async(name))
        while style == "deadline":
            async with asyncio.timeout_at(deadline):
                bids.append(await workflows.receive_async(name))
    return bids


@app.workflow
async def auction(lots: list[tuple[str, int]]) -> None:
    for number, (style, patience_s) in enumerate(lots):
        await workflows.receive_async("open")
        price = await quote.submit().result_async(timeout=patience_s)  # its alarm comes later
        fee = 5 if code["version"] != "old" and workflows.changed(f"fee {number}") else 3
        bids = await _take_bids(style, f"bid {number}")
        await charge((price.cents if isinstance(price, Price) else 0) + fee, bids)


def faults_of(seed):
    chance = random.Random(seed)
    expected = []
    styles = ("receive", "wait_for", "around", "deadline")
    lots = [(chance.choice(styles), chance.choice((100, 5000))) for _ in range(4)]
    charged.clear()
    with fixed_course(seed), InMemoryCluster(nodes=1, deterministic=False) as cluster:
        run = auction.submit(lots)
        for number, (style, _) in enumerate(lots):
            run.send("open")
            cluster.advance(1)
            code["version"] = chance.choice(("new", "new", "old", "refuses", "scales"))
            if chance.random() < 0.6:
                cluster.pause()
            minutes = sorted(chance.sample(range(1, 18), chance.randint(0, 4)))
            for before, minute in zip([0, *minutes], minutes, strict=False):
                cluster.advance(60 * (minute - before))
                run.send(chance.choice(("other", "noise")))
                run.send(f"bid {number}", minute)
            cluster.advance(chance.choice((700, 7200)))
            cluster.resume()
            cluster.advance(5)
            code["version"] = "new"
            cluster.advance(700)
            timely = [minute for minute in minutes if 60 * minute < OPEN_S]
            expected.append((12, timely if style in ("around", "deadline") else timely[:1]))
        return [] if (run.status(), charged) == ("succeeded", expected) else [seed, lots, charged, expected]


@pytest.mark.parametrize("seed", [0, *nightly(range(1, 4), range(1, 40))])
def test_each_lot_is_charged_by_its_timely_bids_and_the_newest_code(seed):
    assert faults_of(seed) == []


PLANTS = {
    "old code passes a branch": returns(RunReplay, "_check_marks", None),
    "a late message wins": misreads(RunHistory, "message_for", "wait", until_ms=0),
    "any alarm ends a receive": edit(RunHistory, "_arrive", " and alarm.in_order", ""),
    "the loop's clock stands still": edit(WorkflowLoop, "time", "if self._is_time_noted:", "if False:"),
    "a value is not compared": returns(recorded_values, "difference", ""),
}
FIRST = {
    "a late message wins": 2,
    "any alarm ends a receive": 1,
    "a value is not compared": 2,
}
"""Which seed finds a planted bug at present, if it is not seed 0."""


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name):
    with PLANTS[name]():
        seed_that_finds(faults_of, range(40), FIRST.get(name))
