"""What a run leaves for others stays visible as a dead letter."""

from contextlib import suppress

from oncekeeper import App, GiveUp, StepFailed


def test_a_failed_step_into_which_a_task_was_merged_keeps_its_letter(oncekeeper_cluster):
    app, down, done = App("press"), [True], []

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
