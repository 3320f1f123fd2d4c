"""What a run leaves for others stays visible as a dead letter."""

from contextlib import suppress

import pytest

from oncekeeper import App, GiveUp, Refused, StepFailed, workflows
from tests.support.workflow_shop import BookingShop, Shop, cancelled, letters


def test_a_failed_step_into_which_a_task_was_merged_keeps_its_letter(oncekeeper_cluster):
    app = App("press")
    down = [True]
    done = []

    @app.task(unique="waiting", queue="slow", on_doubt="rerun")
    def reindex(article: int) -> None:
        if down:
            raise GiveUp("the index is down")
        done.append(article)

    @app.workflow
    def publish() -> None:
        with suppress(StepFailed):
            reindex(1)

    oncekeeper_cluster.pause("slow")
    run = publish.submit()
    oncekeeper_cluster.advance("1s")
    reindex.submit(1)
    oncekeeper_cluster.advance("1s")
    oncekeeper_cluster.resume("slow")
    assert run.result() is None
    (letter,) = oncekeeper_cluster.dead_letters()
    down.clear()
    oncekeeper_cluster.client.retry(oncekeeper_cluster.describe(letter).id)
    oncekeeper_cluster.run_until_idle()
    assert (done, oncekeeper_cluster.dead_letters()) == ([1], {})


def test_a_message_that_comes_after_the_end_of_its_run_is_a_dead_letter(oncekeeper_cluster):
    @App("press").workflow
    def publish() -> None: ...

    run = publish.submit()
    run.result()
    run.send("paid", 5)
    oncekeeper_cluster.run_until_idle()
    (reason,) = oncekeeper_cluster.dead_letters().values()
    assert "'paid' has come after the end of its run" in reason


@pytest.mark.parametrize("commits_in", [0, 1])
def test_the_letter_after_a_commit_names_the_steps_from_before_a_restart(oncekeeper_cluster, commits_in):
    shop = BookingShop()

    @shop.app.workflow
    def rounds(number: int = 0) -> None:
        shop.book("a") if number == 0 else None
        workflows.commit() if number == commits_in else None
        rounds.restart(number + 1) if number < 2 else workflows.receive("never")

    cancelled(oncekeeper_cluster, rounds)
    (letter,) = letters(oncekeeper_cluster)
    assert 'these steps stay, because of commit(): shop.book {"text":"a"' in letter
    assert shop.done == ["a"]


def test_a_parent_says_what_the_commit_of_its_failed_child_keeps(oncekeeper_cluster):
    shop = BookingShop()

    @shop.app.workflow
    def child(depth: int) -> None:
        if depth:
            child(depth - 1)
        shop.book("a")
        workflows.commit()
        raise LookupError

    run = shop.workflow(lambda: child(1)).submit()
    oncekeeper_cluster.run_until_idle()
    said = 'These steps of its failed child shop.child stay, because of commit(): shop.book {"text":"a"}'
    assert said in run.info()["summary"]


@pytest.mark.parametrize(("later", "named"), [("charge", [True]), ("refund", [])])
def test_a_new_attempt_that_a_cancel_has_taken_for_a_clean_up_is_named(oncekeeper_cluster, later, named):
    shop = Shop()
    shop.broken = {"first"}

    @shop.app.task
    def refund(text: str) -> None:
        shop.do(text)

    def code():
        try:
            shop.do("first")
        except StepFailed:
            (shop.do if later == "charge" else refund).options(delay="3d").submit(later).result()

    run = shop.workflow(code).submit()
    oncekeeper_cluster.advance("1d")
    run.cancel()
    assert any("The cancel spares step" in each for each in run.info()["summary"])
    oncekeeper_cluster.advance("3d")
    assert shop.done == [later]
    assert [
        'in spite of its cancel: shop.do {"text":"charge"}' in each for each in letters(oncekeeper_cluster)
    ] == named


def test_a_run_says_which_undo_has_failed_and_how_many_steps_it_has_undone(oncekeeper_cluster):
    shop = BookingShop()
    shop.broken = {"c", "undo A"}
    run = shop.workflow(lambda: [*map(shop.book, "abc")]).submit()
    oncekeeper_cluster.run_until_idle()
    assert """The undo's arguments: {"text":"a","result":"A"}""" in run.info()["summary"]
    shop.broken = set()
    run.retry()
    oncekeeper_cluster.run_until_idle()
    assert "It has undone 2 steps." in run.info()["summary"]


def test_the_letter_of_a_failed_clean_up_is_closed_when_a_retry_has_done_it(oncekeeper_cluster):
    app = App("shop")
    works = iter([False, False, True, False, True])

    @app.task
    def book() -> None:
        raise GiveUp("sold out")

    @app.task
    def unlock() -> None:
        if not next(works):
            raise GiveUp("the lock is away")

    @app.workflow
    def child() -> None:
        for _ in range(2):
            try:
                book()
            except StepFailed:
                unlock()

    @app.workflow
    def parent() -> None:
        child()

    run = parent.submit()
    letters = []
    for _ in range(4):
        oncekeeper_cluster.run_until_idle()
        letters.append(sum("may be clean-ups" in each for each in oncekeeper_cluster.dead_letters().values()))
        if run.status() == "failed":
            run.retry()
    assert (run.status(), letters, oncekeeper_cluster.dead_letters()) == ("succeeded", [1, 1, 1, 0], {})


def test_the_letter_of_a_run_that_has_undone_its_steps_cannot_be_retried(oncekeeper_cluster):
    shop = BookingShop()
    shop.broken = {"b"}
    shop.workflow(lambda: [*map(shop.book, "ab")]).submit()
    oncekeeper_cluster.run_until_idle()
    (letter,) = oncekeeper_cluster.dead_letters()
    with pytest.raises(Refused, match=r"cannot retry: .* oncekeeper task close"):
        oncekeeper_cluster.retry(letter)
    oncekeeper_cluster.client.close_letter(oncekeeper_cluster.describe(letter).id, "seen")
    assert (letters(oncekeeper_cluster), shop.done) == ([], ["a", "undo A"])
