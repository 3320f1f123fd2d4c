"""A step fails after its run has gone on without it. A retry must not ship what was refunded meanwhile."""

import asyncio
from contextlib import suppress

import pytest

from oncekeeper import Refused, StepFailed, TaskFailed, workflows
from tests.support.workflow_shop import BookingShop, letters


@pytest.fixture
def cluster(oncekeeper_cluster):
    return oncekeeper_cluster


@pytest.fixture
def shop(cluster):
    shop = BookingShop()
    shop.broken = {"ship"}
    shop.ship = lambda: shop.do.options(delay="1h").submit("ship")
    return shop


def _times_out(step):
    with pytest.raises(TimeoutError):
        step.result(timeout=2)


def _retried(cluster, shop, flow):
    run = flow.submit()
    run.send("withdraw")
    cluster.run_until_idle()
    shop.broken = set()
    run.retry()
    cluster.run_until_idle()
    return run


NEWS = {
    "a message": lambda _: workflows.receive("withdraw"),
    "no message": lambda _: workflows.receive("confirm", timeout=2),
    "a timeout": _times_out,
    "a sleep": lambda _: workflows.sleep(2),
}


@pytest.mark.parametrize("asks", [False, True])
@pytest.mark.parametrize("news", NEWS)
def test_any_step_that_follows_a_message_or_a_time_may_be_the_refund(cluster, shop, news, asks):
    def code():
        step = shop.ship()
        NEWS[news](step)
        shop.do("refund")
        if asks:
            step.result()

    run = _retried(cluster, shop, shop.workflow(code))
    assert shop.done == ["refund"]
    assert "will not repeat that step, because the run has started shop.do since" in run.info()["error"]


def test_another_coroutine_may_have_refunded(cluster, shop):
    async def withdraws():
        await workflows.receive_async("withdraw")
        await shop.do.submit("refund").result_async()

    async def code():
        await asyncio.gather(shop.ship().result_async(), withdraws())

    _retried(cluster, shop, shop.workflow(code))
    assert shop.done == ["refund"]


@pytest.mark.parametrize("way", ["call", "after a commit", "block"])
def test_an_undo_counts_whatever_has_led_to_it(cluster, shop, way):
    def code():
        step = shop.ship()
        with suppress(LookupError), workflows.saga():
            shop.book("hold")
            if way == "block":
                raise LookupError
        if way == "after a commit":
            workflows.commit()
        if way != "block":
            shop.unbook("hold", "HOLD")
        step.result()

    run = _retried(cluster, shop, shop.workflow(code))
    assert (run.status(), shop.done) == ("failed", ["hold", "undo HOLD"])


def test_a_retry_repeats_a_step_if_the_run_has_only_waited_or_gone_on_after_successes(cluster, shop):
    def code():
        workflows.sleep(1)
        step = shop.ship()
        shop.do(shop.do.submit("a").result(timeout=60))
        workflows.receive("withdraw")
        _times_out(step)
        step.result()

    run = _retried(cluster, shop, shop.workflow(code))
    assert (run.status(), shop.done) == ("succeeded", ["a", "A", "ship"])


def test_a_person_is_told_of_the_steps_that_have_followed_a_result(cluster, shop):
    run = shop.workflow(lambda: [shop.ship(), shop.do("check"), shop.do("go on")][-1]).submit()
    cluster.run_until_idle()
    assert run.info()["summary"][2].endswith('have not undone its purpose: shop.do {"text":"go on"}')


def _with_a_waiting_child(cluster, shop, code):
    """Returns the parent, and the child that has failed. ``code`` gets the handle of that."""

    @shop.app.workflow(if_failed="wait")
    def ships() -> None:
        shop.book("box")
        shop.ship().result()

    run = shop.workflow(lambda: code(ships.submit())).submit()
    cluster.run_until_idle()
    shop.broken = set()
    return run, ships.run(run.info()["timeline"][1]["task"])


@pytest.mark.parametrize("is_refunded", [False, True])
@pytest.mark.parametrize("by_letter", [False, True])
def test_the_retry_of_a_child_heeds_what_its_parent_has_done(cluster, shop, by_letter, is_refunded):
    def code(child):
        workflows.sleep(60)
        if is_refunded:
            shop.do("refund")
        child.result()

    _, child = _with_a_waiting_child(cluster, shop, code)
    reason = "has started shop.do since"
    if by_letter:
        cluster.retry(*cluster.dead_letters())
        assert [reason in each for each in letters(cluster)] == [True] * is_refunded
    elif is_refunded:
        with pytest.raises(Refused, match=reason):
            child.retry()
    else:
        child.retry()
    cluster.run_until_idle()
    assert shop.done == ["box", "refund" if is_refunded else "ship"]


def test_a_parent_gets_the_failure_of_a_child_with_undos_only_when_that_is_given_up(cluster, shop):
    def code(child):
        with suppress(StepFailed):
            child.result()
        shop.do("pick up")

    run, child = _with_a_waiting_child(cluster, shop, code)
    assert (run.status(), len(letters(cluster)), shop.done) == ("running", 1, ["box"])
    child.cancel()
    run.result()
    assert shop.done == ["box", "undo BOX", "pick up"]
    with pytest.raises(TaskFailed):
        child.result()
