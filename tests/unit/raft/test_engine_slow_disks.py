"""Engines whose syncs take long, and run in a thread."""

import pytest

from oncekeeper.chaos.simulation.mutants.plant import edit
from oncekeeper.raft.consensus.durability import Durability
from oncekeeper.raft.consensus.replication import Replication
from oncekeeper.raft.messages import AppendEntries, AppendReply, TakeOver
from tests.support.member_storm import TwoTruths, storm
from tests.support.raft_net import Net
from tests.support.seeds import divided

NO_OP = b"\x01"


def slow_net(sync_s: float, voters: int = 3, seed: int = 1) -> tuple[Net, str]:
    net = Net(voters, seed=seed)
    leader = net.elect()
    for node in net.nodes.values():
        node.slow_down(sync_s)
    return net, leader


def traffic(net: Net, name: str, seconds: int) -> None:
    for _ in range(5 * seconds):
        net[name].propose(b"x")
        net.run(0.2)


def others(net: Net, leader: str) -> list[str]:
    return [name for name in net.voters if name != leader]


@pytest.mark.parametrize("voters", [1, 2, 3, 5])
@pytest.mark.parametrize("sync_s", [0.5, 4.0])
def test_one_leader_stays_and_an_entry_waits_for_two_syncs_at_most(sync_s: float, voters: int):
    net, leader = slow_net(sync_s, voters)
    term = net[leader].engine.term
    traffic(net, "n1", 10)
    net.run(2 * sync_s)
    found = [(node.engine.term, node.machine.counts) for node in net.nodes.values()]
    assert found == [(term, {b"x": 50})] * voters


@pytest.mark.parametrize("sync_s", [0.5, 2.0])
def test_one_election_replaces_a_dead_leader(sync_s: float):
    for seed in range(10):
        net, leader = slow_net(sync_s, seed=seed)
        traffic(net, leader, 5)
        net.run(2 * sync_s)
        net.crash(leader)
        net.run(2 * sync_s + 0.2, net.leaders)
        traffic(net, net.leaders()[0], 5)
        assert [net[name].engine.term for name in net.leaders()] == [net[leader].engine.term + 1]


def test_a_leader_hands_over():
    net, leader = slow_net(0.5)
    traffic(net, leader, 3)
    successor = others(net, leader)[0]
    net[leader].engine.hand_over(successor)
    traffic(net, leader, 4)
    assert net.leaders() == [successor]


def test_a_leader_whose_disk_hangs_makes_way():
    net, leader = slow_net(0.0)
    net[leader].slow_down(1000)
    follower = others(net, leader)[0]
    traffic(net, follower, 4)
    assert net.propose(follower, b"y") is not None
    assert net[leader].machine.counts == {}


def test_a_leader_does_not_count_itself_for_an_entry_that_it_has_not_synced():
    net, leader = slow_net(0.0)
    follower, dead = others(net, leader)
    net.crash(dead)
    net[leader].slow_down(5)
    net[follower].propose(b"x")
    net.run(4.9)
    assert net[follower].machine.counts == {}
    net.run(0.2)
    assert net[follower].machine.counts == {b"x": 1}


def test_a_follower_whose_disk_hangs_waits_for_it_before_its_memory_is_full():
    net, leader = slow_net(0.0)
    follower = net[others(net, leader)[0]]
    follower.slow_down(1000)
    traffic(net, leader, 1)
    assert follower.journal.dirty
    follower.journal.unsealed_bytes = net.limits.uncommitted_bytes + 1
    follower.step()
    assert not follower.journal.dirty


@pytest.mark.parametrize("stands", [False, True])
def test_a_sync_that_outlasts_its_term_neither_acknowledges_nor_commits_the_entries_of_the_next(stands: bool):
    net, leader = slow_net(0.1)
    node = net[others(net, leader)[0]]
    engine = node.engine
    term = node.engine.term
    last = node.engine.last_index
    net.alter = lambda source, target, message: []
    engine.receive(leader, AppendEntries(term, last, last, term, [(term, NO_OP)] * 2, True, True, True))
    if stands:
        engine.receive(leader, TakeOver(term))
    node.step()
    engine.receive(leader, AppendEntries(term + 1, last, last, term, [(term + 1, NO_OP)], True))
    net.run(0.15)
    assert engine.synced_index == last
    net.run(0.1)
    engine.receive(leader, AppendEntries(term + 1, last, last + 1, term + 1, [(term + 1, NO_OP)], True))
    net.run(0.15)
    acknowledged = [each.match for _, each in node.sent if isinstance(each, AppendReply)]
    assert (acknowledged[-1], engine.commit_index) == (last + 2, last)


@pytest.mark.thinned(2)
@pytest.mark.parametrize("seeds", [range(15), [830], *divided(15, 80, 1000)], ids=str)
def test_all_agree_after_a_storm_on_slow_disks(seeds: range):
    for seed in seeds:
        storm(seed, slow=True)


@pytest.mark.parametrize(
    ("owner", "name", "old", "new"),
    [
        (Durability, "send", "if self._unsynced_votes:", "if False:"),
        (Durability, "_sync", "self._synced(index,", "self._synced(self.last_index,"),
        (Replication, "_answer_leader", "if match <= self.synced_index:", "if True:"),
    ],
)
def test_the_storm_sees_a_planted_bug(owner: type, name: str, old: str, new: str):
    with edit(owner, name, old, new)(), pytest.raises(TwoTruths):
        all(storm(seed, slow=True) for seed in range(100))
