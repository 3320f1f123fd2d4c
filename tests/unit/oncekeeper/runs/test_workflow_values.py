"""A recorded result, message or argument is replayed as it was, or the run stops and a rehearsal says so."""

import sys
import types

import pytest

from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.node.views.runs.loading import history_of
from oncekeeper.runs.rehearsal import misfit

pytestmark = pytest.mark.oncekeeper(deterministic=False)

HEAD = """
import enum, pydantic
from dataclasses import dataclass
from decimal import Decimal
from oncekeeper import App, workflows
app, seen = App("loans"), []
"""
TAIL = """
@app.task(on_doubt="rerun")
def review() -> Kind:
    return VALUE
@app.workflow
def of_result():
    seen.append(review())
    workflows.receive("go")
@app.workflow
def of_late_result():
    step = review.submit()
    workflows.receive("go")
    seen.append(step.result())
@app.workflow
def of_message():
    seen.append(workflows.receive("value", Kind))
    workflows.receive("go")
@app.workflow
def of_argument(value: Kind):
    seen.append(value)
    workflows.receive("go")
"""
RECORD = "@dataclass\nclass Kind:\n    limit: int\nVALUE = Kind(5)\n"
MODEL = RECORD.replace("@dataclass\nclass Kind", "class Kind(pydantic.BaseModel)").replace("(5)", "(limit=5)")
SCALES = "    def __post_init__(self): self.limit *= 100\n"
CHOICE = "Kind = enum.Enum('Kind', 'YES NO')\nVALUE = Kind.YES"
DIFFERENT = {
    "a new field": (RECORD, "@dataclass\nclass Kind:\n    limit: int\n    by: str", "by"),
    "a renamed field": (MODEL, "class Kind(pydantic.BaseModel):\n    most: int = 0", "limit would be lost"),
    "a field's type": (RECORD, "@dataclass\nclass Kind:\n    limit: Decimal", "limit was int"),
    "no class": (RECORD, "Kind = dict", "was Kind, and would now be dict"),
    "a validator": (RECORD, RECORD.replace("VALUE", SCALES + "_"), "another value"),
    "members in another order": (CHOICE, CHOICE.replace("YES NO", "NO YES"), "another value"),
    "a text becomes a member": ("Kind, VALUE = str, 'a'", "Kind = enum.Enum('Kind', {'A': 'a'})", "was str"),
}  # fmt: skip
ALIKE = {
    "a field with a default": RECORD.replace("int\n", "int\n    by: str = ''\n"),
    "a field less": "@dataclass\nclass Kind:\n    pass",
    "another name": RECORD.replace("Kind", "Answer") + "Kind = Answer",
}


@pytest.fixture
def deploy(oncekeeper_cluster, monkeypatch):
    def deploy(classes):
        monkeypatch.setitem(sys.modules, "loans", module := types.ModuleType("loans"))
        exec(compile(HEAD + classes + TAIL, "loans", "exec"), vars(module))
        return module

    return deploy


def _begin(cluster, code, source):
    run = getattr(code, source).submit(*[code.VALUE] * (source == "of_argument"))
    run.send("value", code.VALUE)
    cluster.run()
    return at_once(history_of(WorldAsNode(cluster._world), run.id))


@pytest.mark.thinned(3)
@pytest.mark.parametrize("source", ["of_result", "of_message", "of_argument"])
@pytest.mark.parametrize("change", DIFFERENT)
def test_a_value_that_would_differ_stops_the_run(oncekeeper_cluster, deploy, source, change):
    old, new, why = DIFFERENT[change]
    history = _begin(oncekeeper_cluster, deploy(old), source)
    code = deploy(new)
    assert (why in misfit(code.app.handlers, history), code.seen) == (True, [])


@pytest.mark.parametrize("change", ["a new field", "a renamed field"])
def test_a_rehearsal_finds_a_result_that_was_not_asked_for_yet(oncekeeper_cluster, deploy, change):
    old, new, why = DIFFERENT[change]
    history = _begin(oncekeeper_cluster, deploy(old), "of_late_result")
    assert why in misfit(deploy(new).app.handlers, history)


@pytest.mark.parametrize("change", ALIKE)
def test_a_class_may_change_in_ways_that_keep_its_values(oncekeeper_cluster, deploy, change):
    history = _begin(oncekeeper_cluster, deploy(RECORD), "of_result")
    code = deploy(ALIKE[change])
    assert (misfit(code.app.handlers, history), [type(each) for each in code.seen]) == ("", [code.Kind])


def test_a_run_stops_while_its_class_refuses_the_result_and_then_goes_on(oncekeeper_cluster, deploy):
    code = deploy(
        RECORD.replace("VALUE", "    def __post_init__(self): assert not closed\nclosed = []\nVALUE")
    )
    run = code.of_result.submit()
    oncekeeper_cluster.run()
    code.closed.append(True)
    run.send("go")
    oncekeeper_cluster.run()
    assert (run.status(), "does not fit the type" in run.info()["error"]) == ("stopped", True)
    code.closed.clear()
    assert run.result() is None
    assert all(each == code.VALUE for each in code.seen)


def test_a_plain_result_under_a_wrong_hint_arrives_as_in_a_direct_call(oncekeeper_cluster, deploy):
    code = deploy("Kind, VALUE = int, 'none left'")
    _begin(oncekeeper_cluster, code, "of_result")
    assert code.seen[-1] == "none left"


def test_a_message_that_is_sent_again_may_be_spelled_in_another_way(deploy):
    are_equal = deploy(RECORD).of_message.handler.messages.signature.are_equal
    first, again, other = (
        b'{"run":"1","value":%b}' % each
        for each in (b'{"a":1,"b":0.1}', b'{"b": 0.1, "a": 1}', b'{"a":1,"b":0.10000000000000000001}')
    )
    assert (are_equal(first, again), are_equal(first, other)) == (True, False)
