"""Scenario 30: partitions change their owners again and again, while clients cancel and retry tasks.

Usually a node looks at its own copy of the ledger before it claims a task, so the ledger rarely refuses a claim.
Here nodes do not look (``claims_unseen``), so that the ledger gives every kind of answer. This scenario makes sure
that all these answers occur, and the invariants check that they are right.
"""

from __future__ import annotations

import time
from contextlib import suppress

from oncekeeper.chaos.harness.nodes import WAIT_S
from oncekeeper.chaos.harness.set_ups import ANYWHERE
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.scenarios.crashes import LAPSE_S
from oncekeeper.chaos.scenarios.gather import heard
from oncekeeper.chaos.scenarios.run import scenario
from oncekeeper.chaos.scenarios.stage import Stage
from oncekeeper.chaos.strike_and_heal import now_ns
from oncekeeper.chaos.workload.load import Kind
from oncekeeper.chaos.workload.traps import release
from oncekeeper.dedup.ids import TaskId, id_text, keyed_id
from oncekeeper.errors import OncekeeperError
from oncekeeper.raft.ledger.answers import Outcome

SLOW = Kind("chaos.fenced", "check", (b'{"ms": 1500}',))
CONTENDED = (Outcome.HELD, Outcome.SUSPECT, Outcome.EARLY, Outcome.FENCED)
PATIENT = 16
"""The number of tasks that fail once and then wait. There are so many that each node has some of them."""
RULE_S = 20.0
ASK_S = 0.002
"""A timeout that is so short that a client rarely gets the answer to its submit."""


@scenario(
    30,
    "nodes are paused and killed in turn, claim without looking, and clients change their minds",
    "no double effect; what others hold, what is in doubt, early or late is refused",
    # Without a grace, the next owner finds the tasks of a silent node in doubt when it claims them first.
    settings={"claims_unseen": True, "io_threads": 32, "grace_ms": 0, "grace_ms_max": 0},
    set_ups=ANYWHERE,
)
def owners_change(stage: Stage) -> None:
    nodes = stage.nodes
    one, other = nodes.followers()
    for fault in (nodes.paused(one), nodes.killed(other)):
        stage.load.submit(SLOW, 30)
        _change_minds(stage)
        # Each node runs some of these tasks. So the fault leaves some in doubt, and other nodes try to claim them.
        running = _running(stage)
        # These come last, because the next owner must claim some of them before their retry is due.
        for _ in range(PATIENT):
            stage.trap("patient", "before", "fail")
        with stage.during(fault):
            _change_minds(stage)
            stage.hold(LAPSE_S)
            running += _running(stage)
        nodes.wait_up()
        # The node is back, owns partitions again, and claims tasks in them that other nodes are still running.
        eventually("a claim is answered HELD", lambda: Outcome.HELD in heard(nodes), WAIT_S, 0.5)
        for task_id in running:
            release(nodes.home, id_text(task_id))
    _rule_twice(stage)
    stage.afterwards += [_was_contended, _minds_were_changed]


def _running(stage: Stage) -> list[TaskId]:
    """Starts a task in each partition, which runs until it is released."""
    tasks = stage.trap_in_each_partition("write", "before", "wait")
    for task_id in tasks:
        stage.taken(task_id)
    return tasks


def _change_minds(stage: Stage) -> None:
    """Submits delayed tasks, cancels some of them, and retries some of the cancelled ones. Also submits tasks
    without waiting for the answer."""
    nodes = stage.nodes
    load = stage.load
    kind = stage.kind("write")
    due_ms = time.time_ns() // 1_000_000 + 1500
    tasks = [task for _ in range(6) for task in load.submit(kind, 1, due_ms=due_ms)]
    for at, task_id in enumerate(tasks[:4]):
        if _cancelled(stage, task_id) and at % 2:
            with suppress(OncekeeperError):
                nodes.client.retry(task_id)
    for at in range(4):
        key = f"unheard-{due_ms}-{at}"
        task = {"handler": kind.handler, "body": {"n": at}, "key": key}
        at_ns = now_ns()
        status, _ = nodes.post("/v1/tasks", task, ASK_S)
        nodes.history.submit(
            [keyed_id("default", key)],
            kind.policy,
            acknowledged=status == 200,
            t_ns=at_ns,
            returned_ns=now_ns(),
            handler=kind.handler,
        )


def _rule_twice(stage: Stage) -> None:
    """A person first resolves an earlier claim, which is refused, and then the claim that was lost."""
    nodes = stage.nodes
    task_id = stage.trap("careful", "before", "kill_worker")
    stage.taken(task_id)

    def held() -> int:
        status = nodes.ask(nodes.leader(), "/v1/suspects?limit=1000") or {"suspects": []}
        rows = [row for row in status["suspects"] if row["id"] == id_text(task_id) and row["held"]]
        return int(rows[0]["fence"]) if rows else 0

    fence = eventually(f"task {id_text(task_id)} waits for a person", held, WAIT_S)
    ruling = {"ids": [id_text(task_id)], "verdict": "not_executed", "by": "ann", "reason": "looked"}
    refused, _ = nodes.post("/v1/suspects/rule", {**ruling, "fences": [fence - 1]}, RULE_S)
    taken, _ = nodes.post("/v1/suspects/rule", {**ruling, "fences": [fence]}, RULE_S)
    stage.expect((refused, taken) == (409, 200), f"rulings were answered {refused} and {taken}")


def _cancelled(stage: Stage, task_id: TaskId) -> bool:
    try:
        stage.nodes.client.cancel(task_id)
    except OncekeeperError:
        return False
    stage.nodes.history.cancels.append(h.CancelTold(task_id, now_ns()))
    return True


def _was_contended(history: History) -> list[str]:
    heard = {each.outcome for each in history.operations}
    return [f"no node ever heard {each.name}" for each in CONTENDED if each not in heard]


def _minds_were_changed(history: History) -> list[str]:
    seen = {
        "a cancel": bool(history.cancels),
        "a retry of what was cancelled": any(isinstance(each, h.Revived) for each in history.decisions),
        "a delayed task": any(each.due_ns for each in history.submitted.values()),
        "a submit without an answer": not all(each.acknowledged for each in history.submitted.values()),
    }
    return [f"there was never {what}" for what, was_there in seen.items() if not was_there]
