"""Deployed code: what runs where, and what the owner of a key lets the nodes run.

Whoever asks, a node takes only code that a key in `deploy_keys` has signed.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from oncekeeper.node.api import (
    ApiError,
    CodeCheck,
    DeployedCode,
    Deploys,
    NodeApi,
    PeerUnreachable,
    ask_all,
    tell_all,
)
from oncekeeper.node.cluster.bundles import Signed
from oncekeeper.node.http.requests import LocalQuery, Query, Text

CHECK_MS: Final = 100_000
"""The others fetch the wheels and import the application."""
RUN_MS: Final = 5_000


class DeploymentsAnswer(msgspec.Struct):
    cluster_id: str
    nodes: list[DeployedCode]
    unreachable: dict[str, str]


async def get_deployments(node: NodeApi, query: LocalQuery) -> DeploymentsAnswer:
    """Which deployed code runs where"""
    found, silent = [_deploys(node).state()], dict[str, str]()
    if not query.local:
        answers, silent = await ask_all(node, "/v1/deployments?local=1", DeploymentsAnswer)
        found += [answer.nodes[0] for answer in answers.values()]
    return DeploymentsAnswer(node.identity.cluster_id, sorted(found, key=lambda each: each.node), silent)


class WheelQuery(Query):
    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class WheelAnswer(msgspec.Struct):
    content: bytes


async def get_wheel(node: NodeApi, query: WheelQuery) -> WheelAnswer:
    """A wheel, for other nodes"""
    content = await asyncio.to_thread(_deploys(node).wheel, query.sha256)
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
    """Nodes ask each other so: where the wheels are."""


class CheckAnswer(msgspec.Struct):
    nodes: dict[str, CodeCheck]
    unreachable: dict[str, str]


async def post_check(node: NodeApi, query: LocalQuery, body: TrialBody) -> CheckAnswer:
    """Try code on all nodes

    Each node imports it in a process of its own. Nothing that runs is changed.
    """
    own = await _deploys(node).check(Signed(body.text, body.signature), body.wheels, body.source)
    found = CheckAnswer({node.identity.node: own}, {})
    if query.local or own.error:
        return found
    question = {"text": body.text, "signature": body.signature, "source": node.identity.node}
    answers = await tell_all(node, "/v1/deployments/check?local=1", question, CHECK_MS)
    for name, answer in answers.items():
        if isinstance(answer, PeerUnreachable):
            found.unreachable[name] = str(answer)
        elif answer.status == 200:
            found.nodes[name] = msgspec.convert(answer.body["nodes"][name], CodeCheck)
        else:
            found.nodes[name] = CodeCheck(answer.body["error"], [], [])
    return found


async def post_deployment(node: NodeApi, query: LocalQuery, body: SignedBody) -> DeployedCode:
    """Let all nodes run code that was checked

    New workers start with it, and the old ones finish their tasks. A node that is down gets it when it returns.
    """
    deploys = _deploys(node)
    await deploys.run(Signed(body.text, body.signature))
    if not query.local:
        await tell_all(node, "/v1/deployments?local=1", body, RUN_MS)
    return deploys.state()


def _deploys(node: NodeApi) -> Deploys:
    if node.deploys is None:
        raise ApiError(
            409,
            "deploy_keys is empty on this node, so nobody may deploy code: see `oncekeeper certs deployer`",
            "deploy_keys",
        )
    return node.deploys
