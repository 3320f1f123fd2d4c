"""A voter that lost its journal: what it has forgotten must not be taken back by whoever it meets first."""

from __future__ import annotations

import pytest

from tests.support.raft_net import MemoryJournal, Net
from tests.support.searches import tries


def deposed(net: Net) -> tuple[str, str, str]:
    """A leader that does not know yet that the two others have another, and have committed without it."""
    old = net.elect()
    net.propose(old, b"first")
    net.isolate(old)
    net.run(0.8, lambda: len(net.leaders()) == 2)
    new = next(name for name in net.leaders() if name != old)
    third = next(name for name in net.voters if name not in (old, new))
    net.propose(new, b"acknowledged")
    assert net[old].engine.is_leader
    return old, new, third


@pytest.mark.parametrize("seed", range(tries(10)))
def test_a_deposed_leader_finds_no_majority_in_a_voter_that_forgot_who_deposed_it(seed: int):
    net = Net(seed=seed)
    old, new, third = deposed(net)
    net.lose_journal(third)
    net.crash(new)
    net[old].propose(b"never")
    net.restart(third)
    net.connect(old, third)
    net.run(5)
    assert net[old].machine.counts == {b"first": 1}
    assert net[third].journal.rejoining
    net.restart(new)
    net.run(10, lambda: net[third].machine.counts.get(b"acknowledged") == 1)
    net.run(10, lambda: net[old].machine.counts.get(b"acknowledged") == 1)
    net.run(10, lambda: not net[third].journal.rejoining)


def test_it_votes_again_when_a_majority_without_it_has_taken_what_it_asked_for():
    net = Net()
    leader = net.elect()
    net.propose(leader, b"kept")
    loser, other = (name for name in net.voters if name != leader)
    net.lose_journal(loser)
    net.restart(loser)
    net.run(5, lambda: net[loser].machine.counts == {b"kept": 1})
    net.run(5, lambda: not net[loser].journal.rejoining)
    net.crash(leader)
    net.run(5, lambda: net.leaders())
    net.propose(net.leaders()[0], b"more")
    assert net[loser].machine.counts == net[other].machine.counts == {b"kept": 1, b"more": 1}


def test_what_it_acknowledges_while_it_learns_commits_nothing():
    net = Net()
    leader = net.elect()
    net.propose(leader, b"kept")
    loser, other = (name for name in net.voters if name != leader)
    net.lose_journal(loser)
    net.crash(other)
    net.restart(loser)
    net[leader].propose(b"not yet")
    net.run(0.7)
    assert net[leader].machine.counts == {b"kept": 1}
    net.restart(other)
    net.run(10, lambda: net[other].machine.counts.get(b"kept") == 1)
    net.run(10, lambda: not net[loser].journal.rejoining)


def newborn(net: Net, name: str) -> None:
    net.crash(name)
    net[name].journal = MemoryJournal()
    net[name].journal.newborn = True


def test_the_first_leader_needs_all_nodes_and_later_ones_a_majority():
    net = Net()
    for name in net.voters:
        newborn(net, name)
    first, second, third = net.voters
    net.restart(first)
    net.restart(second)
    net.run(5)
    assert net.leaders() == []
    net.restart(third)
    leader = net.elect()
    net.propose(leader, b"kept")
    net.crash(leader)
    net.run(5, lambda: net.leaders())
    net.propose(net.leaders()[0], b"more")


@pytest.mark.parametrize("seed", range(5))
def test_a_node_with_a_new_disk_elects_nobody_who_lacks_what_it_had_acknowledged(seed: int):
    net = Net(seed=seed)
    leader = net.elect()
    behind, replaced = (name for name in net.voters if name != leader)
    net.crash(behind)
    net.propose(leader, b"acknowledged")
    newborn(net, replaced)
    net.crash(leader)
    net.restart(behind)
    net.restart(replaced)
    net.run(5)
    assert net.leaders() == []
    net.restart(leader)
    net.run(10, lambda: net[replaced].machine.counts.get(b"acknowledged") == 1)
    net.run(10, lambda: not net[replaced].journal.rejoining)


@pytest.mark.parametrize("seed", range(5))
def test_of_two_voters_the_one_that_lost_its_journal_votes_for_the_other_one_and_does_not_stand(seed: int):
    net = Net(2, seed=seed)
    leader = net.elect()
    net.propose(leader, b"kept")
    loser, other = net.voters if seed % 2 else reversed(net.voters)
    net.crash(other)
    net.lose_journal(loser)
    net.restart(loser)
    net.run(3)
    assert not net.leaders()
    net.restart(other)
    net.run(5, net.leaders)
    assert net.leaders() == [other]
    net.propose(other, b"more")
    net.run(5, lambda: net[loser].machine.counts == {b"kept": 1, b"more": 1})
    net.run(5, lambda: not net[loser].journal.rejoining)


@pytest.mark.parametrize("voters", [2, 3])
def test_of_voters_that_all_lost_their_journals_none_leads(voters: int):
    """Going on would lose what was acknowledged."""
    net = Net(voters)
    net.propose(net.elect(), b"kept")
    for name in net.voters:
        net.lose_journal(name)
    for name in net.voters:
        net.restart(name)
    net.run(10)
    assert not net.leaders()


def test_of_two_voters_the_one_with_a_new_disk_votes_for_the_other_one():
    net = Net(2)
    leader = net.elect()
    net.propose(leader, b"kept")
    replaced, other = net.voters
    net.crash(other)
    newborn(net, replaced)
    net.restart(replaced)
    net.restart(other)
    net.run(5, net.leaders)
    assert net.leaders() == [other]
    net.run(5, lambda: net[replaced].machine.counts == {b"kept": 1})


def test_of_two_voters_a_newborn_one_does_not_lead_the_one_that_lost_its_journal():
    net = Net(2)
    net.propose(net.elect(), b"kept")
    lost, replaced = net.voters
    net.lose_journal(lost)
    newborn(net, replaced)
    net.restart(lost)
    net.restart(replaced)
    net.run(5)
    assert not net.leaders()


def stall_once(net: Net, name: str) -> None:
    """The node stalls for longer than any election timeout, after it has decided whether it stands."""
    engine = net[name].engine

    def tick(stands: bool) -> None:
        del engine.tick
        net.clock.now += 2 * net.timings.election_ms_max / 1000
        engine.tick(stands)

    engine.tick = tick


@pytest.mark.parametrize("name", ["n1", "o1"], ids=["a voter without a pre-vote", "an observer"])
def test_a_stall_makes_no_candidate_of(name: str):
    net = Net(observers=1)
    net.elect()
    net.alter = lambda source, target, message: []
    term = net[name].engine.term
    net.run(3)
    stall_once(net, name)
    net.clock.now += 1
    net[name].step()
    assert "tick" not in vars(net[name].engine), "it has stalled"
    assert net[name].engine.term == term


def test_a_stall_makes_no_leader_of_a_voter_that_has_not_got_its_journal_back():
    net = Net()
    leader = net.elect()
    loser, behind = (name for name in net.voters if name != leader)
    net.isolate(behind)
    net.propose(leader, b"acknowledged")
    net.crash(leader)
    net.lose_journal(loser)
    journal = net[loser].journal
    journal.entries, journal.term = (
        list(net[behind].journal.entries),
        net[behind].journal.term,
    )  # copied so far
    net.restart(loser)
    net.run(2)
    stall_once(net, loser)
    net.clock.now += 1
    net[loser].step()
    net.run(5)
    assert net.leaders() == []
    net.restart(leader)
    net.run(10, lambda: all(node.machine.counts == {b"acknowledged": 1} for node in net.nodes.values()))
