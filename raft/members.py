"""The members of a cluster: which nodes there are, where they listen, and which of them vote.

A list of members is an entry of the Raft log (raft/messages.py, MEMBERS), and always names all nodes. How it comes
into force is decided in raft/consensus/membership.py. A cluster whose members were never changed has no such entry:
there the list in the nodes' configuration counts.

Of two nodes, the one that was added later *dials* (opens their connection), because the other one may not know it
yet.

A name that was removed is never used again. The removed node may still run somewhere, and give votes under that
name.

An observer has no vote, and never leads. It does everything else that other members do, and no command has to wait
for it. Each new node is an observer until it has caught up, and some stay observers permanently.

People do not give or take votes themselves. They write into the list what shall happen (``Member.wish``), and the
leader does it, one step after the other (``next_step``). So a change goes on if its leader dies.

A leaving node loses its vote, finishes its work, and is then removed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from oncekeeper.raft.messages import Malformed

VOTERS_MAX: Final = 9
OBSERVERS_MAX: Final = 50

STAY: Final = ""
GET_VOTE: Final = "vote"
OBSERVE: Final = "observe"
LEAVE: Final = "leave"


class Member(msgspec.Struct, frozen=True, array_like=True):
    name: str
    joined: int = 0
    """0: the cluster began with this node. Nodes that were added later have ascending numbers."""
    raft: tuple[str, int] = ("", 0)
    """Host and port at which it listens to the other replicas."""
    http: tuple[str, int] = ("", 0)
    """Host and port of its HTTP API."""
    wake: int = 0
    """The UDP port at which clients tell it that the task log has new tasks, so that it need not poll."""
    votes: bool = True
    """False for an observer."""
    wish: str = STAY
    """What the leader shall do with this member next. GET_VOTE: give it a vote when it has caught up. OBSERVE: make
    it a permanent observer. LEAVE: remove it. STAY: nothing."""
    replaces: str = ""
    """The name of a member that shall be removed when this one has caught up. Empty if there is none."""

    @property
    def observes(self) -> bool:
        """Whether it has caught up, and stays an observer permanently."""
        return not self.votes and self.wish == STAY

    def dials(self, other: Member) -> bool:
        """Whether this node opens the link to the other one."""
        return (self.joined, self.name) > (other.joined, other.name)


class Members(msgspec.Struct, frozen=True, array_like=True):
    all: tuple[Member, ...]
    """The present members, with and without a vote."""
    removed: tuple[str, ...] = ()
    """The names of all former members. They must never be used again."""

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.all if member.votes)

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.all)

    def get(self, name: str) -> Member | None:
        return next((member for member in self.all if member.name == name), None)

    def with_member(self, member: Member) -> Members:
        """Returns a list with this member, in place of an earlier row with its name."""
        if self.get(member.name) is None:
            return Members((*self.all, member), self.removed)
        return Members(
            tuple(member if old.name == member.name else old for old in self.all),
            self.removed,
        )

    def without(self, name: str) -> Members:
        return Members(tuple(old for old in self.all if old.name != name), (*self.removed, name))


class HandOver(msgspec.Struct, frozen=True):
    """The leader shall let this node lead."""

    to: str


Step = Members | HandOver | None


class MembersChange(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a MEMBERS entry."""

    after: int
    """The index of the entry with the list that this one changes; 0: the configured list. If another list has come
    since, the change is refused. In a snapshot, it is the index of this list's own entry."""
    members: Members
    """The whole new list."""


_encoder = msgspec.msgpack.Encoder()
_changes: msgspec.msgpack.Decoder[MembersChange] = msgspec.msgpack.Decoder(MembersChange)


def encode_change(change: MembersChange) -> bytes:
    return _encoder.encode(change)


def decode_change(payload: bytes | memoryview) -> MembersChange:
    """Raises Malformed."""
    try:
        change = _changes.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(f"no list of members: {error}") from error
    names = change.members.names
    if len(set(names)) != len(names) or not names:
        raise Malformed(f"members must be named once each, and there must be one: {names}")
    return change


def why_not(old: Members, new: Members, leader: str) -> str:
    """Returns why a leader must not replace the list ``old`` by ``new``, or "" if it may.

    Only one voter may come or go in one step. Then each majority of the old voters has a member in common with each
    majority of the new ones (Ongaro, dissertation, figure 4.3)."""
    changed = set(old.voters) ^ set(new.voters)
    if len(changed) > 1:
        return f"{', '.join(sorted(changed))} would get or lose a vote at once: only one may in one step"
    asked = {member.name for member in old.all if member.votes or member.wish == GET_VOTE}
    if unasked := set(new.voters) - asked:
        # So a list without such a wish proves that no further node has a vote yet. A cluster of two voters must
        # know that, because only there may a node vote that has lost its Raft log (``is_pair`` in
        # raft/consensus/membership.py).
        return f"{', '.join(unasked)} cannot vote yet: the list before must say that it shall"
    if leader not in new.voters:
        return f"{leader} leads, so it must keep its vote: another node must lead first"
    back = set(new.names) & set(old.removed)
    if back:
        return f"{', '.join(sorted(back))} was removed earlier, and its name must not be used again"
    if not set(old.removed) <= set(new.removed) or set(old.names) - set(new.names) - set(new.removed):
        return "the names of removed nodes must be kept"
    return ""


def next_step(
    members: Members, leader: str, can_vote: Callable[[str], bool], is_gone: Callable[[str], bool]
) -> Step:
    """Returns the leader's next step towards what the members' ``wish`` fields ask for.

    None: there is nothing to do now. ``can_vote``: whether a node has caught up: it answers, and has nearly all
    entries. ``is_gone``: whether a node without a vote is no longer registered as working, because it has signed
    off or gone silent."""
    for member in members.all:
        if member.wish in (GET_VOTE, OBSERVE) and not member.votes and can_vote(member.name):
            votes = member.wish == GET_VOTE
            new = members.with_member(replace(member, votes=votes, wish=STAY, replaces=""))
            old = members.get(member.replaces)
            return new if old is None else new.with_member(replace(old, wish=LEAVE))
    for member in members.all:
        if member.wish not in (LEAVE, OBSERVE):
            continue
        if member.votes and member.name == leader:
            heirs = [
                other.name
                for other in members.all
                if other.votes and other.wish == STAY and can_vote(other.name)
            ]
            if heirs:
                return HandOver(heirs[0])
        elif member.votes:
            # First take away only its vote, so that the node learns of the change and ends its work cleanly. Do so
            # only if a majority of the remaining voters has caught up. Otherwise there might never be a leader
            # again.
            rest = [other.name for other in members.all if other.votes and other.name != member.name]
            if 2 * sum(name == leader or can_vote(name) for name in rest) > len(rest):
                return members.with_member(replace(member, votes=False))
        elif member.wish == LEAVE and is_gone(member.name):
            return members.without(member.name)
    return None
