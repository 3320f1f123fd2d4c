"""What becomes of the undos of a child that is still open when its parent fails, or calls one of them by hand.

The application is global, because a run reads from global names whether a child's code has undos.
"""

from contextlib import nullcontext, suppress

import pytest

from oncekeeper import App, GiveUp, StepFailed, workflows
from oncekeeper.runs import entries as e
from oncekeeper.runs.rival_pages import may_swap
from oncekeeper.worker.attempts import hosts
from tests.support.workflow_shop import letters

app = App("stock", strict=True)
done = []
TWICE = "these undos may have run twice"


@app.task
def reserve(order: int, item: str = "A") -> None:
    done.append("reserve")


@reserve.undo
def release(order: int, item: str = "A") -> None:
    done.append("release")


@app.task
def charge() -> None:
    raise GiveUp("declined")


@app.task
def ship() -> None:
    done.append("ship")


@app.workflow
def hold(depth: int = 0, after: str = "0s") -> None:
    if depth:
        hold(depth - 1)
        return
    workflows.sleep(after)
    reserve(7)
    workflows.sleep("1h")
    ship()


@app.workflow
def hold_for_good() -> None:
    hold()
    workflows.commit()


@app.workflow
def hold_until_told() -> None:
    reserve(7)
    with workflows.shield():
        workflows.receive("go on")


@app.workflow
def give_back() -> None:
    release(7)


@app.workflow
def idle() -> None:
    workflows.sleep("1d")


@app.workflow
def flow() -> None:
    CODE[0]()


@app.workflow
def fails_after(depth: int) -> None:
    flow() if depth else CODE[0]()
    charge()


@app.workflow(if_failed="wait")
def patient() -> None:
    CODE[0]()


CODE = []


@pytest.fixture(params=["kept in memory", "replayed"])
def cluster(oncekeeper_cluster, request):
    done.clear()
    hosts[-1].runs.short_max = 0 if request.param == "replayed" else 512
    return oncekeeper_cluster


def start(code, workflow=flow, *arguments):
    CODE[:] = [code]
    return workflow.submit(*arguments)


def repeats(cluster):
    return sum(TWICE in each for each in letters(cluster))


@pytest.mark.thinned(3)
@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("order", [7, 8])
def test_a_clean_up_does_not_repeat_the_undo_of_a_cancelled_child(cluster, depth, order):
    def code():
        hold.submit(depth)
        try:
            workflows.sleep("30m")
        finally:
            with workflows.shield():
                release(order, "A")

    run = start(code)
    cluster.advance("5m")
    run.cancel()
    cluster.advance(5)
    assert (run.status(), letters(cluster)) == ("cancelled", [])
    assert done == ["reserve", "release"] + ["release"] * (order != 7)


def test_a_clean_up_does_not_wait_for_ever_for_a_child_that_waits_for_it(cluster):
    def code():
        child = hold_until_told.submit()
        try:
            workflows.sleep("30m")
        finally:
            with workflows.shield():
                release(7)
                child.send("go on")

    run = start(code)
    cluster.advance("5m")
    run.cancel()
    assert (repeats(cluster), run.status(), done) == (1, "cancelled", ["reserve", "release", "release"])


@pytest.mark.parametrize("call", [lambda: release(7), give_back], ids=["step", "child"])
@pytest.mark.parametrize("child_is", ["cancelled", "awaited"])
def test_a_call_by_hand_beside_a_child_that_goes_on_is_named(cluster, call, child_is):
    def code():
        child = hold.submit()
        workflows.sleep("10m")
        call()
        if child_is == "awaited":
            child.result()
        charge()

    start(code)
    assert (repeats(cluster), done.count("release")) == (1, 2)


@pytest.mark.parametrize("depth", [0, 1])
def test_a_step_that_a_child_takes_after_the_call_by_hand_is_still_undone(cluster, depth):
    def code():
        child = hold.submit(after="1h")
        release(7)
        child.result()

    start(code, fails_after, depth)
    assert (repeats(cluster), done) == (1, ["release", "reserve", "ship", "release"])


@pytest.mark.parametrize("order", [7, 8])
def test_a_call_before_the_child_or_with_other_arguments_is_not_named(cluster, order):
    def code():
        idle.submit()
        release(7) if order == 7 else None
        hold.submit()
        workflows.sleep("10m")
        release(8) if order == 8 else None
        charge()

    start(code)
    assert (repeats(cluster), done.count("release")) == (0, 2)


def test_a_call_by_hand_and_the_end_of_a_child_keep_their_order():
    ended = [e.Finished(1, e.Conclusion("cancelled"))]
    assert not may_swap([e.MayRepayParent(2, "release", e.NULL)], ended)


def fail_beside(child, commits=False):
    child.submit()
    workflows.sleep("10m")
    if commits:
        workflows.commit()
    charge()


def test_a_run_that_fails_stops_and_undoes_a_child_with_undos(cluster):
    run = start(lambda: fail_beside(hold))
    (letter,) = letters(cluster)
    assert ("began to undo" in letter, run.info()["is_over"], done) == (True, True, ["reserve", "release"])


@pytest.mark.parametrize(
    ("workflow", "child", "commits"),
    [(flow, hold_for_good, False), (flow, hold, True), (patient, hold, False)],
)
def test_a_failed_run_that_waits_says_that_its_child_goes_on(cluster, workflow, child, commits):
    def code():
        with workflows.shield():
            pass
        fail_beside(child, commits)

    run = start(code, workflow)
    (letter,) = letters(cluster)
    assert "These children were still running, and go on: stock.hold" in letter
    assert (run.info()["is_over"], done) == (False, ["reserve", "ship"])


@pytest.mark.parametrize("cause", ["is in no except", "A child was still open", "has committed steps"])
def test_the_letter_for_a_call_that_is_left_out_names_its_cause(cluster, cause):
    def code():
        children = {"A child was still open": idle, "has committed steps": hold_for_good}
        child = children[cause].submit() if cause in children else None
        with suppress(StepFailed), workflows.saga():
            reserve(8)
            charge()
        if cause == "has committed steps":
            child.result()
        with workflows.shield() if child else nullcontext():
            release(8)

    start(code)
    (letter,) = letters(cluster)
    assert (cause in letter, "close this letter" in letter) == (True, True)
    assert ("commit()" in letter) == (cause == "is in no except")
