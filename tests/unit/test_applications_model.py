"""The model that judges drawn applications accepts what the docs promise, and finds each planted lie."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any

import pytest

from tests.applications import facts as facts_module
from tests.applications import model, plan, raising, values
from tests.applications.drawing import draw
from tests.applications.facts import Facts
from tests.applications.model import Verdict, Wait, judge
from tests.applications.plan import (
    BOOKED,
    DAY_S,
    NOT_BOOKED,
    REFUSALS,
    WORLDS,
    Application,
    Job,
    Requests,
    Step,
)
from tests.applications.source import module_text


def judged(jobs: list[Job], story: str, dies_at: float = 0, **states: str) -> Verdict:
    """The program submits ``jobs``. ``story`` has events with commas between them, one in each second:

    "a1 returned": run 1 of the job a takes effect and returns; other endings have no effect, unless "+" follows.
    "a1 raised+ Busy" names the error, and "a1 raised 504" what the partner did. "a1 submits b", "a cancel done",
    "a look no". A task's id is its job's name, and its state is "executed" if none is given. ``dies_at``: when
    the process of the runs dies, if it does.
    """
    facts = Facts()
    if dies_at:
        facts.looks = [step * facts_module.LOOK_S for step in range(1_000)]
        facts.alive[1] = dies_at
        facts.dead.add(1)
    facts.began[0] = 0
    by = {job.name: "program" for job in jobs}
    for name in by:
        facts.take({"what": "submit", "job": name, "n": 0, "by": "program", "ids": [name], "at": 0})
    for at, event in enumerate(filter(None, story.split(", ")), 1):
        who, what, *rest = event.split()
        line: dict[str, Any] = {"job": who[0], "n": 0, "at": at}
        if what == "look":
            facts.take(line | {"what": "look", "found": {"yes": True, "no": False}.get(rest[0])})
        elif len(who) == 1:
            facts.take(line | {"what": "act", "act": what, "answer": rest[0], "asked": at})
        elif what == "submits":
            by.setdefault(rest[0], who)
            facts.take(line | {"what": "submit", "job": rest[0], "by": who, "ids": [rest[0]]})
        else:
            facts.take(line | {"what": "start", "token": who, "by": by[who[0]], "id": who[0], "pid": 1})
            if what == "returned" or what.endswith("+"):
                facts.take(line | {"what": "effect", "token": who})
            error = rest[0] if rest else ""
            if error in (*BOOKED, *NOT_BOOKED, *REFUSALS):
                facts.take(line | {"what": "request", "token": who, "answer": error})
                error = "request"
            how = what.rstrip("+").replace("-", " ")
            facts.take(line | {"what": "end", "token": who, "how": how, "error": error})
    facts.states = dict.fromkeys(by, "executed") | states
    return judge(Application(0, WORLDS["calm"], [Step("plain", jobs)]), facts)


A = Job("a")
STRICT = Job("a", is_strict=True)
CHECKED = Job("a", on_doubt="check")
CAREFUL = Job("a", doubt_on="no_answer")
IN_POOL = Job("a", on_doubt="sql", effect_thread="pool")
PARENT = Job("a", steps=[Step("plain", [Job("b")])])


@pytest.mark.parametrize(
    ("jobs", "story", "states"),
    [
        ([A], "a1 raised, a2 returned", {}),
        ([A], "a1 doubted, a rule not_executed, a2 returned", {}),
        ([A], "a1 gave-up, a retry done, a2 returned", {}),
        ([A], "a cancel done, a retry unknown, a1 returned", {}),
        ([A], "a cancel done, a retry done, a cancel done", {"a": "cancelled"}),
        ([Job("a", on_doubt="rerun")], "a1 doubted+, a2 returned", {}),
        ([Job("a", on_doubt="skip")], "a1 doubted", {}),
        ([Job("a", retries=1)], "a1 raised, a2 raised", {"a": "dead"}),
        ([A], "a1 raised+, a2 returned", {}),
        ([Job("a", retries=0)], "a1 raised+", {"a": "dead"}),
        ([Job("a", on_doubt="rerun", is_strict=True)], "a1 raised+, a2 returned", {}),
        ([STRICT], "a1 raised+, a rule executed", {}),
        ([STRICT], "a1 raised Retry, a2 returned", {}),
        ([STRICT], "a1 raised Declined", {"a": "dead"}),
        ([CAREFUL], "a1 raised 429, a2 returned", {}),
        ([CAREFUL], "a1 raised 504, a rule not_executed, a2 returned", {}),
        ([CHECKED], "a1 raised, a look unsure, a look no, a2 returned", {}),
        (
            [Job("a", on_doubt="check", check_flaw="never tells")],
            "a1 raised+, a look unsure, a rule executed",
            {},
        ),
        ([IN_POOL], "a1 raised+, a rule executed", {}),
        ([PARENT], "a1 raised, a2 submits b, a2 returned, b1 returned", {}),
        ([A, Job("b", after=[A], if_fails="cancel")], "a1 gave-up", {"a": "dead", "b": "cancelled"}),
    ],
)
def test_what_the_docs_promise_is_accepted(jobs: list[Job], story: str, states: dict[str, str]) -> None:
    verdict = judged(jobs, story, **states)

    assert (verdict.wrong, verdict.waits) == ([], [])


@pytest.mark.parametrize(
    ("jobs", "story", "states", "complaint"),
    [
        ([A], "a1 returned, a2 returned", {}, "a took effect twice"),
        ([Job("a", on_doubt="rerun")], "a1 returned, a2 returned", {}, "a took effect twice"),
        ([Job("a", on_doubt="check")], "a1 doubted+, a2 returned", {}, "a took effect twice"),
        ([STRICT], "a1 raised+, a2 returned", {}, "a took effect twice"),
        ([CAREFUL], "a1 raised+ booked504, a2 returned", {}, "a took effect twice"),
        ([Job("a", doubt_on="Unsure")], "a1 raised+ Unsure, a2 returned", {}, "a took effect twice"),
        ([CHECKED], "a1 raised+, a look no, a2 returned", {}, "a took effect twice"),
        ([IN_POOL], "a1 raised+, a2 returned", {}, "a took effect twice"),
        ([STRICT], "a1 raised, a2 returned", {}, "a ran again in spite of on_doubt='hold'"),
        ([Job("a", is_strict=True, retries=0)], "a1 raised+", {"a": "dead"}, "a took effect, but is dead"),
        ([Job("a", parts=2)], "a1 returned", {}, "a counts as executed, but a part of its effect is missing"),
        (
            [CHECKED],
            "a1 raised, a look unsure, a2 returned",
            {},
            "a ran again although its check had not said that it had no effect",
        ),
        (
            [CAREFUL],
            "a1 raised 429, a rule not_executed, a2 returned",
            {},
            "a needed a person, although nothing was in doubt",
        ),
        (
            [Job("a", is_strict=True, retry_on="Busy")],
            "a1 raised Busy, a rule not_executed, a2 returned",
            {},
            "a needed a person, although nothing was in doubt",
        ),
        (
            [CHECKED],
            "a1 doubted+, a look unsure, a rule executed",
            {},
            "a needed a person, with on_doubt='check'",
        ),
        ([A], "", {}, "a counts as executed, but has no effect"),
        ([Job("a", on_doubt="skip")], "a1 raised", {}, "a counts as executed, but has no effect"),
        ([A], "a1 doubted, a2 returned", {}, "a ran again in spite of on_doubt='hold'"),
        ([A], "a1 gave-up, a2 returned", {}, "a ran again after it had given up"),
        ([A], "a cancel done, a1 returned", {}, "a started after it was cancelled"),
        ([A], "", {"a": "cancelled"}, "a is cancelled, and nobody cancelled it"),
        ([A], "a1 raised", {"a": "dead"}, "a is a dead letter after 1 attempts of its own, with retries=5"),
        ([Job("a", retries=0)], "a1 raised, a2 raised", {"a": "dead"}, "a failed 2 times, with retries=0"),
        ([Job("a", delay_s=3)], "a1 returned", {}, "a started 2.0 s before it was due"),
        (
            [PARENT],
            "a1 submits b, a1 raised, a2 returned, b1 returned",
            {},
            "b ran, but the submit by 'a1' does not count",
        ),
        (
            [A, Job("b", after=[A])],
            "b1 returned, a1 returned",
            {},
            "b started too early: a, which comes before it, is executed",
        ),
    ],
)
def test_a_planted_lie_is_found(jobs: list[Job], story: str, states: dict[str, str], complaint: str) -> None:
    assert set(judged(jobs, story, **states).wrong) == {complaint}


@pytest.mark.parametrize(
    ("earlier", "number"),
    [
        ([], 1),
        (["replaced"], 1),
        (["lapsed", "replaced"], 1),
        (["doubt"], 2),
        (["left"], 2),
        ([""], 2),
        (["replaced", "doubt"], 2),
        (["doubt", "lapsed"], 2),
    ],
)
def test_a_crash_may_harm_neighbours_again_only_if_all_before_it_were_lost_with_their_node(
    earlier: list[str], number: int
) -> None:
    facts = Facts()
    facts.began[0] = 0
    for pid in range(len(earlier) + 1):
        line = {"job": "a", "n": 0, "at": pid, "token": f"a{pid}"}
        facts.take(line | {"what": "start", "by": "program", "id": "a", "pid": pid})
        facts.take(line | {"what": "crash", "fence": pid})
        facts.take({"what": "look", "job": "a", "n": 0, "found": False, "at": pid})
    line = {"job": "z", "n": 0, "at": pid, "token": "z"}
    facts.take(line | {"what": "start", "by": "program", "id": "z", "pid": pid})
    facts.take(line | {"what": "effect"})
    facts.take(line | {"what": "act", "act": "rule", "answer": "executed", "asked": pid})
    facts.dead = set(facts.alive)
    facts.states = {"z": "executed"}
    facts.suspected = dict(zip(facts.crashes, earlier, strict=False))
    app = Application(0, WORLDS["kills"], [Step("plain", [Job("a", on_doubt="check"), Job("z")])])

    complaint = f"z needed a person because of crash {number} of its neighbour a"
    assert judge(app, facts).wrong == [complaint] * (number > 1)


@pytest.mark.parametrize("has_lapses", [False, True])
def test_a_task_may_be_in_doubt_without_a_run_if_a_node_has_lost_its_session(has_lapses: bool) -> None:
    facts = Facts()
    facts.began[0] = 0
    facts.states = {"a": "executed"}
    facts.has_lapses = has_lapses
    facts.take({"what": "submit", "job": "a", "n": 0, "by": "program", "ids": ["a"], "at": 0})
    app = Application(0, WORLDS["calm"], [Step("plain", [Job("a", on_doubt="skip")])])

    assert judge(app, facts).wrong == ([] if has_lapses else ["a counts as executed, but has no effect"])


@pytest.mark.parametrize(("booked_at", "wrong"), [(9, ["a took effect twice"]), (11, [])])
def test_a_check_may_miss_only_a_request_that_is_booked_later_than_its_author_has_promised(
    booked_at: float, wrong: list[str]
) -> None:
    facts = Facts()
    facts.began[0] = 0
    facts.states = {"a": "executed"}
    for what, at, more in (
        ("start", 0, {"token": "first"}),
        ("end", 0, {"token": "first", "how": "doubted"}),
        ("look", 1, {"found": False}),
        ("start", 2, {"token": "second"}),
        ("booked", 2, {"token": "second"}),
        ("end", 2, {"token": "second", "how": "returned"}),
        ("booked", booked_at, {"token": "first"}),
    ):
        facts.take({"what": what, "job": "a", "n": 0, "at": at, "by": "program", "id": "a", "pid": 1} | more)
    job = Job("a", on_doubt="check", absent_after_s=10, partner=Requests("urllib"))

    assert judge(Application(0, WORLDS["calm"], [Step("plain", [job])]), facts).wrong == wrong


def test_each_task_that_has_not_ended_has_its_reason() -> None:
    jobs = [A, Job("b", after=[A]), Job("c", delay_s=DAY_S), Job("d")]

    verdict = judged(jobs, "a1 gave-up", a="dead", b="waiting", c="waiting", d="waiting")

    assert verdict.waits == [
        Wait("b", 0, "b", "tasks", ("a",)),
        Wait("c", 0, "c", "time"),
        Wait("d", 0, "d", "nothing"),
    ]


def test_the_model_imports_nothing_of_the_product() -> None:
    for module in (model, facts_module, plan, raising, values):
        nodes = ast.walk(ast.parse(Path(str(module.__file__)).read_text()))
        assert "oncekeeper" not in "".join(
            ast.unparse(each) for each in nodes if isinstance(each, ast.Import | ast.ImportFrom)
        )


@pytest.mark.parametrize("world", WORLDS)
def test_a_seed_always_gives_the_same_valid_python(world: str) -> None:
    first, second = (
        module_text([draw(seed, WORLDS[world]) for seed in range(40)], WORLDS[world], "") for _ in "12"
    )

    assert first == second
    compile(first, "drawn", "exec")


@pytest.mark.parametrize(("looks", "is_forgiven"), [(3, True), (40, False)])
def test_a_worker_had_no_time_to_note_an_end_while_the_machine_stalled(looks: int, is_forgiven: bool) -> None:
    facts = Facts()
    facts.began[0] = 0
    facts.states = {"a": "executed"}
    for pid, how in enumerate(("gave up", "returned")):
        line = {"job": "a", "n": 0, "at": 10 * pid, "token": how}
        facts.take(line | {"what": "start", "by": "program", "id": "a", "pid": pid})
        if how == "returned":
            facts.take(line | {"what": "effect"})
        facts.take(line | {"what": "end", "how": how})
    facts.looks = [2 * (at + 1) / looks for at in range(looks)]
    facts.alive[0] = 2
    facts.dead = {0}
    app = Application(0, WORLDS["kills"], [Step("plain", [Job("a", on_doubt="rerun")])])

    assert judge(app, facts).wrong == ([] if is_forgiven else ["a ran again after it had given up"])


@pytest.mark.parametrize(
    ("story", "states", "may_strike"),
    [
        ("", {"a": "waiting", "b": "waiting"}, True),
        ("a1 returned", {"b": "waiting"}, True),
        ("a1 doubted", {"a": "suspect", "b": "waiting"}, False),
        ("a1 gave-up", {"a": "dead", "b": "waiting"}, False),
        ("a1 returned, b1 returned", {}, False),
    ],
)
def test_a_kill_is_expected_while_its_task_can_start_without_a_person(
    story: str, states: dict[str, str], may_strike: bool
) -> None:
    assert judged([A, Job("b", after=[A], mishap="kill node")], story, **states).may_strike == may_strike


@pytest.mark.parametrize(
    ("first", "dies_at", "wrong"),
    [
        ("raised", 4, []),
        ("raised", 6, ["a ran again after it had given up"]),
        ("raised+", 4, ["a took effect twice"]),
    ],
)
def test_a_final_error_is_lost_with_its_process_only_while_the_check_is_asked(
    first: str, dies_at: float, wrong: list[str]
) -> None:
    job = Job("a", on_doubt="check", retry_on="Busy", absent_after_s=3)
    assert judged([job], f"a1 {first}, a look no, a2 returned", dies_at).wrong == wrong
