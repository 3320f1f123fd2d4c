"""Elections: when a replica becomes a candidate, and for what candidates it votes.

This class is one layer of the Raft engine, which builds on the library PySyncObj; ``_SyncObj__…`` are that
library's private names. The *journal* is the Raft log on disk, with term and vote. To *stand* is to become a
candidate. A *step* is one round of the engine's work, times are monotonic seconds, and "we" are this replica.

**Pre-vote** (Raft dissertation, 9.6). A node asks for pre-votes before it raises the term. It becomes a candidate
only if a majority agrees that it has lost its leader too. PySyncObj has no pre-vote, so there a node without a
connection raises the term again and again. The election itself is PySyncObj's, with three corrections: repeated
answers of one voter count once; a candidate with an old term is told the present one; a process that was stopped
for a while reads its messages before it tries an election.

**A leader resigns** if no majority answers it, or if its disk hangs while a majority could go on without it.

**A voter that lost its journal** has forgotten which entries it acknowledged, and for whom it voted, perhaps in
terms that it does not know. As long as this loss can matter, it gives no vote, and its acknowledgements do not
count for a commit (AppendReply.learning). It is not enough that it has caught up with a leader. Another leader may
have replaced that one in a term that the voter has forgotten, and with the voter's help the old leader would have a
majority again.

So the voter makes up a unique entry, its *proof*, and asks the leader to append it. When that entry is committed, a
majority that does not include this voter has stored it. They stored it after all the events that the voter has
forgotten. That majority has a member in common with every majority to which the voter ever belonged. So the voter
never took part in a term above this leader's. And the leader's log, which the voter now has up to that entry,
contains every entry that was committed with the voter's help. (Recovery in Viewstamped Replication uses the same
argument: Liskov and Cowling 2012, section 4.3.) In a cluster of three voters, both others are needed for this.
All this also holds for a voter whose journal was rolled back to an older copy (``Ports.least_index``).

**A newborn voter** found its whole directory empty: the node is new, or its disk was replaced. It has no term yet,
so it asks for votes in term 1. A cluster that has run before is past that term, and refuses. A newborn voter votes
only in term 1, and becomes a candidate only if all other voters agree. Then all of them are empty, and no node has
entries that this voter has forgotten. If the newborn voter learns of a term in any other way, the cluster has run
before. It then continues as a voter that lost its journal.

**With two voters**, the one that lost its journal votes for the other one, and its acknowledgements count, because
otherwise there could never be a leader. This is safe: every commit needed both voters, so the other one has all
committed entries. A forgotten vote does no harm either. It can have made a leader only together with the other
voter's vote, and the other voter remembers that term. The voter that lost its journal does not become a candidate
before it has caught up. If both lost their journals, there must be no leader. So such a voter does not vote for a
newborn voter either, which may have lost its journal too. A voter that lost its journal does not know how many
voters there are now. The other one does, and says so (``is_pair`` in raft/consensus/membership.py).
"""

from __future__ import annotations

from typing import Final

from pysyncobj import SyncObj
from pysyncobj.node import Node

from oncekeeper.raft.consensus.base import Ports
from oncekeeper.raft.consensus.pysyncobj import FOLLOWER
from oncekeeper.raft.consensus.replication import Replication
from oncekeeper.raft.messages import (
    INDEX_MAX,
    NO_OP,
    ForwardedCommands,
    PreVote,
    PreVoteRequest,
    StaleTerm,
    TakeOver,
    Vote,
    VoteRequest,
    command,
)

FIRST_TERM: Final = 1
HURRIES: Final = 3
"""When the link to the leader breaks, a follower asks so many more times for pre-votes at short intervals."""
HURRY_STEP_S: Final = 0.05
"""The first request follows the break after a random time (``_hurried_deadline``). Each of the further intervals is
such a random time plus this fixed one. So the requests span more time, in which the others may notice the break."""
PROOF_RETRY_S: Final = 0.5
"""A voter that lost its journal asks the leader this often to append its proof."""


