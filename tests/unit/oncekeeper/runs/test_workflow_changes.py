"""Changes of the code while runs are open."""

import pytest

from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.node.views.runs.loading import history_of
from oncekeeper.runs import function_thread, replay
from oncekeeper.runs.rehearsal import misfit
from oncekeeper.workflows import changed, receive, settled, sleep
from tests.support.workflow_shop import Shop

LENIENT = pytest.mark.oncekeeper(deterministic=False)


def _history(cluster, run):
    return at_once(history_of(WorldAsNode(cluster._world), run.id))


@pytest.fixture
def shop(oncekeeper_cluster):
    return Shop()


def _old(shop):
    shop.do("a")
    sleep("1d")
    return shop.do("z")


CHANGES = {
    "starts shop.do": lambda shop: shop.do("new") and _old(shop),
    "sleeps": lambda shop: sleep("1d") or shop.do("z"),
    "returns": lambda shop: shop.do("a"),
    "raises ZeroDivisionError": lambda shop: 1 / 0,
}


@LENIENT
@pytest.mark.parametrize(
    "change",
    [each if each == "starts shop.do" else pytest.param(each, marks=pytest.mark.nightly) for each in CHANGES],
)
def test_code_that_does_not_fit_stops_the_run_until_it_fits_again(oncekeeper_cluster, shop, change):
    run = shop.workflow(lambda: _old(shop)).submit()
    oncekeeper_cluster.run()
    shop.code = lambda: CHANGES[change](shop)
    assert f"the code now {change}" in misfit(shop.app.handlers, _history(oncekeeper_cluster, run))
    oncekeeper_cluster.advance("25h")
    assert (run.status(), shop.done) == ("stopped", ["a"])
    (reason,) = oncekeeper_cluster.dead_letters().values()
    assert f"the code now {change}" in reason
    shop.code = lambda: _old(shop)
    assert misfit(shop.app.handlers, _history(oncekeeper_cluster, run)) == ""
    assert shop.done == ["a"]
    assert (run.result(timeout="11m"), shop.done) == ("Z", ["a", "z"])
    oncekeeper_cluster.run_until_idle()
    assert oncekeeper_cluster.dead_letters() == {}


def test_a_branch_lets_old_runs_keep_their_steps(oncekeeper_cluster, shop):
    flow = shop.workflow(lambda: _old(shop))
    old = flow.submit()
    oncekeeper_cluster.run()
    shop.code = lambda: (changed("fraud check") and shop.do("new"), _old(shop))
    new = flow.submit()
    assert old.result() == [False, "Z"]
    assert new.result() == ["NEW", "Z"]


@LENIENT
def test_only_code_that_knows_a_branch_moves_its_runs_on(oncekeeper_cluster, shop):
    def charge(fee):
        receive("confirmed")
        return shop.do(f"fee {fee}")

    flow = shop.workflow(lambda: charge(5 if changed("fee") else 3))
    branched = flow.submit()
    oncekeeper_cluster.run()
    shop.code = lambda: charge(3)
    assert "changed('fee')" in misfit(shop.app.handlers, _history(oncekeeper_cluster, branched))
    branched.send("confirmed")
    oncekeeper_cluster.advance("1s")
    assert (branched.status(), shop.done) == ("stopped", [])
    shop.code = lambda: settled("fee") or charge(5)
    first = flow.submit()
    second = flow.submit()
    assert branched.result() == "FEE 5"
    shop.code = lambda: charge(5 if changed("fee") else 3)
    first.send("confirmed")
    assert first.result() == "FEE 5"
    shop.code = lambda: charge(5)
    second.send("confirmed")
    assert second.result() == "FEE 5"


@LENIENT
def test_a_step_that_was_deployed_without_a_branch_can_get_one_later(oncekeeper_cluster, shop):
    @shop.app.task(on_doubt="rerun")
    def fraud() -> bool:
        return True

    flow = shop.workflow(lambda: _old(shop))
    old = flow.submit()
    oncekeeper_cluster.run()
    shop.code = lambda: (fraud(), _old(shop))
    new = flow.submit()
    oncekeeper_cluster.advance("1h")
    shop.code = lambda: (changed("fraud", or_called=fraud) and fraud(), _old(shop))
    assert (old.result(), new.result()) == ([False, "Z"], [True, "Z"])


@LENIENT
def test_a_history_at_its_limit_stops_the_run(oncekeeper_cluster, shop, monkeypatch):
    monkeypatch.setattr(replay, "DECISIONS_MAX", 3)
    run = shop.workflow(lambda: [shop.do(each) for each in "abcd"]).submit()
    oncekeeper_cluster.run()
    assert "the limit of 3 decisions" in run.info()["error"]
    assert shop.done == ["a", "b", "c"]


@pytest.mark.nightly
@LENIENT
def test_a_function_that_never_reaches_a_step_stops_its_own_run_only(oncekeeper_cluster, shop, monkeypatch):
    @shop.app.workflow
    def spins() -> None:
        while True:
            pass

    monkeypatch.setattr(function_thread, "STUCK_S", 1)
    flow = shop.workflow(lambda: shop.do("a"))
    stuck = spins.submit()
    other = flow.submit()
    assert other.result() == "A"
    assert "without reaching a step" in stuck.info()["error"]


def _failed_at_a_removed_step(cluster, shop, place):
    """Returns a run whose step "fee" has failed and was then removed, and a list that brings it back."""

    @shop.app.workflow
    def child() -> None:
        shop.do("fee") if place != "of a child" or has_fee else shop.do("other")

    def code():
        shop.do("a")
        if has_fee or place == "of a child":
            shop.do("fee") if place == "own" else child()
        return shop.do("z")

    shop.broken = {"fee"}
    has_fee = [True]
    run = shop.workflow(code).submit()
    cluster.run_until_idle()
    shop.broken = set()
    has_fee.clear()
    return run, has_fee


@pytest.mark.thinned(3)
@LENIENT
@pytest.mark.parametrize("by_letter", [False, True])
@pytest.mark.parametrize("place", ["own", "child", "of a child"])
def test_a_retry_starts_a_failed_step_only_when_the_code_fits(oncekeeper_cluster, shop, place, by_letter):
    run, has_fee = _failed_at_a_removed_step(oncekeeper_cluster, shop, place)
    oncekeeper_cluster.retry(*oncekeeper_cluster.dead_letters()) if by_letter else run.retry()
    oncekeeper_cluster.advance("1s")
    run.retry()  # submits again what the run waits for
    oncekeeper_cluster.advance("2m")
    (letter,) = oncekeeper_cluster.dead_letters().values()
    assert ("does not fit its history" in letter, shop.done) == (True, ["a"])
    has_fee.append(True)
    assert (run.result(timeout="11m"), shop.done) == ("Z", ["a", "fee", "z"])


@LENIENT
@pytest.mark.parametrize("place", ["own", "child", "of a child"])
def test_a_cancel_stops_a_retry_that_waits_for_code_that_fits(oncekeeper_cluster, shop, place):
    run, has_fee = _failed_at_a_removed_step(oncekeeper_cluster, shop, place)
    run.retry()
    oncekeeper_cluster.advance("1s")
    run.cancel()
    has_fee.append(True)
    oncekeeper_cluster.advance("11m")
    assert (run.status(), shop.done) == ("cancelled", ["a"])
