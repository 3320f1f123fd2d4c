"""Without a majority, a person learns the way out, and is told no number that nobody knows."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from oncekeeper.cli.program import run
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.raft.ledger.commands import AllocateIds
from oncekeeper.raft.members import Member, Members
from oncekeeper.raft.proposals import ProposalRefused, Unknown
from tests.support.cli_server import serving

COMMAND = "`oncekeeper cluster recover`"
STATUS = {
    "tasks": {"waiting": 171, "delayed": 15, "running": 0, "suspect": 0, "executed": 234,
              "dead": 0, "cancelled": 0},
    "held": 0, "idle": False, "fresh": False, "nodes": [], "partitions": [], "unreachable": ["n2", "n3"],
    "paused_queues": [], "unserved_queues": [],
}  # fmt: skip


def test_status_counts_no_waiting_tasks_and_names_the_recovery(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "t0ken")
    with serving({"GET /v1/status": (200, STATUS)}) as node:
        assert run(["status", "--cluster", node.url]) == 0
        said = capsys.readouterr()
        assert run(["wait", "--idle", "--timeout", "0", "--cluster", node.url]) == 1
    shown = dict(line.split() for line in said.out.splitlines() if len(line.split()) == 2)
    assert [shown[state] for state in ("waiting", "delayed", "running", "executed")] == ["unknown"] * 3 + [
        "234"
    ]
    assert COMMAND in " ".join(said.err.split())
    assert "not idle after 0 s: there is no quorum" in capsys.readouterr().err


@pytest.mark.parametrize("is_linked", [False, True])
@pytest.mark.parametrize("outcome", [ProposalRefused("no leader"), Unknown("no answer")])
async def test_a_change_that_fails_names_the_recovery_only_if_most_nodes_are_away(
    outcome: object, is_linked: bool
) -> None:
    async def propose(*_: object, **__: object) -> object:
        return outcome

    replica = SimpleNamespace(
        propose=propose,
        members=(0, Members((Member("n1"), Member("n2"), Member("n3")))),
        status=lambda: SimpleNamespace(node_id="n1", links={"n2": is_linked, "n3": False}),
    )
    with pytest.raises((Unavailable, OutcomeUnknown)) as raised:
        await Proposer(cast(Any, replica), 1, lambda: 1).propose((AllocateIds(1),), 10)
    assert (COMMAND in str(raised.value)) != is_linked
