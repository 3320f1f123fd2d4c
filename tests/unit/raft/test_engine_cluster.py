"""Three engines on a simulated network (tests/support/raft_net.py)."""

from __future__ import annotations

from collections.abc import Iterator

import google_crc32c
import msgspec
import pytest

from oncekeeper.raft.consensus.base import EngineCorrupt, Limits
from oncekeeper.raft.messages import (
    AppendEntries,
    Message,
    PreVote,
    SnapshotChunk,
    SnapshotReply,
    Vote,
    VoteRequest,
)
from tests.support.raft_net import Net


def test_a_proposal_from_any_replica_is_applied_on_all_and_answered_at_its_proposer():
    net = Net()
    leader = net.elect()
    for number, name in enumerate(net.nodes):
        assert net.propose(name, b"from " + name.encode()) == number + 1
    net.settle()
    assert {tuple(node.machine.counts) for node in net.nodes.values()} == {
        (b"from n1", b"from n2", b"from n3")
    }
    assert net.leaders() == [leader]


@pytest.mark.parametrize("count", [1, 100])
def test_what_is_proposed_together_costs_one_append_and_one_sync_a_replica_and_waits_for_no_timer(count: int):
    net = Net()
    leader = net.elect()
    for node in net.nodes.values():
        node.sent.clear()
        node.journal.syncs = 0
    at = net.clock.now
    for number in range(count):
        net[leader].propose(b"%d" % number)
    net.settle()
    assert net.clock.now == at
    assert [node.journal.syncs for node in net.nodes.values()] == [1, 1, 1]
    appends = [m.entries for _, m in net[leader].sent if isinstance(m, AppendEntries) and m.entries]
    assert list(map(len, appends)) == [count, count]  # one append a follower
    assert all(len(node.machine.counts) == count for node in net.nodes.values())


def test_when_the_link_to_the_leader_breaks_another_leads_well_before_the_election_timeout():
    net = Net()
    leader = net.elect()
    at = net.clock.now
    net.crash(leader)
    net.run(2, lambda: net.leaders())
    assert net.clock.now - at < net.timings.election_ms_min / 1000
    assert net.leaders() != [leader]


def test_two_followers_that_ask_at_the_same_moment_do_not_split_the_vote():
    net = Net()
    leader = net.elect()
    term = net[leader].engine.term
    at = net.clock.now
    net.crash(leader)
    for name in set(net.voters) - {leader}:
        net[name].engine.election_deadline = at + 0.01
    net.run(2, lambda: net.leaders())
    assert net.clock.now - at < net.timings.election_ms_min / 1000
    assert net[net.leaders()[0]].engine.term == term + 1


def test_a_follower_cut_from_the_leader_alone_changes_no_term_and_costs_no_leader():
    net = Net()
    leader = net.elect()
    follower = next(name for name in net.voters if name != leader)
    term = net[leader].engine.term
    net.disconnect(leader, follower)
    net.run(30)
    assert net.leaders() == [leader]
    assert {node.engine.term for node in net.nodes.values()} == {term}
    net.connect(leader, follower)
    assert net.propose(follower, b"back") == 1
    assert net[leader].engine.term == term


def test_an_isolated_leader_confirms_nothing_and_steps_down():
    net = Net()
    old = net.elect()
    for other in net.voters:
        if other != old:
            net.disconnect(old, other)
    lost = net[old].propose(b"lost")
    net.run(2)
    assert net.leaders() != [old]
    assert lost not in net[old].results
    new = net.leaders()[0]
    net.propose(new, b"kept")
    net.join(old)
    net.run(2)
    assert lost not in net[old].results
    assert all(node.machine.counts == {b"kept": 1} for node in net.nodes.values())


def test_an_observer_learns_and_proposes_but_never_votes():
    net = Net(observers=1)
    leader = net.elect()
    assert net.propose("o1", b"from the observer") == 1
    assert net["o1"].machine.counts == {b"from the observer": 1}
    for name in net.voters:
        if name != leader:
            net.crash(name)
    net.run(5)
    assert net.leaders() == []  # the observer's answers are no majority
    assert not any(isinstance(m, Vote | PreVote) for _, m in net["o1"].sent)


