"""The leader's economy (raft/consensus/economy.py), on a simulated network (tests/support/raft_net.py)."""

from __future__ import annotations

import random

import msgspec
import pytest

from oncekeeper.raft.messages import AppendEntries, AppendReply, Message
from tests.support.raft_net import Net

ROUND_S = 0.04
LATE_S = 0.004


def steady(net: Net) -> tuple[str, list[str]]:
    """Proposes steadily until just after a heartbeat. Returns the leader and the other voters."""
    leader = net.elect()
    for _ in range(3):
        for _ in range(net.timings.steady_entries):
            net.propose(leader, b"steady")
        net.run(1, lambda: net[leader].engine._economy.deadline() == float("inf"))
        beat_at = net[leader].engine.deadline()
        net.run(beat_at - net.clock.now + 0.001)
    for node in net.nodes.values():
        node.sent.clear()
        node.journal.syncs = 0
    return leader, [name for name in net.voters if name != leader]


def have_applied(net: Net, payload: bytes) -> set[str]:
    return {name for name, node in net.nodes.items() if payload in node.machine.counts}


def have_synced(net: Net, payload: bytes) -> set[str]:
    synced = {name: node.journal.synced for name, node in net.nodes.items()}
    return {name for name in net.voters if any(entry[0].endswith(payload) for entry in synced[name])}


def cost(net: Net) -> tuple[int, int]:
    """Returns the numbers of messages and of syncs."""
    nodes = net.nodes.values()
    return sum(len(node.sent) for node in nodes), sum(node.journal.syncs for node in nodes)


@pytest.mark.parametrize("leads", [True, False])
def test_an_entry_costs_few_messages_and_two_syncs_and_its_proposer_waits_for_no_timer(leads: bool):
    net = Net()
    leader, followers = steady(net)
    proposer = leader if leads else followers[1]
    at = net.clock.now
    net.propose(proposer, b"one")
    assert (net.clock.now, cost(net), have_applied(net, b"one")) == (at, (2 if leads else 3, 2), {proposer})
    assert len(have_synced(net, b"one")) == 2
    net.run(ROUND_S + 0.001)
    assert have_applied(net, b"one") == set(net.voters)


def test_the_leader_learns_of_a_commit_within_two_rounds_if_the_third_voter_hangs():
    net = Net()
    leader, (proposer, hung) = steady(net)
    net.alter = lambda source, target, message: [] if target == hung else [message]
    net.propose(proposer, b"one")
    net.run(2 * ROUND_S + 0.001)
    assert have_applied(net, b"one") == {leader, proposer}


def test_a_helper_that_hangs_delays_one_entry_a_little_and_is_replaced():
    net = Net()
    leader, (hung, _) = steady(net)
    net.alter = lambda source, target, message: [] if target == hung else [message]
    at = net.clock.now
    net.propose(leader, b"one")
    assert net.clock.now - at == pytest.approx(LATE_S, abs=0.0001)
    net.propose(leader, b"two")
    assert net.clock.now - at == pytest.approx(LATE_S, abs=0.0001)


@pytest.mark.parametrize("who", range(3))
def test_a_replica_that_wants_news_gets_what_was_held_back_and_all_later_entries_at_once(who: int):
    net = Net()
    steady(net)
    for name in net.voters:
        net.propose(name, b"before")
    at = net.clock.now
    net[net.voters[who]].engine.want_news()
    net.settle()
    assert [(node.engine.saves, node.machine.counts[b"before"]) for node in net.nodes.values()] == [
        (False, 3)
    ] * 3
    net.propose(net.voters[who - 1], b"after")
    assert (net.clock.now, have_applied(net, b"after")) == (at, set(net.voters))


def test_the_economy_ends_when_entries_become_rare():
    net = Net()
    steady(net)
    assert all(node.engine.saves for node in net.nodes.values())
    net.run(0.2)
    assert not any(node.engine.saves for node in net.nodes.values())


def test_there_is_no_economy_with_a_voter_of_an_older_release_and_that_one_reads_our_messages():
    class OldAppend(msgspec.Struct, array_like=True, tag="a"):
        term: int
        commit_index: int
        prev_index: int
        prev_term: int
        entries: list[tuple[int, bytes]]
        beat: bool

    class OldReply(msgspec.Struct, array_like=True, tag="r"):
        term: int
        match: int
        next_index: int
        learning: bool = False

    def through_old(source: str, target: str, message: Message) -> list[Message]:
        if "n2" not in (source, target) or not isinstance(message, AppendEntries | AppendReply):
            return [message]
        old = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=OldAppend | OldReply)
        return [msgspec.msgpack.decode(msgspec.msgpack.encode(old), type=Message)]

    net = Net()
    net.alter = through_old
    steady(net)
    assert not any(node.engine.saves for node in net.nodes.values())
    at = net.clock.now
    for name in net.voters:
        net.propose(name, b"one")
    assert net.clock.now == at


def test_a_follower_syncs_its_entry_at_once_and_commits_it_only_when_the_leader_has_synced_too():
    net = Net()
    leader, (proposer, _) = steady(net)
    net.alter = lambda source, target, message: [] if getattr(message, "stored", False) else [message]
    net[proposer].propose(b"one")
    net.settle()
    assert (have_synced(net, b"one"), have_applied(net, b"one")) == ({leader, proposer}, set())
    net.alter = lambda source, target, message: [message]
    net.run(0.2)
    assert have_applied(net, b"one") == set(net.voters)


def test_without_economy_a_proposer_does_not_wait_for_a_second_round_trip():
    net = Net()
    leader, (proposer, _) = steady(net)
    net.run(0.5)
    net.alter = lambda source, target, message: [] if isinstance(message, AppendReply) else [message]
    net[proposer].propose(b"one")
    net.settle()
    assert (net[leader].engine.saves, have_applied(net, b"one")) == (False, {proposer})


def test_an_observer_gets_the_outcome_of_its_proposal_at_once():
    net = Net(observers=1)
    steady(net)
    at = net.clock.now
    net.propose("o1", b"one")
    assert net.clock.now == at


@pytest.mark.parametrize("voters", [2, 3, 4, 5])
def test_a_majority_has_synced_each_entry_whenever_a_message_or_a_replica_counts_it_as_committed(voters: int):
    net = Net(voters)
    draw = random.Random(voters)
    leader, _ = steady(net)

    def check(source: str, target: str, message: Message) -> list[Message]:
        if isinstance(message, AppendEntries) and message.stored:
            assert net[source].journal.synced[-1][1] >= message.prev_index + len(message.entries)
        return [message]

    net.alter = check
    for number in range(100):
        payload = b"<%d>" % number
        at = net.clock.now
        if number % 3 == 0:
            net[draw.choice(net.voters)].propose(b"another at the same time")
        net.propose(draw.choice(net.voters), payload)
        assert (net.clock.now, 2 * len(have_synced(net, payload)) > voters) == (at, True)
        net.run(0.005)
    assert net[leader].engine.saves


@pytest.mark.parametrize("lost", ["leader", "proposer"])
def test_an_entry_that_only_its_proposer_knows_as_committed_survives_a_power_cut_of_all(lost: str):
    net = Net()
    leader, (proposer, _) = steady(net)
    net.propose(proposer, b"one")
    for name in net.voters:
        net.crash(name)
    back = set(net.voters) - {leader if lost == "leader" else proposer}
    for name in sorted(back):
        net.restart(name)
    net.elect()
    assert have_applied(net, b"one") >= back
