"""Replication: how a leader sends entries, and what a follower does with them.

This class is one layer of the Raft engine, which builds on the library PySyncObj; ``_SyncObj__…`` are that
library's private names. The *journal* is our Raft log on disk. An *append* is the message AppendEntries, and a
*step* is one round of the engine's work. *Observers* are members without a vote. A *proposer* is the node that has
asked for an entry, and waits for its commit. "We" are this replica, and the *host* is the object that owns the
engine and its event loop (raft/replica.py).

Four of the library's fields matter here. A leader keeps the first three for each peer:

    raftNextIndex       the next entry to send
    raftMatchIndex      the last entry that the peer has acknowledged; the library commits what a majority has
    lastResponseTime    when it last answered; a leader resigns if no majority has lately (election.py)
    leaderCommitIndex   the leader's commit index; a follower is ``ready`` once it has applied that far

Follower: It compares the received entries with its log one by one. It deletes entries only where they really
conflict with the leader's, and never committed ones. It syncs entries before it acknowledges them. All entries that
arrived together are synced and acknowledged once. While a slow sync lasts, it answers with what is synced so far,
so that the leader knows that it is alive.

Leader: It sends entries without waiting for answers, up to a limit for each peer, and *before* it syncs its own
journal. Peers that need the same entries get the same message. A peer whose log differs answers from which entry on
it needs them. When the commit index grows and there is nothing else to send, the leader sends an empty append at
once, because proposers on the followers are waiting for the commit.

Observers get entries with the heartbeats. Only an observer that waits for the outcome of its own proposal gets them
at once. Otherwise each command would cost the leader a message to each of fifty observers. Under steady traffic the
leader holds back messages to voters, too, while all of them say that they can wait (they are *patient*). That mode
is called *economy*: an entry goes at once only to its proposer and to the *helpers*, the further followers that a
majority needs. All else goes out in periodic *rounds* (raft/consensus/economy.py).

**A follower that commits by itself.** An entry is committed as soon as a majority has stored it in the term in
which it was made, no matter which node learns of that first (Raft dissertation, 3.6.2). With ``stored``, an append
says that the leader has synced its log up to the last of these entries (without entries: up to the previous one),
and that this entry is of the leader's own term. It also says that the leader's list of members is committed, and
has at most three voters, the receiver among them.

The receiver accepts the append only in that term. So when the receiver has synced the entries, it knows what the
leader would learn from its answer: both nodes have the entries. With at most three voters they are a majority, so
every later leader needs the vote of one of the two. This still holds if the leader appends a new list meanwhile.
That list differs by one voter, so its majorities also contain one of the two. A second change is allowed only after
the first is committed, and these entries are then committed with it. A follower that lost its journal never commits
by itself, because it may have forgotten a later term (see ``_on_append_reply``).
"""

from __future__ import annotations

from typing import NamedTuple

from pysyncobj.node import Node

from oncekeeper.raft.consensus.base import EngineCorrupt, Ports
from oncekeeper.raft.consensus.economy import Economy
from oncekeeper.raft.consensus.snapshot_transfer import SnapshotTransfer
from oncekeeper.raft.messages import APPEND_BYTES, MEMBERS, AppendEntries, AppendReply, StaleTerm

APPENDS_PER_STEP = 8
"""The most messages to one peer in one step. Otherwise a peer that is far behind would block the loop."""
ENTRIES_PER_APPEND = 2048


class Flags(NamedTuple):
    """What an append says besides its entries."""

    beat: bool
    """The receiver must answer: it is a heartbeat, or a leader in economy asks for an acknowledgement."""
    stored: bool = False
    """The leader has synced the entries, so the receiver may commit them by itself."""
    storing: bool = False
    """The leader is syncing the entries, and will say ``stored`` next. So the receiver need not answer."""


Shared = dict[tuple[int, int, Flags], AppendEntries]
"""The messages that were made in this step, so that peers can share them. The key is the first index, the highest
index that may be sent, and the flags."""


