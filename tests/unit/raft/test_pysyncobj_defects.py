"""What PySyncObj 0.3.17 does wrong, and our engine does not: one section for each defect that raft/consensus names.

Links are tested in tests/unit/raft/test_transport_links.py.
"""

from __future__ import annotations

import asyncio
import os
from typing import Any

import google_crc32c
import pysyncobj.syncobj as library
import pytest

from oncekeeper.raft.consensus.base import EngineCorrupt, Limits, MachineFailed
from oncekeeper.raft.consensus.pysyncobj import UnfitLibrary, check_library
from oncekeeper.raft.messages import (
    ENTRY_BYTES_MAX,
    NO_OP,
    PAYLOAD,
    AppendEntries,
    AppendReply,
    SnapshotChunk,
    StaleTerm,
    Vote,
    command,
)
from oncekeeper.raft.proposals import Applied, ProposalRefused, Proposals, Unknown
from oncekeeper.raft.storage.snapshot_store import Snapshot
from tests.support.raft_net import MemoryJournal, Net


def entry(payload: bytes) -> bytes:
    return command(PAYLOAD, 7, 1, payload)


def lone(net: Net, name: str) -> Any:
    """The node, linked to all others, whose messages the test writes by hand."""
    node = net[name]
    for other in net.voters:
        if other != name:
            net.links.add(frozenset((name, other)))
            node.engine.connected(other)
    node.step()
    net.flying.clear()
    return node


def replies(node: Any) -> list[Any]:
    messages = [message for _, message in node.sent]
    node.sent.clear()
    return messages


# --- a snapshot message advances the commit index without a match -----------------------------------------------


def test_1_a_snapshot_message_commits_nothing():
    net = Net()
    leader = net.elect()
    node = net[leader]
    other = next(name for name in net.voters if name != leader)
    for name in net.voters:
        if name != leader:
            net.disconnect(leader, name)
    lost = node.propose(b"lost")
    node.step()
    committed = node.engine.commit_index
    assert node.engine.last_index > committed
    net.connect(leader, other)
    node.engine.receive(other, SnapshotChunk(9, 50, 40, 8, 1000, 0, 0, b"part"))
    node.step()
    assert node.engine.commit_index == committed
    assert lost not in node.results
    assert b"lost" not in node.machine.counts


def test_1_an_installed_snapshot_commits_up_to_its_own_index_and_no_further():
    net = Net()
    node = lone(net, "n1")
    state = node.machine.snapshot()
    chunk = SnapshotChunk(3, 90, 40, 2, len(state), google_crc32c.value(state), 0, state)
    node.engine.receive("n2", chunk)
    node.finish_background()
    node.step()
    assert (node.engine.commit_index, node.engine.applied_index, node.engine.last_index) == (40, 40, 40)
    assert node.restores == [40]


# --- the journal is thrown away at a restart when its head is not the snapshot's --------------------------------


def test_2_a_restart_keeps_every_entry_behind_the_snapshot():
    net = Net(voters=1)
    node = net["n1"]
    node.journal = MemoryJournal()
    for index in range(1, 21):
        node.journal.add(entry(b"%d" % index) if index > 1 else b"\1", index, 0)
    machine = node.machine
    machine.applied = 10
    node.snapshots.current = Snapshot(11, 0, machine.snapshot())
    node.start()
    assert (node.engine.applied_index, node.engine.last_index) == (11, 20)
    net.run(2, lambda: node.machine.applied == 19)


def test_2_a_journal_that_a_newer_snapshot_superseded_is_begun_anew_behind_it():
    net = Net(voters=1)
    node = net["n1"]
    node.snapshots.current = Snapshot(40, 3, node.machine.snapshot())
    node.start()
    assert (node.engine.applied_index, node.engine.last_index, node.engine.last_term) == (40, 40, 3)


def test_2_a_journal_whose_snapshot_is_lost_is_refused():
    net = Net(voters=1)
    node = net["n1"]
    node.journal = MemoryJournal()
    node.journal.add(b"\1", 30, 2)
    with pytest.raises(EngineCorrupt, match="begins at index 30, but the snapshot ends at 1"):
        node.start()


# --- nothing is synced before it is acknowledged or counted -----------------------------------------------------