def test_a_follower_far_behind_is_brought_up_by_a_snapshot_in_chunks(monkeypatch):
    monkeypatch.setattr("oncekeeper.raft.consensus.snapshot_transfer.SNAPSHOT_CHUNK_BYTES", 100)
    net = Net(limits=Limits(compact_entries=50, kept_entries=10))
    leader = net.elect()
    behind = next(name for name in net.voters if name != leader)
    net.crash(behind)
    for number in range(200):
        net.propose(leader, b"%d" % number)
    assert net[leader].engine.first_index > 100
    net.restart(behind)
    net.run(5, lambda: len(net[behind].machine.counts) == 200)
    assert net[behind].machine.counts == net[leader].machine.counts
    assert len(net[behind].restores) == 1
    net.propose(behind, b"and on")
    assert net[behind].machine.counts[b"and on"] == 1


def test_a_state_of_any_size_is_frozen_on_the_loop_and_made_into_bytes_beside_it():
    net = Net(limits=Limits(compact_entries=10, kept_entries=2))
    leader = net.elect()
    node = net[leader]
    made: list[int] = []

    def freeze() -> Iterator[bytes]:
        state = node.machine.snapshot()
        for at in range(len(state)):
            made.append(at)
            yield state[at : at + 1]

    node.machine.freeze = freeze
    node.defer_background = True
    for number in range(10):
        net.propose(leader, b"%d" % number)
    assert node.deferred
    assert made == []
    node.finish_background()
    assert made


def test_a_peer_catches_up_though_its_transfer_takes_longer_than_the_next_snapshots(monkeypatch):
    monkeypatch.setattr("oncekeeper.raft.consensus.snapshot_transfer.SNAPSHOT_CHUNK_BYTES", 20)
    net = Net(limits=Limits(compact_entries=50, kept_entries=5))
    leader = net.elect()
    behind = next(name for name in net.voters if name != leader)
    net.crash(behind)
    for number in range(100):
        net.propose(leader, b"%d" % number)
    chunks: list[SnapshotChunk] = []

    def slowly(source: str, target: str, message: Message) -> list[Message]:
        """While a chunk travels, two entries are written: 50 chunks later there is another snapshot."""
        if isinstance(message, SnapshotChunk) and len(chunks) < 2_000:
            chunks.append(message)
            for _ in range(2):
                net[leader].propose(b"more")
        return [message]

    net.alter = slowly
    net.restart(behind)
    net.run(5, lambda: net[behind].restores)
    net.run(5, lambda: net[behind].machine.counts == net[leader].machine.counts)
    assert len({chunk.index for chunk in chunks}) == 1
    assert net[leader].engine.snapshot_index > chunks[0].index


def test_the_snapshot_is_read_once_for_all_peers_that_need_it():
    net = Net(observers=10, limits=Limits(compact_entries=50, kept_entries=5))
    leader = net.elect()
    observers = [name for name in net.nodes if name not in net.voters]
    for name in observers:
        net.crash(name)
    for number in range(120):
        net.propose(leader, b"%d" % number)
    net.run(1)
    reads: list[int] = []
    reader = net[leader].snapshots.reader
    net[leader].snapshots.reader = lambda: reads.append(1) or reader()
    for name in observers:
        net.restart(name)
    net.run(5, lambda: all(net[name].machine.counts == net[leader].machine.counts for name in observers))
    assert reads == [1]


def test_a_peer_that_never_ends_its_transfer_does_not_keep_the_journal_for_ever():
    net = Net(limits=Limits(compact_entries=50, kept_entries=5, transfer_compactions=2))
    leader = net.elect()
    behind = next(name for name in net.voters if name != leader)
    net.crash(behind)
    for number in range(100):
        net.propose(leader, b"%d" % number)
    net.alter = lambda source, target, message: [] if isinstance(message, SnapshotReply) else [message]
    net.restart(behind)
    net[behind].defer_background = True  # it has all of the snapshot, and a disk that never ends
    for number in range(400):
        net.propose(leader, b"%d" % number)
    assert net[leader].engine.last_index - net[leader].engine.first_index < 100


