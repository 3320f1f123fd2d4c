"""What a submitter's token may read of a task, whose id it may have guessed."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.connection.discovery import role_token
from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import parse_id
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.raft.ledger.commands import Result
from tests.support.http_node import NOW_MS, TOKEN, Caller, FakeNode, one
from tests.support.key_files import key_ring

SUBMIT = role_token(TOKEN, "submit")
SECRET = "4111-1111"


async def failed_task(node: FakeNode, call: Caller, key: str | None) -> dict[str, Any]:
    """Returns what the submitter's token gets about a task that has failed once."""
    message = {"handler": "shop.charge", "body": {"card": SECRET}, "key": key, "priority": 3}
    (text,) = (await call.post("/v1/tasks", message, token=SUBMIT)).body["ids"]
    ids = one(parse_id(text))
    error = f"Declined: card {SECRET}"
    fence = node.settle(node.join(), ids, Result.RETRY, 60_000)
    times = NOW_MS, NOW_MS, NOW_MS
    node.records.add_attempts(
        [
            Attempt(
                ids,
                "default",
                "shop.charge",
                "n2",
                fence,
                1,
                *times,
                Ending.RETRY,
                None,
                error,
                f"bank.{error}",
            )
        ]
    )
    node.records.flush()
    node.told[parse_id(text)] = TaskProgress(1, 2)
    assert SECRET in json.dumps((await call.get(f"/v1/tasks/{text}")).body)
    answer = await call.get(f"/v1/tasks/{text}", token=SUBMIT)
    (attempt,) = answer.body["attempts"]
    assert (answer.body["state"], answer.body["priority"], answer.body["progress"]["done"]) == (
        "delayed",
        3,
        1,
    )
    assert (attempt["node"], attempt["error_class"]) == ("n2", "bank.Declined")
    return dict(answer.body)


@pytest.mark.parametrize("key", [None, f"card-{SECRET}"])
async def test_it_gets_no_arguments_and_no_text_that_may_quote_them(
    node: FakeNode, call: Caller, key: str | None
) -> None:
    assert SECRET not in json.dumps(await failed_task(node, call, key))


async def test_it_gets_them_if_nobody_can_guess_the_id(node: FakeNode, call: Caller) -> None:
    answer = await failed_task(node, call, "unguessable:3f9a")
    assert (answer["body"], answer["attempts"][0]["trace"]) == (
        {"card": SECRET},
        f"bank.Declined: card {SECRET}",
    )


async def test_it_never_gets_them_from_a_cluster_that_encrypts(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    node.ring = key_ring(tmp_path / "keys")
    assert SECRET not in json.dumps(await failed_task(node, call, "unguessable:3f9a"))


async def test_it_gets_no_lists_and_no_other_views_of_a_task(node: FakeNode, call: Caller) -> None:
    await failed_task(node, call, None)
    paths = ("", "/1?local=1", "/1/why", "/1/logs", "/1/tree", "/1/graph")
    assert [(await call.get(f"/v1/tasks{path}", token=SUBMIT)).status for path in paths] == [403] * len(paths)
