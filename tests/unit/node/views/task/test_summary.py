"""The short answer about a task, for each state."""

from __future__ import annotations

import re

import msgspec
import pytest

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.suspects import WAS_OVERTAKEN
from oncekeeper.node.history.model import Attempt, Ending, EventKind
from oncekeeper.node.telemetry.activity import TaskActivity
from oncekeeper.node.views.task.attempts import cause_of_doubt, doubt_of
from oncekeeper.node.views.task.state import Reason
from oncekeeper.node.views.task.summary import summary
from oncekeeper.node.views.task.task_facts import Awaited, Facts
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.raft.ledger.ledger import TaskState
from oncekeeper.text.words import span_text
from tests.unit.node.views.task.test_why import CASES, T0, attempt, event, facts

NEW = TaskState("new", attempt=1)
FAILED = attempt(1, "n1", 311, Ending.RETRY, error="OSError: no route")
SINCE = "It was submitted 10 minutes ago."
SHORT: dict[str, tuple[Facts, list[str]]] = {
    "waiting in queue default": (
        facts("waiting", NEW, limit="It waits for a limit: queue default has concurrency 2."),
        ["It waits for a limit: queue default has concurrency 2.", SINCE],
    ),
    "paused": (
        facts("waiting", NEW, queue_paused=True, reason=Reason.PAUSE),
        ["Queue default is paused. To resume it: oncekeeper queue resume default", SINCE],
    ),
    "blocked": (
        facts("waiting", NEW, before=Awaited(16, "dead", 0, 1), reason=Reason.FAILED_DEPENDENCY),
        ["Task 16 is a dead letter. It goes on after `oncekeeper task retry 16`; or cancel it."],
    ),
    "waiting": (
        facts("waiting", NEW, before=Awaited(16, "waiting", 0, 1, (15, "dead")), queue=""),
        ["It waits for task 16. The chain is blocked: task 15 is a dead letter. "
         "It goes on after `oncekeeper task retry 15`."],
    ),
    "delayed: it is due in 2 hours": (
        facts("delayed", NEW, due_ms=T0 + 7_800_000, due_in_ms=7_200_000),
        ["To run it now: oncekeeper task reschedule 17 --delay 0s"],
    ),
    "retrying: attempt 2 is due in 4 s": (
        facts("delayed", TaskState("waiting", attempt=2, why="retry"), due_in_ms=4000, attempts=(FAILED,),
              reason=Reason.RETRY),
        ["Attempt 1 failed 10 minutes ago: OSError: no route."],
    ),
    "running on node n2, in attempt 2": (
        facts("running", TaskState("claimed", 350, 5, "n2", 4, 2), progress=TaskProgress(1520.0, 2000, "rows"),
              activities=(TaskActivity(stuck="No program fetches tasks."),)),
        ["Its progress is 1,520 of 2,000: rows.", "It is stuck. No program fetches tasks."],
    ),
    "executed: it ended 10 minutes ago on node n2, and took 35 ms": (
        facts("executed", TaskState("executed"), unreachable=("n3",),
              attempts=(FAILED, attempt(2, "n2", 350, Ending.DONE, results=(b'{"paid":19.90}',)))),
        ['It returned {"paid":19.90}', "Attempt 1 failed 10 minutes ago: OSError: no route.",
         "n3 did not answer, so something may be missing here."],
    ),
    "a dead letter": (
        facts("dead", TaskState("dead"), parked="dead", parked_reason="handler='a' is not registered",
              lacks_handler=True),
        ["The error: handler='a' is not registered.",
         "If the handler is new, load it with `oncekeeper cluster restart`. Then: oncekeeper task retry 17"],
    ),
    "in doubt: it may or may not have taken effect": (
        facts("suspect", TaskState("suspect", 311, 5, "n2", 4, 1, why="doubt", held_by="policy:hold"),
              attempts=(attempt(1, "n2", 311, Ending.DOUBT, error="the bank did not answer"),)),
        ["Attempt 1 on node n2 has no clear end: the bank did not answer.",
         "Find out whether it took effect, then run: oncekeeper in-doubt resolve 17 --executed (or --not-executed) "
         "--reason TEXT"],
    ),
    "cancelled": (
        facts("cancelled", TaskState("cancelled", by="http"), events=(event(5, EventKind.CANCELLED),)),
        ["It was cancelled 10 minutes ago by a program.", "To run it after all: oncekeeper task retry 17"],
    ),
    "cancelled: it expired": (
        facts("cancelled", TaskState("cancelled", by=EXPIRED)),
        ["A retry would expire, too. To run it, submit it again."],
    ),
}  # fmt: skip


