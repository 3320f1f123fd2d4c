"""Members come and go while the engines run (raft/consensus/membership.py)."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import pytest

from oncekeeper.chaos.simulation.mutants.plant import edit, returns, swap, wrap
from oncekeeper.raft.consensus.base import EngineCorrupt, Limits
from oncekeeper.raft.consensus.election import Elections
from oncekeeper.raft.consensus.membership import Memberships
from oncekeeper.raft.consensus.replication import Replication
from oncekeeper.raft.members import GET_VOTE, OBSERVE, Member, Members, MembersChange, encode_change
from oncekeeper.raft.messages import MEMBERS, AppendEntries, Message, PreVoteRequest, ProposeRefused, Vote
from tests.support.member_storm import TwoTruths, Witness, storm, storm_with_lost_journals
from tests.support.raft_net import MemoryJournal, Net
from tests.support.searches import tries
from tests.support.seeds import raising, seed_that_finds


def change(net: Net, by: str, new: Members, after: int | None = None) -> object:
    """Proposes a list of members. Returns True if it came into force, and None if the leader refused it."""
    node = net[by]
    index = node.engine.members[0] if after is None else after
    sequence = node.propose(encode_change(MembersChange(index, new)), MEMBERS)
    net.run(5, lambda: sequence in node.results)
    return node.results[sequence]


def voting(net: Net, by: str) -> tuple[str, ...]:
    return net[by].engine.members[1].voters


def join(net: Net, leader: str, name: str) -> None:
    """Adds a node with an empty disk, and waits until it has caught up."""
    new = net[leader].engine.members[1].with_member(Member(name, votes=False, wish=GET_VOTE))
    assert change(net, leader, new) is True
    net.add(name, new)
    net.join(name)
    net.run(5, lambda: net[leader].engine.has_caught_up(name))


def promote(net: Net, leader: str, name: str) -> object:
    return change(net, leader, net[leader].engine.members[1].with_member(Member(name)))


def led_by(net: Net, name: str) -> None:
    leader = net.elect()
    if leader != name:
        net[leader].engine.hand_over(name)
        net.run(2, lambda: net.leaders() == [name])
    net.run(1, lambda: net[name].engine.commit_index == net[name].engine.last_index)


def test_a_new_node_learns_first_and_counts_for_the_majority_once_it_votes():
    net = Net()
    leader = net.elect()
    net.propose(leader, b"before")
    join(net, leader, "n4")
    assert net["n4"].machine.counts == {b"before": 1}
    assert net["n4"].engine.role == "observer"
    assert promote(net, leader, "n4") is True
    for other in [name for name in ("n1", "n2", "n3") if name != leader][:1]:
        net.crash(other)
    assert net.propose(leader, b"with three of four") == 2
    net.crash("n4")
    lost = net[leader].propose(b"with two of four")
    net.run(3)
    assert lost not in net[leader].results


def test_a_voter_that_was_removed_does_not_count_any_more():
    net = Net()
    leader = net.elect()
    gone, other = [name for name in net.voters if name != leader]
    assert change(net, leader, net[leader].engine.members[1].without(gone)) is True
    net.crash(gone)
    assert net.propose(leader, b"two of two") == 1
    net.restart(gone)
    net.crash(other)
    lost = net[leader].propose(b"alone with the removed one")
    net.run(3)
    assert lost not in net[leader].results
    assert net.leaders() == []


def test_a_leader_refuses_lists_that_could_make_two_majorities():
    net = Net()
    leader = net.elect()
    one, other = [name for name in net.voters if name != leader]
    members = net[leader].engine.members[1]
    assert change(net, leader, members.without(one).without(other)) is None
    assert change(net, leader, members.without(leader)) is None
    assert change(net, leader, members.with_member(Member("n4"))) is None  # it has not caught up
    assert change(net, leader, members.without(one)) is True
    assert change(net, leader, members.without(other), after=0) is None  # another change came first
    assert change(net, leader, net[leader].engine.members[1].with_member(Member(one, votes=False))) is None
    assert voting(net, leader) == tuple(sorted((leader, other)))


def test_a_second_change_waits_for_the_first():
    net = Net(voters=5)
    leader = net.elect()
    first, second, *_ = [name for name in net.voters if name != leader]
    engine = net[leader].engine
    net.isolate(leader)
    net[leader].propose(encode_change(MembersChange(0, engine.members[1].without(first))), MEMBERS)
    net.settle()
    index, members = engine.members
    assert first in members.removed
    net[leader].propose(encode_change(MembersChange(index, members.without(second))), MEMBERS)
    net.settle()
    assert engine.members == (index, members)


def test_a_list_that_no_majority_stored_is_taken_back():
    net = Net()
    leader = net.elect()
    gone = next(name for name in net.voters if name != leader)
    net.isolate(leader)
    net[leader].propose(encode_change(MembersChange(0, net[leader].engine.members[1].without(gone))), MEMBERS)
    net.settle()
    assert gone not in voting(net, leader)
    net.run(3, lambda: net.leaders() and leader not in net.leaders())
    net.propose(net.leaders()[0], b"x")
    net.join(leader)
    net.run(2)
    assert voting(net, leader) == ("n1", "n2", "n3")


def test_the_list_survives_a_restart_and_comes_with_a_snapshot():
    net = Net(limits=Limits(compact_entries=50, kept_entries=5))
    leader = net.elect()
    join(net, leader, "n4")
    assert promote(net, leader, "n4") is True
    for number in range(120):
        net.propose(leader, b"%d" % number)
    expected = net[leader].engine.members
    assert net[leader].engine.first_index > expected[0]
    net.crash("n4")
    net.restart("n4")
    assert net["n4"].engine.members == expected
    join(net, leader, "n5")  # gets a snapshot
    assert net["n5"].restores
    assert net["n5"].engine.members == net[leader].engine.members


def test_a_leader_hands_over_without_an_election_timeout():
    net = Net()
    leader = net.elect()
    successor = next(name for name in net.voters if name != leader)
    at = net.clock.now
    term = net[leader].engine.term
    waiting = [net[leader].propose(b"%d" % number) for number in range(3)]
    net[leader].engine.hand_over(successor)
    net.run(1, lambda: net.leaders() == [successor])
    assert net.clock.now - at < net.timings.hurry_ms_min / 1000
    assert net[successor].engine.term == term + 1
    net.run(1, lambda: all(sequence in net[leader].results for sequence in waiting))


def test_a_leader_whose_successor_is_gone_goes_on_after_a_while():
    net = Net()
    leader = net.elect()
    successor = next(name for name in net.voters if name != leader)
    net.crash(successor)
    net[leader].engine.hand_over(successor)
    assert net.propose(leader, b"x") == 1
    assert net.leaders() == [leader]


def test_a_node_that_was_away_follows_a_leader_that_it_does_not_know():
    net = Net()
    led_by(net, "n1")
    net.crash("n3")
    join(net, "n1", "n4")
    assert promote(net, "n1", "n4") is True
    net["n1"].engine.hand_over("n4")
    net.run(2, lambda: net.leaders() == ["n4"])
    net.crash("n1")
    net.restart("n3")
    net.run(3, lambda: net["n3"].engine.leader_id == "n4" and net["n3"].engine.ready)
    assert voting(net, "n3") == ("n1", "n2", "n3", "n4")


def test_a_new_voter_that_does_not_know_it_yet_votes_if_the_others_need_it():
    net = Net()
    led_by(net, "n1")
    join(net, "n1", "n4")
    net.alter = lambda source, target, message: [] if target in ("n3", "n4") else [message]
    sequence = net["n1"].propose(
        encode_change(
            MembersChange(net["n1"].engine.members[0], net["n1"].engine.members[1].with_member(Member("n4")))
        ),
        MEMBERS,
    )
    net.settle()
    assert sequence not in net["n1"].results
    assert voting(net, "n2") == ("n1", "n2", "n3", "n4")
    assert voting(net, "n4") == ("n1", "n2", "n3")
    net.crash("n1")
    net.alter = lambda source, target, message: [message]
    net.run(5, lambda: net.leaders() == ["n2"])  # it needs three of four, and n3 has the shorter log


def test_fifty_observers_work_with_the_cluster_and_nothing_waits_for_them():
    net = Net(observers=50)
    leader = net.elect()
    assert net.propose("o50", b"through an observer") == 1
    net.run(1)
    assert all(node.machine.counts == {b"through an observer": 1} for node in net.nodes.values())
    for name in [name for name in net.nodes if name not in net.voters]:
        net.crash(name)
    other = next(name for name in net.voters if name != leader)
    net.crash(other)
    assert net.propose(leader, b"with two of three voters") == 2
    net.crash(leader)
    net.restart("o1")
    net.run(5)
    assert net.leaders() == []


def test_an_observer_that_was_refused_once_proposes_again_also_while_others_keep_the_leader_busy():
    net = Net(observers=1)
    leader = net.elect()
    net["o1"].engine.receive(leader, ProposeRefused(net[leader].engine.term, []))
    net["o1"].propose(b"through the observer")
    for _ in range(200):
        net[leader].propose(b"load")
        net.run(0.01)
    assert net[leader].machine.counts[b"through the observer"] == 1


def test_a_node_that_hangs_gets_no_vote_although_its_link_is_open():
    net = Net(voters=1)
    leader = net.elect()
    net.propose(leader, b"before")
    join(net, leader, "n2")
    net.alter = lambda source, target, message: [] if source == "n2" else [message]
    net.run(2)
    assert promote(net, leader, "n2") is None
    assert net.propose(leader, b"the only voter goes on") == 2
    net.alter = lambda source, target, message: [message]
    net.run(1)
    assert promote(net, leader, "n2") is True


# --- voters that lost their journals ----------------------------------------------------------------------------


def test_a_voter_that_lost_its_journal_and_knows_only_two_voters_does_not_elect_the_other_one_alone():
    net = Net(2)
    led_by(net, "n1")
    join(net, "n1", "n3")
    net.isolate("n2")
    assert promote(net, "n1", "n3") is True
    net.propose("n1", b"kept")
    net.crash("n3")
    net.lose_journal("n1")
    net.restart("n1")
    net.run(5)
    assert net.leaders() == []
    net.restart("n3")
    net.run(5, lambda: net["n1"].machine.counts == net["n2"].machine.counts == {b"kept": 1})
    net.run(5, lambda: not net["n1"].journal.rejoining)


def test_two_voters_go_on_after_one_lost_its_journal_however_many_observers_there_are():
    net = Net(2, observers=3)
    led_by(net, "n1")
    net.propose("n1", b"kept")
    net.settle()
    net.lose_journal("n1")
    net.restart("n1")
    net.run(10, lambda: net.leaders() == ["n2"] and not net["n1"].journal.rejoining)
    assert net["n1"].machine.counts == {b"kept": 1}


def test_a_voter_that_may_have_lost_its_vote_does_not_believe_in_a_pair():
    net = Net(voters=2)
    led_by(net, "n1")
    assert change(net, "n1", net["n1"].engine.members[1].with_member(Member("n2", wish=OBSERVE))) is True
    net.run(1)
    net.crash("n2")
    assert change(net, "n1", net["n1"].engine.members[1].with_member(Member("n2", votes=False))) is True
    for name in ("n3", "n4"):
        join(net, "n1", name)
        assert promote(net, "n1", name) is True
    net.propose("n1", b"acknowledged")
    for name in ("n1", "n3", "n4"):
        net.crash(name)
    net["n1"].journal = MemoryJournal()
    net["n1"].journal.rejoining = True
    for name in ("n1", "n2"):
        net.restart(name)
    net.run(5)
    assert (voting(net, "n2"), net.leaders()) == (("n1", "n2"), [])
    for name in ("n3", "n4"):
        net.restart(name)
    net.run(10, lambda: net["n1"].machine.counts == {b"acknowledged": 1})


def test_a_deposed_leader_that_wants_to_remove_a_voter_finds_no_majority_in_one_that_lost_its_journal():
    net = Net()
    led_by(net, "n1")
    net.isolate("n1")
    net["n1"].propose(encode_change(MembersChange(0, net["n1"].engine.members[1].without("n3"))), MEMBERS)
    net.run(0.9, lambda: len(net.leaders()) == 2)
    net.propose(net.leaders()[1], b"kept")
    net.lose_journal("n2")
    net.crash("n3")
    assert net.leaders() == ["n1"]
    net.restart("n2")
    net.run(5)
    assert voting(net, "n2") == ("n1", "n2")
    assert net["n2"].journal.rejoining
    net.restart("n3")
    net.run(10, lambda: net["n1"].machine.counts == net["n2"].machine.counts == {b"kept": 1})


# --- planted bugs -----------------------------------------------------------------------------------------------


def two_leaders_that_change_one_voter_each(net: Net) -> None:
    """The scenario of Ongaro's correction of 2015. Each leader's change alone keeps the majorities together."""
    witness = Witness()
    led_by(net, "n1")
    join(net, "n1", "n5")
    for name in ("n2", "n3", "n4"):
        net.disconnect("n1", name)
        net.disconnect("n5", name)
    net["n1"].propose(
        encode_change(
            MembersChange(net["n1"].engine.members[0], net["n1"].engine.members[1].with_member(Member("n5")))
        ),
        MEMBERS,
    )

    def n4_gets_no_entries(source: str, target: str, message: Message) -> list[Message]:
        lost = target == "n4" and isinstance(message, AppendEntries) and message.entries
        return [] if lost or (source == "n4" and isinstance(message, PreVoteRequest)) else [message]

    net.alter = n4_gets_no_entries
    net.run(5, lambda: set(net.leaders()) & {"n2", "n3"})
    (second,) = set(net.leaders()) & {"n2", "n3"}
    index, members = net[second].engine.members
    net[second].propose(encode_change(MembersChange(index, members.without("n1"))), MEMBERS)
    net.run(0.2)
    witness.watch(net)
    net.crash("n2")
    net.crash("n3")
    net.alter = lambda source, target, message: [message]
    net.connect_all()
    net.run(5, lambda: net.leaders())
    net.propose(net.leaders()[0], b"x")
    net.restart("n2")
    net.restart("n3")
    net.run(3)
    witness.watch(net)


def a_removed_voter_and_one_that_is_behind(net: Net) -> None:
    """Of three voters, one is cut off together with a node that was removed."""
    led_by(net, "n1")
    assert change(net, "n1", net["n1"].engine.members[1].without("n4")) is True
    net.run(1)
    for name in ("n1", "n2"):
        net.disconnect(name, "n3")
        net.disconnect(name, "n4")
    net.propose("n1", b"committed by two of three")
    n3 = net["n3"]
    n3.engine._prevoted = True
    n3.step()
    assert n3.engine.role == "candidate"
    n3.engine.receive("n4", Vote(n3.engine.term))
    net.connect_all()
    net.run(3)


@pytest.mark.parametrize("bug", [False, True])
def test_a_leader_changes_members_only_after_it_has_committed_in_its_term(bug: bool):
    planted: AbstractContextManager[None] = nullcontext()
    if bug:
        planted = swap(Memberships, "_is_settled", lambda engine, index: index <= engine.commit_index)()
    with planted, pytest.raises(TwoTruths) if bug else nullcontext():
        two_leaders_that_change_one_voter_each(Net(voters=4))


@pytest.mark.parametrize("bug", [False, True])
def test_the_vote_of_a_removed_node_does_not_count(bug: bool):
    planted: AbstractContextManager[None] = nullcontext()
    if bug:
        planted = edit(Elections, "_on_vote", " or node not in self._SyncObj__otherNodes", "")()
    with planted, pytest.raises(EngineCorrupt) if bug else nullcontext():
        a_removed_voter_and_one_that_is_behind(Net(voters=4))


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seed", range(tries(30)))
def test_members_change_in_a_storm_and_no_two_replicas_differ(seed: int):
    storm(seed)


@pytest.mark.parametrize("seed", range(tries(19)))
def test_members_change_while_journals_are_lost_and_nothing_that_was_committed_is_replaced(seed: int):
    storm_with_lost_journals(seed)


def test_the_storm_sees_a_voter_that_lost_its_journal_and_votes_nevertheless():
    planted = returns(Elections, "gives_vote", True)()
    with planted, pytest.raises((TwoTruths, EngineCorrupt)):
        storm_with_lost_journals(5)


PLANTS = {
    "a second change at once": wrap(Memberships, "_is_settled", lambda real, engine, index: real(engine, 0)),
    "a removed node still counts": edit(
        Memberships, "_count_voters", "voters: set[Node] = set()", "voters: set[Node] = set(before)"
    ),
    "a deleted list stays in force": edit(
        Replication, "_take_entries", "self._entries_deleted(index)", "self.synced_index = index - 1"
    ),
}
FIRST = {"a second change at once": 30, "a deleted list stays in force": 371}
"""Which seed finds a planted bug at present, if it is not seed 0."""


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_the_storm_sees_a_planted_bug(name: str):
    with PLANTS[name]():
        seed_that_finds(raising(storm, TwoTruths, EngineCorrupt, AssertionError), range(400), FIRST.get(name))
