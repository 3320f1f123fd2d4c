"""Deployed code: what runs where, and what the owner of a key lets the nodes run.

No matter who sends the request, a node accepts only code that a key in `deploy_keys` has signed.
"""

from __future__ import annotations

import asyncio
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.node.api import (
    ApiError,
    DeployedCode,
    NodeApi,
)
from oncekeeper.node.cluster.bundles import Signed
from oncekeeper.node.http.requests import LocalQuery, Query, Text
from oncekeeper.node.operations.deploy import (
    CheckAnswer,
    DeploymentsAnswer,
    check_code,
    deployments,
    deploys_of,
    run_code,
)


async def get_deployments(node: NodeApi, query: LocalQuery) -> DeploymentsAnswer:
    """Which deployed code runs where"""
    return await deployments(node, query.local)


class WheelQuery(Query):
    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class WheelAnswer(msgspec.Struct):
    content: bytes


async def get_wheel(node: NodeApi, query: WheelQuery) -> WheelAnswer:
    """A wheel, for other nodes"""
    content = await asyncio.to_thread(deploys_of(node).wheel, query.sha256)
    if content is None:
        raise ApiError(404, f"sha256={query.sha256}: this node does not have it", "sha256")
    return WheelAnswer(content)


class SignedBody(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    text: bytes
    """The deployment, in JSON."""
    signature: bytes
    """Ed25519."""


class TrialBody(SignedBody):
    wheels: dict[str, bytes] = {}
    """By their SHA-256. Those that the nodes have may be left out."""
    source: Text = ""
    """Only in requests between nodes: the node that has the wheels."""


async def post_check(node: NodeApi, query: LocalQuery, body: TrialBody) -> CheckAnswer:
    """Try code on all nodes

    Each node imports it in a process of its own. Nothing that runs is changed.
    """
    return await check_code(node, Signed(body.text, body.signature), body.wheels, body.source, query.local)


async def post_deployment(node: NodeApi, query: LocalQuery, body: SignedBody) -> DeployedCode:
    """Let all nodes run code that was checked

    New workers start with it, and the old ones finish their tasks. A node that is down gets it when it returns.
    """
    return await run_code(node, Signed(body.text, body.signature), query.local)
