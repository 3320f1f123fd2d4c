"""Steps that their workflow's worker calls without a task."""

import contextlib
import threading
import time

import pytest
from msgspec.structs import replace

from oncekeeper import App, GiveUp, InvalidHandler, RunCancelled, StepFailed, current_task, workflows
from oncekeeper.chaos.testing.crashes import WorkerDied
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.node.views.runs.loading import find_history
from oncekeeper.runs import inline_calls
from oncekeeper.runs.entries import NULL, Called
from oncekeeper.runs.history import page_id
from oncekeeper.worker import inline_steps
from oncekeeper.worker.attempts import hosts
from tests.support.inline_steps import call_inline

pytestmark = pytest.mark.usefixtures("no_inline_step_is_slow")
INLINE = {"on_doubt": "rerun", "inline": True}


@pytest.fixture
def app(oncekeeper_cluster):
    return App("shop")


@pytest.fixture
def calls():
    return []


def tasks_of(run):
    return [row["task"] is not None for row in run.info()["timeline"] if row["kind"] == "step"]


def counting(app, calls, **options):
    @app.task(**INLINE | options)
    def double(number: int) -> int:
        calls.append(number)
        return 2 * number

    @app.workflow
    def flow(count: int) -> list[int]:
        return [double(number) for number in range(count)]

    return flow, double


def at_call(number, act):
    """Returns an ``around`` that acts once: 0 is before the first call, 1 after it, and so on."""
    visits = iter(range(1_000))
    return lambda _: act() if next(visits) == number else None


def die():
    raise WorkerDied


