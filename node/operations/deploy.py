"""Tries deployed code on all nodes, and lets them run it. With ``local``, no other node is asked."""

from __future__ import annotations

from typing import Final

import msgspec

from oncekeeper.node.api import ApiError, CodeCheck, DeployedCode, Deploys, NodeApi, PeerUnreachable
from oncekeeper.node.cluster.bundles import Signed
from oncekeeper.node.fan_out import ask_all, tell_all

CHECK_MS: Final = 100_000
"""How long the other nodes may take to fetch the wheels and import the application."""
RUN_MS: Final = 5_000


class DeploymentsAnswer(msgspec.Struct):
    cluster_id: str
    nodes: list[DeployedCode]
    unreachable: dict[str, str]


async def deployments(node: NodeApi, local: bool) -> DeploymentsAnswer:
    found = [deploys_of(node).state()]
    silent = dict[str, str]()
    if not local:
        answers, missing = await ask_all(node, "/v1/deployments?local=1", DeploymentsAnswer)
        silent = {name: each.why for name, each in missing.items()}
        found += [answer.nodes[0] for answer in answers.values()]
    return DeploymentsAnswer(node.identity.cluster_id, sorted(found, key=lambda each: each.node), silent)


class CheckAnswer(msgspec.Struct):
    nodes: dict[str, CodeCheck]
    unreachable: dict[str, str]


async def check_code(
    node: NodeApi, signed: Signed, wheels: dict[str, bytes], source: str, local: bool
) -> CheckAnswer:
    own = await deploys_of(node).check(signed, wheels, source)
    found = CheckAnswer({node.identity.node: own}, {})
    if local or own.error:
        return found
    question = {"text": signed.text, "signature": signed.signature, "source": node.identity.node}
    answers = await tell_all(node, "/v1/deployments/check?local=1", question, CHECK_MS)
    for name, answer in answers.items():
        if isinstance(answer, PeerUnreachable):
            found.unreachable[name] = str(answer)
        elif answer.status == 200:
            found.nodes[name] = msgspec.convert(answer.body["nodes"][name], CodeCheck)
        else:
            found.nodes[name] = CodeCheck(answer.body["error"], [], [])
    return found


async def run_code(node: NodeApi, signed: Signed, local: bool) -> DeployedCode:
    deploys = deploys_of(node)
    await deploys.run(signed)
    if not local:
        told = {"text": signed.text, "signature": signed.signature}
        await tell_all(node, "/v1/deployments?local=1", told, RUN_MS)
    return deploys.state()


def deploys_of(node: NodeApi) -> Deploys:
    if node.identity.coordinate_only:
        raise ApiError(
            409,
            "these nodes only coordinate, and run no code: start remote workers with the new code, and then stop "
            "the old ones",
            "coordinate_only",
        )
    if node.deploys is None:
        raise ApiError(
            409,
            "deploy_keys is empty on this node, so nobody may deploy code: see `oncekeeper certs deployer`",
            "deploy_keys",
        )
    return node.deploys
