"""The story of a task, against golden texts: what a person reads in each situation."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from oncekeeper.dedup.ids import Ids, ids_of, keyed_id
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent
from oncekeeper.node.telemetry.activity import NodeStep, TaskActivity
from oncekeeper.node.views.task.state import ShownState
from oncekeeper.node.views.task.summary import summary
from oncekeeper.node.views.task.task_facts import Facts, LogEntryRef
from oncekeeper.node.views.task.why import story
from oncekeeper.raft.ledger.ledger import TaskState

T0 = 1_780_000_000_000  # 2026-05-28 20:26:40 UTC
ONE = Ids(((17, 1),))


def facts(state: str, standing: TaskState, **more: Any) -> Facts:
    fields: dict[str, Any] = {
        "id": 17, "handler": "shop.charge", "queue": "default", "submitted_ms": T0,
        "submitted_by": "web1:812 shop.py", "places": (LogEntryRef(3, 41, True),), "on_doubt": "check",
    }  # fmt: skip
    return Facts(state=ShownState(state), standing=standing, **(fields | more))


def attempt(number: int, node: str, fence: int, ending: Ending, **more: Any) -> Attempt:
    fields: dict[str, Any] = {"claimed_ms": T0 + 10, "started_ms": T0 + 12, "ended_ms": T0 + 47}
    return Attempt(
        ids=ONE, queue="default", handler="shop.charge", node=node, fence=fence, attempt=number, ending=ending,
        **(fields | more),
    )  # fmt: skip


def event(index: int, kind: EventKind, **more: Any) -> RecordedEvent:
    return RecordedEvent(index, 0, kind, ONE, T0 + 5000, **more)


SUBMITTED = [
    "Task 17 was submitted to shop.charge in queue default at 2026-05-28 20:26:40.000 UTC by web1:812 shop.py.",
    "It stands in the log: partition 3 at offset 41; the committed position has passed it.",
]
CASES: dict[str, tuple[Facts, list[str]]] = {
    "a plain success": (
        facts("executed", TaskState("executed"), attempts=(attempt(1, "n2", 311, Ending.DONE),)),
        [
            *SUBMITTED,
            "Node n2 claimed it at 2026-05-28 20:26:40.010 UTC with fence 311, for attempt 1.",
            "It started at 2026-05-28 20:26:40.012 UTC and finished, after 35 ms.",
            "It is executed, for good: however often it is delivered, it will not run again.",
        ],
    ),
    "its handler is only on another node": (
        facts(
            "waiting",
            TaskState("new", attempt=1),
            activities=(TaskActivity("Node n1 has no handler for it, and waits for a node that has one."),),
        ),
        [
            *SUBMITTED,
            "It waits for a node to claim it.",
            "Node n1 has no handler for it, and waits for a node that has one.",
        ],
    ),
    "never touched, its queue paused": (
        facts("waiting", TaskState("new", attempt=1), places=(LogEntryRef(3, 41, False),), queue_paused=True),
        [
            SUBMITTED[0],
            "It stands in the log: partition 3 at offset 41; the committed position has not passed it.",
            "It waits for a node to claim it. Queue default is paused, so nothing of it starts.",
        ],
    ),
    "its node was killed, and the check found the effect": (
        facts(
            "executed",
            TaskState("executed"),
            events=(
                event(400, EventKind.SUSPECTED, fence=311, node="n2", incarnation=4, what="lapsed"),
                event(420, EventKind.TESTIFIED, fence=311, node="n2", what="started", by="n2"),
                event(431, EventKind.RESOLVED, fence=311, what="executed", by="check",
                      reason="the handler's check found its effect"),
            ),
        ),
        [
            *SUBMITTED,
            "Node n2 claimed it with fence 311, and left no record of that attempt.",
            "The claim of node n2 (fence 311) was lost at 2026-05-28 20:26:45.000 UTC: its session lapsed"
            " (the node was lost, or cut off from the majority). That put it in doubt.",
            "Node n2 reported at 2026-05-28 20:26:45.000 UTC about fence 311 from its work journal: that it"
            " had started there, and not how it ended.",
            "The handler's check settled the doubt at 2026-05-28 20:26:45.000 UTC: it counts as executed (the"
            " handler's check found its effect).",
            "It is executed, for good: however often it is delivered, it will not run again.",
        ],
    ),
    "a worker was lost, and nobody knows how long its task had run": (
        facts(
            "suspect",
            TaskState("suspect", 311, 5, "n2", 4, 1, why="doubt", testified=(4,)),
            attempts=(attempt(1, "n2", 311, Ending.DOUBT, error="the worker died of SIGKILL", started_ms=0),),
            on_doubt="check",
        ),
        [
            *SUBMITTED,
            "Node n2 claimed it at 2026-05-28 20:26:40.010 UTC with fence 311, for attempt 1.",
            "When it started is not recorded; it was lost at 2026-05-28 20:26:40.047 UTC: the worker died of"
            " SIGKILL. Whether it took effect was in doubt.",
            "It is in doubt: node n2 has reported that it may have run, and the handler's check decides next."
            " Until then it neither runs nor counts as executed.",
        ],
    ),
    "a worker was lost, a person is asked": (
        facts(
            "suspect",
            TaskState("suspect", 311, 5, "n2", 4, 1, why="doubt", testified=(4,), held_by="policy:hold",
                      held_reason="the check could not tell"),
            attempts=(attempt(1, "n2", 311, Ending.DOUBT, error="the worker process died (signal 9)"),),
            events=(
                event(400, EventKind.SUSPECTED, fence=311, node="n2", what="doubt"),
                event(431, EventKind.RESOLVED, fence=311, what="held", by="policy:hold",
                      reason="the check could not tell"),
            ),
            parked="suspect",
        ),
        [
            *SUBMITTED,
            "Node n2 claimed it at 2026-05-28 20:26:40.010 UTC with fence 311, for attempt 1.",
            "It started at 2026-05-28 20:26:40.012 UTC and was lost, after 35 ms: the worker process died"
            " (signal 9). Whether it took effect was in doubt.",
            "The claim of node n2 (fence 311) was lost at 2026-05-28 20:26:45.000 UTC: its attempt"
            " had no clear end. That put it in doubt.",
            "The owner of its partition left it for a person to decide at 2026-05-28 20:26:45.000 UTC (the"
            " check could not tell).",
            "It is in doubt, and a person has to decide (the check could not tell): it waits for `oncekeeper"
            " in-doubt resolve 17`.",
        ],
    ),
    "failed, retried, dead": (
        facts(
            "dead",
            TaskState("dead", 350, attempt=2),
            attempts=(
                attempt(1, "n1", 311, Ending.RETRY, error="ValueError: no such account\nmore"),
                attempt(2, "n3", 350, Ending.DEAD, error="ValueError: no such account."),
            ),
            parked="dead",
            parked_reason="2 attempts failed",
        ),
        [
            *SUBMITTED,
            "Node n1 claimed it at 2026-05-28 20:26:40.010 UTC with fence 311, for attempt 1.",
            "It started at 2026-05-28 20:26:40.012 UTC and failed, after 35 ms: ValueError: no such account."
            " Another attempt was allowed.",
            "Node n3 claimed it at 2026-05-28 20:26:40.010 UTC with fence 350, for attempt 2.",
            "It started at 2026-05-28 20:26:40.012 UTC and failed for good, after 35 ms: ValueError: no such"
            " account. It became a dead letter.",
            "It is a dead letter (2 attempts failed) after attempt 2: only a manual retry runs it again.",
        ],
    ),
    "waits for its next attempt": (
        facts(
            "delayed", TaskState("waiting", 311, attempt=2, why="retry"), due_in_ms=90_500,
            attempts=(attempt(1, "n1", 311, Ending.RETRY, error=""),), places=(LogEntryRef(3, 41, False),),
        ),
        [
            SUBMITTED[0],
            "It stands in the log: partition 3 at offset 41; the committed position has not passed it.",
            "Node n1 claimed it at 2026-05-28 20:26:40.010 UTC with fence 311, for attempt 1.",
            "It started at 2026-05-28 20:26:40.012 UTC and failed, after 35 ms: no reason was recorded."
            " Another attempt was allowed.",
            "The last attempt failed. It waits for attempt 2, due in 90.5 s.",
        ],
    ),
    "revived by hand, on its way back into the log, a node missing": (
        facts(
            "waiting", TaskState("waiting", 311, attempt=1, why="revived"), parked="dead",
            events=(event(500, EventKind.REVIVED, by="human:ana"),), unreachable=("n2", "n3"), stale=True,
        ),
        [
            *SUBMITTED,
            "It was allowed to run again at 2026-05-28 20:26:45.000 UTC by ana, from attempt 1.",
            "It was brought back by hand. It is being put back into the log, to be claimed from there.",
            "No answer came from n2 and n3, so what only n2 and n3 knew is missing here.",
            "The ledger could not be asked; this is what the node that answered knew last.",
        ],
    ),
    "submitted twice under a key, running": (
        facts(
            "running", TaskState("claimed", 311, 5, "n2", 4, 1), id=keyed_id("default", "a"), key="a",
            places=(LogEntryRef(0, 5, False), LogEntryRef(1, 9, False)), submitted_by="",
        ),
        [
            "Task kID was submitted to shop.charge in queue default, under the key 'a', at"
            " 2026-05-28 20:26:40.000 UTC.",
            "It stands in the log twice, which one claim makes harmless: partition 0 at offset 5 and"
            " partition 1 at offset 9; the committed position has not passed all of them.",
            "It is running now, or about to: node n2 holds it with fence 311, attempt 1.",
        ],
    ),
    "only history is left": (
        facts("executed", TaskState("executed"), handler="", queue="", submitted_ms=0, places=(),
              attempts=(attempt(1, "n2", 311, Ending.LAPSED, started_ms=0),)),
        [
            "Task 17 is a task of shop.charge in queue default; its message is no longer kept.",
            "Node n2 claimed it at 2026-05-28 20:26:40.010 UTC with fence 311, for attempt 1.",
            "When it started is not recorded; it ended, but the node's session had lapsed: what it"
            " said is evidence.",
            "It is executed, for good: however often it is delivered, it will not run again.",
        ],
    ),
}  # fmt: skip


def test_a_task_that_may_have_run_long_ago_is_not_said_to_have_lost_its_worker() -> None:
    old = "it is older than the ledger's memory of keyed tasks, so it may have run long ago"
    lost = msgspec.structs.replace(attempt(1, "n2", 311, Ending.DOUBT, error=old), started_ms=0)
    told = story(
        facts(
            "suspect",
            TaskState("suspect", 311, 5, "n2", 4, 1, why="doubt", testified=(4,)),
            attempts=(lost,),
            events=(event(400, EventKind.SUSPECTED, fence=311, node="n2", what="doubt"),),
        )
    )
    assert any(sentence.endswith(f": {old}. That put it in doubt.") for sentence in told)
    assert not any("worker process" in sentence for sentence in told)


@pytest.mark.parametrize("name", CASES)
def test_the_story_reads_as_a_person_would_tell_it(name: str) -> None:
    given, expected = CASES[name]
    key = keyed_id("default", "a").hex()
    assert [sentence.replace(key, "ID") for sentence in story(given)] == expected


def test_attempts_and_decisions_are_told_in_the_order_of_the_ledger() -> None:
    given = facts(
        "executed",
        TaskState("executed"),
        attempts=(attempt(2, "n3", 450, Ending.DONE), attempt(1, "n2", 311, Ending.DOUBT)),
        events=(
            event(440, EventKind.RESOLVED, fence=311, what="not executed", by="policy:rerun"),
            event(400, EventKind.SUSPECTED, fence=311, node="n2", what="doubt"),
        ),
    )
    told = " ".join(story(given))
    places = [
        told.index(text)
        for text in ("fence 311, for attempt 1", "put it in doubt", "may run again", "fence 450")
    ]
    assert places == sorted(places)


@pytest.mark.parametrize("kind", EventKind)
@pytest.mark.parametrize("ending", Ending)
def test_every_event_and_ending_has_its_words(kind: EventKind, ending: Ending) -> None:
    given = facts(
        "waiting",
        TaskState("new"),
        attempts=(attempt(1, "n1", 5, ending),),
        events=(event(9, kind, node="n1", what="so"),),
    )
    told = story(given)
    assert len(told) >= 5
    assert all(sentence[0].isupper() and sentence[-1] == "." and "  " not in sentence for sentence in told)
    assert ids_of([17]) == ONE


def test_a_node_without_evidence_is_not_said_to_have_seen_a_start() -> None:
    said = event(400, EventKind.TESTIFIED, fence=311, node="n2", what="unknown")
    standing = TaskState("suspect", 311, node="n2", testified=(2,))
    assert story(facts("suspect", standing, events=(said,)))[2:] == [
        "Node n2 said at 2026-05-28 20:26:45.000 UTC that it has no evidence about fence 311: it may or may not"
        " have started.",
        "Its work journals prove nothing after a reboot or a recovery, or on a replaced or remounted disk.",
        "It is in doubt: node n2 has reported that it may have run, and the handler's check decides next."
        " Until then it neither runs nor counts as executed.",
    ]


def test_a_claimed_task_is_not_said_to_wait_for_a_claim() -> None:
    now = TaskActivity("Node n1 claims it soon.", NodeStep.READY), TaskActivity("Node n2 runs it.")
    assert story(facts("waiting", TaskState("new"), activities=now[:1]))[-1] == now[0].text
    assert story(facts("running", TaskState("claimed", 311, 5, "n2", 4, 1), activities=now))[3:] == [
        now[1].text
    ]


def test_a_pulled_task_is_said_to_need_a_program() -> None:
    told = story(facts("waiting", TaskState("new", attempt=1), is_pulled=True))
    assert told[-1] == "It starts only when a program asks its node for it."


@pytest.mark.parametrize(
    ("on_doubt", "held_by", "is_said"),
    [("check", "", True), ("rerun", "", False), ("check", "policy:hold", False)],
)
def test_a_pulled_task_in_doubt_is_said_to_need_a_program_for_its_check(on_doubt, held_by, is_said):
    standing = TaskState("suspect", 311, attempt=1, why="doubt", held_by=held_by)
    task = facts(ShownState.IN_DOUBT, standing, is_pulled=True, on_doubt=on_doubt)
    said = "A program that pulls its handler's tasks must run the check."
    assert [told[-1].startswith(said) for told in (summary(task), story(task))] == [is_said, is_said]


def test_a_pulled_task_that_has_expired_is_not_said_to_start() -> None:
    times = {"submitted_ms": 1000, "now_ms": 9000}
    for expires_ms, due_ms, has_expired in (
        (5000, 0, True),
        (5000, 6000, False),
        (8000, 0, False),
        (0, 0, False),
    ):
        task = facts("waiting", TaskState("new", attempt=1), is_pulled=True)
        task = msgspec.structs.replace(task, expires_ms=expires_ms, due_ms=due_ms, **times)
        for told in (" ".join(story(task)), " ".join(summary(task))):
            assert ("It has expired" in told, "It starts" in told) == (has_expired, not has_expired)


def test_a_pulled_task_is_not_said_to_have_expired_while_it_stands_for_a_newer_one() -> None:
    task = facts("waiting", TaskState("new", attempt=1), is_pulled=True)
    task = msgspec.structs.replace(
        task, submitted_ms=1000, now_ms=9000, expires_ms=5000, expires_from_ms=6000
    )
    assert "It has expired" not in " ".join(story(task))


def test_attempts_whose_records_were_lost_with_their_node_are_told() -> None:
    gone = "did not succeed, and no node has a record of that: it was lost with a node, or is too old."
    waits = facts("delayed", TaskState("waiting", 311, attempt=3, why="retry"), due_in_ms=9000)
    assert story(waits)[2:] == [
        f"2 attempts before attempt 3 {gone}",
        "The last attempt failed. It waits for attempt 3, due in 9 s.",
    ]
    done = facts("executed", TaskState("executed"), attempts=(attempt(2, "n2", 350, Ending.DONE),))
    assert story(done)[2] == f"One attempt before attempt 2 {gone}"


def test_a_task_that_a_recovery_has_doubted_before_its_time_names_the_reschedule_and_the_command() -> None:
    doubted = event(505, EventKind.SUSPECTED, fence=504, node="n1", what="left")
    standing = TaskState("suspect", 504, node="n1", attempt=1)
    known = facts(
        "suspect", standing, events=(doubted,), recovery=(500, 510), now_ms=T0, due_ms=T0 + 7_200_000
    )
    assert summary(known)[1:] == [
        "The cluster was restored, and does not know whether the task was rescheduled to an earlier time, and ran.",
        "No node decides before it is due, in 2 hours. Find out whether it took effect, then run: "
        "oncekeeper in-doubt resolve 17 --executed (or --not-executed) --reason TEXT",
    ]


def test_a_retry_that_a_recovery_has_put_in_doubt_says_why_nothing_clears_it() -> None:
    doubted = event(505, EventKind.SUSPECTED, fence=504, node="n1", what="left")
    standing = TaskState("suspect", 504, node="n1", attempt=2)
    told = story(facts("suspect", standing, events=(doubted,), recovery=(500, 510)))
    assert told[2].startswith("One attempt before attempt 2 did not succeed")
    assert "it waited for attempt 2, which may have been due. There is no evidence whether it ran" in told[3]


@pytest.mark.parametrize(
    ("by", "said"),
    [
        ("policy:rerun", "nobody knows whether it took effect, and it may run again."),
        ("policy:skip", "it does not count as executed."),
        ("check", "it had not taken effect, so it may run again."),
    ],
)
def test_only_evidence_says_that_a_task_had_not_taken_effect(by: str, said: str) -> None:
    ruling = event(431, EventKind.RESOLVED, fence=311, what="not executed", by=by)
    told = story(msgspec.structs.replace(CASES["a plain success"][0], events=(ruling,)))
    assert [line.rpartition("UTC: ")[2] for line in told if "settled the doubt" in line] == [said]
