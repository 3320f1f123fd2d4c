"""A marked secret goes through every route with every role, and reaches only those whom security.md names.

The secret is in the arguments, keys, errors and tracebacks of the tasks of the queue ``pay``."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from oncekeeper.connection.discovery import ROLES, role_token
from oncekeeper.dedup.ids import Ids, TaskId, id_text, keyed_id, parse_id
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.rows import encode_batch
from oncekeeper.message.wire import encode_task
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.raft.ledger.commands import RaiseVersion, Result
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.submits.owned_records import note_of
from oncekeeper.worker.causes import cause_of_text
from tests.support.http_node import NOW_MS, TOKEN, Caller, FakeDeploys, FakeNode, handler, one
from tests.support.key_files import key_ring

SECRET = "zebra-quartz"
ERROR = f"Declined: card {SECRET} is barred"
BODY = {"card": SECRET}
# Base64 has three forms of a text, by its position. The ends of each depend on the neighbours.
FORMS = [SECRET, *(b64encode(b"x" * at + SECRET.encode())[4:-4].decode() for at in range(3))]
TOKENS = {role: role_token(TOKEN, role) for role in ROLES} | {
    f"worker of {queue}": role_token(TOKEN, "worker", [queue]) for queue in ("mail", "pay")
}
READERS = {"view", "operate", "worker", "worker of pay"}


async def fill(node: FakeNode, call: Caller) -> dict[str, TaskId]:
    """Submits a task for each state, and returns their ids."""
    node.deploys = FakeDeploys()
    node.handlers = {"shop.charge": handler("shop.charge", queue="pay")}
    session = node.join()
    for version in range(2, NEWEST + 1):
        node.apply(RaiseVersion(version, (session,)))

    async def submit(**more: Any) -> TaskId:
        answer = await call.post("/v1/tasks", {"handler": "shop.charge", "body": BODY, **more})
        return parse_id(answer.body["ids"][0])

    async def ended(result: Result, ending: Ending, parked: str = "", **more: Any) -> TaskId:
        task = await submit(**more)
        fence = node.settle(session, one(task), result, 60_000 * (result is Result.RETRY))
        how = ending, None, ERROR, f"bank.{ERROR}", "", cause_of_text(ERROR)
        node.records.add_attempts(
            [Attempt(one(task), "pay", "shop.charge", "n2", fence, 1, *[NOW_MS] * 3, *how)]
        )
        if parked:
            message = encode_task(node.log.find(task)[0].batch)
            node.log.park([ParkedTask(parked, task, message, ERROR, NOW_MS)])
        return task

    tasks = {
        "waiting": await submit(key="order-7"),
        "named": await submit(key=SECRET),
        "retrying": await ended(Result.RETRY, Ending.RETRY),
        "without result": await ended(Result.DONE, Ending.DONE),
        "in doubt": await ended(Result.DOUBT, Ending.DOUBT, "suspect"),
        "dead": await ended(Result.DEAD, Ending.DEAD, "dead"),
        "closed": await ended(Result.DEAD, Ending.DEAD, "dead"),
        "copied": await ended(Result.DEAD, Ending.DEAD, "dead"),
    }
    assert (await call.post(f"/v1/tasks/{tasks['closed']}/close", {"reason": SECRET})).status == 200
    # A worker of ``mail`` can store a task of its own under any id.
    node.log.append(
        [TaskBatch(queue="mail", handler="shop.charge", ids=one(tasks["copied"]), bodies=(b"{}",))]
    )
    node.log.keep_results([note()])
    schedule = {"schedule": "every 1h", "handler": "shop.charge", "body": BODY}
    assert (await call.ask("PUT", "/v1/schedules/tick", json=schedule)).status == 200
    node.records.flush()
    return tasks


def note() -> Any:
    """Returns what the log keeps of a task that task 1 has submitted."""
    child = TaskBatch(queue="pay", handler="shop.charge", ids=one(99), bodies=(json.dumps(BODY).encode(),))
    return note_of(SimpleNamespace(id=1, fence=7, handler="shop.charge"), 0, [child])


def bodies_for(tasks: list[TaskId]) -> dict[str, list[Any]]:
    """Returns the bodies to send, by the name of a route. Other routes get an empty one."""
    ids = [id_text(task) for task in tasks]
    numbers = [task for task in tasks if isinstance(task, int)]
    mine = {"handler": "shop.charge", "body": {"card": "mine"}}
    taken = Ids(keys=(keyed_id("pay", "order-7"),))
    row = TaskBatch(queue="pay", handler="shop.charge", ids=taken, bodies=(b"{}",), keys=("order-7",))
    batches = [json.loads(encode_batch(row))]
    conflicts = [mine | {"key": "order-7"}, *(mine | {"id": each} for each in ids)]
    return {
        "submit": [*conflicts, {"tasks": conflicts[:1]}, {"tasks": conflicts[1:]}, mine | {"after": ids}],
        "check_tasks": [*conflicts, mine | {"after": ids}],
        "first": [mine],
        "states": [{"ids": ids}],
        "cancel": [{"running": True}],
        "pull_answers": [{"answers": [{"task": each, "fence": 1, "ended": "done"} for each in ids]}],
        "log": [
            {"call": "append", "batches": batches},
            {"call": "check", "batches": batches},
            {"call": "results", "ids": [*numbers, b64encode(note().id).decode()]},
            {"call": "notes", "names": [msgspec.to_builtins(note().name)]},
            {"call": "handlers", "ids": numbers},
        ],
    }


def requests(tasks: list[TaskId]) -> Iterator[tuple[str, str, Any]]:
    """Yields the method, path and body of each request. Those that only read come first."""
    bodies = bodies_for(tasks)
    for route in sorted(ROUTES, key=lambda route: route.method != "GET"):
        if route.name == "openapi":
            continue  # it is slow to make, and does not look at the node
        paths = {route.path.format(id=id_text(task), name="tick", queue="pay") for task in tasks}
        for path in sorted(paths):
            if route.method == "GET":
                yield from (("GET", each, None) for each in (path, f"{path}?local=1"))
            else:
                yield from ((route.method, path, body) for body in bodies.get(route.name, [{}]))


@pytest.mark.parametrize("role", TOKENS)
async def test_only_the_roles_that_may_read_a_task_get_its_secret(
    node: FakeNode, call: Caller, role: str, tmp_path: Path
) -> None:
    node.ring = key_ring(tmp_path / "keys")
    tasks = await fill(node, call)
    told = []
    for method, path, body in requests(list(tasks.values())):
        status, text = await call.raw(method, path, TOKENS[role], body)
        assert status != 500, (path, body)
        if any(form in text for form in FORMS):
            told.append(f"{method} {path}: {text}")
            if role in READERS:
                return  # this shows that the requests find the secret
    assert (told, role in READERS) == ([], False)


@pytest.mark.parametrize(
    ("role", "error"),
    [
        ("view", ERROR),
        ("worker of pay", ERROR),
        ("submit", "Declined: card <card> is barred"),
        ("worker of mail", "bank.Declined (this token may not read the text of its error)"),
    ],
)
async def test_each_role_learns_why_a_task_is_dead(
    node: FakeNode, call: Caller, role: str, error: str
) -> None:
    dead = (await fill(node, call))["dead"]
    assert (await call.get(f"/v1/tasks/{dead}/result", token=TOKENS[role])).body["error"] == error
    task = (await call.get(f"/v1/tasks/{dead}", token=TOKENS[role])).body
    assert (task["error"], task["attempts"][-1]["error"]) == (error, error)


async def test_a_body_is_validated_by_a_worker_of_the_tasks_own_queue(node: FakeNode, call: Caller) -> None:
    tasks = [{"handler": "shop.charge", "body": {"n": n}, "queue": queue} for n, queue in enumerate("aba")]
    await call.post("/v1/tasks", {"tasks": tasks})
    assert node.validated == [("a", [b'{"n": 0}', b'{"n": 2}']), ("b", [b'{"n": 1}'])]