def test_4_a_follower_acknowledges_only_what_is_synced():
    node = lone(Net(), "n1")
    node.engine.receive("n2", AppendEntries(1, 1, 1, 0, [(1, entry(b"x"))], False))
    assert node.journal.dirty
    assert replies(node) == []
    seen: list[bool] = []
    send = node.engine.links.send
    node.engine.links.send = lambda peer, message: seen.append(node.journal.dirty) or send(peer, message)
    node.step()
    assert replies(node) == [AppendReply(1, 2, 0, patient=True)]
    assert seen == [False]


def test_4_a_leader_counts_its_own_entry_only_when_it_is_synced():
    net = Net()
    leader = net.elect()
    node = net[leader]
    committed_while_dirty = []
    set_commit = node.journal.setRaftCommitIndex

    def watch(index: int) -> None:
        synced = node.journal.synced[-1][1] if node.journal.synced else 0
        committed_while_dirty.append(index > synced)
        set_commit(index)

    node.journal.setRaftCommitIndex = watch
    for number in range(50):
        net.propose(net.voters[number % 3], b"%d" % number)
    assert committed_while_dirty
    assert not any(committed_while_dirty)


# --- late appends cut the log; answers carry no term; an old term is met with silence ---------------------------


def test_5_a_late_append_cuts_nothing():
    node = lone(Net(), "n1")
    entries = [(1, entry(b"%d" % index)) for index in range(2, 12)]
    node.engine.receive("n2", AppendEntries(1, 1, 1, 0, entries, False))
    node.engine.receive("n2", AppendEntries(1, 11, 11, 1, [], True))
    node.step()
    node.engine.receive("n2", AppendEntries(1, 11, 1, 0, entries[:2], False))
    node.step()
    assert (node.engine.last_index, node.engine.applied_index) == (11, 11)


def test_5_a_real_conflict_cuts_from_the_conflict_on():
    node = lone(Net(), "n1")
    node.engine.receive("n2", AppendEntries(1, 1, 1, 0, [(1, entry(b"%d" % n)) for n in range(5)], False))
    node.step()
    node.engine.receive("n3", AppendEntries(2, 1, 3, 1, [(2, entry(b"new"))], False))
    node.step()
    assert [(i, t) for _, i, t in node.journal.entries] == [(1, 0), (2, 1), (3, 1), (4, 2)]


def test_5_a_conflict_below_the_commit_index_stops_the_replica():
    node = lone(Net(), "n1")
    node.engine.receive("n2", AppendEntries(1, 3, 1, 0, [(1, entry(b"a")), (1, entry(b"b"))], False))
    node.step()
    with pytest.raises(EngineCorrupt, match="committed"):
        node.engine.receive("n3", AppendEntries(2, 3, 1, 0, [(2, entry(b"other"))], False))


def test_5_an_answer_of_another_term_does_not_count():
    net = Net()
    leader = net.elect()
    node = net[leader]
    other = next(name for name in net.voters if name != leader)
    net.alter = lambda source, target, message: []
    node.propose(b"x")
    node.step()
    at = node.engine.commit_index
    node.engine.receive(other, AppendReply(node.engine.term - 1, node.engine.last_index, 0))
    node.step()
    assert node.engine.commit_index == at


def test_5_a_deposed_leader_is_told_at_once():
    net = Net()
    node = lone(net, "n1")
    node.engine.receive("n2", AppendEntries(5, 1, 1, 0, [], True))
    node.step()
    replies(node)
    node.engine.receive("n3", AppendEntries(4, 1, 1, 0, [], True))
    assert replies(node) == [StaleTerm(5)]
    leader = lone(Net(), "n1")
    leader.engine.receive("n2", StaleTerm(7))
    assert (leader.engine.term, leader.engine.role) == (7, "follower")


# --- a re-sent snapshot rewinds ---------------------------------------------------------------------------------


def test_6_a_resent_snapshot_is_acknowledged_and_ignored():
    node = lone(Net(), "n1")
    entries = [(1, entry(b"%d" % index)) for index in range(2, 31)]
    node.engine.receive("n2", AppendEntries(1, 30, 1, 0, entries, False))
    node.step()
    replies(node)
    before = dict(node.machine.counts)
    node.engine.receive("n2", SnapshotChunk(1, 30, 10, 1, 4, 0, 0, b"old!"))
    node.step()
    assert (node.engine.applied_index, node.machine.counts, node.restores) == (30, before, [])
    assert replies(node) == [AppendReply(1, 10, 0, patient=True)]


