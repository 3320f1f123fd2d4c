"""What the audit of drawn applications expects after duplicate submits, and after unanswered reschedules."""

from __future__ import annotations

import pytest

from tests.applications.audit import audit
from tests.applications.facts import Facts
from tests.applications.model import judge
from tests.applications.plan import WORLDS, Application, Job, Rule, Step


def expected(returned: str, state: str, cancelled: dict[str, str | None], retry: str = "") -> dict[str, str]:
    """Returns the state of each task that the audit expects.

    A program submits a unique task several times, and gets the ids ``returned``. Each of these tasks is in this
    ``state``. The cluster also lists the tasks ``cancelled``, which are given with the task into which each was
    merged. ``retry``: the answer to a person who has retried the first task."""
    ids = returned.split()
    facts = Facts()
    facts.began[0] = 0
    facts.states = dict.fromkeys(ids, state)
    line = {"job": "a", "n": 0, "at": 1, "by": "program"}
    facts.take(line | {"what": "submit", "ids": ids})
    if retry:
        facts.take(line | {"what": "act", "act": "retry", "answer": retry, "asked": 1})
    job = Job("a", count=len(ids), rule=Rule("unfinished"))
    app = Application(0, WORLDS["calm"], [Step("plain", [job])])
    listed = dict.fromkeys(cancelled, "cancelled")
    tasks = audit([app], [judge(app, facts)], facts, set(), lambda _: True, lambda _: listed, cancelled.get)
    return {task.id: task.state for task in tasks}


@pytest.mark.parametrize("state", ["dead", "cancelled"])
def test_a_stored_duplicate_is_cancelled_when_the_first_task_fails(state: str) -> None:
    assert expected("1 1 1", state, {"2": "1"}) == {"1": state, "2": "cancelled"}


def test_a_stored_duplicate_stays_cancelled_when_the_first_task_is_retried() -> None:
    assert expected("1 1", "executed", {"2": "1"}, retry="done") == {"1": "executed", "2": "cancelled"}


def test_a_duplicate_submit_explains_only_one_cancelled_task() -> None:
    assert expected("1 1", "dead", {"2": "1", "3": "1"}) == {"1": "dead", "2": "cancelled"}


@pytest.mark.parametrize(
    ("returned", "state", "merged_into", "retry"),
    [
        pytest.param("1", "dead", "1", "", id="no submit was a duplicate"),
        pytest.param("1 1", "dead", None, "", id="it was not merged"),
        pytest.param("1 1", "dead", "7", "", id="it was merged into another task"),
        pytest.param("1 1", "executed", "1", "", id="the first task has not failed"),
        pytest.param("1 1", "executed", "1", "refused", id="the first task was not retried"),
    ],
)
def test_no_other_cancelled_task_is_expected(
    returned: str, state: str, merged_into: str | None, retry: str
) -> None:
    assert expected(returned, state, {"2": merged_into}, retry) == {"1": state}


@pytest.mark.parametrize(
    ("answer", "is_delayed", "state"),
    [("unknown", True, "delayed"), ("unknown", False, "waiting"), ("done", False, "delayed")],
)
def test_only_after_a_reschedule_without_a_sure_answer_the_cluster_says_what_holds(answer, is_delayed, state):
    facts = Facts()
    facts.began[0] = 0
    facts.is_delayed["1"] = is_delayed
    line = {"job": "a", "n": 0, "at": 1, "by": "program"}
    facts.take(line | {"what": "submit", "ids": ["1"]})
    facts.take(line | {"what": "act", "act": "reschedule", "answer": answer, "asked": 1, "delay": 86400})
    app = Application(0, WORLDS["calm"], [Step("plain", [Job("a", delay_s=0.3)])])
    (task,) = audit([app], [judge(app, facts)], facts, set(), lambda _: True, lambda _: {}, lambda _: None)
    assert task.state == state
