"""Adds nodes to the cluster, removes them, and gives and takes votes, while it runs.

These functions only write the wish into the list of members. The leader carries it out
(node/leader/member_keeper.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from oncekeeper.node.api import ApiError, NodeApi, OutcomeUnknown, Unavailable, fresh
from oncekeeper.node.cluster.addresses import NODE_ID, NODE_ID_RULE
from oncekeeper.node.operations.ledger_version import await_version
from oncekeeper.node.telemetry.stall import WAY_OUT
from oncekeeper.raft.members import (
    GET_VOTE,
    LEAVE,
    OBSERVE,
    OBSERVERS_MAX,
    STAY,
    VOTERS_MAX,
    Member,
    Members,
    MembersChange,
)

SINCE: Final = 3
"""The ledger's version from which members may change (raft/ledger/versions.py)."""
OBSERVERS_SINCE: Final = 5
"""Programs that know only version 4 cannot read a ``cluster.json`` with observers."""
TRY_MS: Final = 15_000
PROPOSE_MS: Final = 2_500
PAUSE_S: Final = 0.1


async def add_member(node: NodeApi, wanted: Member) -> Members:
    """Adds a node. ``wanted.votes``: whether it gets a vote when it has caught up. A node that replaces another one
    votes if that one does. Asking twice is safe. Raises ApiError."""
    if not NODE_ID.fullmatch(wanted.name):
        raise ApiError(400, f"node={wanted.name!r} {NODE_ID_RULE}", "node")
    if not wanted.votes:
        await await_version(node, OBSERVERS_SINCE, "an observer", "votes")

    def change(members: Members) -> Members:
        if (there := members.get(wanted.name)) is not None and _is_same(there, wanted):
            if there.votes or there.observes or there.replaces or _shall_vote(there) == wanted.votes:
                return members  # we were asked before
            _check_room(members, wanted.votes)
            return members.with_member(replace(there, wish=GET_VOTE if wanted.votes else OBSERVE))
        check_new(members, wanted)
        old = members.get(wanted.replaces)
        if old is None:
            _check_room(members, wanted.votes)
        wish = GET_VOTE if (wanted.votes if old is None else _shall_vote(old)) else OBSERVE
        later = max(member.joined for member in members.all) + 1
        return members.with_member(replace(wanted, joined=later, votes=False, wish=wish))

    return await _change(node, change)


def _is_same(there: Member, wanted: Member) -> bool:
    """Whether this member was added by the same request. When it has caught up, it replaces nobody any more."""
    has_caught_up = there.votes or there.observes
    is_for_it = has_caught_up or there.replaces == wanted.replaces
    return there.raft == wanted.raft and there.joined > 0 and is_for_it


def _shall_vote(member: Member) -> bool:
    return member.wish == GET_VOTE or (member.votes and member.wish == STAY)


def _check_room(members: Members, votes: bool) -> None:
    """Raises ApiError if there can be no further voter, or no further observer."""
    staying = [member for member in members.all if member.wish != LEAVE]
    replaced = {member.replaces for member in staying}
    voters = [_shall_vote(member) for member in staying if member.name not in replaced]
    if votes and sum(voters) >= VOTERS_MAX:
        raise ApiError(
            409, f"at most {VOTERS_MAX} nodes vote: add an observer instead, or remove a voter first"
        )
    if not votes and len(voters) - sum(voters) >= OBSERVERS_MAX:
        raise ApiError(409, f"a cluster has at most {OBSERVERS_MAX} observers: remove one first")


def check_new(members: Members, wanted: Member) -> None:
    """Raises ApiError if this node cannot be added."""
    if wanted.name in members.names:
        raise ApiError(409, f"node={wanted.name} is a node of this cluster already", "node")
    if wanted.name in members.removed:
        raise ApiError(
            409, f"node={wanted.name} was removed earlier: choose a name that was never used", "node"
        )
    for member in members.all:
        for host, port in {wanted.raft, wanted.http} & {member.raft, member.http}:
            raise ApiError(409, f"address {host}:{port} is that of {member.name}", "raft")
        if (wanted.wake, wanted.raft[0]) == (member.wake, member.raft[0]):
            raise ApiError(409, f"wake={wanted.wake} is the port of {member.name} on that machine", "wake")
    if wanted.replaces and ((old := members.get(wanted.replaces)) is None or old.wish == LEAVE):
        raise ApiError(
            404, f"replaces={wanted.replaces} is not a node of this cluster, or is leaving it", "replaces"
        )
    for member in members.all:
        if wanted.replaces and member.replaces == wanted.replaces and member.wish != LEAVE:
            # Otherwise a command that was interrupted and repeated would leave one node too many.
            raise ApiError(
                409,
                f"replaces={wanted.replaces} is being replaced by {member.name} already: that goes on by itself "
                f"when {member.name} runs. To choose another node, first remove {member.name}",
                "replaces",
            )


