"""What a cancel and a retry of a run with undos do, and what they tell a person."""

from contextlib import nullcontext, suppress

import pytest

from oncekeeper import Refused, StepFailed, UnknownTask, workflows
from oncekeeper.chaos.testing.cancel_judge import _runs as summaries
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.node.views.runs.troubled_runs import troubled_runs
from oncekeeper.runs.concerns import Concern
from tests.support.workflow_shop import BookingShop, cancelled, letters


@pytest.fixture
def cluster(oncekeeper_cluster):
    return oncekeeper_cluster


@pytest.fixture
def shop(cluster):
    return BookingShop()


def causes(cluster):
    cluster.run_until_idle()
    return [
        each.cause.title
        for each in cluster._world.attempts
        if each.cause and each.handler.endswith(":halted")
    ]


def test_a_claimed_step_that_waits_for_a_worker_does_not_start_after_a_cancel(cluster, shop):
    @shop.app.task
    def press(text: str) -> None:
        shop.do(text)
        run.cancel()

    run = shop.workflow(lambda: [each.result() for each in [*map(press.submit, "abcdef")]]).submit()
    assert (letters(cluster), run.status(), len(shop.done)) == ([], "cancelled", 1)


@pytest.mark.parametrize(("catches", "count"), [(StepFailed, 0), (Exception, 1)])
def test_a_cancelled_fallback_is_new_work_unless_it_answers_the_cancel(cluster, shop, catches, count):
    def code():
        shop.book("a")
        try:
            shop.book("broken") if catches is StepFailed else workflows.receive("never")
        except catches:
            shop.do.options(queue="closed").submit("fallback").result()

    shop.broken = {"broken"}
    cluster.pause("closed")
    cancelled(cluster, shop.workflow(code))
    assert (len(letters(cluster)), shop.done) == (count, ["a", "undo A"])


@pytest.mark.parametrize("is_open", [False, True])
def test_a_cancel_after_a_commit_names_what_stays_and_what_has_not_run(cluster, shop, is_open):
    def code():
        shop.book("card")
        workflows.commit()
        if not is_open:
            workflows.first([shop.do.submit("pack")])
            with pytest.raises(workflows.RunCancelled):
                workflows.receive("never")
        shop.do.options(delay="1d" if is_open else None).submit("ship").result()

    cancelled(cluster, shop.workflow(code))
    (letter,) = letters(cluster)
    assert 'because of commit(): shop.book {"text":"card"}. It has not run shop.do' in letter
    assert causes(cluster) == [Concern.HALF_DONE]


@pytest.mark.parametrize("end", ["child fails", "caught", "restart", "fails", "cancel", "closed"])
def test_a_letter_names_what_the_commit_of_a_child_keeps_and_no_run_stays_open(cluster, shop, end):
    @shop.app.workflow
    def child() -> None:
        shop.book("laptop")
        workflows.commit()
        shop.do("ship")

    @shop.app.workflow
    def parent(again: bool = False) -> None:
        if again:
            return
        end == "closed" or shop.book("account")
        with suppress(StepFailed) if end in ("caught", "restart") else nullcontext():
            child()
        end == "restart" and workflows.restart(again=True)
        end == "cancel" and workflows.receive("never")
        shop.do("payroll")

    shop.broken = {"ship"} if end in ("child fails", "caught", "restart") else {"payroll"}
    run = parent.submit()
    cluster.advance(5)
    if end == "cancel":
        run.cancel()
    if end == "closed":
        (letter,) = cluster.dead_letters()
        cluster.client.close_letter(cluster.describe(letter).id, "given up")
    assert sum('commit(): shop.book {"text":"laptop"}' in each for each in letters(cluster)) == 1
    assert [each.is_over for each in summaries(cluster)] == [True, True]
    assert "undo LAPTOP" not in shop.done


def test_closing_the_letter_of_a_failed_undo_gives_the_run_up_under_a_cause_of_its_own(cluster, shop):
    shop.broken = {"b", "undo A"}
    run = shop.workflow(lambda: [*map(shop.book, "ab")]).submit()
    cluster.run_until_idle()
    (letter,) = (each for each, why in cluster.dead_letters().items() if "has not undone" in why)
    cluster.client.close_letter(cluster.describe(letter).id, "given up")
    assert run.info()["is_over"]
    assert {Concern.FAILED, Concern.NOT_UNDONE} < {*causes(cluster)}


