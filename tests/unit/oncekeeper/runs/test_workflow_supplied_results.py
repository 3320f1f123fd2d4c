"""A result that a person supplies counts only for the step or undo that the person has seen."""

import re

import pytest
from msgspec.structs import replace

from oncekeeper import GiveUp, Refused, workflows
from oncekeeper.chaos.testing.world import WorldAsNode
from oncekeeper.dedup.ids import parse_id
from oncekeeper.node.api import Unavailable
from oncekeeper.raft.ledger.commands import Verdict
from oncekeeper.runs.step_records import supplied_result
from tests.support.workflow_shop import BookingShop, letters


@pytest.fixture
def cluster(oncekeeper_cluster):
    return oncekeeper_cluster


@pytest.fixture
def shop(cluster):
    return BookingShop()


def step_in(texts):
    (step,) = re.findall(r"workflow retry \w+ --step (\w+) --result", "\n".join(texts))
    return step


def test_a_second_press_does_not_vouch_for_the_next_undo(cluster, shop, caplog):
    shop.broken = {"c", "undo B", "undo A"}
    run = shop.workflow(lambda: [*map(shop.book, "abc")]).submit()
    first = step_in(letters(cluster))
    assert step_in(run.info()["summary"]) == run.info()["result_for"] == first
    run.retry(result=None, step=first)
    assert 'undo shop.unbook {"text":"b","result":"B"} is marked as done by hand' in caplog.text
    second = step_in(letters(cluster))
    for again in ({}, {"step": first}):
        with pytest.raises(Refused, match=re.escape('undo shop.unbook {"text":"a","result":"A"}')):
            run.retry(result=None, **again)
    assert step_in(letters(cluster)) == second != first
    shop.broken = set()
    run.retry()
    cluster.run_until_idle()
    assert shop.done == ["a", "b", "undo A"]


def test_a_long_error_leaves_room_for_the_command_in_the_letter(cluster, shop):
    @shop.do.undo
    def grumble(text: str) -> None:
        raise GiveUp("no " * 500)

    shop.broken = {"b"}
    run = shop.workflow(lambda: [shop.do("a" * 500), shop.do("b")]).submit()
    assert step_in(letters(cluster)) == run.info()["result_for"]


def test_a_lost_result_that_an_undo_takes_must_name_its_step(cluster, shop, caplog):
    shop.do.undo(shop.unbook)
    run = shop.workflow(lambda: [shop.do.submit("mute").result(default=""), workflows.receive("x")]).submit()
    cluster.crash(shop.do, "return")
    cluster.advance("1m")
    run.cancel()
    (letter,) = letters(cluster)
    assert "needs its result" in letter
    with pytest.raises(Refused, match="step: is needed"):
        run.retry(result="M")
    run.retry(result="M", step=step_in([letter]))
    assert (letters(cluster), shop.done) == ([], ["mute", "undo M"])
    assert 'step shop.do {"text":"mute"} has got that result' in caplog.text


def test_the_command_for_a_lost_result_does_not_count_for_the_next_one(cluster, shop):
    run = shop.workflow(lambda: shop.do("mute a") + shop.do("mute b")).submit()
    cluster.crash(shop.do, "return")
    first = step_in(letters(cluster))
    with pytest.raises(Refused, match="step: goes only with a result"):
        run.retry(step=first)
    cluster.crash(shop.do, "return")
    run.retry(result="A", step=first)
    second = step_in(letters(cluster))
    with pytest.raises(Refused, match="does not wait for a result of task"):
        run.retry(result="A", step=first)
    run.retry(result="B", step=second)
    assert run.result() == "AB"


def step_in_doubt(cluster, shop):
    @shop.app.task
    def pay(text: str) -> str:
        shop.done.append(text)
        return text.upper()

    run = shop.workflow(lambda: [pay("a"), pay("b")]).submit()
    cluster.crash(pay, "return")
    cluster.run_until_idle()
    (step,) = cluster.in_doubt()
    return run, step, pay


