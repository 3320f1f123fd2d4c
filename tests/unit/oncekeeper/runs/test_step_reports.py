"""The worker that ends a step goes on with its run, so the step needs no turn."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from oncekeeper import App, Found, GiveUp, RunCancelled, workflows
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.dedup.ids import ids_of, parse_id
from oncekeeper.log.port import RESULTS_KEPT_MS, Costs, Unsent
from oncekeeper.log.tables.log import TableLog
from oncekeeper.node.coordinator.base import settlements
from oncekeeper.node.leader.memory_renewer import MemoryRenewer
from oncekeeper.node.views.runs.loading import find_history
from oncekeeper.raft.ledger.commands import Enlist
from oncekeeper.runs.draft import GUARD_MS, PAGE_BYTES
from oncekeeper.runs.entries import format_of
from tests.support.inline_steps import call_inline
from tests.support.step_reports import FATES, disturb_reports


@pytest.fixture
def app(oncekeeper_cluster):
    return App("shop", absent_after=0)


@pytest.fixture
def calls():
    return []


@pytest.fixture
def submitted(oncekeeper_cluster):
    """The handlers of the tasks that pages bring."""
    found = []
    append = oncekeeper_cluster.client._append_pages

    def noted(writes):
        found.extend(batch.handler for write in writes for batch in write.batches)
        return append(writes)

    oncekeeper_cluster.client._append_pages = noted
    return found


def counting(app, calls, **options):
    @app.task(**options)
    def double(number: int) -> int:
        calls.append(number)
        if number == 13:
            raise GiveUp("bad luck")
        return 2 * number

    @app.workflow
    def flow(numbers: list[int]) -> list[int]:
        return [double(number) for number in numbers]

    return flow, double


def at_step(number, fate):
    steps = itertools.count()
    return lambda: fate if next(steps) == number else None


def test_a_row_of_steps_needs_one_turn_and_one_guard(app, calls, submitted, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    run = flow.submit([*range(6)])
    oncekeeper_cluster.run()
    assert (run.status(), run.result(), calls) == ("succeeded", [0, 2, 4, 6, 8, 10], [*range(6)])
    assert submitted == ["shop.double", "shop.flow:turn", "shop.flow:turn", *["shop.double"] * 5]


@pytest.mark.parametrize("why", ["an upgrade", "pages apart", "another queue", "cpu", "submit_now"])
def test_a_step_that_cannot_be_reported_keeps_its_turn(
    why, calls, submitted, oncekeeper_cluster, monkeypatch
):
    options = {"another queue": {"queue": "other"}, "cpu": {"kind": "cpu"}}.get(why, {})
    flow, _ = counting(App("shop", submit_now=why == "submit_now"), calls, **options)
    if why == "an upgrade":
        monkeypatch.setattr(settlements, "STEP_REPORTS_SINCE", 1_000)
    monkeypatch.setattr(TableLog, "costs", Costs(writes_pages_apart=why == "pages apart"))
    run = flow.submit([0, 1, 2])
    oncekeeper_cluster.run()
    assert (run.status(), submitted) == ("succeeded", ["shop.double", "shop.flow:turn"] * 3)


@pytest.mark.parametrize(
    ("release", "queue", "newest"), [("0.3.0", "default", 1), ("0.3.0", "mail", 2), ("0.4.0", "default", 2)]
)
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_run_stays_readable_for_an_old_remote_worker_of_its_queue(
    app, calls, release, queue, newest, is_cancelled, oncekeeper_cluster
):
    _, double = counting(app, calls)

    @app.workflow
    def waiting() -> None:
        workflows.receive("go")
        double(double(1))

    world = oncekeeper_cluster._world
    world.propose((Enlist("host", 1, 15_000, 0, (queue,), b"c" * 16, b"[]", release=release),))
    run = waiting.submit()
    oncekeeper_cluster.run()
    run.cancel() if is_cancelled else run.send("go")
    oncekeeper_cluster.run()
    history = at_once(find_history(WorldAsNode(world), run.id))
    assert history.end is not None
    assert max(format_of(entry) for _, entry in history.timeline) == newest


def test_a_step_after_a_slow_one_gets_a_turn_and_no_guard(app, calls, submitted, oncekeeper_cluster):
    _, double = counting(app, calls)

    @app.workflow
    def slowly() -> None:
        double.options(delay=10).submit(1).result()
        double(2)

    slowly.submit().result()
    assert submitted == ["shop.double", "shop.slowly:turn"] * 2


def test_a_failure_is_told_without_waiting_for_the_guard(app, calls, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    run = flow.submit([1, 2, 13])
    oncekeeper_cluster.run()
    assert (run.status(), calls) == ("failed", [1, 2, 13])


def test_a_check_tells_of_its_step_without_waiting_for_the_guard(app, calls, oncekeeper_cluster):
    flow, double = counting(app, calls, on_doubt="check")
    double.check(lambda number: Found(2 * number))
    fates = iter([lambda: oncekeeper_cluster.crash(double), lambda: "lost"])
    disturb_reports(oncekeeper_cluster, lambda: next(fates, lambda: None)())
    run = flow.submit([1, 2, 3])
    oncekeeper_cluster.advance(GUARD_MS / 1000 - 1)
    assert (run.status(), calls) == ("succeeded", [1, 2, 3])


def test_a_cancel_ends_an_entrusted_step_that_has_not_started(app, calls, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    disturb_reports(oncekeeper_cluster, lambda: oncekeeper_cluster.pause() if len(calls) == 2 else None)
    run = flow.submit([1, 2, 3])
    oncekeeper_cluster.run()
    run.cancel()
    oncekeeper_cluster.resume()
    oncekeeper_cluster.run()
    assert (run.status(), calls) == ("cancelled", [1, 2])


def test_the_guard_finds_a_step_whose_report_is_lost(app, calls, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    disturb_reports(oncekeeper_cluster, at_step(2, "lost"))
    run = flow.submit([*range(5)])
    oncekeeper_cluster.advance(GUARD_MS / 1000 - 0.1)
    assert calls == [0, 1, 2]
    oncekeeper_cluster.advance(0.2)
    assert (run.status(), run.result(), calls) == ("succeeded", [0, 2, 4, 6, 8], [*range(5)])


def renew_and_drop(cluster):
    """Does what the leader does with old results."""
    world = cluster._world

    async def propose(commands):
        world.propose(commands)

    ask = WorldAsNode(world).with_log
    log = SimpleNamespace(run=ask, query=ask)
    renewer = MemoryRenewer(world.ledger, log, propose, lambda: True, lambda: world.wall_ms, 0)
    assert asyncio.run(renewer.renew_all())
    world.log.drop_results(world.wall_ms - RESULTS_KEPT_MS)


class OutOfStock(workflows.StepError):
    pass


def test_the_error_of_a_step_is_kept_while_the_queue_of_its_run_is_paused(app, oncekeeper_cluster):
    @app.task(queue="stock")
    def reserve() -> None:
        raise OutOfStock("tea", 3)

    @app.workflow
    def order() -> list:
        try:
            return [reserve.options(delay="1m").submit().result()]
        except OutOfStock as error:
            return [*error.args]

    run = order.submit()
    oncekeeper_cluster.run()
    oncekeeper_cluster.pause()
    oncekeeper_cluster.advance("2m")
    for _ in range(2):
        oncekeeper_cluster._world._epoch_ms += RESULTS_KEPT_MS * 2 // 3  # results age by the wall clock alone
        renew_and_drop(oncekeeper_cluster)
    assert (run.status(), len(oncekeeper_cluster.dead_letters())) == ("running", 1)
    oncekeeper_cluster.resume()
    assert run.result() == ["tea", 3]


@pytest.mark.nightly
def test_the_result_of_a_guarded_step_is_kept_while_its_queue_is_paused(app, calls, oncekeeper_cluster):
    world = oncekeeper_cluster._world
    flow, _ = counting(app, calls)
    disturb_reports(oncekeeper_cluster, at_step(1, "lost"))
    run = flow.submit([1, 2, 3])
    oncekeeper_cluster.run()
    oncekeeper_cluster.pause()
    for _ in range(2):
        oncekeeper_cluster.advance("20d")
        renew_and_drop(oncekeeper_cluster)
    assert len(world.log.kept_results(ids_of([parse_id(run.info()["timeline"][-1]["task"])]))) == 1
    oncekeeper_cluster.resume()
    assert (run.result(), calls) == ([2, 4, 6], [1, 2, 3])


@pytest.mark.parametrize("failing", range(2, 7))
def test_a_report_that_fails_between_two_pages_leaves_no_run_waiting(app, failing, oncekeeper_cluster):
    @app.task
    def fetch() -> str:
        return "x" * PAGE_BYTES

    @app.workflow
    def flow() -> int:
        return sum(len(fetch()) for _ in range(3))

    def append(writes):
        if next(numbers) == failing:
            raise Unsent("the log is down")
        return own_append(writes)

    numbers = itertools.count(1)
    own_append = oncekeeper_cluster.client._append_pages
    oncekeeper_cluster.client._append_pages = append
    assert flow.submit().result() == 3 * PAGE_BYTES


def test_a_guard_that_is_over_is_not_relied_on(app, calls, oncekeeper_cluster):
    _, double = counting(app, calls)

    @app.workflow
    def twice() -> None:
        for number in range(6):
            double(number)
            workflows.sleep(60) if number == 2 else None

    disturb_reports(oncekeeper_cluster, at_step(4, "lost"))
    assert (twice.submit().result(), calls) == (None, [*range(6)])


@pytest.mark.parametrize("fate", FATES[1:])
@pytest.mark.parametrize("on_doubt", ["rerun", "check"])
@pytest.mark.parametrize("returns", [int, None])
def test_a_step_never_runs_again_after_its_report(app, calls, fate, on_doubt, returns, oncekeeper_cluster):
    def write(number: int):
        calls.append(number)
        return number if returns else None

    write.__annotations__["return"] = returns
    step = app.task(on_doubt=on_doubt)(write)
    if on_doubt == "check":
        step.check(lambda number: False)

    @app.workflow
    def flow() -> list:
        return [step(number) for number in range(4)]

    disturb_reports(oncekeeper_cluster, at_step(1, fate))
    result = flow.submit().result()
    oncekeeper_cluster.run_until_idle()
    assert sorted(oncekeeper_cluster.nodes.values()) == [False, True, True]
    assert (result, calls) == ([0, 1, 2, 3] if returns else [None] * 4, [0, 1, 2, 3])
    assert oncekeeper_cluster.in_doubt() | oncekeeper_cluster.dead_letters() == {}


def test_a_person_cannot_let_a_reported_step_run_again(app, calls, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    disturb_reports(oncekeeper_cluster, at_step(1, "the node dies after"))
    assert flow.submit([1, 2, 3]).result() == [2, 4, 6]
    oncekeeper_cluster.run_until_idle()
    (step,) = oncekeeper_cluster.in_doubt()
    oncekeeper_cluster.resolve(step, executed=False)
    oncekeeper_cluster.run_until_idle()
    assert (oncekeeper_cluster.status(step), calls) == ("executed", [1, 2, 3])


def test_what_a_step_submits_is_stored_before_its_run_goes_on(app, calls, oncekeeper_cluster):
    @app.task(on_doubt="rerun")
    def mail(number: int) -> None:
        calls.append(number)

    @app.task(on_doubt="rerun")
    def pack(number: int) -> None:
        mail.options(delay=60).submit(number)

    @app.workflow
    def flow() -> None:
        for number in range(3):
            pack(number)

    disturb_reports(oncekeeper_cluster, at_step(1, "the node dies after"))
    flow.submit().result()
    oncekeeper_cluster.run_until_idle()
    assert sorted(calls) == [0, 1, 2]


def mixed(app, calls):
    _, double = counting(app, calls)

    @app.task(on_doubt="rerun", inline=True)
    def look(number: int) -> int:
        calls.append(-number)
        return number

    @app.workflow
    def both() -> list[int]:
        return [look(double(number)) for number in (1, 2)]

    return both


@pytest.mark.usefixtures("no_inline_step_is_slow")
def test_an_inline_step_after_a_reported_one_gets_no_task(app, calls, submitted):
    both = mixed(app, calls)
    call_inline(app)
    assert (both.submit().result(), calls, "shop.look" in submitted) == ([2, 4], [1, -2, 2, -4], False)


@pytest.mark.usefixtures("no_inline_step_is_slow")
def test_an_inline_step_does_not_begin_if_a_cancel_comes_before_its_turn(app, calls, oncekeeper_cluster):
    both = mixed(app, calls)
    call_inline(app)
    disturb_reports(oncekeeper_cluster, oncekeeper_cluster.pause)
    run = both.submit()
    oncekeeper_cluster.run()
    run.cancel()
    oncekeeper_cluster.resume()
    with pytest.raises(RunCancelled):
        run.result()
    assert (calls, oncekeeper_cluster.dead_letters()) == ([1], {})


@pytest.mark.parametrize("later_writes", [1, 2, 3])
def test_a_report_that_is_paused_for_longer_than_its_guard_does_no_harm(
    app, calls, later_writes, oncekeeper_cluster
):
    """Its page relies on the guard, and comes after that. The report of the next step is lost."""
    flow, _ = counting(app, calls)
    own_append = oncekeeper_cluster.client._append_pages
    paused = []
    taken = []
    numbers = itertools.count(1)

    def append(writes):
        if calls == [0, 1] and not paused:
            paused.extend(writes)
            raise Unsent("its worker is paused")
        are_stored = own_append(writes)
        if paused and next(numbers) == later_writes:
            taken.extend(own_append(paused))
        return are_stored

    oncekeeper_cluster.client._append_pages = append
    disturb_reports(oncekeeper_cluster, at_step(2, "lost"))
    run = flow.submit([*range(5)])
    oncekeeper_cluster.run()
    assert (calls, [batch.handler for batch in paused[0].batches]) == ([0, 1], ["shop.double"])
    assert (run.result(), calls, taken) == ([0, 2, 4, 6, 8], [*range(5)], [False])


@pytest.mark.parametrize("fate", [None, "lost"])
def test_an_entrusted_step_may_wait_for_longer_than_its_guard(app, calls, fate, oncekeeper_cluster):
    flow, _ = counting(app, calls)
    fates = iter([oncekeeper_cluster.pause, lambda: fate])
    disturb_reports(oncekeeper_cluster, lambda: next(fates, lambda: None)())
    run = flow.submit([*range(4)])
    oncekeeper_cluster.advance(10 * GUARD_MS / 1000)
    assert calls == [0]
    oncekeeper_cluster.resume()
    assert (run.result(), calls) == ([0, 2, 4, 6], [*range(4)])
