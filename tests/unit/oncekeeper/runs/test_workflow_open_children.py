"""What becomes of the undos of a child that is still open when its parent fails, or calls one of them by hand.

The application is global, because a run reads from global names whether a child's code has undos.
"""

import pytest

from oncekeeper import App, GiveUp, workflows
from oncekeeper.worker.attempts import hosts
from tests.support.workflow_shop import letters, stops

app = App("stock", strict=True)
done = []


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
def flow() -> None:
    CODE[0]()


@app.workflow(if_failed="wait")
def patient() -> None:
    CODE[0]()


CODE = []


@pytest.fixture(params=["kept in memory", "replayed"])
def cluster(oncekeeper_cluster, request):
    done.clear()
    hosts[-1].runs.short_max = 0 if request.param == "replayed" else 512
    return oncekeeper_cluster


def start(code, workflow=flow):
    CODE[:] = [code]
    return workflow.submit()


def refusals(cluster):
    return sum("it calls the undo stock.release" in each for each in stops(cluster))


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
    assert (refusals(cluster), run.status()) == ((1, "stopped") if order == 7 else (0, "cancelled"))
    assert done == ["reserve", "release"] + ["release"] * (order != 7)


@pytest.mark.parametrize("after", ["0s", "1h"])
def test_a_call_beside_a_child_stops_the_run_until_the_child_has_handed_over_its_undo(cluster, after):
    def code():
        hold.submit(after=after)
        workflows.sleep(10)
        release(7)
        charge()

    run = start(code)
    assert (refusals(cluster), run.status(), done.count("release")) == (1, "stopped", 0)
    cluster.advance("3h")
    assert (refusals(cluster), run.status(), done) == (0, "failed", ["reserve", "ship", "release"])


def test_a_call_before_the_child_is_new_work(cluster):
    start(lambda: [release(7), fail_beside(hold)])
    letters(cluster)
    assert done == ["release", "reserve", "release"]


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
