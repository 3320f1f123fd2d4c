"""The consensus engine: PySyncObj 0.3.17, with its defects corrected, and without I/O of its own.

We keep the parts of PySyncObj that are correct: it starts elections, counts votes, votes only for candidates with a
log that is at least as complete as its own, follows the commit rule of figure 8 of the Raft paper, and lets a new
leader append a no-op. We replace everything else. Where the reason is a defect of PySyncObj, a comment there says
what it does wrong, and tests/unit/raft/test_pysyncobj_defects.py shows that the engine does not.

The *journal* is our Raft log on disk, and a *list* is an entry that names the cluster's members. *Observers* are
members without a vote; PySyncObj calls them read-only nodes. A command's *token* identifies it to the node that has
proposed it. In *economy* the leader holds back the messages that nobody waits for, as long as all followers say
that they are *patient* (raft/consensus/economy.py). Fields that are not declared here are those of the engine's
other layers (raft/consensus/base.py).

The *host* is the object that owns the engine and its event loop (raft/replica.py). It calls ``receive``,
``connected`` and ``disconnected`` when these things happen, ``step`` soon after the engine has called
``Host.wake``, and ``step`` again at the time ``deadline``. A call waits for a sync of entries only if the disk is
quick, or if too much waits for one (raft/consensus/durability.py). It also waits for the disk in rare steps, such
as installing or reading a snapshot, or stopping.

All that came in between two steps is appended, synced and sent together. A step does this, in order:

  follower: sync, acknowledge  |  start an election if due  |  commit  |  append and forward proposals
  leader: send, then sync      |  apply

Entries are applied last, so that the peers can work at the same time.

Pre-vote (Raft dissertation, 9.6): before a node raises the term, a majority must agree that it has lost its leader
too. So we can try an election as early as 30 to 120 ms after the connection to the leader broke. If only the link
between these two nodes is down, no term changes.

If any method of the engine raises, this replica must stop: the disk failed, the state machine raised, or an
invariant is broken. The host then calls ``stop`` and reports the error.
"""

from __future__ import annotations

import logging
from typing import Any, Final, NoReturn

from pysyncobj import SyncObj
from pysyncobj.node import Node

from oncekeeper.raft.consensus.base import EngineCorrupt, MachineFailed, PeerNode, Ports
from oncekeeper.raft.consensus.election import HURRIES, Elections
from oncekeeper.raft.consensus.membership import CAUGHT_UP_ENTRIES
from oncekeeper.raft.consensus.pysyncobj import CANDIDATE, LEADER
from oncekeeper.raft.messages import (
    APPEND_BYTES,
    FOR_THE_MACHINE,
    KINDS,
    MEMBERS,
    NO_OP,
    TOKEN_END,
    AppendEntries,
    AppendReply,
    ForwardedCommands,
    Message,
    PreVote,
    PreVoteRequest,
    ProposeRefused,
    SnapshotChunk,
    SnapshotReply,
    TakeOver,
    Vote,
    VoteRequest,
    token,
)

log = logging.getLogger(__name__)

NO_TERM_OF_THE_SENDER: Final = (PreVoteRequest, PreVote, VoteRequest, ForwardedCommands)
"""The messages whose term ``receive`` does not adopt. Their own handlers decide what the term means."""
TICK: Final = 1e-6
"""Seconds that are added to deadlines. A step exactly at the deadline would find that the election is not due
yet."""
APPLY_BATCH: Final = 32
"""So many entries are applied between two looks at the clock."""