def test_a_run_goes_on_with_the_result_of_a_resolution(cluster, shop):
    run, step, _ = step_in_doubt(cluster, shop)
    cluster.resolve(step, executed=True, result="from the bank")
    assert (run.result(), shop.done, letters(cluster)) == (["from the bank", "B"], ["a", "b"], [])


def test_a_result_that_does_not_fit_is_refused_and_the_step_stays_in_doubt(cluster, shop):
    run, step, _ = step_in_doubt(cluster, shop)
    with pytest.raises(Refused, match=r"does not fit the type that shop\.pay returns: Expected str"):
        cluster.resolve(step, executed=True, result=7)
    cluster.resolve(step, executed=True, result="seven")
    assert (run.result(), shop.done) == (["seven", "B"], ["a", "b"])


def test_a_result_that_no_worker_could_check_can_be_given_again(cluster, shop, monkeypatch):
    async def no_answer(*_):
        return ""

    monkeypatch.setattr(WorldAsNode, "result_refusal", no_answer)
    run, step, _ = step_in_doubt(cluster, shop)
    cluster.resolve(step, executed=True, result=7)
    run.retry(result=8, step=step_in(letters(cluster)))
    cluster.run_until_idle()
    assert "does not fit its type" in run.info()["error"]
    run.retry(result="seven", step=step_in(letters(cluster)))
    assert (run.result(), shop.done) == (["seven", "B"], ["a", "b"])


def test_the_result_of_a_resolution_that_has_failed_does_not_count_for_the_next(cluster, shop, monkeypatch):
    async def no_quorum(*_):
        raise Unavailable("no leader is known")

    run, step, _ = step_in_doubt(cluster, shop)
    with monkeypatch.context() as patch:
        patch.setattr(WorldAsNode, "propose", no_quorum)
        with pytest.raises(Unavailable):
            cluster.resolve(step, executed=True, result="a mistake")
    cluster.resolve(step, executed=True)
    run.retry(result="right", step=step_in(letters(cluster)))
    assert run.result() == ["right", "B"]


def test_the_result_of_a_resolution_that_loses_a_race_does_not_count(cluster, shop, monkeypatch):
    propose = WorldAsNode.propose

    async def after_a_rival(node, commands, timeout_ms):
        await propose(node, (replace(commands[0], verdict=Verdict.NOT_EXECUTED),), timeout_ms)
        return await propose(node, commands, timeout_ms)

    run, step, pay = step_in_doubt(cluster, shop)
    with monkeypatch.context() as patch:
        patch.setattr(WorldAsNode, "propose", after_a_rival)
        with pytest.raises(Refused, match="no suspect"):
            cluster.resolve(step, executed=True, result="of the first attempt")
    assert supplied_result(parse_id(step), cluster._world.log) is None
    cluster.crash(pay, "return")
    cluster.run_until_idle()
    cluster.resolve(step, executed=True)
    run.retry(result="of the second", step=step_in(letters(cluster)))
    assert run.result() == ["of the second", "B"]


def test_a_task_that_a_run_has_submitted_with_a_key_needs_no_result(cluster, shop):
    @shop.app.task
    def pay() -> str:
        return "paid"

    shop.workflow(lambda: pay.options(key="own").submit() and workflows.receive("x")).submit()
    cluster.crash(pay, "return")
    cluster.run_until_idle()
    (task,) = cluster.in_doubt()
    with pytest.raises(Refused, match=r"run \w+ has submitted it with a key .* Resolve it without a result"):
        cluster.resolve(task, executed=True, result="paid")


def test_a_failed_undo_is_marked_as_done_with_null_whatever_it_returns(cluster, shop):
    @shop.do.undo
    def refund(text: str) -> str:
        raise GiveUp("the bank is closed")

    shop.broken = {"b"}
    run = shop.workflow(lambda: [shop.do("a"), shop.do("b")]).submit()
    run.retry(result=None, step=step_in(letters(cluster)))
    cluster.run_until_idle()
    assert run.info()["is_over"]