def test_6_entries_that_overtake_a_snapshot_being_stored_win():
    node = lone(Net(), "n1")
    state = b"\x92\x00\x90"
    node.engine.receive("n2", SnapshotChunk(1, 5, 5, 1, len(state), google_crc32c.value(state), 0, state))
    node.engine.receive("n2", AppendEntries(1, 7, 1, 0, [(1, entry(b"%d" % n)) for n in range(6)], False))
    node.step()
    assert node.engine.applied_index == 7
    node.finish_background()
    node.step()
    assert (node.engine.applied_index, node.machine.applied, node.restores) == (7, 6, [])


# --- a command that raises, a callback that raises --------------------------------------------------------------


def test_7_a_command_that_raises_is_applied_once_and_stops_the_replica_with_its_reason():
    net = Net(voters=1)
    net.run(1, lambda: net.leaders())
    node = net["n1"]
    calls = []
    node.machine.apply = lambda index, payload: calls.append(index) or 1 / 0
    node.propose(b"boom")
    with pytest.raises(MachineFailed, match=r"entry at index 3: ZeroDivisionError"):
        net.settle()
    assert len(calls) == 1


# --- an observer's messages -------------------------------------------------------------------------------------


@pytest.mark.parametrize("message", [Vote(1), AppendReply(1, 10**6, 0)])
def test_8_an_observer_elects_nobody_and_commits_nothing(message: Any):
    net = Net(observers=1)
    leader = net.elect()
    engine = net[leader].engine
    before = (engine.term, engine.leader_id, engine.commit_index, engine.last_index)
    engine.receive("o1", message)
    net[leader].step()
    assert (engine.term, engine.leader_id, engine.commit_index, engine.last_index) == before


# --- no pre-vote; a leader stays in office for 30 s -------------------------------------------------------------


def test_9_a_node_cut_from_its_leader_spends_no_term():
    net = Net()
    node = lone(net, "n1")
    net.alter = lambda source, target, message: []
    net.down |= {"n2", "n3"}
    net.run(20)
    assert node.engine.term == 0


def test_9_a_leader_without_answers_steps_down_after_a_second():
    net = Net()
    leader = net.elect()
    net.alter = lambda source, target, message: []
    net.down |= {name for name in net.voters if name != leader}
    net.run(1.2)
    assert net.leaders() == []


def test_9_a_repeated_vote_counts_once():
    net = Net(voters=5)
    node = lone(net, "n1")
    node.engine._prevoted = True
    node.step()
    assert node.engine.role == "candidate"
    node.engine.receive("n2", Vote(1))
    node.engine.receive("n2", Vote(1))
    assert node.engine.role == "candidate"
    node.engine.receive("n3", Vote(1))
    assert node.engine.role == "leader"


# --- membership -------------------------------------------------------------------------------------------------


def test_10_a_change_of_members_is_refused_with_the_reason():
    net = Net()
    leader = net.elect()
    for change in (net[leader].engine.addNodeToCluster, net[leader].engine.removeNodeFromCluster):
        with pytest.raises(EngineCorrupt, match="members change by an entry of our own kind"):
            change("n4")


# --- outcomes ---------------------------------------------------------------------------------------------------


def proposals(pending_max: int = 100) -> Proposals:
    return Proposals(asyncio.get_running_loop(), lambda: None, 0, pending_max, 10**6)


@pytest.mark.usefixtures("run")
async def test_11_what_was_sent_is_unknown_at_its_deadline_and_what_was_not_is_refused():
    mine = proposals()
    sent = mine.propose(PAYLOAD, b"sent", 30)
    assert len(mine.take(1, 10**6)) == 1
    unsent = mine.propose(PAYLOAD, b"unsent", 30)
    assert await sent == Unknown("no answer in time")
    assert await unsent == ProposalRefused("no leader was reached in time")
    assert mine.take(1, 10**6) == []  # refused means that it never will be sent


@pytest.mark.usefixtures("run")
async def test_11_a_proposal_that_a_later_term_overtook_is_sent_again_and_applied_once():
    mine = proposals()
    outcome = mine.propose(PAYLOAD, b"x", 1000)
    (first,) = mine.take(1, 10**6)
    assert mine.take(1, 10**6) == []
    mine.applied(5, 2, command(NO_OP, 0, 0), None)
    assert mine.take(2, 10**6) == [first]
    mine.applied(6, 2, first, "result")
    assert await outcome == Applied(6, "result")