class Engine(Elections):
    """The consensus engine of one replica. Not for use by several threads. See the top of this file for its use."""

    def __init__(self, ports: Ports) -> None:
        self._forwarded: list[bytes] = []
        """As a leader: the commands that peers have forwarded, and that the next step appends."""
        self._uncommitted_bytes = 0
        """As a leader: the bytes that were appended since all entries were last committed."""
        super().__init__(ports)
        self.align()
        self.synced_index = self.last_index
        if ports.least_index and not self.learns:
            if self.term:
                self.is_rolled_back = self.last_index < ports.least_index
            else:  # a copy from before the first start is no better than an empty disk
                self.log.newborn = True
        # Try an election soon after the start, because there may be no leader yet. If there is one, the pre-vote
        # fails and does no harm.
        self.election_deadline = self.clock() + self.random.uniform(0.1, 0.4)

    # --- called by the host -------------------------------------------------------------------------------------

    def connected(self, peer: str) -> None:
        """There is a new link to an authenticated peer. Messages sent on an earlier link may be lost."""
        node = self._nodes.get(peer)
        if node is None:
            node = self._nodes[peer] = PeerNode(peer)
        if self._is_observer(peer):
            SyncObj._SyncObj__onReadonlyNodeConnected(self, node)
        else:
            SyncObj._SyncObj__onNodeConnected(self, node)
        self._SyncObj__raftNextIndex[node] = self.last_index + 1
        # The peer may have lost its disk since, and with it the entries that it had acknowledged.
        self._SyncObj__raftMatchIndex[node] = 0
        self._learners.pop(node, None)
        self._drop_held(peer)
        # The peer may have restarted with an older release, which knows no economy.
        self._economy.patient.discard(node)
        self._economy.able.discard(node)
        now = self.clock()
        if self.is_leader:
            self._beat_due = True
        elif self.election_deadline < now:
            self.election_deadline = self._hurried_deadline()
        self.host.wake()

    def disconnected(self, peer: str) -> None:
        """The link to a peer is lost. If the peer was the leader, it may be dead, so ask for pre-votes soon."""
        node = self._nodes.get(peer)
        if node is None or node not in self._SyncObj__connectedNodes:
            return
        if node in self._SyncObj__otherNodes:
            SyncObj._SyncObj__onNodeDisconnected(self, node)
        else:
            SyncObj._SyncObj__onReadonlyNodeDisconnected(self, node)
            self._SyncObj__lastResponseTime.pop(node, None)
            del self._nodes[peer]
        self._end_transfer(node)
        for table in (self._learners, self._is_learning, self._commit_told, self._rewound, self._awaited):
            table.pop(node, None)
        if node == self.leader:
            self._leader_heard_at = float("-inf")
            self._hurries = HURRIES
            self.election_deadline = min(self.election_deadline, self._hurried_deadline())
        self.host.wake()

    def receive(self, peer: str, message: Message) -> None:
        node = self._nodes.get(peer)
        if self.stopped or node is None:
            return
        is_news = not (isinstance(message, AppendReply) and self._is_known(node, message))
        # Adopt a higher term at once, even from a node without a vote: a list that we do not have yet may give it
        # one. But a pre-vote only asks about a term that nobody uses yet.
        if not isinstance(message, NO_TERM_OF_THE_SENDER):
            self._step_down(message.term)  # type: ignore[union-attr]  # Ping never gets here
        self._handle(node, message)
        if is_news:
            self.host.wake()

    def step(self) -> float:
        """Does all that is due, and all that the events since the last step require. Returns ``deadline()``."""
        if self.stopped:
            return float("inf")
        self._guard_against_stall()
        led = self.is_leader
        if not led:
            self._answer_leader()
            self._ask_for_proof()  # only if we have lost our journal: see ``_proof`` in ``_apply_committed``
        elif self.clock() >= self._beat_at:
            self._resign_if_unfit()
        self.tick(stands=not led and self._may_stand())
        if self.is_leader:
            self._replicate()
            self._ask_successor()  # only while we hand the lead over to another voter
            if not self._SyncObj__otherNodes and self._may_commit_alone():
                self.host.wake()
        elif self._unsynced_votes:  # a change of our term or vote is not durable yet
            self._sync()
        self._apply_committed()
        self._step_due_at = self.deadline()
        return self._step_due_at

    def _may_commit_alone(self) -> bool:
        """Whether the only voter has synced entries that its next tick will commit."""
        return self.commit_index < self.synced_index and self.entry_term(self.synced_index) == self.term

    def deadline(self) -> float:
        """Returns the time by which ``step`` must be called, even if nothing happens before."""
        if self.stopped:
            return float("inf")
        if self.is_leader:
            return min(self._beat_at, self._economy.deadline()) + TICK
        if not self.votes or not self._SyncObj__connectedToAnyone():
            return float("inf")
        return self.election_deadline + TICK

    def stop(self) -> None:
        self.stopped = True
        for node in list(self._outgoing):
            self._end_transfer(node)
        self._doDestroy()

    @property
    def term_applied(self) -> int:
        """The term of the entry that was applied last."""
        return self._applied_term

    @property
    def leader_id(self) -> str | None:
        leader = self.leader
        return None if leader is None else str(leader.id)

    @property
    def role(self) -> str:
        if self.observer:
            return "observer"
        state = self._SyncObj__raftState
        return "leader" if state == LEADER else "candidate" if state == CANDIDATE else "follower"

    @property
    def has_quorum(self) -> bool:
        """Whether this node leads, or has heard from a leader within ``election_ms_max``. A leader without a
        majority steps down."""
        if self.is_leader:
            return True
        return (
            self.leader is not None
            and self.clock() - self._leader_heard_at < self.timings.election_ms_max / 1000
        )

    def has_caught_up(self, name: str) -> bool:
        """Whether the peer ``name`` has nearly all our entries, and answers, so that it may get a vote or lead.
        Only a leader knows that; on other replicas it is False."""
        node = self._nodes.get(name)
        if node is None or not self.is_leader or node not in self._SyncObj__connectedNodes:
            return False
        if self.clock() - self._SyncObj__lastResponseTime.get(node, 0.0) > self.timings.fallback_ms / 1000:
            return False  # it hangs, although its link is open
        held = self._SyncObj__raftMatchIndex.get(node, 0)
        # A node that has lost its journal must first prove that it is complete again, even if it would be only the
        # second voter. With two voters its answers count without that proof, but they would stop counting when a
        # third is added.
        return not self._is_learning.get(node) and self.last_index - held < CAUGHT_UP_ENTRIES and held > 0

    # --- messages -----------------------------------------------------------------------------------------------

    def _handle(self, node: Node, m: Message) -> None:
        match m:
            case AppendEntries():
                self._on_append(node, m)
            case AppendReply():
                self._on_append_reply(node, m)
            case ForwardedCommands():
                self._on_propose(node, m)
            case ProposeRefused():
                self._forwarding_paused = True  # until the leader's next heartbeat, or a new leader
                self.host.refused(m.tokens)
            case SnapshotChunk():
                self._on_snapshot_chunk(node, m)
            case SnapshotReply():
                self._on_snapshot_reply(node, m)
            case PreVoteRequest():
                self._on_prevote_request(node, m)
            case PreVote():
                self._on_prevote(node, m)
            case VoteRequest():
                self._on_vote_request(node, m)
            case Vote():
                self._on_vote(node, m)
            case TakeOver():
                self._on_take_over(node, m)
            case _:
                pass  # StaleTerm: ``receive`` has adopted its term already

    def _SyncObj__onMessageReceived(self, node: Node, message: object) -> NoReturn:
        # PySyncObj gets messages here that its transport has unpickled, which lets any peer run code. Our transport
        # never calls this method; it raises in case something else does.
        raise EngineCorrupt("a message came by the library's own transport")

    # --- leading ------------------------------------------------------------------------------------------------

    def _SyncObj__onBecomeLeader(self) -> None:
        self._forget_leadership()
        SyncObj._SyncObj__onBecomeLeader(self)
        self._uncommitted_bytes = 0
        self._give_up_standing()
        answered_at = self._SyncObj__lastResponseTime
        answered_at.update(dict.fromkeys(answered_at, self.clock()))  # PySyncObj has used its own clock

    # --- proposals ----------------------------------------------------------------------------------------------

    def _checkCommandsToApply(self) -> None:
        """Appends or forwards the host's commands; a leader also appends those that peers have forwarded.

        Each step calls this, through ``tick``."""
        if self.is_handing_over:
            return
        if self.is_leader:
            forwarded = self._forwarded
            self._forwarded = []
            self._append_own_term(forwarded)
            if not self._is_full() and (own := self.host.take(self.term, self.limits.uncommitted_bytes)):
                self._append_own_term(own)
                self._economy.needed = self.last_index
            return
        leader = self.leader
        if leader is None or leader not in self._SyncObj__connectedNodes or self._forwarding_paused:
            return
        while self.links.has_room(leader.id):
            commands = self.host.take(self.term, APPEND_BYTES)
            if not commands:
                return
            if not self.send(leader, ForwardedCommands(self.term, commands)):
                self.host.refused([token(command) for command in commands])
                return

    def _append_own_term(self, commands: list[bytes]) -> None:
        journal = self.log
        term = self.term
        index = self.last_index
        for command in commands:
            index += 1
            if command[0] == MEMBERS:
                command = self._checked(command)
            journal.add(command, index, term)
            if command[0] == MEMBERS:
                self._use_list(command, index)
            self._uncommitted_bytes += len(command)

    def _is_full(self) -> bool:
        """Whether so many entries wait for a majority that the leader must not append more."""
        if self.commit_index == self.last_index:
            self._uncommitted_bytes = 0
        return (
            self.last_index - self.commit_index > self.limits.uncommitted_entries
            or self._uncommitted_bytes > self.limits.uncommitted_bytes
        )

    def _on_propose(self, node: Node, m: ForwardedCommands) -> None:
        if not self.is_leader or m.term != self.term or self._is_full():
            self.send(node, ProposeRefused(self.term, [token(command) for command in m.commands]))
            return
        for command in m.commands:
            if command[0] in KINDS:
                self._forwarded.append(command)
            else:
                # Do not refuse it, because the peer would send it again at once. Without an answer, its proposer
                # times out, and reports the outcome as unknown.
                log.error("%s forwarded a command of kind %d, which is unknown: dropped", node.id, command[0])
        self._awaited[node] = self.last_index + len(self._forwarded)  # they will be appended next
        # If the proposer has no vote, or there are more than three voters, it is no majority together with us. So
        # other followers must get these entries at once, also in economy.
        voters = self._SyncObj__otherNodes
        if node not in voters or len(voters) > 2:  # the proposer's own answer will not commit them
            self._economy.needed = self._awaited[node]

    def _forget_leadership(self) -> None:
        super()._forget_leadership()
        # These commands were never appended. When a proposer applies an entry of a later term without having seen
        # its command, it knows that the command is lost, and proposes it again.
        self._forwarded = []

    def _applyCommand(self, command: bytes, callback: object, commandType: object = None) -> NoReturn:
        # We do not use PySyncObj's queue and callbacks: a callback may never come, and one that raises makes its
        # command run twice. The host recognises its entries by their tokens.
        raise EngineCorrupt("commands go through Host.take, not through the library's queue")

    # --- applying -----------------------------------------------------------------------------------------------

    def _SyncObj__applyLogEntries(self) -> bool:
        return False  # PySyncObj would apply entries before it sends; we do it last, in _apply_committed

    def _apply_committed(self) -> None:
        until = self.clock() + self.limits.apply_ms / 1000
        last = min(self.commit_index, self.synced_index)
        while self.applied_index < last:
            start = self.applied_index + 1 - self.first_index
            count = min(APPLY_BATCH, last - self.applied_index)
            for command, index, term in self.log[start : start + count]:
                result = self._SyncObj__doApplyCommand(command, index)
                self._SyncObj__raftLastApplied = index
                self._applied_term = term
                self._applied_bytes += len(command)
                # After losing our journal, we have proposed this unique entry. Its commit proves that a majority
                # without us follows this leader, so we may vote again (raft/consensus/election.py).
                if command == self._proof:
                    self._rejoined()
                self.host.applied(index, term, command, result)
                if command[0] == MEMBERS:
                    self.host.members_changed()
            if self.applied_index < last and self.clock() >= until:
                self.host.wake()
                break
        if not self.ready and self._applied_term == self.term:
            known = self.commit_index if self.is_leader else self._SyncObj__leaderCommitIndex
            self.ready = known is not None and self.applied_index >= known

    def _SyncObj__doApplyCommand(self, command: bytes, index: int = 0) -> object:
        # If the state machine raises on a committed entry, its state cannot be trusted, so this replica stops.
        # PySyncObj would apply the entry again and again, on every node, for ever.
        kind = command[0]
        if kind in FOR_THE_MACHINE:
            try:
                return self.machine.apply(index, command[TOKEN_END:])
            except Exception as error:
                raise MachineFailed(
                    f"the state machine failed on the entry at index {index}: {error!r}"
                ) from error
        if kind == MEMBERS:
            return True  # tells its proposer that it was accepted: a refused list is a no-op, with None
        if kind != NO_OP:
            # No leader appends such an entry, so its first byte must have been damaged. All replicas ignore it. If
            # they stopped instead, every node would stop again at each start, for ever. If only this replica's copy
            # is damaged, the comparison of ledgers finds that (node/session/ledger_comparison.py). Kinds of newer
            # programs never get here, because they are written only after the state machine's version was raised,
            # and that stops older programs.
            log.error("the entry at index %d is of kind %d, which no program writes: ignored", index, kind)
        return None

    def _doDestroy(self) -> None:
        self.log._destroy()

    # --- functions of PySyncObj that must not be used -----------------------------------------------------------

    def _refuse_change(self, *_: Any, **__: Any) -> NoReturn:
        # PySyncObj never sets its guard against two changes at once (__changeClusterIDx), so there could be two
        # majorities without a common member. See raft/consensus/membership.py for ours.
        raise EngineCorrupt("members change by an entry of our own kind, not by the library's")

    addNodeToCluster = removeNodeFromCluster = _refuse_change
    _addNodeToCluster = _removeNodeFromCluster = _refuse_change
    _SyncObj__changeCluster = _SyncObj__doChangeCluster = _refuse_change

    def _refuse_utility(self, *_: Any, **__: Any) -> NoReturn:
        # In PySyncObj anybody who can connect may use these functions. Here nobody can.
        raise EngineCorrupt("the library's utility commands are off")

    setCodeVersion = _setCodeVersion = transferLeadership = _transferLeadership = _refuse_utility
    # We replace PySyncObj's dump file by our own snapshots: see raft/consensus/snapshot_transfer.py.
    _SyncObj__loadDumpFile = _refuse_utility
    _SyncObj__sendNextNodeIdx = _refuse_utility
