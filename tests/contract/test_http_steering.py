"""What people change over the HTTP API: tasks are cancelled and retried, suspects are ruled, queues are paused."""

from __future__ import annotations

import time
from typing import Any

import pytest

from oncekeeper import App, CurrentTask
from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.dedup.suspects import HELD_WITHOUT_MESSAGE, WAS_MISSING
from oncekeeper.letters import ON_CANCELLED, ON_RULED
from oncekeeper.log.delay_port import RUN, Deferral
from oncekeeper.log.port import ParkedTask, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import encode_task
from oncekeeper.node.api import PartitionStatus, Unavailable
from oncekeeper.node.operations import ask_check
from oncekeeper.node.telemetry.activity import TaskActivity
from oncekeeper.raft.ledger.commands import (
    AllocateIds,
    Cancel,
    Join,
    Leave,
    RaiseVersion,
    Result,
    Rule,
    Settle,
    Settlement,
    Verdict,
)
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.submits.owned_records import note_of
from oncekeeper.text.words import span_text
from oncekeeper.worker.messages import Ended, Mode, Part
from oncekeeper.worker.output import PrintedLine
from tests.support.http_node import NOW_MS, Caller, FakeNode, handler, one, settled

TASK = {"handler": "shop.charge", "body": {"order_id": 1}}


async def test_a_waiting_task_is_cancelled_and_a_started_one_is_too_late(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 5})
    assert (await call.post("/v1/tasks/1/cancel", {"by": "ana"})).body["outcome"] == "cancelled"
    assert (await call.post("/v1/tasks/1/cancel")).body["state"] == "cancelled", "asking again is safe"
    session = node.join()
    node.claim(session, one(2))
    node.settle(session, one(3), Result.DONE)
    node.settle(session, one(4), Result.DEAD)
    node.settle(session, one(5), Result.DOUBT)
    for number, state in ((2, "running"), (3, "executed"), (4, "dead"), (5, "suspect")):
        answer = await call.post(f"/v1/tasks/{number}/cancel")
        assert (answer.status, answer.body["outcome"], answer.body["state"]) == (409, "too late", state)
    assert (await call.post("/v1/tasks/99999/cancel")).status == 404
    assert (await call.post("/v1/tasks/1/cancel", {"who": 1})).body["field"] == "who"
    rows = (await call.get("/v1/tasks?state=cancelled")).body["tasks"]
    assert [row["id"] for row in rows] == ["1"]


async def test_a_running_task_is_stopped_on_the_node_that_runs_it(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 4})
    here = node.join("n1")
    there = node.join("n2")
    early = await call.post("/v1/tasks/1/cancel", {"running": True})
    assert (early.status, "upgrade the others first" in early.body["error"]) == (409, True)
    node.apply(RaiseVersion(2, (here, there)))
    fences = {number: node.claim(there if number == 4 else here, one(number)) for number in (1, 2, 3, 4)}
    ends = {1: Result.RETRY, 2: Result.DONE, 3: Result.DOUBT}

    def stop(task_id: TaskId) -> None:
        assert isinstance(task_id, int)
        settlement = Settlement(fences[task_id], one(task_id), ends[task_id])
        node.apply(Settle(here, (settlement,)))

    node.on_stop = stop
    node.answers["n2"] = lambda method, path: {
        "id": path.split("/")[3],
        "outcome": "stopped",
        "state": "running",
    }
    answers = {number: await call.post(f"/v1/tasks/{number}/cancel", {"running": True}) for number in fences}
    assert {number: (answer.status, answer.body["state"]) for number, answer in answers.items()} == {
        1: (200, "cancelled"),
        2: (409, "executed"),
        3: (200, "suspect"),
        4: (200, "running"),
    }