def test_the_retry_of_a_parent_tries_the_failed_undo_of_its_child(cluster, shop, caplog):
    @shop.app.workflow
    def child() -> None:
        shop.book("a")
        shop.book("b")

    shop.broken = {"b", "undo A"}
    run = shop.workflow(child).submit()
    cluster.run_until_idle()
    child_id = run.info()["timeline"][1]["task"]
    (need,) = at_once(troubled_runs(WorldAsNode(cluster._world), cluster._world.wall_ms)).needs
    assert child_id in need.title
    assert f"a child of run {run.id}" in need.title
    with pytest.raises(Refused, match=f"Give it to its child: run {child_id}"):
        run.retry(result=None)
    shop.broken = set()
    run.retry()
    cluster.run_until_idle()
    assert (shop.done, child_id in caplog.text) == (["a", "undo A"], True)


@pytest.mark.parametrize("block", [nullcontext, workflows.shield])
def test_a_retry_starts_no_step_after_a_finally_has_let_its_lock_go(cluster, shop, caplog, block):
    @shop.app.workflow(if_failed="wait")
    def flow() -> None:
        shop.book("a")
        try:
            shop.book("b")
        finally:
            with block():
                shop.do("unlock")

    shop.broken, run = {"b"}, flow.submit()
    cluster.run_until_idle()
    shop.broken = set()
    run.retry()
    cluster.run_until_idle()
    assert (shop.done, "has started shop.do since" in caplog.text) == (["a", "unlock"], True)


@pytest.mark.parametrize(
    "why", ["a saga() has undone", "a child that has undone", "has started shop.do since"]
)
def test_a_retry_that_cannot_start_the_failed_step_says_why(cluster, shop, caplog, why):
    child = shop.workflow(lambda: [*map(shop.book, "ab")])

    @shop.app.workflow(if_failed="wait")
    def parent() -> None:
        shop.book("card")
        if "child" in why:
            child()
        with workflows.saga() if "saga" in why else nullcontext():
            shop.book("a")
            try:
                shop.book("b")
            except StepFailed:
                "started" in why and shop.do("refund")
                raise

    shop.broken, run = {"b"}, parent.submit()
    cluster.run_until_idle()
    shop.broken = set()
    run.retry()
    cluster.run_until_idle()
    assert (why in caplog.text, "b" in shop.done) == (True, False)


def test_a_run_that_was_cancelled_says_so(cluster, shop):
    flow = shop.workflow(lambda: workflows.receive("never"))
    with pytest.raises(Refused, match="the run is over, and was cancelled"):
        cancelled(cluster, flow).retry()
    run = flow.options(delay="1h").submit()
    run.cancel()
    with pytest.raises(UnknownTask, match="was cancelled before it began"):
        run.info()
    with pytest.raises(Refused, match="nothing to retry: the run was cancelled before it began") as refused:
        run.retry()
    assert (refused.type, refused.value.status) == (Refused, 409)


def test_a_step_that_has_raised_and_took_effect_is_not_said_to_have_died(cluster, shop):
    @shop.app.task(strict=True)
    def wire() -> int:
        raise TimeoutError

    run = shop.workflow(wire).submit()
    cluster.run_until_idle()
    cluster.resolve(*cluster.in_doubt(), executed=True)
    cluster.run()
    assert "it has raised builtins.TimeoutError" in run.info()["error"]


def _parent_of_a_waiting_child(cluster, shop, own_step):
    """The step "x" of a grandchild waits in a paused queue, and "y" follows it."""

    @shop.app.workflow
    async def child(depth: int) -> None:
        if depth:
            await child(depth - 1)
        else:
            await shop.book.options(queue="closed").submit("x").result_async()
            await shop.book.submit("y").result_async()

    @shop.app.workflow(if_failed="wait")
    def parent() -> None:
        started = child.submit(1)
        shop.book(own_step)
        started.result()

    cluster.pause("closed")
    run = parent.submit()
    cluster.advance(5)
    return run


