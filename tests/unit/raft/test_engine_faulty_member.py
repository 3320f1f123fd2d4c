"""One member's memory is broken: it sends damaged messages on links that are authenticated. The others go on.

A replica that meets a contradiction may stop, and is started again. What must never be is a cluster that cannot be
started any more.
"""

from __future__ import annotations

import random

import pytest

from oncekeeper.raft import messages as wire
from oncekeeper.raft.consensus.base import EngineCorrupt
from oncekeeper.raft.messages import ForwardedCommands, Malformed, Message, Ping, command
from tests.support.raft_net import Net
from tests.support.searches import tries

FAULTY = "n3"


def test_no_leader_appends_a_command_of_an_unknown_kind() -> None:
    net = Net()
    leader = net.elect()
    other = next(name for name in net.voters if name != leader)
    entries = net[leader].engine.last_index
    term = net[leader].engine.term
    for kind in range(256):
        if kind not in wire.KINDS:
            net[leader].engine.receive(other, ForwardedCommands(term, [command(kind, 7, 1, b"payload")]))
    net.run(1)
    assert net[leader].engine.last_index == entries
    assert net.propose(other, b"next") is not None


def test_replicas_pass_over_an_entry_of_an_unknown_kind_and_start_again_with_it() -> None:
    net = Net()
    leader = net.elect()
    net[leader].queue.append(command(99, 7, 1, b"payload"))  # a damaged byte in the leader's own memory
    net[leader].woken = True
    net.run(1)
    assert any(entry[0][0] == 99 for entry in net["n2"].journal.entries)
    for name in net.voters:
        net.crash(name)
    for name in net.voters:
        net.restart(name)
    net.elect()
    assert net.propose("n1", b"next") == net.propose("n2", b"more") - 1  # type: ignore[operator]


def damaged(message: Message, chance: random.Random) -> Message | None:
    """The message with one to three bytes changed, as the receiver's transport reads it; None if it refuses it."""
    frame = bytearray(wire.encode(message))
    for _ in range(chance.randrange(1, 4)):
        frame[chance.randrange(5, len(frame))] = chance.randrange(256)
    try:
        said = wire.decode(bytes(frame[5:]))
    except Malformed:
        return None
    return None if isinstance(said, Ping) else said  # the transport keeps pings to itself


@pytest.mark.parametrize("seed", range(tries(12)))
def test_the_others_go_on_whatever_one_member_says(seed: int) -> None:
    chance = random.Random(seed)
    net = Net(seed=seed)
    net.elect()

    def alter(source: str, target: str, message: Message) -> list[Message]:
        if source != FAULTY or chance.random() > 0.3:
            return [message]
        said = damaged(message, chance)
        return [] if said is None else [said]

    net.alter = alter
    for number in range(150):
        net[chance.choice(net.voters)].propose(b"%d" % number)
        try:
            net.run(0.2)
        except EngineCorrupt:  # a replica stops, and all are started again
            for name in net.voters:
                net.crash(name)
            for name in net.voters:
                net.restart(name)
    net.isolate(FAULTY)
    net.alter = lambda source, target, message: [message]
    # Wait until a leader stands. Unlike a replica, this host does not propose again what a former leader lost.
    net.run(5)
    sequence = net["n1"].propose(b"last")
    net.run(20, lambda: sequence in net["n1"].results)
