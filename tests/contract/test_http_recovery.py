"""What requests may change during and after the recovery of a cluster. The ledger and the recovery are real."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import TaskId, id_text, keyed_id
from oncekeeper.log.delay_port import RUN, Deferral
from oncekeeper.log.generation import Generation
from oncekeeper.log.locating import stored_positions
from oncekeeper.log.port import TaskLog
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.session.generation import LEASE_MS
from oncekeeper.raft.ledger.commands import PutSchedule, Result, Rule, Timetable, Verdict
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, Mode
from tests.contract import test_pull
from tests.support.http_node import Caller, FakeNode, handler, one
from tests.support.worker_pool import body
from tests.unit.node.recovery.test_restored import COPIED_MS, RESTORED_MS, Restored, batch
from tests.unit.node.session.test_generation import Node as GuardedNode


@pytest.fixture
def restored(node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Restored:
    """A copy that has not recovered yet. ``node`` has its ledger and its log."""
    made = Restored(tmp_path, 1)
    made.driver.raise_version(NEWEST)
    node.ledger = made.driver.ledger
    node.log = made.log
    monkeypatch.setattr(node, "apply", lambda *commands: made.driver.apply(*commands).answers)
    node.handlers = {"h": handler("h", kind="pulled", on_doubt="hold", queue="q")}
    return made


async def recover(restored: Restored) -> None:
    await restored.recovery.run(RESTORED_MS + 5000)


def pull(restored: Restored, task: TaskId) -> int:
    """Claims the task in the copy, as for a program that pulls it. Returns the fence."""
    (session,) = restored.driver.ledger.sessions
    return restored.driver.claim(session, one(task))


async def report(call: Caller, task: TaskId, fence: int, ended: str) -> str | int:
    """Returns the outcome of a late answer, or the status if the request was refused."""
    answer = await call.post(
        "/v1/pull/answers", {"answers": [{"task": id_text(task), "fence": fence, "ended": ended}]}
    )
    return answer.body["late"][0]["outcome"] if answer.status == 200 else answer.status


@pytest.mark.parametrize(
    ("ended", "outcome", "state"),
    [("failed", "too late", "suspect"), ("refused", "too late", "suspect"), ("done", "ruled", "executed")],
)
async def test_of_an_attempt_before_a_restore_only_a_success_ends_the_doubt(
    restored: Restored, call: Caller, ended: str, outcome: str, state: str
) -> None:
    """After a failure, the retry may have run in the lost time."""
    fence = pull(restored, 2)
    await recover(restored)
    assert (await report(call, 2, fence, ended), restored.driver.ledger.describe(2).state) == (outcome, state)


async def test_a_failure_of_the_lost_time_ends_no_doubt_that_has_got_the_same_fence(
    restored: Restored, call: Caller
) -> None:
    """A fence is the index of an entry, so the recovery's claims use those of the lost time again."""
    await recover(restored)
    assert await report(call, 2, restored.driver.ledger.describe(2).fence, "failed") == "too late"


async def test_a_late_failure_of_a_task_from_after_the_recovery_ends_its_doubt(
    restored: Restored, node: FakeNode, call: Caller
) -> None:
    await recover(restored)
    task = keyed_id("q", "new")
    restored.log.append([batch(one(task), RESTORED_MS + 6000)])
    session = restored.driver.join("n1", incarnation=101)
    fence = restored.driver.claim(session, one(task))
    restored.driver.settle(session, fence, one(task), Result.DOUBT)
    assert (await report(call, task, fence, "failed"), node.ledger.describe(task).state) == (
        "ruled",
        "waiting",
    )


async def test_no_answer_is_taken_during_a_recovery(restored: Restored, node: FakeNode, call: Caller) -> None:
    """The log does not tell yet which claims are from before it."""
    fence = pull(restored, 2)
    await restored.recovery._close_sessions()
    node.is_starting = True
    assert (await report(call, 2, fence, "failed"), node.ledger.describe(2).state) == (503, "suspect")


@pytest.mark.parametrize(("method", "path"), [("POST", "tick/pause"), ("DELETE", "tick")])
async def test_a_schedule_is_not_stopped_before_the_recovery_has_fired_its_missed_runs(
    restored: Restored, node: FakeNode, call: Caller, method: str, path: str
) -> None:
    timetable = Timetable(when="*/5 * * * *", zone="UTC", queue="q", handler="h", body=b"{}", catch_up="all")
    restored.driver.do(PutSchedule("tick", timetable, "hand", "me", COPIED_MS))
    node.is_starting = True
    answer = await call.ask(method, f"/v1/schedules/{path}")
    await recover(restored)
    missed = [firing_id("tick", at, 0) for at in range(COPIED_MS, RESTORED_MS, 1000) if at % 300_000 == 0]
    assert (answer.status, [node.ledger.describe(task).state for task in missed]) == (503, ["suspect"] * 3)


