"""A partition that no node reads is found, and the node joins its group anew if that lasts."""

from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace

import msgspec

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.host import background
from oncekeeper.node.api import LocalStatus, PartitionStatus
from oncekeeper.node.session.owner_watch import OwnerWatch


class FirstNode:
    """n1 lacks the partitions 1 and 2. n2 has the partitions ``of_n2``, or is silent."""

    def __init__(self, of_n2, notes=(), takes_tasks=("n1", "n2")):
        self.of_n2 = of_n2
        self.notes = notes
        self.peers = {"n2": None}
        self.ledger = SimpleNamespace(served_queues=lambda: dict.fromkeys(takes_tasks, frozenset()))
        self.rejoins = []
        self.watch = OwnerWatch(self, lambda: {1: "default", 2: "mail"}, self.rejoins.append)

    async def ask_peer(self, name, method, path, timeout_ms):
        if self.of_n2 is None:
            raise TimeoutError
        report = LocalStatus(
            node=name, incarnation=1, session=1, role="follower", leader="n1", term=1, applied_index=1,
            lease_left_ms=1, takes_work=True, pid=1, running=0, notes=self.notes,
            partitions=tuple(PartitionStatus(number, 0, 0) for number in self.of_n2),
        )  # fmt: skip
        return SimpleNamespace(status=200, body=msgspec.to_builtins(report))

    async def unowned(self):
        await self.watch.look(0)
        return self.watch.unowned

    async def seconds_of_rejoins(self, seconds):
        found = []
        for second in seconds:
            before = len(self.rejoins)
            await self.watch.look(1000 * second)
            found += [second] * (len(self.rejoins) - before)
        return found


async def test_only_a_partition_that_no_node_has_is_unowned():
    assert await FirstNode([1, 2]).unowned() == {}
    assert await FirstNode([1]).unowned() == {2: "mail"}


async def test_a_partition_that_waits_for_a_person_has_an_owner():
    note = "it waits until somebody accepts that: oncekeeper queue skip 2"
    assert await FirstNode([1], notes=(note,)).unowned() == {}


async def test_a_silent_node_may_have_partitions_only_while_it_takes_tasks():
    assert await FirstNode(None).unowned() == {}
    assert await FirstNode(None, takes_tasks=["n1"]).unowned() == {1: "default", 2: "mail"}


async def test_a_node_joins_anew_after_a_minute_and_ever_more_rarely_until_that_helps():
    node = FirstNode([1])
    assert await node.seconds_of_rejoins(range(0, 600, 30)) == [60, 180, 420]
    assert set(node.rejoins) == {"no node reads a partition of mail"}
    node.of_n2 = [1, 2]
    assert await node.seconds_of_rejoins(range(600, 1200, 30)) == []
    node.of_n2 = [1]
    assert await node.seconds_of_rejoins(range(1200, 1300, 30)) == [1260]


async def test_partitions_that_only_move_between_nodes_cause_no_rejoin():
    node = FirstNode([1])
    for turn in range(10):
        node.of_n2 = [1 + turn % 2]
        await node.watch.look(turn * 30_000)
    assert node.rejoins == []


async def test_the_watch_goes_on_after_an_unexpected_error(monkeypatch, caplog):
    def others():
        if next(looks) == 0:
            raise KeyError("a bug")
        return {2: "mail"}

    looks = itertools.count()
    monkeypatch.setattr(background, "PAUSE_S_MIN", 0.001)
    watch = OwnerWatch(FirstNode([1]), others, print)
    watching = background.keep_running("the watch", lambda: watch.run(4, lambda: 0))
    await eventually_async("it has looked again", lambda: watch.unowned, 2)
    watching.cancel()
    await asyncio.wait([watching])
    assert [(each.getMessage(), each.exc_info[0]) for each in caplog.records] == [
        ("the watch has failed, and begins again in 0.001 s", KeyError)
    ]