class Replication(SnapshotTransfer):
    def __init__(self, ports: Ports) -> None:
        self._ack: tuple[Node, int] | None = None
        """As a follower: (leader, index). We owe this leader the answer that our log equals its log up to this
        index. Index 0 acknowledges nothing (see ``_must_object``). None if we owe no answer."""
        self._acked = -1
        """While a slow sync lasts, we acknowledge a part of ``_ack``. This is the index in our last answer; -1 if
        the leader has asked again since, so that we answer even without progress."""
        self._commit_told: dict[Node, int] = {}
        """As a leader: the commit index that each peer knows from the messages sent to it."""
        self._rewound: dict[Node, tuple[int, float]] = {}
        """As a leader: to which index we last went back for each peer whose log differs, and when."""
        self._awaited: dict[Node, int] = {}
        """As a leader: the index of the last entry that each peer has proposed. The peer waits for its commit."""
        self._committed_at_beat = 0
        """The commit index at the last heartbeat. Observers get entries up to there, unless they have proposed a
        later one."""
        self._economy = Economy(ports.timings)
        """As a leader: decides which messages are held back, because nobody waits for them."""
        self._beat_at = 0.0
        """As a leader: when the next heartbeat is due."""
        self._stored_index = 0
        """As a follower: the entries up to this index are committed as soon as we have synced them."""
        self._leader_saves = False
        """As a follower: whether the leader has said that it is in economy, and we agree."""
        self._must_object = False
        """As a follower: whether the next step must tell the leader that we are no longer patient, which ends the
        economy."""
        super().__init__(ports)

    @property
    def saves(self) -> bool:
        """Whether the cluster is in economy, as far as we know. If so, no other voter needs our entries quickly. So
        this node may put off reporting a task's end, to share an entry with its next claim."""
        return self._economy.is_on or self._leader_saves

    def want_news(self) -> None:
        """Ends the economy for a while, because some code on this node waits for the entries of other nodes, such
        as a request that waits for a task's end.

        The host may call this at any time, also in the middle of a step."""
        self._impatient_until = self.clock() + self.timings.impatient_ms / 1000
        if self.saves:
            self._must_object = self._leader_saves
            self._leader_saves = False
            self.host.wake()

    # --- follower -----------------------------------------------------------------------------------------------

    def _on_append(self, node: Node, m: AppendEntries) -> None:
        if m.term < self.term:
            # The sender is a replaced leader. PySyncObj does not tell it, so it would go on leading until it had
            # missed the answers of a majority for ``Timings.fallback_ms``.
            self.send(node, StaleTerm(self.term))
            return
        self._follow(node, m.term)
        if m.beat:
            self._forwarding_paused = False  # we may forward proposals again, if the leader had refused some
        self._leader_saves = m.saves and self.is_patient
        self._SyncObj__leaderCommitIndex = m.commit_index
        first = self.first_index
        last = self.last_index
        previous = m.prev_index
        entries = m.entries
        match = previous + len(entries)
        if previous > last:
            self.send(node, self.reply(0, last + 1))
            return
        if previous < first:
            # All our entries up to ``first`` are committed, so they equal the leader's.
            entries = entries[first - previous :]
            previous = first
        elif self.entry_term(previous) != m.prev_term:
            self.send(node, self.reply(0, self._conflict_start(previous)))
            return
        self._take_entries(previous, last, entries)
        commits = m.stored and self.votes
        if commits:
            self._stored_index = max(match, self._stored_index)
        # Answer a heartbeat. Answer entries, too, unless we commit them by ourselves, now or when the leader says
        # ``stored``.
        if m.beat or (m.entries and not commits and not (m.storing and self.votes)):
            self._ack = (node, max(match, self._ack[1] if self._ack else 0))
            self._acked = -1
        committed = min(m.commit_index, match)
        if committed > self.commit_index:
            self.commit_index = committed

    def _take_entries(self, previous: int, last: int, entries: list[tuple[int, bytes]]) -> None:
        """Adds those entries that our log does not have, and deletes ours only where they conflict.

        PySyncObj deletes all entries behind ``previous``, even if they are equal, acknowledged or applied."""
        journal = self.log
        first = self.first_index
        index = previous
        for term, command in entries:
            index += 1
            if index <= last:
                if journal[index - first][2] == term:
                    continue
                if index <= self.commit_index:
                    raise EngineCorrupt(
                        f"{self.leader.id if self.leader else '?'} has term {term} at index {index}, here it is "
                        f"{self.entry_term(index)} and committed (commit index {self.commit_index})"
                    )
                journal.deleteEntriesFrom(index - first)
                self._entries_deleted(index)
                last = index - 1
            journal.add(command, index, term)
            if command[0] == MEMBERS:
                self._use_list(command, index)

    def _conflict_start(self, index: int) -> int:
        """Returns from where the leader should send again: the first entry of the conflicting term.

        Committed entries cannot conflict."""
        if index <= self.commit_index:
            raise EngineCorrupt(
                f"a leader's log differs at index {index}, which is committed here "
                f"(commit index {self.commit_index})"
            )
        term = self.entry_term(index)
        while (
            index - 1 > self.commit_index
            and index - 1 > self.first_index
            and self.entry_term(index - 1) == term
        ):
            index -= 1
        return index

    def _answer_leader(self) -> None:
        """Syncs, commits what we may commit by ourselves, and acknowledges the entries that are durable.

        PySyncObj acknowledges without a sync, so a power loss could take entries that the leader has committed."""
        self._sync()
        if self.synced_index >= self._stored_index > self.commit_index:
            self.commit_index = self._stored_index
        if self._must_object and self.leader is not None:
            self._must_object = False
            self._ack = self._ack or (self.leader, 0)
            self._acked = -1
        if self._ack is None:
            return
        node, match = self._ack
        if match <= self.synced_index:
            self._ack = None
        else:
            match = self.synced_index
        if node == self.leader and match > self._acked:
            self._acked = match
            # The reply contains the term. In PySyncObj it does not, and a late reply could count in a later term.
            self.send(node, self.reply(match))

    def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None:
        # A sync may outlast the term. The next leader's log may differ, so we must not acknowledge or commit by
        # what the last one has sent.
        if term > self.term:
            self._ack = None
            self._stored_index = 0
        super()._SyncObj__setCurrentTerm(term, vote)

    # --- leader -------------------------------------------------------------------------------------------------

    def _is_known(self, node: Node, m: AppendReply) -> bool:
        """Whether the answer can change nothing: all that it acknowledges is committed, and the peer needs nothing.

        Of three nodes, the slower follower answers like this to every entry. The leader then needs no step for
        it."""
        return (
            m.term == self.term
            and m.match
            <= self.commit_index
            == self.last_index
            == self._SyncObj__raftNextIndex.get(node, 0) - 1
            and not m.next_index
            and not m.learning
            and node not in self._outgoing
            and self._commit_told.get(node) == self.commit_index
            and (m.patient or not self._economy.is_on)
        )

    def _on_append_reply(self, node: Node, m: AppendReply) -> None:
        if m.term != self.term or not self.is_leader:
            return
        if m.match > self.last_index:
            return  # impossible: no follower can have more entries than the leader of its term
        if node not in self._SyncObj__otherNodes and node not in self._SyncObj__readonlyNodes:
            return  # it was removed, or is not added yet
        now = self.clock()
        if m.patient:
            # During an upgrade, a peer may run an older release of Oncekeeper, which cannot commit by itself. Such
            # a peer never says "patient". So this one is ``able`` to use ``stored``.
            self._economy.patient.add(node)
            self._economy.able.add(node)
        else:
            self._economy.patient.discard(node)
        matched = self._SyncObj__raftMatchIndex
        following = self._SyncObj__raftNextIndex
        self._is_learning[node] = m.learning
        if m.learning and not self.is_pair():
            # This peer lost its journal (it is *learning*). It may have helped a leader that has replaced us, and
            # have forgotten that. Its answers must not give us a majority again. So they count neither for a commit
            # nor for staying in office. The peer proposes a no-op with a random id, and stops learning when it
            # applies that entry. Its commit proves that a majority without the peer has still followed its leader
            # after the loss (election.py). With only two voters its answers do count: every commit needed both, so
            # we have all committed entries.
            held = self._learners[node] = max(self._learners.get(node, 0), m.match)
        else:
            self._learners.pop(node, None)
            self._SyncObj__lastResponseTime[node] = now
            held = matched[node] = max(matched[node], m.match)
        following[node] = max(following[node], m.match + 1)
        transfer = self._outgoing.get(node)
        # ``transfer``: we are sending the peer a snapshot. That can end when our journal has all that the peer
        # lacks.
        if transfer is not None and held >= self.first_index:
            self._end_transfer(node)
            following[node] = held + 1
        elif transfer is not None and transfer.snapshot is not None and held >= transfer.snapshot.index:
            # The peer has this snapshot now, but our journal no longer has the entries that follow it. The peer
            # will be sent a newer snapshot.
            self._end_transfer(node)
        elif m.next_index and transfer is None:
            wanted = min(max(m.next_index, held + 1), self.last_index + 1)
            # The peer gives the same answer to every append that was already sent. Go back for the first of these
            # answers, and for a further one only after a while.
            at, when = self._rewound.get(node, (0, 0.0))
            if wanted != at or now - when > self.timings.heartbeat_ms / 1000:
                self._rewound[node] = (wanted, now)
                following[node] = wanted

    def _SyncObj__sendAppendEntries(self) -> None:
        # PySyncObj calls this when we become leader. We send in the next step.
        self._beat_due = True

    def _replicate(self) -> None:
        """Sends every connected peer what it needs, up to its limit of unsent bytes, and syncs."""
        economy = self._economy
        connected = self._SyncObj__connectedNodes
        followers = self._SyncObj__otherNodes & connected
        are_patient = followers <= economy.patient and not self._outgoing and self.is_patient
        # A heartbeat tells all peers that the economy has ended, and gives them what was held back.
        now = self.clock()
        beat = self._beat_due or now >= self._beat_at or (economy.is_on and not are_patient)
        if beat:
            self._beat_due = False
            self._beat_at = now + self.timings.heartbeat_ms / 1000
            self._committed_at_beat = self.commit_index
            economy.beat(self.last_index, are_patient)
        shared: Shared = {}
        if economy.is_on and not beat:
            self._feed_sparingly(followers, shared)
        else:
            for node in followers:
                self._feed(node, Flags(beat), shared)
        for node in self._SyncObj__readonlyNodes & connected:
            self._feed(node, Flags(beat), shared)
        self._sync()
        # Also without economy: tell each waiting proposer that we have synced. It can then commit by itself, and
        # need not wait until its answer has reached us and our commit index has come back.
        if not economy.is_on and self._may_store() and self.synced_index == self.last_index:
            for node in followers & economy.able:
                if self._awaited.get(node, 0) > self._commit_told.get(node, 0):
                    self._feed(node, Flags(False, stored=True), shared)

    def _may_store(self) -> bool:
        """Whether a follower can commit the last entry by itself, once both have synced it."""
        are_few = len(self._SyncObj__otherNodes) in (1, 2)
        return are_few and self.commit_index < self.last_index and self._is_settled(self.members[0])

    def _feed_sparingly(self, followers: set[Node], shared: Shared) -> None:
        """In economy: sends only what a proposer or a commit waits for. In a round, it sends all that was held
        back."""
        economy = self._economy
        following = self._SyncObj__raftNextIndex
        told = self._commit_told
        commit = self.commit_index
        last = self.last_index
        now = self.clock()
        others_needed = (len(self._SyncObj__otherNodes) + 1) // 2
        helpers = economy.helpers(followers, others_needed, commit, now)
        is_round = economy.begins_round(now)
        asks_all = is_round and economy.lacks_answers(commit, last)
        may_store = self._may_store()
        if may_store and not helpers and self.synced_index < last and self._syncs_at_once():
            # Send each proposer its entry before our own sync, so that both disks work at the same time.
            for node in followers:
                if self._awaited.get(node, 0) >= following[node]:
                    self._feed(node, Flags(False, storing=True), shared)
            self._sync()
        stored = may_store and self.synced_index == last
        is_owing = commit < last  # whether a round is needed for what we hold back now
        for node in followers:
            lacks = following[node] <= last
            # An entry needs helpers if we have proposed it, or if its proposer and we are not a majority.
            # ``needed`` is the index of the last such entry.
            helps = node in helpers and following[node] <= economy.needed
            if is_round or helps or self._awaited.get(node, 0) > told.get(node, 0):
                asks = asks_all or (stored and lacks and (is_round or bool(helpers)))
                self._feed(node, Flags(asks, stored), shared)
            is_owing = is_owing or following[node] <= last or told.get(node, 0) < commit
        if is_owing:
            economy.plan_round(now)

    def _synced(self, index: int, votes: int, took_s: float) -> None:
        super()._synced(index, votes, took_s)
        self._economy.sync_s = min(self._took_s)

    def _feed(self, node: Node, flags: Flags, shared: Shared) -> None:
        """Sends a peer the entries that it lacks, or a snapshot. Without entries it sends an empty append, if a
        heartbeat is due or a voter must learn of a commit."""
        following = self._SyncObj__raftNextIndex
        votes = node in self._SyncObj__otherNodes
        last = self.last_index
        if not votes:
            # An observer gets only committed entries. It may have just lost its vote, and a candidate with the
            # older list of members may still need that vote. With a longer log than the candidate's, the observer
            # would refuse it, and there might be no leader.
            last = min(self.commit_index, max(self._committed_at_beat, self._awaited.get(node, 0)))
        sent = 0
        while following[node] <= last and self.links.has_room(node.id):
            index = following[node]
            if index <= self.first_index or node in self._outgoing:
                self._feed_snapshot(node)
                break
            if sent == APPENDS_PER_STEP:
                self.host.wake()
                break
            message = shared.get((index, last, flags)) or self._append_from(index, last, flags)
            shared[index, last, flags] = message
            if not self.send(node, message):
                break
            following[node] = index + len(message.entries)
            self._commit_told[node] = last if message.stored else self.commit_index
            sent += 1
        known = last if flags.stored else self.commit_index
        if not sent and (flags.beat or (votes and self._commit_told.get(node, 0) < known)):
            self._send_empty(node, flags)

    def _append_from(self, index: int, last: int, flags: Flags) -> AppendEntries:
        """Returns a message with entries from ``index`` on, up to ``last`` at most. It can serve as the heartbeat,
        too: while the cluster is busy, observers get no other heartbeat.

        A command is never divided, because a frame has room for the largest command and a full batch. PySyncObj
        divides commands above its batch size, and damages them."""
        journal = self.log
        first = self.first_index
        entries: list[tuple[int, bytes]] = []
        size = 0
        start = index - first
        for command, _, term in journal[start : min(start + ENTRIES_PER_APPEND, last + 1 - first)]:
            if entries and size + len(command) > APPEND_BYTES:
                break
            size += len(command)
            entries.append((term, command))
        # ``stored`` promises that the message ends with an entry of our own term. ``_may_store`` has made sure of
        # that for the end of our log. A message that ends earlier may end in an older term.
        stored = flags.stored and index + len(entries) > last
        previous = index - 1, journal[start - 1][2]
        return AppendEntries(
            self.term, self.commit_index, *previous, entries, flags.beat, self.saves, stored, flags.storing
        )

    def _send_empty(self, node: Node, flags: Flags) -> None:
        """Sends an append without entries: a heartbeat, a new commit index, or the end of our sync."""
        if not self.links.has_room(node.id):
            return
        # An append names the entry before it. A peer that is being sent a snapshot has none of the entries in our
        # journal, so name the oldest one.
        previous = self.first_index
        if node not in self._outgoing:
            previous = max(previous, self._SyncObj__raftNextIndex[node] - 1)
        term = self.entry_term(previous)
        commit = self.commit_index
        stored = flags.stored and previous == self.last_index
        if self.send(
            node, AppendEntries(self.term, commit, previous, term, [], flags.beat, self.saves, stored)
        ):
            self._commit_told[node] = max(previous if stored else commit, self._commit_told.get(node, 0))

    def _forget_leadership(self) -> None:
        super()._forget_leadership()
        self._commit_told.clear()
        self._rewound.clear()
        self._awaited.clear()
        self._economy = Economy(self.timings)
        self._leader_saves = self._must_object = False
