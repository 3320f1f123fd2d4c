"""After a reschedule to a later time, ``expires`` counts from that, whatever else the task must wait for."""

from __future__ import annotations

from typing import Any

import pytest

from oncekeeper import App, Retry, current_task
from oncekeeper.chaos.testing import InMemoryCluster

app = App("post", retries=1, retry_delay=30, retry_delay_max=30)


@app.task(expires="10m")
def send(user: int, failures: int = 0) -> None:
    if current_task().attempt <= failures:
        raise OSError("busy")


@app.task(expires="10m", per="user", ordered=True)
def send_in_order(user: int, failures: int = 0) -> None:
    if current_task().attempt <= failures:
        raise OSError("busy")


@app.task(expires="10m", per="user", unique="waiting")
def send_once(user: int, failures: int = 0) -> None: ...


@app.task(expires="10m", retry_delay=300, retry_delay_max=300)
def send_slowly() -> None:
    if current_task().attempt == 1:
        raise OSError("busy")


@app.task(expires="10m")
def send_next_hour(user: int) -> None:
    if current_task().attempt == 1:
        raise Retry(after="1h")


@app.task(expires="10m", per="user", ordered=True)
def send_next_hour_in_order(user: int) -> None:
    if current_task().attempt == 1:
        raise Retry(after="1h")


@app.task(expires="10m", retries=2)
def send_next_hour_and_again() -> None:
    if current_task().attempt < 3:
        raise Retry(after="1h" if current_task().attempt == 1 else "50s")


@app.task(queue="other")
def prepare() -> None: ...


@pytest.fixture
def cluster(oncekeeper_cluster: InMemoryCluster) -> InMemoryCluster:
    oncekeeper_cluster.use(app)
    return oncekeeper_cluster


def moved(cluster: InMemoryCluster, task: Any, old: str, new: str, failures: int = 0, **options: Any) -> Any:
    handle = task.options(delay=old, **options).submit(1, failures)
    cluster.run()
    handle.reschedule(delay=new)
    return handle


def pause_for(cluster: InMemoryCluster, duration: str) -> None:
    cluster.pause()
    cluster.advance(duration)
    cluster.resume()
    cluster.run_until_idle()


@pytest.mark.parametrize("task", [send, send_in_order, send_once], ids=["plain", "ordered", "unique"])
@pytest.mark.parametrize("when_due", ["run", "enqueue"])
@pytest.mark.parametrize(("pause", "status"), [("10m", "executed"), ("12m", "cancelled")])
def test_in_a_paused_queue_it_expires_by_its_new_time(
    cluster: InMemoryCluster, task: Any, when_due: str, pause: str, status: str
) -> None:
    handle = moved(cluster, task, "1h", "5h", when_due=when_due)
    cluster.advance("299m")
    pause_for(cluster, pause)
    assert handle.status() == status


def test_a_move_to_an_earlier_time_lets_no_task_expire_sooner(cluster: InMemoryCluster) -> None:
    handle = moved(cluster, send, "9h", "1h")
    pause_for(cluster, "545m")
    assert handle.status() == "executed"


def test_it_may_wait_for_another_task(cluster: InMemoryCluster) -> None:
    handle = moved(cluster, send, "1h", "5h", after=prepare.options(delay="301m").submit())
    cluster.run_until_idle()
    assert handle.status() == "executed"


def test_it_may_wait_in_its_line(cluster: InMemoryCluster) -> None:
    handle = moved(cluster, send_in_order, "1h", "5h")
    cluster.advance("299m50s")
    send_in_order.submit(1, failures=1)
    cluster.run_until_idle()
    assert handle.status() == "executed"


@pytest.mark.parametrize("when_due", ["run", "enqueue"])
def test_people_see_its_new_time_until_it_has_ended(cluster: InMemoryCluster, when_due: str) -> None:
    handle = send.options(delay="1h", when_due=when_due).submit(1)
    cluster.run()
    submitted_for = handle.info().due
    moved_to = handle.reschedule(delay="5h")
    cluster.pause()
    cluster.advance("301m")
    assert (handle.status(), handle.info().due) == ("waiting", moved_to)
    pause_for(cluster, "1m")
    assert (handle.status(), handle.info().due) == ("executed", submitted_for)
    assert "which a reschedule may have changed" in " ".join(cluster.why(handle))


