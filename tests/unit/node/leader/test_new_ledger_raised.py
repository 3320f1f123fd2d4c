"""A new cluster has the newest rules before its first node has joined; an older one is not raised in passing."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from oncekeeper.log.port import MARKS_SINCE
from oncekeeper.node.effects.log_access import GroupLog, RemoteLog
from oncekeeper.node.leader.version_raiser import VersionRaiser
from oncekeeper.node.remote.admission import enlisting
from oncekeeper.raft.ledger.commands import Advance, Command, Heartbeat, Join, Leave, RaiseVersion
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.messages import VERSION
from tests.support.ledger_driver import Driver
from tests.unit.node.remote.test_admission import hello, info


class Proposer:
    def __init__(self, driver: Driver, number: int = 7) -> None:
        self._driver = driver
        self._number = number
        self.kinds: list[int] = []

    async def propose(self, commands: tuple[Command, ...], timeout_ms: int, kind: int) -> Effects:
        self.kinds.append(kind)
        await asyncio.sleep(0)
        return self._driver.apply(*commands, proposer=self._number, sequence=len(self.kinds))


def started(driver: Driver) -> list[int]:
    """Starts a node on the ledger, up to its first join. Returns the kinds of its proposals."""
    proposer = Proposer(driver)
    raiser = VersionRaiser(driver.ledger, ("n1", "n2", "n3"), cast(Any, proposer), lambda: False)
    asyncio.run(raiser.raise_new_ledger())
    return proposer.kinds


def test_the_first_node_raises_a_new_ledger_to_the_newest_version() -> None:
    driver = Driver()
    assert started(driver) == [VERSION] * (NEWEST - 1)
    assert driver.ledger.version == NEWEST


def test_nodes_that_start_together_do_not_join_before_it_has_the_newest_version() -> None:
    driver = Driver()

    async def start(number: int) -> None:
        raiser = VersionRaiser(driver.ledger, (), cast(Any, Proposer(driver, number)), lambda: False)
        await raiser.raise_new_ledger()
        driver.do(Join(f"n{number}", 1, 4000, speaks=NEWEST))

    async def start_all() -> None:
        await asyncio.gather(start(7), start(8), start(9))

    asyncio.run(start_all())
    assert driver.ledger.version == NEWEST


def test_a_node_that_was_overtaken_by_another_changes_nothing() -> None:
    driver = Driver()
    started(driver)
    assert started(driver) == []
    assert driver.ledger.version == NEWEST


def test_a_ledger_that_a_node_has_joined_before_waits_for_all_nodes() -> None:
    driver = Driver()
    driver.join("n1")
    assert started(driver) == []
    assert driver.ledger.version == 1


def test_a_program_that_knows_only_the_first_version_does_not_ask() -> None:
    driver = Driver(speaks=1)
    assert started(driver) == []


@pytest.mark.parametrize(
    ("release", "kind", "waits"),
    [
        ("0.3.0", GroupLog, True),
        ("0.3.0", RemoteLog, False),
        ("0.4.0", GroupLog, False),
        ("0.10.0", GroupLog, False),
    ],
)
def test_an_upgrade_waits_for_remote_workers_that_would_not_find_held_submits(release, kind, waits):
    driver = Driver()
    notes = {}
    while driver.ledger.version < MARKS_SINCE - 1:
        driver.do(RaiseVersion(driver.ledger.version + 1, ()))
    node = driver.do(Join("n1", 1, 4000, speaks=NEWEST))
    worker = driver.do(enlisting(hello(info("charge", "pay"), host="gpu1"), release, frozenset(), {}, 15_000))
    log = kind.__new__(kind)  # it needs no server for this question
    raiser = VersionRaiser(
        driver.ledger, ("n1",), Proposer(driver), lambda: True, notes, log.hides_marks_from
    )
    for _ in range(12):
        driver.do(Heartbeat(node.session, speaks=NEWEST))
        driver.do(Advance("t", 500))
        asyncio.run(raiser.turn())
    assert (driver.ledger.version < MARKS_SINCE, "workers on gpu1" in str(notes)) == (waits, waits)
    driver.do(Leave(worker.session))
    asyncio.run(raiser.turn())
    assert (driver.ledger.version >= MARKS_SINCE, notes) == (True, {})