@pytest.mark.usefixtures("run")
async def test_11_a_proposal_lost_with_its_link_is_sent_again_once_a_later_one_shows_it():
    mine = proposals()
    outcome = mine.propose(PAYLOAD, b"x", 1000)
    (lost,) = mine.take(1, 10**6)
    mine.new_link()
    (probe,) = mine.take(1, 10**6)
    assert mine.take(1, 10**6) == []
    mine.applied(5, 1, probe, None)
    assert mine.take(1, 10**6) == [lost]
    mine.applied(6, 1, lost, "result")
    assert await outcome == Applied(6, "result")


@pytest.mark.usefixtures("run")
async def test_11_a_refused_proposal_is_sent_again_and_one_behind_a_snapshot_is_unknown():
    mine = proposals()
    outcome = mine.propose(PAYLOAD, b"x", 1000)
    (first,) = mine.take(1, 10**6)
    mine.refused([first[1:17]])
    assert mine.take(2, 10**6) == [first]
    mine.restored(90, 2)
    assert await outcome == Unknown("a snapshot up to index 90 may hold it")


@pytest.mark.usefixtures("run")
async def test_11_a_proposal_whose_time_has_passed_does_not_disturb_the_next_one():
    """uvloop gives a handle without ``when`` for a time that has passed, which stopped nodes in a failover."""

    mine = proposals()
    late = mine.propose(PAYLOAD, b"late", -100)
    next_one = mine.propose(PAYLOAD, b"next", 1)
    assert [await late, await next_one] == [ProposalRefused("no leader was reached in time")] * 2


@pytest.mark.usefixtures("run")
async def test_11_too_many_pending_proposals_are_refused():
    mine = proposals(pending_max=2)
    first, second, third = (mine.propose(PAYLOAD, b"x", 1000) for _ in range(3))
    assert await third == ProposalRefused("2 proposals are pending: slow down")
    mine.close("stopped")
    assert [await first, await second] == [ProposalRefused("stopped"), ProposalRefused("stopped")]


# --- a command above the batch size is cut wrongly --------------------------------------------------------------


def test_12_the_largest_command_arrives_whole():
    net = Net()
    leader = net.elect()
    payload = os.urandom(ENTRY_BYTES_MAX - 17)
    net.propose(leader, payload)
    assert all(payload in node.machine.counts for node in net.nodes.values())


# --- what a snapshot holds, and who may install it --------------------------------------------------------------


def test_14_a_snapshot_is_the_machines_own_bytes_and_the_living_process_installs_it():
    net = Net(limits=Limits(compact_entries=10, kept_entries=2))
    leader = net.elect()
    node = net[leader]
    node.defer_background = True
    node.scratch = node.engine.scratch = "not in it"
    for number in range(9):
        net.propose(leader, b"%d" % number)
    net.run(0.2)
    assert len(node.deferred) == 1
    state = node.machine.snapshot()
    install = node.deferred[0][0]()
    assert node.snapshots.current is None  # written, and the process dies: the old one stands
    assert node.engine.first_index == 1  # and the journal still holds everything
    install()
    assert node.snapshots.current is not None
    assert bytes(node.snapshots.current.state) == state


def test_14_a_snapshot_that_cannot_be_written_costs_nothing_and_is_tried_again():
    net = Net(limits=Limits(compact_entries=10, kept_entries=2))
    leader = net.elect()
    node = net[leader]
    node.defer_background = True
    for number in range(10):
        net.propose(leader, b"%d" % number)
    net.settle()
    node.deferred.pop()[1](None, OSError(28, "No space left on device"))
    node.defer_background = False
    for number in range(10):
        net.propose(leader, b"more %d" % number)
    assert node.engine.first_index == 1
    net.run(11)
    net.propose(leader, b"later")
    net.settle()
    assert node.snapshots.current is not None


# --- the hold on the library ------------------------------------------------------------------------------------


def test_another_version_of_the_library_is_refused():
    with pytest.raises(UnfitLibrary, match=r"pysyncobj 0\.3\.18 is installed.*install pysyncobj==0\.3\.17"):
        check_library(version="0.3.18")


def test_a_library_without_an_overridden_name_is_refused():
    class Altered:
        pass

    with pytest.raises(UnfitLibrary, match=r"lacks .*_SyncObj__applyLogEntries"):
        check_library(Altered)


def test_the_library_sees_the_real_clock_outside_the_engine():
    net = Net()
    net.elect()
    assert library.monotonicTime is not net.clock
    assert library.monotonicTime() != net.clock()