async def test_an_old_cluster_deletes_no_delayed_task_from_a_log_that_another_one_recovers(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The recovery would find the task's place passed and its row gone, and count it as executed."""
    old = GuardedNode(node.log)
    node.ledger = old.driver.ledger
    await old.guard._compare()
    api = LocalNodeApi(MagicMock(guard=old.guard, notes=old.guard._notes))
    monkeypatch.setattr(node, "until_handlers_are_known", api.until_handlers_are_known)
    for task in (1, 2):
        delayed = batch(one(task), COPIED_MS, RESTORED_MS)
        (at,) = node.log.append([delayed])
        node.log.delays.defer([Deferral(at.partition, at.base, RESTORED_MS, RUN, delayed)])
    before = await call.post("/v1/tasks/1/cancel")
    node.log.put_generation(Generation(number=1, is_recovering=True, recovered_by="n4"))
    await old.guard._compare()
    beside = await call.post("/v1/tasks/2/cancel")
    rows = [len(stored_positions(node.log, task)) for task in (1, 2)]
    assert (before.status, beside.status, rows) == (200, 503, [0, 1])
    assert "n4 recovers the cluster" in beside.body["error"]


@pytest.mark.parametrize(
    ("meanwhile", "status", "rows"),
    [
        (None, 200, 0),
        (Generation(number=1, is_recovering=True), 504, 1),
        (Generation(number=1), 504, 1),
    ],
)
async def test_a_node_that_was_cut_off_deletes_a_delayed_task_only_if_no_recovery_has_begun(
    node: FakeNode,
    call: Caller,
    monkeypatch: pytest.MonkeyPatch,
    meanwhile: Generation | None,
    status: int,
    rows: int,
) -> None:
    """The node's lease ends while the request waits for the log, and it has not compared again."""
    old = GuardedNode(node.log)
    node.ledger = old.driver.ledger
    await old.guard._compare()

    async def query[T](work: Callable[[TaskLog], T]) -> T:
        old.lease_ms += LEASE_MS
        if meanwhile is not None:
            node.log.put_generation(meanwhile)
        return work(node.log)

    parts = MagicMock(guard=old.guard, log=MagicMock(query=query), fitness=MagicMock(is_log_silent=False))
    monkeypatch.setattr(node, "with_log", LocalNodeApi(parts).with_log)
    delayed = batch(one(1), COPIED_MS, RESTORED_MS)
    (at,) = node.log.append([delayed])
    node.log.delays.defer([Deferral(at.partition, at.base, RESTORED_MS, RUN, delayed)])
    answer = await call.post("/v1/tasks/1/cancel")
    assert (answer.status, len(stored_positions(node.log, 1))) == (status, rows)


async def test_a_failure_of_the_lost_time_ends_no_doubt_of_a_later_attempt_with_its_fence(
    restored: Restored, node: FakeNode, call: Caller
) -> None:
    """The claims after the recovery use the fences of the lost time again, too."""
    await recover(restored)
    restored.driver.do(Rule(one(2), Verdict.NOT_EXECUTED, "me", ""))
    session = restored.driver.join("n1", incarnation=101)
    fence = restored.driver.claim(session, one(2))
    restored.driver.settle(session, fence, one(2), Result.DOUBT)
    assert (await report(call, 2, fence, "failed"), node.ledger.describe(2).state) == ("too late", "suspect")


async def test_a_failure_from_before_a_restore_does_not_pass_for_the_answer_of_a_check(
    restored: Restored, node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    """The retry has run in the lost time, and the check finds its effect."""
    fence = pull(restored, 2)
    await recover(restored)
    async with test_pull.pulling(node, tmp_path) as it:
        node.handlers = {**node.handlers, "h": handler("h", kind="pulled", on_doubt="check", queue="q")}
        number = it.submit(test_pull.SEND, [body(to="b")], mode=Mode.CHECK, start=2, fence=fence)
        await test_pull.pull(call, "the check")
        lates = []
        for request, ended in ("the run", "failed"), ("the check", "done"):
            answer = {"task": "2", "fence": fence, "ended": ended, "request": test_pull.named(request)}
            lates.append((await call.post("/v1/pull/answers", {"answers": [answer]})).body["late"])
        assert lates == [[{"task": "2", "outcome": "too late"}], []]
        assert [part.ended for part in await it.ends(number, 1)] == [Ended.TRUE]
        assert node.ledger.describe(2).state == "suspect"


async def test_an_answer_in_time_is_taken_even_if_the_node_refuses_changes(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    """Otherwise a task that has ended would be in doubt when its time is over."""
    async with test_pull.pulling(node, tmp_path) as it:
        waiting = await test_pull.asking(node, call, "the run")
        number = it.submit(test_pull.SEND, [body(to="a")])
        (task,) = await waiting
        node.is_starting = True
        answer = {"task": "1", "fence": task["fence"], "ended": "done"}
        assert (await call.post("/v1/pull/answers", {"answers": [answer]})).body == {"late": []}
        assert [part.ended for part in await it.ends(number, 1)] == [Ended.DONE]