async def remove_member(node: NodeApi, name: str) -> Members:
    """Lets a node end its work and leave the cluster for good. Asking twice is safe. Raises ApiError."""

    def change(members: Members) -> Members:
        member = members.get(name)
        if name in members.removed or (member is not None and member.wish == LEAVE):
            return members  # we were asked before
        if member is None:
            raise ApiError(404, f"node={name} is not one of {', '.join(members.names)}", "node")
        check_rest(members, name, {session.node for session in node.ledger.sessions.values()})
        return members.with_member(replace(member, wish=LEAVE))

    return await _change(node, change)


async def change_vote(node: NodeApi, name: str, *, votes: bool) -> Members:
    """Gives a node a vote, or takes it, while the node goes on with its work. Asking twice is safe. Raises
    ApiError."""
    await await_version(node, OBSERVERS_SINCE, "an observer", "votes")

    def change(members: Members) -> Members:
        member = members.get(name)
        if member is None or member.wish == LEAVE:
            raise ApiError(404, f"node={name} is not a node of this cluster, or is leaving it", "node")
        if _shall_vote(member) == votes:
            return members  # we were asked before
        _refuse_replacing(members, name)
        if not votes:
            check_rest(members, name, {session.node for session in node.ledger.sessions.values()})
        _check_room(members, votes)
        back = STAY if member.votes else GET_VOTE
        return members.with_member(replace(member, wish=back if votes else OBSERVE))

    return await _change(node, change)


def _refuse_replacing(members: Members, name: str) -> None:
    """Raises ApiError if this node is being replaced, or replaces another one.

    Whether the new node will vote was copied from the old node when it was added. If a vote changed now, an
    observer could take the place of the only voter."""
    for new in members.all:
        old = members.get(new.replaces)
        if old is not None and old.wish != LEAVE != new.wish and name in (new.name, old.name):
            raise ApiError(
                409,
                f"node={name}: {new.name} replaces {old.name}, and votes only if {old.name} does. Change that when "
                f"{old.name} is gone",
                "node",
            )


def check_rest(members: Members, leaves: str, alive: set[str]) -> None:
    """Raises ApiError if the cluster would have no majority without this node. ``alive``: the nodes that run."""
    rest = {member.name for member in members.all if member.votes and member.wish == STAY} - {leaves}
    if not rest:
        raise ApiError(
            409, f"node={leaves} is the last one that votes: without it nothing would be left", "node"
        )
    if 2 * len(rest & alive) <= len(rest):
        raise ApiError(
            409,
            f"node={leaves} cannot go: of the others ({', '.join(sorted(rest))}) no majority runs. Start or "
            f"remove {', '.join(sorted(rest - alive))} first",
            "node",
        )


async def _change(node: NodeApi, change: Callable[[Members], Members]) -> Members:
    """Changes the list of members. Returns the list that is then in force.

    ``change`` may be called several times. It returns its argument if nothing is left to do."""
    if not node.keeps_members:
        # The stored list would stay old. A node that lost its data would then know only the original nodes, and
        # could start a second cluster with them.
        raise ApiError(
            409,
            "the nodes of this cluster are fixed: cluster.json is missing or read-only, as in a container, so no "
            "new list could be written into it",
        )
    loop = asyncio.get_running_loop()
    deadline = loop.time() + TRY_MS / 1000
    error = ApiError(
        503,
        "no leader confirmed that this node is up to date; nothing was changed. "
        f"If the others have a leader, ask one of them. {WAY_OUT}",
    )
    while loop.time() < deadline:
        if await fresh(node):
            if node.ledger.version >= SINCE:
                index, members = node.members
                new = change(members)
                if new == members:
                    return members
                error = await _propose(node, MembersChange(index, new))
                if node.members[1] == new:
                    return new
            else:
                # The leader raises the version a few seconds after the last node was started.
                error = ApiError(409, "members can change when all nodes run, and all run this release")
        await asyncio.sleep(PAUSE_S)
    raise error


async def _propose(node: NodeApi, change: MembersChange) -> ApiError:
    """Proposes a list. Returns the error that the caller must raise if the list has not taken effect."""
    try:
        await node.change_members(change, PROPOSE_MS)
    except (Unavailable, OutcomeUnknown) as error:
        said = f"the change may or may not have happened; ask again, it is safe: {error}"
        return ApiError(504, said, unknown=True)
    return ApiError(503, "another change of the members is under way; try again")