async def test_a_stop_that_has_put_its_task_in_doubt_is_not_refused(node: FakeNode, call: Caller) -> None:
    """A node stops the task when the ledger has the cancel, perhaps before the request is passed on to it."""
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    here = node.join("n1")
    node.apply(RaiseVersion(2, (here,)))
    fences = {number: node.claim(here, one(number)) for number in (1, 2)}
    node.apply(Cancel(one(1), "another node", running=True))
    for number, fence in fences.items():
        node.apply(Settle(here, (Settlement(fence, one(number), Result.DOUBT),)))
    answers = [await call.post(f"/v1/tasks/{number}/cancel", {"running": True}) for number in fences]
    assert [(answer.status, answer.body["state"]) for answer in answers] == [
        (200, "suspect"),
        (409, "suspect"),
    ]


async def test_the_progress_of_a_running_task_is_shown(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    assert (await call.get("/v1/tasks/1")).body["progress"] is None
    node.told[1] = TaskProgress(3, 10, "page 3")
    assert (await call.get("/v1/tasks/1")).body["progress"] == {"done": 3, "total": 10, "note": "page 3"}


async def test_an_unknown_outcome_is_told_apart_from_a_refusal(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    node.unknown = True
    answer = await call.post("/v1/tasks/1/cancel")
    assert (answer.status, answer.body["unknown"]) == (504, True)
    node.quorum = False
    answer = await call.post("/v1/tasks/1/cancel")
    assert (answer.status, answer.body["unknown"]) == (503, False)


@pytest.mark.parametrize("crash", ["never", "before the revival is answered"])
async def test_a_cancelled_task_is_brought_back_into_the_log(
    node: FakeNode, call: Caller, crash: str
) -> None:
    await call.post("/v1/tasks", TASK)
    node.apply(Cancel(one(1), "ana"))
    node.log.commit(node.log.ends())
    node.unknown = crash != "never"
    answer = await call.post("/v1/tasks/1/retry", {"by": "bob"})
    assert answer.status == (200 if crash == "never" else 504)
    node.sweep()
    places = [place for place in node.log.find(1) if place.offset >= node.log.committed()[place.partition]]
    assert len(places) == 1, "it stands in the log again, to be read"
    assert node.log.find_parked(one(1)) == []
    node.unknown = False
    answer = await call.post("/v1/tasks/1/retry")
    assert (answer.status, answer.body["state"]) == (409, "waiting")


async def test_a_task_that_is_not_dead_is_not_retried(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    session = node.join()
    node.claim(session, one(1))
    node.settle(session, one(2), Result.DONE)
    node.settle(session, one(3), Result.DOUBT)
    for number, state in ((1, "running"), (2, "executed"), (3, "suspect")):
        answer = await call.post(f"/v1/tasks/{number}/retry")
        assert (answer.status, answer.body["state"]) == (409, state)
    assert (await call.post("/v1/tasks/99999/retry")).status == 404


async def test_a_dead_letter_is_listed_with_its_reason_and_brought_back(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    message = encode_task(node.log.find(1)[0].batch)
    session = node.join()
    node.claim(session, one(1))
    node.log.park([ParkedTask("dead", 1, message, "ValueError: no such account", NOW_MS)])
    assert (await call.get("/v1/tasks?state=dead")).body["tasks"] == [], "parked, and not settled yet"
    node.settle(session, one(1), Result.DEAD)
    (row,) = (await call.get("/v1/tasks?state=dead&error=ACCOUNT&handler=shop.charge")).body["tasks"]
    assert (row["id"], row["error"], row["attempt"]) == ("1", "ValueError: no such account", 1)
    assert (await call.get("/v1/tasks?state=dead&queue=mail")).body["tasks"] == []
    body = (await call.get("/v1/tasks/1/result")).body
    assert (body["state"], body["error"]) == ("dead", "ValueError: no such account")
    assert (await call.post("/v1/tasks/1/retry")).body["outcome"] == "revived"
    assert (await call.get("/v1/tasks?state=dead")).body["tasks"] == []
    node.sweep()
    assert len(node.log.find(1)) == 2


async def test_a_dead_task_whose_message_is_gone_is_not_revived(node: FakeNode, call: Caller) -> None:
    node.apply(AllocateIds(1))
    node.settle(node.join(), one(1), Result.DEAD)
    answer = await call.post("/v1/tasks/1/retry")
    assert (answer.status, answer.body["outcome"]) == (409, "gone")
    assert node.ledger.describe(1).state == "dead", "revived without a message it would wait for ever"


async def test_a_task_in_doubt_that_the_log_has_lost_says_so_and_can_be_ended(
    node: FakeNode, call: Caller
) -> None:
    node.apply(AllocateIds(1))
    node.settle(node.join(), one(1), Result.DOUBT)
    node.activity = lambda task_id: TaskActivity("Node n1 finds that it is stuck.", stuck="It is missing.")
    (row,) = (await call.get("/v1/suspects")).body["suspects"]
    assert (row["handler"], row["reason"]) == (None, "the task log does not have this task any more")
    why = (await call.get("/v1/tasks/1/why")).body
    assert why["summary"][-1] == "It is stuck. It is missing."
    ruling = {"ids": ["1"], "verdict": "not_executed", "by": "ana", "reason": "not in the bank"}
    (outcome,) = (await call.post("/v1/suspects/rule", ruling)).body["outcomes"]
    assert (outcome["outcome"], "only if you submit it again" in outcome["warning"]) == ("ruled", True)
    assert "It is stuck. It is missing." in (await call.get("/v1/tasks/1/why")).body["summary"]
    await call.post("/v1/tasks/1/cancel", {})
    assert node.ledger.describe(1).state == "cancelled"


async def test_a_task_in_doubt_that_is_not_due_says_so(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    node.settle(node.join(), one(1), Result.DOUBT)
    (row,) = (await call.get("/v1/suspects")).body["suspects"]
    assert row["due_in_ms"] == 0
    (at,) = node.log.find(1)
    due_ms = time.time_ns() // 1_000_000 + 3 * 86_400_000
    node.log.delays.defer([Deferral(at.partition, at.offset, due_ms, RUN, at.batch)])
    (row,) = (await call.get("/v1/suspects")).body["suspects"]
    assert span_text(row["due_in_ms"]) == "3 days"
    assert (await call.get("/v1/tasks/1/why")).body["summary"][-1] == (
        "No node decides before it is due, in 3 days. Find out whether it took effect, then run: "
        "oncekeeper in-doubt resolve 1 --executed (or --not-executed) --reason TEXT"
    )


async def test_suspects_are_listed_with_pages_and_ruled_in_bulk(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 4})
    session = node.join()
    node.settle(session, Ids(((1, 3),)), Result.DOUBT)
    node.apply(Rule(one(2), Verdict.HELD, "policy:hold", "ask somebody"))
    page = (await call.get("/v1/suspects?limit=2")).body
    assert [(row["id"], row["held"]) for row in page["suspects"]] == [("1", False), ("2", True)]
    assert {(row["handler"], row["queue"]) for row in page["suspects"]} == {("shop.charge", "default")}
    assert (page["next"], page["total"], page["held"]) == ("2", 3, 1)
    page = (await call.get("/v1/suspects?limit=2&after=2")).body
    assert ([row["id"] for row in page["suspects"]], page["next"]) == (["3"], None)
    fence = page["suspects"][0]["fence"]
    ruling = {
        "ids": ["1", "2", "4", "1"],
        "fences": [fence] * 4,
        "verdict": "executed",
        "by": "ana",
        "reason": "seen in the bank",
    }
    body = (await call.post("/v1/suspects/rule", ruling)).body
    assert (body["ruled"], [row["outcome"] for row in body["outcomes"]]) == (
        2,
        ["ruled", "ruled", "no suspect"],
    )
    story = (await call.get("/v1/tasks/1/why")).body["story"]
    assert any(sentence.startswith("ana, a person, settled the doubt") for sentence in story)
    assert (await call.post("/v1/suspects/rule", ruling)).status == 409


@pytest.mark.parametrize("act", ["cancel", "retry", "close"])
@pytest.mark.parametrize("is_bulk", [False, True])
async def test_no_task_is_changed_before_the_node_has_joined_and_so_has_recovered(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, act: str, is_bulk: bool
) -> None:
    """A recovery would take the copy that a retry parks for a dead letter, although the task may have run since."""
    await call.post("/v1/tasks", TASK)
    node.settle(node.join(), one(1), Result.DEAD)

    async def not_yet() -> None:
        raise Unavailable("this node has not joined its cluster yet")

    monkeypatch.setattr(node, "until_handlers_are_known", not_yet)
    body = {"reason": "why not"} if act == "close" else {}
    answer = await (
        call.post(f"/v1/tasks/{act}", body | {"ids": ["1"]})
        if is_bulk
        else call.post(f"/v1/tasks/1/{act}", body)
    )
    assert (answer.status, node.ledger.describe(1).state, node.log.find_parked(one(1))) == (503, "dead", [])


@pytest.mark.parametrize("outbox", [OutboxLook(numbers=((4, 5),)), OutboxLook(is_unknown=True)])
async def test_a_resolution_stores_no_ordered_task_ahead_of_the_outbox(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, outbox: OutboxLook
) -> None:
    monkeypatch.setattr("oncekeeper.node.operations.rule.OUTBOX_S", 0)
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    fence = node.settle(node.join(), Ids(((1, 2),)), Result.DOUBT)
    later = keyed_id("default", "later")
    per = App("shop").task(name="post", per="account", ordered=True)(lambda account: None).handler.per
    ids = Ids(keys=(later,))
    batch = TaskBatch(handler="post", ids=ids, bodies=(b'{"account":1}',), keys=("later",), per=per)
    node.log.keep_results([note_of(CurrentTask(1, "shop.charge", fence, 1, "default"), 0, [batch])])
    ruling = {"ids": ["1"], "verdict": "executed"}

    node.outbox = outbox
    refused = await call.post("/v1/suspects/rule", ruling)
    assert (refused.status, node.ledger.describe(1).state, node.log.find(later)) == (409, "suspect", [])
    assert "may still be in the outbox" in refused.body["error"]
    both = await call.post("/v1/suspects/rule", ruling | {"ids": ["1", "2"]})
    assert [row["outcome"].partition(":")[0] for row in both.body["outcomes"]] == [
        "behind the outbox",
        "ruled",
    ]
    assert (node.ledger.describe(1).state, node.log.find(later)) == ("suspect", [])

    slow_move = [OutboxLook(numbers=(None,)), outbox, OutboxLook(numbers=((4, 5),)), outbox]

    async def look_at_outbox(_: float) -> OutboxLook:
        return slow_move.pop()

    monkeypatch.setattr("oncekeeper.node.operations.rule.OUTBOX_S", 60)
    monkeypatch.setattr(node, "look_at_outbox", look_at_outbox)
    assert (await call.post("/v1/suspects/rule", ruling)).status == 200
    assert len(node.log.find(later)) == 1


@pytest.mark.parametrize("version", [1, NEWEST])
async def test_a_ruling_needs_no_fences_unless_the_task_was_in_doubt_before(node, call, version):
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    session = node.join()
    for next_version in range(2, version + 1):
        node.apply(RaiseVersion(next_version, (session,)))
    node.settle(session, Ids(((1, 2),)), Result.DOUBT)
    node.claim(session, one(3))
    ruling = {"ids": ["1", "3"], "verdict": "not_executed"}
    for _ in range(2):  # asking again is safe
        outcomes = (await call.post("/v1/suspects/rule", ruling)).body["outcomes"]
        assert [row["outcome"] for row in outcomes] == ["ruled", "running"]
    node.settle(session, one(1), Result.DOUBT)
    answer = await call.post("/v1/suspects/rule", {"ids": ["2", "1"], "verdict": "executed"})
    assert (answer.status, answer.body["field"]) == (400, "fences")
    assert [node.ledger.describe(number).state for number in (1, 2)] == ["suspect", "suspect"]


@pytest.mark.parametrize(("says", "outcome", "state"), [
    (Ended.TRUE, "executed", "executed"),
    (Ended.FALSE, "not executed", "waiting"),
    (Ended.UNSURE, "its check could not tell: the bank is down", "suspect"),
])  # fmt: skip
async def test_a_check_that_could_not_tell_is_asked_again(
    node: FakeNode, call: Caller, says: Ended, outcome: str, state: str
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    fence = node.settle(node.join(), Ids(((1, 2),)), Result.DOUBT)
    node.apply(Rule(one(1), Verdict.HELD, "policy:hold", "the check could not tell", fence))
    node.check_says = Part(0, 1, says, error="the bank is down" if says is Ended.UNSURE else "")
    asked = {"ids": ["1", "2"], "fences": [fence, fence], "by": "ana"}
    answer = await call.post("/v1/suspects/check", asked)
    assert answer.status == (409 if says is Ended.UNSURE else 200)
    assert answer.body["outcomes"] == [
        {"id": "1", "outcome": outcome},
        {"id": "2", "outcome": "its check is being asked already"},
    ]
    assert [(work.mode, work.fence, list(work.ids)) for work in node.checked] == [(Mode.CHECK, fence, [1])]
    assert node.ledger.describe(1).state == state
    story = " ".join((await call.get("/v1/tasks/1/why")).body["story"])
    assert ("when ana asked it again" in story) == (state != "suspect")


async def test_a_check_that_is_asked_again_is_not_told_the_time_of_a_submit_that_may_be_a_repeat(
    node: FakeNode, call: Caller
) -> None:
    """checks.sql would trust a table of marks that was emptied between the attempt and the repeat."""
    await call.post("/v1/tasks", {"tasks": [TASK, {**TASK, "key": "a"}]})
    session = node.join()
    for task_id in (1, keyed_id("default", "a")):
        fence = node.settle(session, ids_of([task_id]), Result.DOUBT)
        node.apply(Rule(ids_of([task_id]), Verdict.HELD, "policy:hold", "the check could not tell", fence))
        await call.post("/v1/suspects/check", {"ids": [id_text(task_id)], "fences": [fence]})
    assert [work.claimed_ms > 0 for work in node.checked] == [True, False]


@pytest.mark.parametrize("claim", ["ordinary", "of a recovery", "after the retention"])
async def test_a_check_that_is_asked_again_is_told_whether_its_claim_stands_for_older_attempts(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, claim: str
) -> None:
    await call.post("/v1/tasks", {"tasks": [{**TASK, "key": "a"}]})
    task_id = keyed_id("default", "a")
    session = node.join()
    if claim == "of a recovery":
        fence = node.claim(session, one(task_id))
        node.apply(Leave(session))
    else:
        fence = node.settle(session, one(task_id), Result.DOUBT)
    node.apply(Rule(one(task_id), Verdict.HELD, "policy:hold", "the check could not tell", fence))
    if claim == "after the retention":
        monkeypatch.setattr(type(node.ledger), "keys_kept_ms", 60_000)
        later_ms = ask_check.wall_ms() + 60_001
        monkeypatch.setattr(ask_check, "wall_ms", lambda: later_ms)
    await call.post("/v1/suspects/check", {"ids": [id_text(task_id)], "fences": [fence]})
    assert [work.covers_older for work in node.checked] == [claim != "ordinary"]


async def test_a_person_cannot_make_a_check_say_no_too_early(node: FakeNode, call: Caller) -> None:
    node.handlers = {"shop.charge": handler("shop.charge", absent_ms=1_200_000)}
    await call.post("/v1/tasks", TASK)
    fence = node.settle(node.join(), one(1), Result.DOUBT)
    node.apply(Rule(one(1), Verdict.HELD, "policy:hold", "the check could not tell", fence))
    node.check_says = Part(0, 1, Ended.FALSE)
    (said,) = (await call.post("/v1/suspects/check", {"ids": ["1"], "fences": [fence]})).body["outcomes"]
    assert "a request may still arrive for 1200 s" in said["outcome"]
    assert node.ledger.describe(1).state == "suspect"


async def test_a_check_is_not_asked_about_another_claim_or_without_need(node: FakeNode, call: Caller) -> None:
    async def outcome(call: Caller, fence: int) -> str:
        answer = await call.post("/v1/suspects/check", {"ids": ["1"], "fences": [fence]})
        assert (answer.status, node.checked) == (409, [])
        return str(answer.body["outcomes"][0]["outcome"])

    await call.post("/v1/tasks", TASK)
    assert await outcome(call, 1) == "no suspect"
    fence = node.settle(node.join(), one(1), Result.DOUBT)
    node.apply(Rule(one(1), Verdict.HELD, "policy:hold", "ask somebody", fence))
    assert await outcome(call, fence + 1) == "lost again"
    node.handlers = {"shop.charge": handler("shop.charge", on_doubt="hold")}
    assert await outcome(call, fence) == "shop.charge has no check"


@pytest.mark.parametrize(("change", "field"), [
    ({"verdict": "maybe"}, "verdict"), ({"ids": []}, "ids"), ({"ids": ["x"]}, "ids[0]"), ({"ids": "1"}, "ids"),
    ({"by": "x" * 300}, "by"), ({"reason": "x" * 3000}, "reason"), ({"more": 1}, "more"),
    ({"fences": []}, "fences"), ({"fences": [0]}, "fences"), ({"fences": [1, 2]}, "fences"),
])  # fmt: skip
async def test_a_bad_ruling_is_named(
    node: FakeNode, call: Caller, change: dict[str, Any], field: str
) -> None:
    ruling = {"ids": ["1"], "fences": [1], "verdict": "executed"} | change
    answer = await call.post("/v1/suspects/rule", ruling)
    assert (answer.status, answer.body["field"]) == (400, field)


async def test_what_needs_a_person_comes_with_the_command_that_helps(node: FakeNode, call: Caller) -> None:
    assert (await call.get("/v1/attention")).body == {"needs": []}
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    fence = node.settle(node.join(), one(1), Result.DOUBT)
    node.apply(Rule(one(1), Verdict.HELD, "policy:hold", "a person must look", fence))
    await call.post("/v1/queues/mail/pause", {"by": "ana"})
    needs = (await call.get("/v1/attention")).body["needs"]
    assert [(need["kind"], need["command"]) for need in needs] == [
        ("suspects", f"oncekeeper in-doubt resolve --cause {needs[0]['search']}"),
        ("queue", "oncekeeper queue resume mail"),
    ]
    assert needs[0]["detail"] == "shop.charge"


async def test_a_ruling_that_is_asked_twice_cannot_hit_a_later_claim(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    session = node.join()
    node.settle(session, one(1), Result.DOUBT)
    first = node.ledger.describe(1).fence
    ruling = {"ids": ["1"], "fences": [first], "verdict": "not_executed"}
    for _ in range(2):  # the first answer was lost, and the command line asks another node
        assert (await call.post("/v1/suspects/rule", ruling)).body["ruled"] == 1
    node.settle(session, one(1), Result.DOUBT)
    second = node.ledger.describe(1).fence
    answer = await call.post("/v1/suspects/rule", ruling)
    assert (answer.status, answer.body["outcomes"]) == (409, [{"id": "1", "outcome": "lost again"}])
    assert "look again" in answer.body["error"]
    assert (node.ledger.describe(1).state, second > first) == ("suspect", True)


@pytest.mark.parametrize(("error", "status"), [(Unsent, 503), (UnknownAppend, 504)])
async def test_an_act_that_the_log_does_not_take_is_no_fault_of_the_node(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, error: type[Exception], status: int
) -> None:
    """The database may be away for a moment."""

    def park(_: object) -> None:
        raise error("the connection was refused")

    await call.post("/v1/tasks", TASK)
    node.settle(node.join(), one(1), Result.DEAD)
    monkeypatch.setattr(node.log, "park", park)
    answer = await call.post("/v1/tasks/1/retry")
    assert (answer.status, answer.body["error"]) == (status, "the connection was refused")


async def test_a_task_tells_what_its_attempts_have_printed_on_all_nodes(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    node.outputs.add(PrintedLine("the bank is slow", "1", "shop.charge", 2, "shop", 30, fence=9), NOW_MS)
    told = {"at": None, "level": "info", "text": "hello", "logger": "", "exception": ""}
    there = {"attempt": 1, "fence": 4, "node": "n2", "lines": [told]}
    node.peers = {"n2": "10.0.0.2:1", "n3": "10.0.0.3:1"}
    node.answers["n2"] = lambda method, path: {"attempts": [there]}
    answer = (await call.get("/v1/tasks/1/logs")).body
    assert (answer["unreachable"], answer["attempts"][0]) == (["n3"], there)
    (ours,) = answer["attempts"][1:]
    assert (ours["attempt"], ours["fence"], ours["node"]) == (2, 9, "n1")
    assert [(each["level"], each["text"]) for each in ours["lines"]] == [("warning", "the bank is slow")]


async def test_a_queue_that_no_node_serves_is_told(node: FakeNode, call: Caller) -> None:
    node.apply(Join("n1", 1, 4000, queues=("mail",)))
    assert (await call.get("/v1/status")).body["unserved_queues"] == ["default"]
    needs = (await call.get("/v1/attention")).body["needs"]
    assert "No node serves the queue default" in [need["title"] for need in needs]
    node.join("n2")
    assert (await call.get("/v1/status")).body["unserved_queues"] == []


async def test_a_queue_is_paused_and_resumed(node: FakeNode, call: Caller) -> None:
    assert (await call.post("/v1/queues/mail/pause", {"by": "ana"})).body == {
        "queue": "mail",
        "paused": True,
        "known": False,
        "similar": [],
    }
    assert node.ledger.paused("mail")
    rows = {row["queue"]: row for row in (await call.get("/v1/queues")).body["queues"]}
    assert (rows["mail"]["paused"], rows["mail"]["by"], rows["default"]["paused"]) == (True, "ana", False)
    assert rows["default"]["handlers"] == ["shop.charge"]
    assert (await call.get("/v1/status")).body["paused_queues"] == ["mail"]
    await call.post("/v1/queues/mail/resume")
    assert not node.ledger.paused("mail")
    answer = await call.post("/v1/queues/a%20b/pause")
    assert (answer.status, answer.body["field"]) == (400, "queue")


async def test_a_queue_tells_since_when_its_oldest_task_waits_that_was_never_begun(
    node: FakeNode, call: Caller
) -> None:
    async def oldest_ms(call: Caller) -> int | None:
        node.caches.clear()  # the answer is kept for some seconds
        (row,) = (await call.get("/v1/queues")).body["queues"]
        ms_ago: int | None = row["oldest_ms_ago"]
        return ms_ago if ms_ago is None else round(time.time() * 1000 - ms_ago)

    assert await oldest_ms(call) is None
    await call.post("/v1/tasks", {"tasks": [TASK]})
    ((partition, _),) = [(each, end) for each, end in node.log.ends().items() if end]
    node.reports = {partition: settled(partition, 0)}  # the node has not read it
    assert await oldest_ms(call) == pytest.approx(NOW_MS, abs=60_000)
    needs = (await call.get("/v1/attention")).body["needs"]
    assert [need["command"] for need in needs] == ["oncekeeper task list --state waiting --queue default"]
    node.reports = {partition: PartitionStatus(partition, 0, 1, waiting=1)}  # it has, and the task waits
    assert await oldest_ms(call) == pytest.approx(NOW_MS, abs=60_000)
    node.claim(node.join(), one(1))
    (row,) = (await call.get("/v1/queues")).body["queues"]  # while the earlier answer is still kept
    assert (row["waiting"], row["oldest_ms_ago"]) == (0, None)
    assert await oldest_ms(call) is None


async def test_a_node_that_does_not_know_its_handlers_yet_ends_no_task_without_telling_them(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    node.settle(node.join(), one(1), Result.DOUBT)
    asked = {
        "/v1/suspects/rule": {"ids": ["1"], "verdict": "executed"},
        "/v1/tasks/2/cancel": {},
        "/v1/tasks/cancel": {"ids": ["3"]},
    }
    node.is_starting = True
    node.handlers = {}
    assert [(await call.post(*each)).status for each in asked.items()] == [503] * 3
    node.is_starting = False
    node.handlers = {
        name: handler(name) for name in ("shop.charge", f"shop.{ON_RULED}", f"shop.{ON_CANCELLED}")
    }
    assert [(await call.post(*each)).status for each in asked.items()] == [200] * 3
    told = (await call.get("/v1/tasks?state=waiting")).body["tasks"]
    assert sorted(row["handler"] for row in told) == [
        f"shop.{each}" for each in (*[ON_CANCELLED] * 2, ON_RULED)
    ]


async def test_an_application_whose_workers_are_away_is_told_that_a_run_was_cancelled(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", TASK)
    node.handlers = {}
    node.handlers_away = {name: handler(name) for name in ("shop.charge", f"shop.{ON_CANCELLED}")}
    assert (await call.post("/v1/runs/1/cancel", {})).body["state"] == "cancelled"
    told = (await call.get("/v1/tasks?state=waiting")).body["tasks"]
    assert [row["handler"] for row in told] == [f"shop.{ON_CANCELLED}"]


@pytest.mark.parametrize("is_held", [False, True])
async def test_a_submit_brings_back_a_task_in_doubt_that_the_log_has_lost(
    node: FakeNode, call: Caller, is_held: bool
) -> None:
    node.settle(node.join(), ids := ids_of([keyed_id("default", "order-7")]), Result.DOUBT)
    if is_held:
        node.apply(Rule(ids, Verdict.HELD, HELD_WITHOUT_MESSAGE, "it had started"))
    for _ in range(2):
        assert (await call.post("/v1/tasks", TASK | {"key": "order-7"})).body["duplicates"] == 1
    (row,) = (await call.get("/v1/suspects")).body["suspects"]
    assert (row["handler"], sum(node.log.ends().values())) == (TASK["handler"], 1)
    ruling = {"ids": [row["id"]], "verdict": "not_executed", "by": "ana", "reason": "not in the bank"}
    assert (await call.post("/v1/suspects/rule", ruling)).body["outcomes"] == [
        {"id": row["id"], "outcome": "ruled"}
    ]


@pytest.mark.parametrize("verdict", [None, Verdict.HELD, Verdict.NOT_EXECUTED])
async def test_why_says_at_once_that_the_log_lacks_a_task_until_it_is_submitted_again(
    node: FakeNode, call: Caller, verdict: Verdict | None
) -> None:
    task_id = keyed_id("default", "order-7")
    node.settle(node.join(), ids := ids_of([task_id]), Result.DOUBT)
    if verdict is not None:
        node.apply(Rule(ids, verdict, HELD_WITHOUT_MESSAGE, WAS_MISSING))
    told = []
    for _ in range(2):
        why = (await call.get(f"/v1/tasks/{id_text(task_id)}/why")).body
        told.append("only if you submit it again" in " ".join(why["summary"]))
        await call.post("/v1/tasks", TASK | {"key": "order-7"})
    assert told == [True, False]
