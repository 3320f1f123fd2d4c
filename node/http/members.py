"""Lists the nodes of the cluster, adds and removes them, and changes their votes."""

from __future__ import annotations

from typing import Any

import msgspec

from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.http.requests import Text
from oncekeeper.node.operations.change_members import add_member, change_vote, remove_member
from oncekeeper.node.operations.declare_lost import LostAnswer, declare_lost
from oncekeeper.raft.members import LEAVE, Member, Members


class MemberRow(msgspec.Struct):
    node: str
    raft: str
    http: str
    votes: bool
    observes: bool
    """It has copied the ledger, and works without a vote."""
    leaves: bool
    """It ends its work, and is removed then."""


class MembersAnswer(msgspec.Struct):
    members: list[MemberRow]
    removed: list[str]
    """Their names are never used again."""


def _shown(members: Members) -> MembersAnswer:
    rows = [
        MemberRow(
            each.name,
            str(Address(*each.raft)),
            str(Address(*each.http)),
            each.votes,
            each.observes,
            each.wish == LEAVE,
        )
        for each in members.all
    ]
    return MembersAnswer(rows, list(members.removed))


async def get_members(node: NodeApi) -> MembersAnswer:
    """The nodes of the cluster, whether they run or not"""
    await fresh(node)
    return _shown(node.members[1])


class ListAnswer(msgspec.Struct):
    index: int
    members: Any


async def get_list(node: NodeApi) -> ListAnswer:
    """The newest list of members of which this node has heard, for other nodes"""
    return ListAnswer(*node.heard_members)


class NewMember(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    node: Text
    raft: Text
    http: Text
    wake: int
    replaces: Text = ""
    """The node to remove when the new one has copied the ledger. The new node votes if the old one does."""
    votes: bool = True
    """false: it observes."""


async def post_member(node: NodeApi, body: NewMember) -> MembersAnswer:
    """Add a node

    It gets a vote when it has copied the ledger, unless `votes` is false.
    """
    raft = Address.parse(body.raft, "raft")
    http = Address.parse(body.http, "http")
    wanted = Member(
        body.node,
        raft=(raft.host, raft.port),
        http=(http.host, http.port),
        wake=body.wake,
        votes=body.votes,
        replaces=body.replaces,
    )
    return _shown(await add_member(node, wanted))


class ChangedVote(msgspec.Struct, forbid_unknown_fields=True):
    node: Text
    votes: bool


async def post_vote(node: NodeApi, body: ChangedVote) -> MembersAnswer:
    """Give a node a vote, or take it

    The node goes on with its work. It gets a vote when it has copied the ledger.
    """
    return _shown(await change_vote(node, body.node, votes=body.votes))


class LostBody(msgspec.Struct, forbid_unknown_fields=True):
    name: Text
    """As in `absent` of `GET /v1/status`."""


async def post_lost(node: NodeApi, body: LostBody) -> LostAnswer:
    """Say that a node or remote worker that is out of reach is dead

    Its tasks are in doubt at once, instead of after their grace. If it still runs them, they may take effect twice.
    """
    return await declare_lost(node, body.name)


class LeavingMember(msgspec.Struct, forbid_unknown_fields=True):
    node: Text


async def post_remove(node: NodeApi, body: LeavingMember) -> MembersAnswer:
    """Remove a node for good

    It first finishes its running tasks.
    """
    return _shown(await remove_member(node, body.node))