class Elections(Replication):
    def __init__(self, ports: Ports) -> None:
        self._prevotes: set[Node] = set()
        """The voters that have granted our present request for pre-votes."""
        self._votes: tuple[int, set[Node]] = (0, set())
        """The last term in which we got a vote, and the voters that have given one in it."""
        self._step_due_at = float("inf")
        """The deadline that the last step returned. A step that comes much later shows that the process stood
        still."""
        self._proof = b""
        """The unique entry that this voter has made up after it lost its journal. Empty until then."""
        self._proof_asked_at = float("-inf")
        """When we last asked the leader to append ``_proof``."""
        self._successor: Node | None = None
        """The voter to which this leader is handing over, if any."""
        self._hands_over_until = 0.0
        """When the leader gives up the handover, and appends entries again."""
        self._reads_until = 0.0
        """After this process stood still, messages may wait unread. So before this time a leader does not resign,
        and a follower's election timer does not run out."""
        self._overtaken_at = float("-inf")
        """When we first saw, during our present sync, that a majority without us has stored a later entry. A time
        before ``_sync_began`` is from an earlier sync."""
        super().__init__(ports)

    def gives_vote(self, term: int, pair: bool) -> bool:
        """Whether we may vote for a candidate of this term. ``pair``: it says that there are only two voters.

        ``learns`` is true from the loss of our journal until our proof is committed.

        The module's docstring says when a voter that lost its journal may vote. An observer (a member without a
        vote) may vote, too, because it may have become a voter without knowing it yet
        (raft/consensus/membership.py)."""
        return not self.learns or (pair and term > FIRST_TERM)

    def _guard_against_stall(self) -> None:
        # If this process was stopped for a while, its election deadline has passed, but there may be unread
        # heartbeats of the leader. Wait until we have read them. PySyncObj would start an election at once.
        if self.clock() - self._step_due_at > 0.3 * self.timings.election_ms_min / 1000:
            self._reads_until = self.clock() + 0.5 * self.timings.election_ms_min / 1000
            self.election_deadline = max(self.election_deadline, self._reads_until)

    def _may_stand(self) -> bool:
        """Asks for pre-votes if that is due. Returns whether this replica becomes a candidate in this step."""
        if not self.votes or self._unsynced_votes:
            self.restart_election_timer()  # so that an election is not due at once when we may stand again
            return False
        if not self._SyncObj__connectedToAnyone():
            return False
        if not self._prevoted and self.election_deadline < self.clock():
            self._ask_for_prevotes()
        if not self._prevoted:
            return False
        self._prevoted = False
        self.log.newborn = False
        return True

    def _ask_for_prevotes(self) -> None:
        self.restart_election_timer()
        if self._hurries:
            # The link to the leader broke. The others may refuse the pre-vote because they have not noticed yet
            # that they lost the leader too, so ask again soon. Asking does not raise the term.
            self._hurries -= 1
            self.election_deadline = min(self.election_deadline, self._hurried_deadline() + HURRY_STEP_S)
        self.leader = None
        self._prevotes = set()
        self._prevote_term = self.term + 1
        self._prevoted = not self._SyncObj__otherNodes
        for node in self._SyncObj__otherNodes:
            request = PreVoteRequest(self._prevote_term, self.last_index, self.last_term, self.is_pair())
            self.send(node, request)

    def _on_prevote_request(self, node: Node, m: PreVoteRequest) -> None:
        if m.term <= self.term:
            self.send(node, StaleTerm(self.term))
            return
        is_new_here = self.log.newborn and m.term != FIRST_TERM and not m.pair
        if not self.gives_vote(m.term, m.pair) or self.is_leader or is_new_here:
            return
        if (
            self.leader is not None
            and self.clock() - self._leader_heard_at < self.timings.election_ms_min / 1000
        ):
            return
        if (m.last_term, m.last_index) < (self.last_term, self.last_index):
            return
        # We grant the pre-vote, so we restart our own election timer. Otherwise both nodes become candidates and
        # split the vote.
        self.election_deadline = max(self.election_deadline, self._fresh_deadline())
        # If we have asked for pre-votes, too, the two requests have crossed. Both nodes make this comparison, and
        # the one with the shorter log, or else the lower name, gives up its request.
        if (m.last_term, m.last_index, node.id) > (self.last_term, self.last_index, self.node_id):
            self._prevote_term = 0
        self.send(node, PreVote(m.term))

    def _on_prevote(self, node: Node, m: PreVote) -> None:
        if m.term != self._prevote_term or m.term != self.term + 1 or self.leader is not None:
            return
        if node not in self._SyncObj__otherNodes:
            return  # the sender has no vote, although it may not know that yet
        self._prevotes.add(node)
        others = len(self._SyncObj__otherNodes)
        if len(self._prevotes) >= (others if self.log.newborn else (others + 1) // 2):
            self._prevote_term = 0
            self._prevoted = True

    def _on_vote_request(self, node: Node, m: VoteRequest) -> None:
        if m.term < self.term:
            self.send(node, StaleTerm(self.term))
            return
        if not self.gives_vote(m.term, m.pair):
            return
        if self.log.newborn and m.term == FIRST_TERM:
            self.log.newborn = False
        self._step_down(m.term)
        if not self.gives_vote(m.term, m.pair):
            return  # we were newborn, so ``_step_down`` has just made us a voter that lost its journal
        SyncObj._SyncObj__onMessageReceived(
            self,
            node,
            {
                "type": "request_vote",
                "term": m.term,
                "last_log_index": m.last_index,
                "last_log_term": m.last_term,
            },
        )
        self._sync()  # our vote is sent only when it is durable

    def _on_vote(self, node: Node, m: Vote) -> None:
        # PySyncObj counts answers and not voters, so a repeated answer would count twice.
        if m.term != self.term or node not in self._SyncObj__otherNodes:
            return
        if self._votes[0] != m.term:
            self._votes = (m.term, set())
        if node not in self._votes[1]:
            self._votes[1].add(node)
            SyncObj._SyncObj__onMessageReceived(self, node, {"type": "response_vote", "term": m.term})

    # --- resigning ------------------------------------------------------------------------------------------------

    def _resign_if_unfit(self) -> None:
        now = self.clock()
        if now >= self._reads_until and (self._lacks_majority(now) or self._holds_up_majority(now)):
            self._SyncObj__setState(FOLLOWER)
            self.leader = None
            self.restart_election_timer()
            self._forget_leadership()

    def _lacks_majority(self, now: float) -> bool:
        # Allow for slow disks, because followers of older releases do not answer while they sync.
        since = now - self.timings.fallback_ms / 1000 - 3 * self.sync_s
        others = self._SyncObj__otherNodes
        answered_at = self._SyncObj__lastResponseTime
        return 2 * sum(1 for node in others if answered_at[node] > since) < len(others)

    def _holds_up_majority(self, now: float) -> bool:
        """Whether our present sync takes far longer than a majority without us has needed for a later entry."""
        index = self._syncing_index
        others = self._SyncObj__otherNodes
        if index is None:
            return False
        # The others may have begun to sync the same entries long before us. So only a later entry, which they got
        # after our sync began, shows their speed.
        if 2 * sum(self._SyncObj__raftMatchIndex[node] > index for node in others) <= len(others) + 1:
            return False
        if self._overtaken_at < self._sync_began:
            self._overtaken_at = now
        # Allow three times as long as they have needed, because our sync may be one that begins a new file of the
        # journal, which takes three syncs of the disk.
        allowed_s = self.timings.fallback_ms / 1000 + 3 * (self._overtaken_at - self._sync_began)
        return now - self._sync_began > allowed_s

    # --- handing over ---------------------------------------------------------------------------------------------

    def hand_over(self, to: str) -> None:
        """Lets another voter lead, without waiting for an election timeout. Does nothing if we do not lead.

        We append nothing more until that voter has all our entries and has won, or for one election timeout."""
        if self.is_leader and self._nodes.get(to) in self._SyncObj__otherNodes:
            self._successor = self._nodes[to]
            # The successor ends its present sync, syncs our last entries, and then its vote.
            self._hands_over_until = self.clock() + self.timings.election_ms_min / 1000 + 3 * self.sync_s
            self._beat_due = True
            self.host.wake()

    @property
    def is_handing_over(self) -> bool:
        return self._successor is not None

    def _ask_successor(self) -> None:
        """Asks the successor to lead as soon as it has all our entries. A leader calls this at each step."""
        successor = self._successor
        if successor is None:
            return
        if self.clock() > self._hands_over_until or successor not in self._SyncObj__otherNodes:
            self._successor = None
            self.host.wake()  # for the commands that have waited
        elif self._SyncObj__raftMatchIndex.get(successor, 0) == self.last_index:
            self.send(successor, TakeOver(self.term))

    def _on_take_over(self, node: Node, m: TakeOver) -> None:
        if m.term == self.term and node == self.leader and self.votes:
            self._prevoted = True  # no pre-vote: the others would refuse it, because they have a leader

    def _forget_leadership(self) -> None:
        super()._forget_leadership()
        self._successor = None

    # --- a voter that lost its journal ---------------------------------------------------------------------------

    def _ask_for_proof(self) -> None:
        """If we lost our journal, asks the leader to append the proof. A follower calls this at each step.

        It asks repeatedly, because the request may be lost, or a snapshot may have replaced the entry before we
        applied it."""
        leader = self.leader
        if not self.learns or leader is None or self.clock() - self._proof_asked_at < PROOF_RETRY_S:
            return
        if leader not in self._SyncObj__connectedNodes or not self.links.has_room(leader.id):
            return
        if not self._proof:
            draw = self.random.randrange
            self._proof = command(NO_OP, draw(INDEX_MAX) + 1, draw(INDEX_MAX) + 1)
        self._proof_asked_at = self.clock()
        self.send(leader, ForwardedCommands(self.term, [self._proof]))

    def _rejoined(self) -> None:
        """Call it when our proof was applied. From then on our votes and acknowledgements count again."""
        if not self.learns:
            return
        self.is_rolled_back = False
        self.log.finish_rejoining()
        self.restart_election_timer()
