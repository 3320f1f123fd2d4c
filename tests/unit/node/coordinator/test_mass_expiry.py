"""Tasks that expire take no worker, so nothing else limits how many of them one proposal cancels."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from oncekeeper.node.coordinator import claimer
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.raft.ledger.commands import Cancel, Claim, Command, Expire, PutQueue
from tests.support.coordinated import World, handler


def test_a_backlog_expires_in_small_proposals_and_holds_up_no_other_pool(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(claimer, "EXPIRED_MAX", 20)
    world = World(
        3,
        {
            "code": replace(handler("code"), expires_ms=1),
            "film": handler("film"),
            "pay": replace(handler("pay"), kind="io"),
        },
    )
    world.slots["io"] = 2
    world.propose((PutQueue("default", True),))
    world.submit("code", 400, submitted_ms=1)
    world.submit("pay", 1)
    node = world.start("n1")
    world.pass_time(100)
    world.submit("film", 1)  # would take the slot without which no task expires
    node.feed(m.MoreToRead(None))
    world.propose((PutQueue("default", False),))
    proposals: list[tuple[Command, ...]] = []
    propose = world.propose
    monkeypatch.setattr(world, "propose", lambda commands: proposals.append(commands) or propose(commands))
    node.feed(m.Tick())
    node.answer_all()
    sizes = [
        len(each.ids) for commands in proposals for each in commands if isinstance(each, Cancel | Expire)
    ]
    assert sum(sizes) == 400
    assert max(sizes) < 40
    assert Claim in map(type, proposals[0])
