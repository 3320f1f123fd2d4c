"""A resolution waits for the application's outbox, also if no worker has told the node about it."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from oncekeeper import App, CurrentTask
from oncekeeper.dedup.ids import Ids, TaskId, id_text, keyed_id
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.diskless.stand_in import _StandInApi
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.pools.events import PoolSettings
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.remote.catalog import encode_code
from oncekeeper.node.remote.runners import Runners
from oncekeeper.raft.ledger.commands import Result
from oncekeeper.raft.ledger.records import WorkerCode
from oncekeeper.runs.names import STEP_KEY
from oncekeeper.runs.step_records import supplied_result
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.submits.owned_records import note_of
from tests.support.http_node import Caller, FakeNode, handler, one

LATER = keyed_id("default", "later")
CALLBACKS = ("propose", "recovered_until", "is_ready", "feed", "on_line", "on_handlers")


@pytest.fixture(autouse=True)
def without_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("oncekeeper.node.operations.rule.OUTBOX_S", 0)


def in_doubt_after_an_ordered_submit(node: FakeNode, task_id: TaskId) -> None:
    fence = node.settle(node.join(), one(task_id), Result.DOUBT)
    per = App("shop").task(name="post", per="account", ordered=True)(lambda account: None).handler.per
    ids = Ids(keys=(LATER,))
    batch = TaskBatch(handler="post", ids=ids, bodies=(b'{"account":1}',), keys=("later",), per=per)
    node.log.keep_results([note_of(CurrentTask(task_id, "shop.charge", fence, 1, "default"), 0, [batch])])


def without_worker(why: str, has_outbox: bool, folder: Path) -> LocalNodeApi:
    """Returns a node that knows the application's handlers, and has not asked any worker about the outbox."""
    info = handler("shop.charge", app="shop", has_outbox=has_outbox)
    parts = MagicMock()
    parts.config.worker_lease_ms = 15_000
    parts.config.app = "shop:app" if why == "it is restarting" else ""
    parts.config.coordinate_only = why == "it is not connected"
    ledger = MagicMock(codes={}, leases={})
    if parts.config.coordinate_only:
        digest, handlers = encode_code([info], ())
        ledger.codes[digest] = WorkerCode(handlers, (), 0)
        ledger.leases[1] = MagicMock(code=digest, queues=())
    pools = WorkerPools(parts.config.app, "", PoolSettings(), folder, 1, MagicMock(), MagicMock())
    callbacks = dict.fromkeys(CALLBACKS, MagicMock())
    runners = Runners(parts, ledger, pools, MagicMock(), spawn=lambda job: job.close(), **callbacks)
    if why == "no container runs":
        stand_in = _StandInApi(MagicMock(runners=runners))
        stand_in.stored_handlers = {info.name: info}
        return stand_in
    if parts.config.app:
        pools.handlers = {info.name: info}
    runners.begin()
    return LocalNodeApi(MagicMock(runners=runners, guard=MagicMock(is_refused=False)))


@pytest.mark.parametrize("why", ["it is restarting", "it is not connected", "no container runs"])
@pytest.mark.parametrize(
    ("has_outbox", "expected"), [(True, (409, "suspect", 0)), (False, (200, "executed", 1))]
)
async def test_a_resolution_needs_a_worker_only_if_the_application_has_an_outbox(
    node: FakeNode,
    call: Caller,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    why: str,
    has_outbox: bool,
    expected: tuple[int, str, int],
) -> None:
    real = without_worker(why, has_outbox, tmp_path)
    monkeypatch.setattr(node, "until_handlers_are_known", real.until_handlers_are_known)
    monkeypatch.setattr(node, "look_at_outbox", real.look_at_outbox)
    await call.post("/v1/tasks", {"tasks": [{"handler": "shop.charge", "body": {"order_id": 1}}]})
    in_doubt_after_an_ordered_submit(node, 1)

    answer = await call.post("/v1/suspects/rule", {"ids": ["1"], "verdict": "executed"})

    assert (answer.status, node.ledger.describe(1).state, len(node.log.find(LATER))) == expected


async def test_a_supplied_result_stays_while_its_task_is_behind_the_outbox(
    node: FakeNode, call: Caller
) -> None:
    """Two people may resolve the step at once. The one who is refused must not take back the other's result."""
    key = f"{STEP_KEY}1/birth/1/0"
    step = keyed_id("default", key)
    node.log.append([TaskBatch(handler="shop.charge", ids=one(step), bodies=(b"{}",), keys=(key,))])
    in_doubt_after_an_ordered_submit(node, step)
    ruling = {"ids": [id_text(step)], "verdict": "executed", "result": "paid"}

    node.outbox = OutboxLook(numbers=((4, 5),))
    refused = await call.post("/v1/suspects/rule", ruling)
    assert (refused.status, node.ledger.describe(step).state) == (409, "suspect")
    assert supplied_result(step, node.log) == b'"paid"'

    node.outbox = OutboxLook(numbers=(None,))
    assert (await call.post("/v1/suspects/rule", ruling)).status == 200
    assert supplied_result(step, node.log) == b'"paid"'
