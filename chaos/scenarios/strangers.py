"""Scenario 41: clients that reach the nodes' ports, but never prove that they belong to the cluster."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

from oncekeeper.chaos.harness.strangers import KINDS, crowd
from oncekeeper.chaos.scenarios.run import Scenario
from oncekeeper.chaos.scenarios.stage import Stage

STRANGERS = 300


def _crowded(kind: str, stage: Stage) -> None:
    nodes = stage.nodes
    sessions = _sessions(stage)
    killed = stage.random.choice(nodes.followers())
    with ExitStack() as stack:
        for port in ("http", "raft"):
            stack.enter_context(stage.during(crowd(kind, STRANGERS, nodes.cluster, port)))
        with stage.during(nodes.killed(killed)):
            stage.flow()
        nodes.wait_up()
        stage.flow()
    for node, session in _sessions(stage).items():
        fine = node == killed or session == sessions.get(node)
        stage.expect(fine, f"{node} lost its session while strangers crowded it")


def _sessions(stage: Stage) -> dict[str, int]:
    nodes = stage.nodes
    found = {node: nodes.ask(node, "/v1/status?local=1", 10.0) for node in nodes.names}
    return {node: int(answer["session"]) for node, answer in found.items() if answer}


CROWDS = tuple(
    Scenario(
        41,
        f"strangers-{kind}",
        f"{STRANGERS} {kind} strangers at the HTTP ports and at the Raft ports, and a follower is killed",
        "no node is fenced, and the follower comes back meanwhile",
        partial(_crowded, kind),
    )
    for kind in KINDS
)