@pytest.mark.parametrize(("act", "done"), [("retry", ["b"]), ("cancel", ["undo Y", "undo X"])])
def test_the_child_of_a_failed_run_that_waits_goes_on_and_the_run_says_so(cluster, shop, act, done):
    shop.broken = {"b"}
    run = _parent_of_a_waiting_child(cluster, shop, "b")
    assert run.status() == "failed"
    assert "Its open steps and children go on, unless you cancel it: shop.child" in "".join(
        run.info()["summary"]
    )
    cluster.resume("closed")
    assert (len(letters(cluster)), shop.done) == (1, ["x", "y"])
    shop.broken = set()
    getattr(run, act)()
    assert (letters(cluster), shop.done[2:]) == ([], done)


def test_a_cancel_has_stopped_the_steps_of_all_children_when_it_returns(cluster, shop):
    run = _parent_of_a_waiting_child(cluster, shop, "b")
    cluster.pause("default")  # so no turn can pass the cancel on
    run.cancel()
    cluster.resume("closed")
    cluster.advance(5)
    assert shop.done == ["b"]
    cluster.resume("default")
    assert (letters(cluster), run.status(), shop.done) == ([], "cancelled", ["b", "undo B"])


def test_a_cancelled_run_whose_clean_up_fails_is_not_called_failed(cluster, shop):
    def code():
        shop.book("a")
        try:
            workflows.receive("never")
        finally:
            with workflows.shield():
                shop.do("unlock")

    shop.broken = {"unlock"}
    cancelled(cluster, shop.workflow(code))
    assert sorted(causes(cluster)) == sorted([Concern.RAISED_AFTER_CANCEL, Concern.CLEAN_UP])
    assert sorted(("it was cancelled" in each, "it has failed" in each) for each in letters(cluster)) == [
        (False, False),
        (True, False),
    ]


@pytest.mark.parametrize("broken", ["nothing", "undo A"])
def test_a_retry_during_a_cancel_says_that_the_cancel_stands(cluster, shop, caplog, broken):
    shop.broken = {broken}
    run = shop.workflow(lambda: [shop.book("a"), workflows.receive("never")]).submit()
    cluster.advance(5)
    run.cancel()
    broken == "nothing" or cluster.run_until_idle()
    run.retry()
    assert "it was cancelled by a test, and a retry does not take that back" in caplog.text


@pytest.mark.parametrize(
    ("count", "are_all_named"), [(15, True), pytest.param(200, False, marks=pytest.mark.nightly)]
)
def test_a_forced_end_names_each_undo_that_is_missing(cluster, shop, count, are_all_named):
    texts = [f"seat-{at}." for at in range(count)]

    @shop.app.workflow
    def child() -> None:
        for text in texts[1:]:
            shop.book.submit(text)

    run = shop.workflow(lambda: [shop.book(texts[0]), child(), workflows.receive("never")]).submit()
    cluster.run_until_idle()
    run.cancel(force=True)
    said = "\n".join(letters(cluster))
    named = [text for text in texts if text in said]
    assert (named == texts) == are_all_named
    assert are_all_named or f"and {count - len(named)} more: oncekeeper workflow show {run.id}" in said
    rows = [row for row in run.info()["timeline"] if (row["kind"], row["state"]) == ("undo", "not done")]
    assert sorted(row["arguments"] for row in rows) == sorted(
        f'{{"text":"{text}","result":"{text.upper()}"}}' for text in texts
    )


def test_a_forced_end_asks_for_no_undo_of_a_step_that_a_retry_has_not_started(cluster, shop):
    shop.broken = {"a"}
    run = shop.workflow(lambda: shop.book("a")).submit()
    cluster.run_until_idle()
    run.retry()
    run.cancel(force=True)
    assert (letters(cluster), shop.done) == ([], [])


def test_the_letter_of_a_failed_undo_says_that_its_run_was_cancelled(cluster, shop):
    shop.broken = {"undo A"}
    run = shop.workflow(lambda: [shop.book("a"), workflows.receive("never")]).submit()
    cluster.advance(5)
    run.cancel()
    (letter,) = letters(cluster)
    assert "the run was cancelled, and its clean-up has failed: shop.unbook has not undone" in letter