@pytest.mark.parametrize("answer", SHORT)
def test_the_state_comes_first_and_then_the_cause_and_the_remedy(answer: str) -> None:
    given, rest = SHORT[answer]
    lines = summary(msgspec.structs.replace(given, now_ms=T0 + 600_000))
    assert lines == [f"Task 17 (shop.charge) is {answer}.", *rest]


@pytest.mark.parametrize(
    ("earlier", "by", "told"),
    [
        ((), "check", "Node n1 was restarted while it had the task. Then the handler's check decided that it had "
         "not taken effect."),
        ((), "human:ana", "Node n1 was restarted while it had the task. Then ana decided that it had not taken "
         "effect."),
        ((), "policy:rerun", "Node n1 was restarted while it had the task. It may have taken effect then, and "
         'on_doubt="rerun" let it run again.'),
        ((attempt(1, "n1", 311, Ending.DOUBT, error="the worker died"),), "check",
         "Attempt 1 had no clear end: the worker died. Then the handler's check decided that it had not taken "
         "effect."),
        ((attempt(2, "n1", 340, Ending.RETRY, error="OSError"),), "check", "Attempt 2 failed: OSError."),
    ],
)  # fmt: skip
def test_an_executed_task_tells_of_an_earlier_doubt(earlier: tuple[Attempt, ...], by: str, told: str) -> None:
    events = (
        event(320, EventKind.SUSPECTED, fence=311, node="n1", what="replaced"),
        event(330, EventKind.RESOLVED, fence=311, what="not executed", by=by),
    )
    attempts = (*earlier, attempt(3, "n2", 350, Ending.DONE))
    assert summary(facts("executed", TaskState("executed"), attempts=attempts, events=events))[1:] == [told]


@pytest.mark.parametrize("on_doubt", ["hold", "check"])
def test_a_task_that_a_newer_one_may_have_overtaken_asks_about_both_and_has_its_own_cause(
    on_doubt: str,
) -> None:
    standing = TaskState("suspect", why="left", node="n1", held_by="restore", held_reason=WAS_OVERTAKEN)
    _, cause, advice = summary(facts("suspect", standing, on_doubt=on_doubt))
    assert (WAS_OVERTAKEN in cause, advice.startswith("If this task or a newer one took effect")) == (
        True,
        True,
    )
    assert doubt_of(standing, ()) == cause_of_doubt("left", WAS_OVERTAKEN, None).title == WAS_OVERTAKEN
    assert cause_of_doubt("left", WAS_OVERTAKEN, None).id != cause_of_doubt("left", "", None).id


@pytest.mark.parametrize(("recovery", "count"), [((0, 0), 0), ((5, 9), 1)])
def test_only_after_a_recovery_an_unrecorded_run_may_have_been_a_cancel(recovery, count) -> None:
    lines = summary(facts("executed", TaskState("executed"), recovery=recovery))
    assert sum("cancelled or merged" in line for line in lines) == count


@pytest.mark.parametrize("name", CASES)
def test_the_short_answer_has_no_words_of_the_protocol(name: str) -> None:
    lines = summary(CASES[name][0])
    assert 1 <= len(lines) <= 4
    assert not re.search(r"fence|claim|partition|offset|testi|ledger|session", " ".join(lines))


def test_a_length_of_time_is_rounded_before_its_unit_is_chosen() -> None:
    lengths = (-5, 999.4, 999.6, 119_960, 599_900, 7_190_000, 172_790_000)
    assert [*map(span_text, lengths)] == [
        "0 ms",
        "999 ms",
        "1 s",
        "2 minutes",
        "10 minutes",
        "2 hours",
        "2 days",
    ]
