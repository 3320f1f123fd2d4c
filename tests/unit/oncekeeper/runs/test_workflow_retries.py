"""Runs that fail, or stop for a lost result, and how they go on."""

import pytest

from oncekeeper import (
    Refused,
    StepFailed,
    TaskFailed,
)
from tests.support.workflow_shop import Shop


@pytest.fixture
def shop(oncekeeper_cluster):
    return Shop()


@pytest.mark.parametrize("by_letter", [False, True])
def test_a_retry_goes_on_from_the_failed_step(oncekeeper_cluster, shop, by_letter):
    shop.broken = {"b"}
    run = shop.workflow(lambda: shop.do("a") + shop.do("b") + shop.do("c")).submit()
    for _ in range(2):
        with pytest.raises(TaskFailed, match=r"step shop\.do has failed: GiveUp: b is broken"):
            run.result()
        ((letter, reason),) = oncekeeper_cluster.dead_letters().items()
        assert "b is broken" in reason
        shop.broken = set() if _ else shop.broken
        oncekeeper_cluster.retry(letter) if by_letter else run.retry()
        oncekeeper_cluster.run()
    assert (run.result(), shop.done) == ("ABC", ["a", "b", "c"])
    oncekeeper_cluster.run_until_idle()
    assert oncekeeper_cluster.dead_letters() == {}


def test_a_retry_does_not_repeat_a_step_whose_failure_was_undone(shop):
    def saga():
        shop.do("book")
        try:
            shop.do("pay")
        except StepFailed:
            shop.do("unbook")
            raise

    shop.broken = {"pay"}
    run = shop.workflow(saga).submit()
    for _ in range(2):
        with pytest.raises(TaskFailed, match="a retry will not repeat that step"):
            run.result()
        shop.broken = set()
        run.retry()
    assert shop.done == ["book", "unbook"]


def test_the_retry_of_a_parent_lets_its_child_go_on(shop):
    @shop.app.workflow
    def child() -> str:
        return shop.do("a") + shop.do("b")

    shop.broken = {"b"}
    run = shop.workflow(child).submit()
    with pytest.raises(TaskFailed, match="b is broken"):
        run.result()
    for act in ("retry", "cancel"):
        with pytest.raises(Refused, match=f"{act} that run"):
            getattr(child.run(run.info()["timeline"][1]["task"]), act)()
    shop.broken = set()
    run.retry()
    assert (run.result(), shop.done) == ("AB", ["a", "b"])


def test_nobody_but_its_run_may_retry_a_step(oncekeeper_cluster, shop):
    run = shop.workflow(lambda: shop.do.options(delay="1h").submit("a").result()).submit()
    oncekeeper_cluster.run()
    oncekeeper_cluster.cancel(step := run.info()["timeline"][1]["task"])
    with pytest.raises(Refused, match=f"it is a step of run {run.id}"):
        oncekeeper_cluster.retry(step)
    with pytest.raises(TaskFailed, match=r"step shop\.do was cancelled"):
        run.result()


def test_a_step_in_doubt_holds_its_run_until_a_person_decides(oncekeeper_cluster, shop):
    @shop.app.task
    def mail():
        shop.done.append("mail")

    run = shop.workflow(lambda: mail() or shop.do("b")).submit()
    oncekeeper_cluster.crash(mail)
    oncekeeper_cluster.run_until_idle()
    (step,) = oncekeeper_cluster.in_doubt()
    assert (
        run.info()["summary"][1] == f"It waits for step shop.mail, which is in doubt: oncekeeper why {step}"
    )
    oncekeeper_cluster.resolve(step, executed=True)
    assert (run.result(), shop.done) == ("B", ["mail", "b"])


def test_a_lost_result_stops_the_run_until_it_is_supplied(oncekeeper_cluster, shop):
    run = shop.workflow(lambda: shop.do("mute") + shop.do("b")).submit()
    oncekeeper_cluster.crash(shop.do, "return")
    oncekeeper_cluster.run_until_idle()
    assert (run.status(), run.info()["needs_result"]) == ("stopped", True)
    assert "--result JSON" in next(iter(oncekeeper_cluster.dead_letters().values()))
    with pytest.raises(Refused, match="result: is needed"):
        run.retry()
    with pytest.raises(Refused, match=r"does not fit the type that shop\.do returns: Expected str"):
        run.retry(result=5)
    run.retry(result="X")
    assert (run.result(), shop.done) == ("XB", ["mute", "b"])
