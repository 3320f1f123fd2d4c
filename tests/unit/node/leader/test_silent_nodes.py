"""How a leader ends the session of a node that has fallen silent."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from oncekeeper.node.leader import silent_nodes
from oncekeeper.node.leader.silent_nodes import SilentNodes
from oncekeeper.raft.ledger.answers import Done, Gone, Renewed
from oncekeeper.raft.ledger.commands import Command, Heartbeat, Join, Lapse
from tests.support.ledger_driver import Driver


def newest() -> Driver:
    driver = Driver()
    driver.raise_version(5)
    return driver


def test_a_session_ends_if_the_leader_knows_its_last_heartbeat() -> None:
    driver = newest()
    session = driver.join()
    last = Lapse(session, driver.ledger.sessions[session].expires_ms)
    assert driver.do(last) == Done()
    assert driver.do(last) == driver.do(Heartbeat(session)) == Gone(session)


@pytest.mark.parametrize("timeout_ms", [None, 4000, 50])
def test_a_session_that_was_renewed_goes_on_also_if_ledger_time_stood_still(timeout_ms: int | None) -> None:
    driver = newest()
    session = driver.join(timeout_ms=4000)
    known = Lapse(session, driver.ledger.sessions[session].expires_ms)
    driver.do(Heartbeat(session) if timeout_ms is None else Join("n1", 1, timeout_ms, speaks=5))
    assert driver.do(known) == Renewed(0)
    assert session in driver.ledger.sessions


class Node:
    """The look-out of one node, in a time that passes only while it sleeps."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.driver = newest()
        self.now_ms = 0.0
        self.leads_from_ms = 0.0
        self.beats_ms: list[float] = []
        self.stall_ms = 0.0
        self.ended: dict[int, float] = {}
        self.look_out = SilentNodes(
            self.driver.ledger, cast(Any, self), cast(Any, self), lambda: self.now_ms >= self.leads_from_ms
        )
        monkeypatch.setattr(silent_nodes, "asyncio", SimpleNamespace(sleep=self.sleep))

    def monotonic_ms(self) -> float:
        return self.now_ms

    async def sleep(self, seconds: float) -> None:
        wakes_ms = self.now_ms + seconds * 1000
        while self.beats_ms and self.beats_ms[0] <= wakes_ms:
            self.now_ms = self.beats_ms.pop(0)
            self.driver.do(Heartbeat(self.session))
            self.look_out.heard()
        self.now_ms = wakes_ms + self.stall_ms
        self.stall_ms = 0.0
        if self.now_ms > 60_000:
            raise asyncio.CancelledError

    async def propose(self, commands: tuple[Command, ...], timeout_ms: int):
        for each in commands:
            assert self.driver.do(each) == Done()
            self.ended[cast(Lapse, each).session] = self.now_ms
        return SimpleNamespace(answers=[Done()] * len(commands))

    def run(self, *beats_ms: float) -> float:
        """Returns when the session of a node with these heartbeats and a timeout of 4 s has ended."""
        self.session = self.driver.join(timeout_ms=5000)  # as nodes join: see SessionKeeper._join
        self.beats_ms = list(beats_ms)
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(self.look_out.run())
        return self.ended[self.session]


def test_a_silent_node_has_its_timeout_from_its_last_heartbeat_on(monkeypatch: pytest.MonkeyPatch) -> None:
    assert 7_300 <= Node(monkeypatch).run(1_100, 2_200, 3_300) < 7_400


def test_a_new_leader_need_not_begin_to_count(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(monkeypatch)
    node.leads_from_ms = 6_000
    assert 6_000 <= node.run(1_000) < 6_100


def test_heartbeats_that_a_busy_leader_has_not_read_yet_count(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(monkeypatch)
    node.stall_ms = 8_000
    assert 13_010 <= node.run(9_010) < 13_110
