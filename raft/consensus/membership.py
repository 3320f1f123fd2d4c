"""The members of the cluster change while it runs, by the single-server change (Ongaro, dissertation, chapter 4).

This class is one layer of the Raft engine, which builds on the library PySyncObj. Members without a vote are
*observers*. A member's ``wish`` says what shall become of it: get a vote, observe, or leave.

**The rules.** A list of all members is an entry of the log (raft/members.py). Each replica uses the newest list
in its log from the moment when the entry is appended. If the entry is deleted because it conflicts with a
leader's log, the list before it counts again. A snapshot contains the list that was in force at its last entry.
A log without such an entry means the list in the configuration.

A leader appends a list only if all of this holds:

- At most one voter comes or goes. So every majority before the change has a member in common with every
  majority after it, and there are never two leaders in a term.
- The list before it is committed.
- The leader has committed an entry of its own term. Without this rule, two leaders that each change one voter could
  both have a majority (Ongaro, "bug in single-server membership changes", raft-dev, July 2015).
- The leader keeps its own vote. A leader that must leave hands over first (``TakeOver``). So a leader always
  counts as one of the voters.
- A new voter has caught up. Otherwise the cluster might commit nothing until it has. Also, the previous list must
  have the node's wish to get a vote. So a list with two voters and no such wish proves that there is no third voter
  yet, however many observers there are (``is_pair``).

**Who may vote.** Only a candidate's own list decides whose votes it counts. A replica that has not lost its journal
(its Raft log on disk) votes for every candidate whose log is complete enough, whatever the replica's own list says,
because that list may be older than the candidate's (section 4.1). For the same reason it follows a leader that it
does not know.

**A removed node** cannot disturb the others: they refuse its links, and while there is a leader they give it no
pre-vote. Observers get only committed entries. So a node that is losing its vote never has a longer log than the
voters. With a longer log it would refuse its vote to a candidate whose list still counts it, and there might be no
leader.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Iterable, Iterator
from typing import Final

from pysyncobj.node import Node

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.consensus.base import PeerNode, Ports
from oncekeeper.raft.consensus.durability import Durability
from oncekeeper.raft.members import (
    GET_VOTE,
    LEAVE,
    OBSERVE,
    Members,
    MembersChange,
    decode_change,
    encode_change,
    why_not,
)
from oncekeeper.raft.messages import NO_OP, TOKEN_END, Malformed, token

log = logging.getLogger(__name__)

CAUGHT_UP_ENTRIES: Final = 1000
"""A node may get a vote when it lacks fewer entries than this. It gets the rest while the change is being
committed."""
_HEAD: Final = struct.Struct(">6sI")  # before a snapshot's list: _MAGIC, and the list's length
_MAGIC: Final = b"OKlist"


class Memberships(Durability):
    _SyncObj__otherNodes: set[Node]
    """The library's set of the other voters."""
    _SyncObj__readonlyNodes: set[Node]
    """The library's set of the connected observers."""

    def __init__(self, ports: Ports) -> None:
        self._configured = (0, ports.members)
        """The list in the node's configuration, with the index 0."""
        self._lists: list[tuple[int, Members]] = [self._configured]
        """The list of the snapshot that was loaded last (or the configured one), and all later ones, each with the
        index of its entry. The last one is in force."""
        super().__init__(ports)

    # --- the lists ----------------------------------------------------------------------------------------------

    @property
    def members(self) -> tuple[int, Members]:
        """The list in force, and the index of its entry. It may not be committed yet."""
        return self._lists[-1]

    def members_at(self, index: int) -> tuple[int, Members]:
        """Returns the list that was in force after the entry at this index, and the index of its own entry."""
        return next(each for each in reversed(self._lists) if each[0] <= index or each is self._lists[0])

    def lists_from(self, index: int) -> list[Members]:
        """Returns the list that was in force after the entry at this index, and all later ones in the log."""
        at = self.members_at(index)[0]
        return [members for begun, members in self._lists if begun >= at]

    def is_pair(self) -> bool:
        """Whether the cluster surely has two voters only. Then a voter that has lost its journal may vote, because
        the other one has all committed entries.

        Any list since the last entry that we know to be committed may be the one in force, and there may be newer
        ones that we lack. A node that wishes for a vote may have got it since. And a voter that wishes to give up
        its vote may have lost it since: then the other voter may have changed the members alone, in any way."""
        return all(
            sum(member.votes or member.wish == GET_VOTE for member in members.all) == 2
            and not any(member.votes and member.wish in (LEAVE, OBSERVE) for member in members.all)
            for members in self.lists_from(self.commit_index)
        )

    def _use_list(self, command: bytes, index: int) -> None:
        self._lists.append((index, decode_change(command[TOKEN_END:]).members))
        self._count_voters()

    def _entries_deleted(self, index: int) -> None:
        """Goes back to the list before ``index``, because the log is deleted from there on."""
        super()._entries_deleted(index)
        if self._lists[-1][0] >= index:
            while len(self._lists) > 1 and self._lists[-1][0] >= index:
                self._lists.pop()
            self._count_voters()

    def _restore_list(self, kept: MembersChange | None, index: int) -> None:
        """Begins with the list ``kept`` from a snapshot that ends at the entry ``index``; None: with the configured
        list. Later lists in the log stay. In a snapshot, ``kept.after`` is the index of the list's own entry."""
        first = self._configured if kept is None else (kept.after, kept.members)
        self._lists = [first, *(each for each in self._lists if each[0] > index)]
        if len(self._lists) > 1 or kept is not None:
            self._count_voters()

    def _count_voters(self) -> None:
        """Makes the newest list the one by which majorities are counted."""
        members = self._lists[-1][1]
        now = self.clock()
        self.observer = self.node_id not in members.voters
        before = self._SyncObj__otherNodes
        connected = self._SyncObj__connectedNodes
        fed = before | self._SyncObj__readonlyNodes  # the peers to which we send entries already
        voters: set[Node] = set()
        observers: set[Node] = set()
        for member in members.all:
            if member.name == self.node_id:
                continue
            node = self._nodes.get(member.name)
            if member.votes:
                if node is None:
                    node = self._nodes[member.name] = PeerNode(member.name)
                voters.add(node)
                if node not in before:
                    self._SyncObj__lastResponseTime[node] = now
            elif node in connected:
                observers.add(node)
        for node in (voters | observers) - fed:
            self._SyncObj__raftNextIndex[node] = self.last_index + 1
            self._SyncObj__raftMatchIndex[node] = 0  # what it acknowledged in an earlier term proves nothing
        self._SyncObj__otherNodes = voters
        self._SyncObj__readonlyNodes = observers

    def _is_observer(self, name: str) -> bool:
        member = self._lists[-1][1].get(name)
        return member is not None and not member.votes

    # --- a leader's check ---------------------------------------------------------------------------------------

    def _checked(self, command: bytes) -> bytes:
        """Returns the command if the leader may append this list. Otherwise returns a no-op with the same token
        (the bytes that identify a command to its proposer).

        So the proposer learns in any case what became of its list."""
        why = self._why_not(command)
        if not why:
            return command
        log.warning("the members stay as they are: %s", why)
        return bytes((NO_OP,)) + token(command)

    def _why_not(self, command: bytes) -> str:
        index, members = self._lists[-1]
        try:
            change = decode_change(command[TOKEN_END:])
        except Malformed as error:
            return str(error)
        if change.after != index:
            return f"another change came first, at index {index}"
        if not self._is_settled(index):
            return "the change before it is not committed yet, or this leader has committed nothing so far"
        behind = [
            name
            for name in change.members.voters
            if name not in members.voters and not self.has_caught_up(name)
        ]
        if behind:
            return f"{behind[0]} has not caught up, so it cannot vote yet"
        return why_not(members, change.members, self.node_id)

    def _is_settled(self, index: int) -> bool:
        """Whether the list at ``index`` is committed, and with it an entry of this leader's own term."""
        return index <= self.commit_index and self.entry_term(self.commit_index) == self.term

    def has_caught_up(self, name: str) -> bool:
        """Whether this observer's log is nearly as long as ours. Only a leader knows that."""
        raise NotImplementedError


def with_list(kept: tuple[int, Members], pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Puts a list of members before the state in a snapshot. The configured list, at index 0, is left out, so that
    snapshots keep their older format as long as the members never change."""
    index, members = kept
    if index:
        row = encode_change(MembersChange(index, members))
        yield _HEAD.pack(_MAGIC, len(row)) + row
    yield from pieces


def take_list(state: ByteReader) -> MembersChange | None:
    """Takes the list of members from the start of a snapshot, if there is one."""
    if state.peek(len(_MAGIC)) != _MAGIC:
        return None
    return decode_change(state.take(state.unpack(_HEAD)[1]))