def test_each_step_costs_one_commit_and_no_task(app, calls, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    call_inline(app)
    writes = []
    append = oncekeeper_cluster.client._append_pages
    oncekeeper_cluster.client._append_pages = lambda some: (writes.extend(some), append(some))[1]
    run = flow.submit(5)
    assert (run.result(), calls, tasks_of(run)) == ([0, 2, 4, 6, 8], [0, 1, 2, 3, 4], [False] * 5)
    assert [each.batches for each in writes] == [()] * 6


def test_an_async_step_knows_its_task_and_has_middleware_around_it(app, calls):
    @app.middleware
    def around(task):
        calls.append(task.handler)
        yield

    @app.task(**INLINE)
    async def greet(name: str) -> str:
        return f"{current_task().handler} {current_task().arguments}"

    @app.workflow
    async def flow() -> str:
        return await greet("ann")

    caller = call_inline(app)
    assert (flow.submit().result(), calls, caller.calls) == ("shop.greet {'name': 'ann'}", ["shop.greet"], 1)


def test_a_step_that_raises_goes_on_as_a_task_with_the_same_id(app, calls):
    @app.task(**INLINE, retries=1)
    def flaky(fails: int) -> str:
        calls.append(current_task().id_text)
        if len(calls) <= fails:
            raise ValueError("not yet")
        return "done"

    @app.workflow
    def flow(fails: int) -> str:
        try:
            return flaky(fails)
        except StepFailed as failure:
            return str(failure.was(ValueError))

    call_inline(app)
    run = flow.submit(2)
    assert (run.result(), len(calls), len(set(calls)), tasks_of(run)) == ("done", 3, 1, [True])
    calls.clear()
    assert (flow.submit(3).result(), len(calls)) == ("True", 3)


@pytest.mark.parametrize("catches", [False, True])
def test_what_a_step_submits_exists_once(app, calls, catches):
    @app.task
    def mail(text: str) -> None:
        calls.append(text)

    @app.task(**INLINE)
    def pack(text: str) -> None:
        with contextlib.suppress(BaseException) if catches else contextlib.nullcontext():
            mail.submit(text)

    @app.workflow
    def flow() -> None:
        pack("first")
        pack("second")
        workflows.sleep(1)

    caller = call_inline(app)
    flow.submit().result()
    assert (calls, caller.calls) == (["first", "second"], 1)


@pytest.mark.parametrize("visit", range(6))
def test_a_worker_that_dies_around_a_call_repeats_at_most_that_step(app, calls, visit):
    flow, _ = counting(app, calls)
    call_inline(app, at_call(visit, die))
    run = flow.submit(3)
    assert run.result() == [0, 2, 4]
    assert calls == sorted([0, 1, 2] + [visit // 2] * (visit % 2))
    assert tasks_of(run) == [number == visit // 2 for number in range(3)]


def test_a_step_that_is_called_again_gets_the_same_random_argument(app, calls):
    @app.task(**INLINE)
    def pay(reference: str) -> None:
        calls.append(reference)

    @app.workflow
    def flow() -> None:
        pay(str(workflows.uuid4()))

    call_inline(app, at_call(1, die))
    flow.submit().result()
    assert calls == [calls[0]] * 2


@pytest.mark.parametrize("then", ["returns", "dies", "raises"])
def test_a_cancel_during_a_call_undoes_the_step_and_starts_nothing(app, calls, then):
    @app.task(**INLINE)
    def book(what: str) -> str:
        calls.append(what)
        if then == "raises":
            raise TimeoutError
        return what

    @book.undo(on_doubt="rerun")
    def unbook(what: str, result: str | None = None) -> None:
        calls.append(f"no {what}")

    @app.workflow
    def trip() -> None:
        book("flight")
        book("hotel")

    call_inline(app, at_call(1, lambda: (run.cancel(), die() if then == "dies" else None)))
    run = trip.submit()
    with pytest.raises(RunCancelled):
        run.result()
    assert calls == ["flight", "no flight"]


def test_a_retry_of_a_running_run_starts_no_task_beside_the_call(app, calls):
    flow, _ = counting(app, calls)
    call_inline(app, at_call(2, lambda: run.retry()))
    run = flow.submit(3)
    assert (run.result(), calls) == ([0, 2, 4], [0, 1, 2])


def test_a_retry_gives_the_step_of_a_cancelled_turn_a_task(app, calls, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    call_inline(app, at_call(0, lambda: (oncekeeper_cluster.pause(), die())))
    run = flow.submit(1)
    oncekeeper_cluster.advance(60)
    assert f"which a turn calls: oncekeeper why {run.id}" in run.info()["summary"][1]
    run._task.cancel()
    oncekeeper_cluster.resume()
    oncekeeper_cluster.advance(60)
    assert (run.status(), calls) == ("running", [])
    run.retry()
    assert (run.result(), calls) == ([0], [0])


@pytest.mark.parametrize("first", [True, False])
def test_the_option_is_no_change_for_an_open_run(app, calls, first, oncekeeper_cluster):
    _, double = counting(app, calls)

    @app.workflow
    def twice() -> int:
        before = double(1)
        workflows.sleep("1d")
        return double(before)

    caller = call_inline(app)
    caller.takes = lambda *_: first
    run = twice.submit()
    oncekeeper_cluster.advance(60)
    caller.takes = lambda *_: not first
    assert (run.result(), calls, tasks_of(run)) == (4, [1, 2], [not first, first])


def test_steps_side_by_side_delayed_or_in_another_queue_get_tasks(app, calls):
    _, double = counting(app, calls)

    @app.workflow
    def others() -> None:
        for step in [double.submit(1), double.submit(2)]:
            step.result()
        double.options(delay=5).submit(3).result()
        double.options(queue="other").submit(4).result()

    caller = call_inline(app)
    others.submit().result()
    assert (sorted(calls), caller.calls) == ([1, 2, 3, 4], 0)


def test_the_rate_of_a_queue_counts_each_step(app, calls):
    app.queue("default", rate="100/s")
    flow, _ = counting(app, calls)
    call_inline(app)
    run = flow.submit(2)
    assert (run.result(), tasks_of(run)) == ([0, 2], [True, True])


def test_an_old_turn_gives_the_next_step_a_task(app, calls, monkeypatch):
    flow, _ = counting(app, calls)
    monkeypatch.setattr(inline_calls, "TURN_S", -1)
    monkeypatch.setattr(inline_calls, "FEW_CALLS", 2)
    call_inline(app)
    run = flow.submit(4)
    assert (run.result(), tasks_of(run)) == ([0, 2, 4, 6], [False, False, True, False])


def test_a_slow_call_is_not_repeated_and_the_next_ones_get_tasks(app, calls, monkeypatch):
    monkeypatch.setattr(inline_steps, "SLOW_S", 0.05)
    begun = threading.Event()
    submit = inline_steps._Threads.submit
    # The time must not be over before a thread has taken the call.
    monkeypatch.setattr(inline_steps._Threads, "submit", lambda *given: (submit(*given), begun.wait()))

    @app.task(**INLINE)
    def slow(number: int) -> None:
        begun.set()
        while threading.current_thread().name == "oncekeeper-inline" and caller.takes("shop.slow", "default"):
            time.sleep(0.01)
        calls.append(number)

    @app.workflow
    def flow() -> None:
        slow(1)
        slow(2)

    caller = call_inline(app)
    run = flow.submit()
    assert (run.result(), calls, tasks_of(run)[1]) == (None, [1, 2], True)


def test_a_step_that_gives_up_without_effect_is_not_undone(app, calls):
    @app.task(**INLINE)
    def book() -> None:
        raise GiveUp("no seat")

    @book.undo(on_doubt="rerun")
    def unbook() -> None:
        calls.append("undone")

    @app.workflow
    def trip() -> str:
        with contextlib.suppress(StepFailed), workflows.saga():
            book()
        return "over"

    call_inline(app)
    assert (trip.submit().result(), calls) == ("over", [])


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"on_doubt": "hold"}, 'needs on_doubt="rerun"'),
        ({"kind": "cpu"}, 'must be kind="io"'),
        ({"isolate": True}, "without isolate"),
        ({"rate": "1/s"}, "can have no concurrency, rate"),
        ({"per": "number", "concurrency": 1}, "can have no concurrency, rate"),
        ({"inline": "yes"}, "must be True or False"),
    ],
)
def test_options_that_need_a_task_are_refused(app, options, why):
    with pytest.raises(InvalidHandler, match=why):
        counting(app, [], **options)


def test_a_run_goes_on_from_what_is_left_when_the_log_loses_its_last_pages(app, calls, oncekeeper_cluster):
    def lose_two_pages():
        history = at_once(find_history(WorldAsNode(oncekeeper_cluster._world), run.id))
        lost = [page_id(run.id, history.opened.birth, history.pages - back) for back in (1, 2)]
        oncekeeper_cluster._world.log.drop_run_records(lost)

    flow, _ = counting(app, calls)
    call_inline(app, at_call(7, lose_two_pages))
    run = flow.submit(5)
    assert (run.result(), calls) == ([0, 2, 4, 6, 8], [0, 1, 2, 3, 1, 2, 3, 4])


def test_what_a_step_emits_is_streamed_once(app):
    @app.task(**INLINE)
    def talk() -> None:
        workflows.emit("hello")

    @app.workflow
    def chat() -> None:
        talk()

    caller = call_inline(app)
    assert ([each.value for each in chat.submit().stream()], caller.calls) == (["hello"], 1)


def test_a_turn_that_has_ended_gets_no_step_to_call(app, calls):
    flow, _ = counting(app, calls)
    call_inline(app)
    engine = hosts[-1].runs
    take = engine.take
    turns = []
    engine.take = lambda turn: (turns.append(turn), take(turn))
    assert flow.submit(1).result() == [0]
    assert not turns[0].may_call(Called(9, "step", "shop.double", "default", NULL))


def test_a_paused_attempt_of_a_turn_that_has_ended_since_takes_no_step_to_call(
    app, calls, oncekeeper_cluster
):
    _, double = counting(app, calls)
    is_broken = True

    @app.workflow
    def mended() -> int:
        if is_broken:
            raise ValueError("a bug")
        return double(2)

    call_inline(app)
    engine = hosts[-1].runs
    take = engine.take
    turns = []
    engine.take = lambda turn: (turns.append(turn), take(turn))
    run = mended.submit()
    oncekeeper_cluster.advance(60)
    oncekeeper_cluster.pause()
    is_broken = False
    run.retry()
    # It wakes before the turn of the retry, writes its page, and is killed.
    has_written = threading.Event()
    take(replace(turns[0], may_call=lambda called: True, on_done=has_written.set))
    assert has_written.wait(60)
    oncekeeper_cluster.resume()
    oncekeeper_cluster.advance(60)
    assert (run.status(), calls) == ("succeeded", [2])