def test_a_leaders_state_that_cannot_be_read_stops_the_replica_and_leaves_its_own_snapshot():
    net = Net(limits=Limits(compact_entries=50, kept_entries=5))
    node = net["n1"]
    state = b"of a newer program"
    node.engine.receive("n2", SnapshotChunk(3, 90, 40, 2, len(state), google_crc32c.value(state), 0, state))
    work, done = node.deferred.pop()
    with pytest.raises(msgspec.DecodeError) as unreadable:
        work()
    with pytest.raises(EngineCorrupt, match="the snapshot at index 40 cannot be used"):
        done(None, unreadable.value)
    assert node.snapshots.current is None


def test_a_follower_slightly_behind_needs_entries_only():
    net = Net(limits=Limits(compact_entries=50, kept_entries=40))
    leader = net.elect()
    behind = next(name for name in net.voters if name != leader)
    net.isolate(behind)
    for number in range(30):
        net.propose(leader, b"%d" % number)
    net[leader].engine.compact()
    net.join(behind)
    net.run(2, lambda: len(net[behind].machine.counts) == 30)
    assert net[behind].restores == []


def test_a_vote_is_remembered_over_a_power_cut():
    net = Net()
    node = net["n1"]
    for other in ("n2", "n3"):
        net.connect("n1", other)
    node.engine.receive("n2", VoteRequest(5, 1, 0))
    assert node.sent == [("n2", Vote(5))]
    net.crash("n1")
    net.restart("n1")
    node.engine.receive("n3", VoteRequest(5, 1, 0))
    node.step()
    assert node.sent == []
    node.engine.receive("n3", VoteRequest(6, 1, 0))
    assert node.sent == [("n3", Vote(6))]


def test_a_full_send_window_holds_appends_back_and_loses_none():
    net = Net()
    leader = net.elect()
    followers = [name for name in net.voters if name != leader]
    net.full.add(followers[0])
    for number in range(20):
        net.propose(leader, b"%d" % number)
    assert net[followers[0]].machine.counts == {}
    net.full.clear()
    net[leader].wake()
    net.run(1, lambda: len(net[followers[0]].machine.counts) == 20)


def test_a_single_voter_leads_alone_and_counts_only_what_it_synced():
    net = Net(voters=1)
    net.run(1, lambda: net.leaders())
    assert net.propose("n1", b"x") == 1
    assert not net["n1"].journal.dirty


def test_a_process_that_was_stopped_reads_before_it_stands():
    net = Net()
    leader = net.elect()
    term = net[leader].engine.term
    sleeper = next(name for name in net.voters if name != leader)
    node = net[sleeper]
    # The others live on for 10 s while the sleeper's messages pile up; then it wakes with its deadline past.
    piled: list[tuple[str, Message]] = []

    def pile(source: str, target: str, message: Message) -> list[Message]:
        if target == sleeper:
            piled.append((source, message))
            return []
        return [message]

    net.alter = pile
    net.down.add(sleeper)
    net.run(10)
    net.down.discard(sleeper)
    net.alter = lambda source, target, message: [message]
    node.sent.clear()
    node.step()
    assert node.sent == []
    for source, message in piled[-3:]:
        node.engine.receive(source, message)
    net.run(5)
    assert net.leaders() == [leader]
    assert {n.engine.term for n in net.nodes.values()} == {term}


@pytest.mark.parametrize(("size", "entries"), [(500, 10), (3000, 30), (100_000, 80)])
def test_a_large_snapshot_is_written_less_often_in_proportion_and_within_a_bound(monkeypatch, size, entries):
    monkeypatch.setattr("oncekeeper.raft.consensus.snapshot_transfer.LARGE_BYTES", 1000)
    net = Net(limits=Limits(compact_entries=10, kept_entries=2))
    leader = net.elect()
    net[leader].machine.freeze = lambda: [bytes(size)]
    indexes = set()
    for number in range(100):
        net.propose(leader, b"%d" % number)
        indexes.add(net[leader].engine.snapshot_index)
    assert sorted(indexes)[:3] == [1, 11, 11 + entries]
