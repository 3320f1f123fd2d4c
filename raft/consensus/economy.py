"""Economy: the leader sends fewer messages while entries come steadily, and only their proposers wait for them.

With small entries, the cost of an entry is that of its messages and syncs. Without economy every follower gets each
entry, syncs it, answers, and gets a second message with the commit index. But only the *proposer*, the node that
has asked for the entry, waits for the commit. Here a *follower* is always a voter. In economy:

- An entry goes at once only to its proposer, and to as many other followers ("helpers") as a majority needs. If
  their answers are late, all followers get the entry, and another follower becomes a helper.
- All else waits for the next periodic flush (a "round"), at most ``Timings.round_ms``: entries for the other
  followers, and the commit index for followers that have proposed nothing.
- If the leader and one follower are a majority, both sync the follower's entry at the same time, and the leader
  says when it is done. Then the follower commits the entry itself, and answers only when it is asked
  (raft/consensus/replication.py has the argument).

This module decides only when a message is sent, so it cannot make Raft unsafe. But a replica that has proposed
nothing may learn of a commit up to three rounds later. So there is economy only while all connected voters say that
they can wait (``patient``), and no snapshot is being sent. A node stops saying so when some code on it waits for
another node's entries, or it has lost its Raft log. That ends the economy at once. Older releases of Oncekeeper do
not know economy, and never say that they are patient.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import Final

from attrs import define, field
from pysyncobj.node import Node

from oncekeeper.raft.consensus.base import Timings

LATE_SYNCS: Final = 4
"""On a slow disk, a helper is late only after the time of so many syncs."""


@define(eq=False, slots=False)
class Economy:
    """What a leader knows and plans for its economy. Each time that a node becomes leader, it gets a new object."""

    _timings: Timings

    is_on = False
    """Whether economy is in force. Each heartbeat decides that anew."""
    patient: set[Node] = field(factory=set, init=False)
    """The followers whose last answer said that they can wait for the entries of other nodes."""
    able: set[Node] = field(factory=set, init=False)
    """The followers that have ever said that they are patient, on their present link. That shows that their release
    of Oncekeeper knows how a follower commits an entry itself."""
    needed = 0
    """The index of the last entry that needs helpers: the leader has proposed it, or a node that is no majority
    together with the leader."""
    _index_at_beat = inf
    """The last index of the log at the last heartbeat. It shows how many entries have come since."""
    _order: list[Node] = field(factory=list, init=False)
    """The connected followers. The first ones are the helpers. When these are late, the very first moves to the
    end."""
    _late_at = inf
    """When the helpers count as late, unless ``_late_index`` is committed by then. Infinite if they are late
    already, or nothing is awaited."""
    _late_index = 0
    """The entry that the helpers must have acknowledged by ``_late_at``."""
    _round_at = inf
    """When all that was held back is sent. Infinite if no round is planned."""
    _round_index = 0
    """The index of the log's last entry at the last round."""
    sync_s = 0.0
    """How long the leader's syncs take, in seconds: the shortest of the last three. All times here are monotonic
    seconds."""

    def beat(self, last: int, are_patient: bool) -> None:
        """Decides at each heartbeat whether there is economy until the next one. ``last``: the log's last index."""
        self.is_on = are_patient and last - self._index_at_beat >= self._timings.steady_entries
        self._index_at_beat = last
        self._round_at = self._late_at = inf

    def helpers(self, followers: Collection[Node], count: int, commit: int, now: float) -> Collection[Node]:
        """Returns the connected followers that must have all entries up to ``needed`` now: ``count`` helpers, or
        all followers if the helpers are late. ``commit``: the leader's commit index."""
        if commit >= self.needed:
            self._late_at = inf
            return ()
        if len(self._order) != len(followers) or any(node not in followers for node in self._order):
            self._order = sorted(followers, key=lambda node: node.id)
        if commit >= self._late_index:
            late_s = max(self._timings.late_ms / 1000, LATE_SYNCS * self.sync_s)
            self._late_at = now + late_s
            self._late_index = self.needed
        elif now >= self._late_at:
            self._late_at = inf
            self._order = self._order[1:] + self._order[:1]
        return self._order if self._late_at == inf else self._order[:count]

    def begins_round(self, now: float) -> bool:
        if now < self._round_at:
            return False
        self._round_at = inf
        return True

    def lacks_answers(self, commit: int, last: int) -> bool:
        """Whether entries of the last round are still not committed. Call it once in each round."""
        former = self._round_index
        self._round_index = last
        return commit < former

    def plan_round(self, now: float) -> None:
        """Call it when a message was held back, or an answer is missing."""
        if self._round_at == inf:
            self._round_at = now + self._timings.round_ms / 1000

    def deadline(self) -> float:
        return min(self._round_at, self._late_at)
