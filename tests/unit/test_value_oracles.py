"""The oracles for values accept what is promised and find planted lies, and all other combinations are refused."""

from __future__ import annotations

import itertools
from contextlib import nullcontext
from typing import Any

import pytest

from oncekeeper import App
from oncekeeper.errors import InvalidHandler
from tests.applications.facts import Facts
from tests.applications.model import judge
from tests.applications.plan import WORLDS, Application, Job, Rule, Step
from tests.support import value_oracles as oracles


def judged(rule: Rule, story: str, **options: Any) -> list[str]:
    """A program submits two tasks of one value. ``story`` has an event for each tenth of a second: "?0": task 0 is
    submitted; "(0": it starts; "0)": it returns; "0!": it gives up; ".": nothing happens."""
    facts = Facts()
    facts.began[0] = 0
    facts.states = {"0": "executed", "1": "executed"}
    facts.take({"what": "submit", "job": "a", "n": 0, "by": "program", "ids": ["0", "1"], "at": 9})
    for tenths, event in enumerate(story.split(), 1):
        n = event.strip("?()!.") or "0"
        line = {"job": "a", "n": int(n), "at": tenths / 10, "token": n, "by": "program", "id": n, "pid": 1}
        for what in {"?": ["asks"], "(": ["start"], ")": ["effect", "end"], "!": ["end"], ".": []}[
            event.strip("01")
        ]:
            facts.take(line | {"what": what, "how": "gave up" if "!" in event else "returned"})
        if "!" in event:
            facts.states[n] = "dead"
    job = Job("a", count=2, rule=rule, **options)
    return judge(Application(0, WORLDS["calm"], [Step("plain", [job])]), facts).wrong


@pytest.mark.parametrize(
    ("rule", "story", "complaint"),
    [
        (Rule("ordered"), "?0 ?1 (0 0) (1 1)", ""),
        (Rule("ordered"), "?0 ?1 (1 1) (0 0)", "a[1] has overtaken a[0]"),
        (Rule("ordered", values=2), "?0 ?1 (1 (0 1) 0)", ""),
        (Rule("ordered"), "?0 ?1 (0 (1 0) 1)", "a[0] and a[1] ran at the same time"),
        (Rule("ordered"), "?0 ?1 (0 0! (1 1)", "a[1] started behind the dead letter a[0]"),
        (Rule("ordered", if_dead="run"), "?0 ?1 (0 0! (1 1)", ""),
        (Rule("ordered"), "?0 ?1 (0 0)", "a[1] counts as executed, but has no effect"),
        (Rule("waiting"), "?0 ?1 (0 0)", ""),
        (Rule("waiting"), "?0 (0 ?1 0)", "a[1] was swallowed: no run began after its submit"),
        (Rule("waiting"), "?0 ?1 (0 0!", "a[1] counts as executed, but has no effect"),
        (Rule("unfinished"), "?0 (0 ?1 0)", ""),
        (Rule("debounce"), "?0 ?1 . . . . . (1 1)", ""),
        (Rule("debounce"), "?0 ?1 . . . . . (0 0)", "a[1] was replaced by the older a[0]"),
        (Rule("debounce"), "?0 ?1 . . (1 1)", "a[1] started 0.20 s before its debounce was over"),
    ],
)
def test_the_model_of_drawn_applications_judges_values(rule: Rule, story: str, complaint: str) -> None:
    assert judged(rule, story) == [complaint] * bool(complaint)


def test_tasks_with_the_same_delay_must_keep_their_order() -> None:
    assert judged(Rule("ordered"), "?0 ?1 (1 1) (0 0)", delay_s=0.1) == ["a[1] has overtaken a[0]"]


def test_a_successor_must_have_a_run_of_its_own() -> None:
    wrong = judged(Rule("unfinished"), "?0 (0 ?1 0)", is_chain=True)
    assert wrong == ["a[1] was merged into the task that submitted it"]


def test_limits_hold_for_each_value_of_a_drawn_application() -> None:
    story = "?0 ?1 (0 (1 0) 1)"

    assert judged(Rule("limits", values=2), story, concurrency=1, rate=(1, 1)) == []
    assert judged(Rule("limits"), story, concurrency=1, rate=(1, 1)) == [
        "a ran 2 tasks at once, with concurrency=1",
        "a started more than 1 tasks in 1 s",
    ]


def task(name: str, asked: float, *starts: float) -> oracles.Task:
    """The name is that of its program, and its number. A submit and a run each take a second."""
    runs = [oracles.Run(at, at + 1, at == starts[-1]) for at in starts]
    return oracles.Task(name, "h", "v", name[0], int(name[1]), asked, asked + 1, runs=runs)


def test_the_oracles_of_real_clusters_find_planted_lies() -> None:
    assert [*oracles.in_order([task("p0", 0, 9), task("q0", 0.5, 7)])] == []
    assert [
        *oracles.in_order([task("p0", 0, 9), task("q0", 2, 7)]),
        *oracles.in_order([task("p0", 0, 9), task("p1", 0, 7)]),
        *oracles.in_order([task("p0", 0, 5, 9), task("q0", 0, 7)]),
        *oracles.at_once([task("p0", 0, 5), task("p1", 0, 5.5)], 1),
        *oracles.within_rate([task("p0", 0, 5), task("p1", 0, 6)], 1, 3, 1),
        *oracles.none_swallowed([task("p0", 0, 5), task("p1", 5.5)]),
        *oracles.debounced([task("p0", 0, 2), task("p1", 1)], 3, 9),
    ] == [
        "p0 started after q0",
        "p0 started after p1",
        "q0 started between two attempts of p0",
        "p1 started while p0 ran",
        "start 1 came 1.00 s after start 0",
        "p1 was swallowed",
        "p1 was replaced by older arguments",
        "p0 started 2.00 s after its submit",
    ]


def test_exactly_the_combinations_that_contradict_each_other_are_refused() -> None:
    every = {
        "per": "value",
        "concurrency": 2,
        "rate": "1/s",
        "ordered": True,
        "if_dead": "run",
        "unique": "waiting",
        "debounce": 1,
        "debounce_max": 2,
    }

    def handler(value: int) -> None: ...

    for size in range(len(every) + 1):
        for names in map(set, itertools.combinations(every, size)):
            is_refused = (
                names == {"per"}
                or (
                    "ordered" in names
                    and ("per" not in names or names & {"unique", "debounce", "concurrency"})
                )
                or names >= {"unique", "debounce"}
                or names >= {"per", "concurrency", "debounce"}
                or ("if_dead" in names and "ordered" not in names)
                or ("debounce_max" in names and "debounce" not in names)
            )
            with pytest.raises(InvalidHandler) if is_refused else nullcontext():
                App("a").task(on_doubt="rerun", **{name: every[name] for name in names})(handler)
                assert not is_refused, names