def test_other_nodes_know_its_new_time(cluster: InMemoryCluster) -> None:
    handle = moved(cluster, send, "1h", "5h")
    cluster.pause()
    cluster.advance("301m")
    for node in cluster.nodes:
        cluster.kill(node)
        cluster.start(node)
    pause_for(cluster, "1m")
    assert handle.status() == "executed"


@pytest.mark.parametrize("task", [send, send_in_order], ids=["plain", "ordered"])
def test_its_retry_counts_from_the_new_time(cluster: InMemoryCluster, task: Any) -> None:
    handle = moved(cluster, task, "1h", "5h", failures=1)
    cluster.advance("299m")
    pause_for(cluster, "2m")
    assert (handle.status(), cluster.runs(handle)) == ("executed", 2)


def test_a_retry_that_was_moved_counts_from_its_new_time(cluster: InMemoryCluster) -> None:
    handle = send_slowly.submit()
    cluster.run()
    handle.reschedule(delay="1h")
    cluster.run_until_idle()
    assert handle.status() == "executed"


@pytest.mark.parametrize("task", [send_next_hour, send_next_hour_in_order], ids=["plain", "ordered"])
@pytest.mark.parametrize("when_due", ["run", "enqueue"])
@pytest.mark.parametrize(("pause", "status"), [("10m", "executed"), ("12m", "cancelled")])
def test_in_a_paused_queue_a_delayed_task_expires_by_the_end_of_its_long_retry_delay(
    cluster: InMemoryCluster, task: Any, when_due: str, pause: str, status: str
) -> None:
    handle = task.options(delay="1m", when_due=when_due).submit(1)
    cluster.advance("60m")
    pause_for(cluster, pause)
    assert handle.status() == status


@pytest.mark.parametrize(("pause", "status"), [("10m", "executed"), ("10m45s", "cancelled")])
def test_the_end_of_a_long_retry_delay_counts_for_further_attempts(
    cluster: InMemoryCluster, pause: str, status: str
) -> None:
    handle = send_next_hour_and_again.options(delay="1m").submit()
    cluster.advance("60m")
    pause_for(cluster, pause)
    assert handle.status() == status


@pytest.mark.parametrize(("new", "until_due"), [("40d", 40 * 24 * 60), ("50395m", 50_395)])
@pytest.mark.parametrize(("pause", "status"), [("10m", "executed"), ("12m", "cancelled")])
def test_its_new_time_counts_beyond_the_35_days_for_which_the_ledger_remembers_a_reschedule(
    cluster: InMemoryCluster, new: str, until_due: int, pause: str, status: str
) -> None:
    handle = moved(cluster, send, "1h", new)
    cluster.advance(f"{until_due - 1}m")
    pause_for(cluster, pause)
    assert handle.status() == status


def test_a_long_retry_delay_does_not_postpone_the_expiry_of_a_task_without_a_delay(
    cluster: InMemoryCluster,
) -> None:
    handle = send_next_hour.submit(1)
    cluster.advance("59m")
    pause_for(cluster, "2m")
    assert (handle.status(), cluster.runs(handle)) == ("cancelled", 1)


def test_its_dead_letter_can_be_retried(cluster: InMemoryCluster) -> None:
    handle = moved(cluster, send, "1h", "5h", failures=2)
    cluster.advance("305m")
    assert handle.status() == "dead"
    cluster.retry(handle)
    cluster.run_until_idle()
    assert cluster.runs(handle) > 2


def test_after_a_cancel_and_a_retry_its_original_time_counts(cluster: InMemoryCluster) -> None:
    handle = moved(cluster, send, "5h", "1h")
    handle.cancel()
    cluster.retry(handle)
    cluster.advance("299m")
    pause_for(cluster, "2m")
    assert handle.status() == "executed"


def test_each_task_of_a_batch_expires_by_its_own_time(cluster: InMemoryCluster) -> None:
    handles = list(send.options(delay="1h").submit_many([{"user": 1}] * 4))
    cluster.run()
    handles[1].reschedule(delay="5m")
    handles[2].reschedule(delay="65m")
    pause_for(cluster, "72m")
    assert [each.status() for each in handles] == ["cancelled", "cancelled", "executed", "cancelled"]
