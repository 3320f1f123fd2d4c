"""Runs that fail, stop or are cancelled, changes of their code, and what the test kit finds."""

import asyncio
import logging
import random
import time
import uuid
from datetime import datetime

import pytest

from oncekeeper import (
    App,
    Found,
    GiveUp,
    Refused,
    RunCancelled,
    StepFailed,
    TaskCancelled,
    TaskFailed,
    workflows,
)
from oncekeeper.chaos.testing import NotDeterministic
from oncekeeper.chaos.testing.memory_runs import ask_about_run
from oncekeeper.chaos.testing.world import WorldAsNode, at_once
from oncekeeper.log.run_port import SummaryCursor
from oncekeeper.node.leader.run_cleaner import RunCleaner
from oncekeeper.node.views.runs.listing import WantedRuns, list_runs
from oncekeeper.node.views.runs.loading import history_of
from oncekeeper.runs import function_thread, replay
from oncekeeper.runs.rehearsal import misfit
from oncekeeper.workflows import changed, receive, sleep

LENIENT = pytest.mark.oncekeeper(deterministic=False)


class Shop:
    def __init__(self):
        self.app, self.done, self.broken = App("shop"), [], set()

        @self.app.task(on_doubt="check")
        def do(text: str) -> str:
            if text in self.broken:
                raise GiveUp(f"{text} is broken")
            self.done.append(text)
            return text.upper()

        @do.check
        def was_done(text: str):
            return text in self.done and ("mute" in text or Found(text.upper()))

        self.do = do

    def workflow(self, code):
        """Returns a workflow that runs ``self.code``, which a test may replace as a deploy does."""
        self.code = code

        @self.app.workflow
        def flow() -> object:
            return self.code()

        return flow


@pytest.fixture
def shop(oncekeeper_cluster):
    return Shop()


def _history(cluster, run):
    return at_once(history_of(WorldAsNode(cluster._world), run.id))


# --- failures -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by_letter", [False, True])
def test_a_retry_goes_on_from_the_failed_step(oncekeeper_cluster, shop, by_letter):
    shop.broken = {"b"}
    run = shop.workflow(lambda: shop.do("a") + shop.do("b") + shop.do("c")).submit()
    for _ in range(2):
        with pytest.raises(TaskFailed, match=r"step shop\.do has failed: GiveUp: b is broken"):
            run.result()
        ((letter, reason),) = oncekeeper_cluster.dead_letters().items()
        assert "b is broken" in reason
        shop.broken = set() if _ else shop.broken
        oncekeeper_cluster.retry(letter) if by_letter else run.retry()
        oncekeeper_cluster.run()
    assert (run.result(), shop.done) == ("ABC", ["a", "b", "c"])
    oncekeeper_cluster.run_until_idle()
    assert oncekeeper_cluster.dead_letters() == {}


def test_a_retry_does_not_repeat_a_step_whose_failure_was_undone(shop):
    def saga():
        shop.do("book")
        try:
            shop.do("pay")
        except StepFailed:
            shop.do("unbook")
            raise

    shop.broken = {"pay"}
    run = shop.workflow(saga).submit()
    for _ in range(2):
        with pytest.raises(TaskFailed, match="a retry will not repeat that step"):
            run.result()
        shop.broken = set()
        run.retry()
    assert shop.done == ["book", "unbook"]


def test_the_retry_of_a_parent_lets_its_child_go_on(shop):
    @shop.app.workflow
    def child() -> str:
        return shop.do("a") + shop.do("b")

    shop.broken = {"b"}
    run = shop.workflow(child).submit()
    with pytest.raises(TaskFailed, match="b is broken"):
        run.result()
    for act in ("retry", "cancel"):
        with pytest.raises(Refused, match=f"{act} that run"):
            getattr(child.run(run.info()["timeline"][1]["task"]), act)()
    shop.broken = set()
    run.retry()
    assert (run.result(), shop.done) == ("AB", ["a", "b"])


def test_nobody_but_its_run_may_retry_a_step(oncekeeper_cluster, shop):
    run = shop.workflow(lambda: shop.do.options(delay="1h").submit("a").result()).submit()
    oncekeeper_cluster.run()
    oncekeeper_cluster.cancel(step := run.info()["timeline"][1]["task"])
    with pytest.raises(Refused, match=f"it is a step of run {run.id}"):
        oncekeeper_cluster.retry(step)
    with pytest.raises(TaskFailed, match=r"step shop\.do was cancelled"):
        run.result()


def test_a_step_in_doubt_holds_its_run_until_a_person_decides(oncekeeper_cluster, shop):
    @shop.app.task
    def mail():
        shop.done.append("mail")

    run = shop.workflow(lambda: mail() or shop.do("b")).submit()
    oncekeeper_cluster.crash(mail)
    oncekeeper_cluster.run_until_idle()
    (step,) = oncekeeper_cluster.in_doubt()
    assert (
        run.info()["summary"][1] == f"It waits for step shop.mail, which is in doubt: oncekeeper why {step}"
    )
    oncekeeper_cluster.resolve(step, executed=True)
    assert (run.result(), shop.done) == ("B", ["mail", "b"])


def test_a_lost_result_stops_the_run_until_it_is_supplied(oncekeeper_cluster, shop):
    run = shop.workflow(lambda: shop.do("mute") + shop.do("b")).submit()
    oncekeeper_cluster.crash(shop.do, "return")
    oncekeeper_cluster.run_until_idle()
    assert (run.status(), run.info()["needs_result"]) == ("stopped", True)
    assert "--result JSON" in next(iter(oncekeeper_cluster.dead_letters().values()))
    with pytest.raises(Refused, match="result: is needed"):
        run.retry()
    run.retry(result=5)
    oncekeeper_cluster.run()
    assert "does not fit its type" in run.info()["error"]
    run.retry(result="X")
    assert (run.result(), shop.done) == ("XB", ["mute", "b"])


# --- cancel -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("waits", ["sleep", "step", "child"])
def test_a_cancelled_run_may_undo_its_steps(oncekeeper_cluster, shop, waits):
    @shop.app.workflow
    def child() -> None:
        try:
            receive("never")
        finally:
            shop.do("child undone")

    def code():
        shop.do("book")
        try:
            {"sleep": lambda: sleep("9d"), "child": child}.get(
                waits, lambda: shop.do.options(delay="9d").submit("never").result()
            )()
        except RunCancelled:
            shop.do.options(delay="1h").submit("unbook").result()
            raise

    run = shop.workflow(code).submit()
    oncekeeper_cluster.advance("1d")
    for _ in range(2):  # the second one must not cancel the step that undoes
        assert run.cancel() == "running"
        oncekeeper_cluster.advance("1m")
    with pytest.raises(RunCancelled, match="cancelled by a test"):
        run.result()
    oncekeeper_cluster.run_until_idle()
    assert shop.done == ["book", *["child undone"] * (waits == "child"), "unbook"]


def test_force_ends_a_run_at_once_and_a_run_that_has_not_begun_never_does(oncekeeper_cluster, shop):
    flow = shop.workflow(lambda: shop.do.options(delay="1d").submit("a").result())
    begun = flow.submit()
    oncekeeper_cluster.run()
    unbegun = flow.submit()
    assert (begun.cancel(force=True), unbegun.cancel()) == ("cancelled", "cancelled")
    oncekeeper_cluster.run_until_idle()
    for run in (begun, unbegun):
        with pytest.raises(TaskCancelled):
            run.result()
    assert shop.done == []


def test_asyncio_sleep_is_cancelled_too(oncekeeper_cluster, shop):
    @shop.app.workflow
    async def sleeper() -> None:
        await asyncio.sleep(1e6)

    run = sleeper.submit()
    oncekeeper_cluster.run()
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result(timeout=1)


async def _listener():
    background = asyncio.create_task(workflows.receive_async("x"))
    await asyncio.sleep(1e6)
    return background


async def _pump():
    queue = asyncio.Queue()

    async def pump():
        queue.put_nowait(await workflows.receive_async("x"))

    return asyncio.create_task(pump()), await queue.get()


async def _group():
    async with asyncio.TaskGroup() as group:
        group.create_task(workflows.receive_async("a"))
        group.create_task(asyncio.sleep(1e6))


def _two():
    return [
        asyncio.create_task(workflows.receive_async("a")),
        asyncio.create_task(workflows.sleep_async("9d")),
    ]


WAITS = {
    "listener": lambda _: _listener(),
    "pump": lambda _: _pump(),
    "group": lambda _: _group(),
    "wait": lambda _: asyncio.wait(_two(), return_when="FIRST_COMPLETED"),
    "gather": lambda _: asyncio.gather(*_two()),
    "gather all": lambda _: asyncio.gather(*_two(), return_exceptions=True),
    "steps": lambda do: asyncio.gather(
        *(do.options(delay="9d").submit(each).result_async() for each in "ab"), return_exceptions=True
    ),
}


@pytest.mark.parametrize("waits", WAITS)
def test_a_cancel_reaches_the_main_coroutine_whatever_it_waits_for(oncekeeper_cluster, shop, waits):
    @shop.app.workflow
    async def flow() -> None:
        try:
            await WAITS[waits](shop.do)
            await shop.do.submit("charge").result_async()
        except* RunCancelled:
            await asyncio.gather(*(shop.do.submit(each).result_async() for each in ("undo", "undo")))
            await shop.do.submit("tell").result_async()
            raise

    run = flow.submit()
    oncekeeper_cluster.advance("1m")
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result(timeout=1)
    assert shop.done == ["undo", "undo", "tell"]


def _cancels(cluster, shop):
    """Returns a step during which its run is cancelled."""

    @shop.app.task(on_doubt="rerun")
    def cancels(run: str, fails: bool = False) -> None:
        ask_about_run(cluster._world, None, run, "cancel", {"force": False})
        if fails:
            raise GiveUp("it fails")

    return cancels


def test_a_cancel_does_not_keep_a_saga_from_undoing_a_failure(oncekeeper_cluster, shop):
    cancels = _cancels(oncekeeper_cluster, shop)

    def saga():
        try:
            cancels(workflows.run_id(), fails=True)
        except StepFailed:
            shop.do.options(delay="1h").submit("undo").result()
        shop.do("goes on")

    run = shop.workflow(saga).submit()
    oncekeeper_cluster.run()
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result()
    assert shop.done == ["undo"]


def test_a_cancel_ends_a_loop_that_starts_its_steps_in_new_tasks(oncekeeper_cluster, shop):
    cancels = _cancels(oncekeeper_cluster, shop)

    async def do(text):
        await (shop.do.submit(text) if text else cancels.submit(workflows.run_id())).result_async()

    @shop.app.workflow
    async def flow() -> None:
        for text in ("a", "", "b", "c"):
            await asyncio.gather(do(text), return_exceptions=True)

    with pytest.raises(RunCancelled):
        flow.submit().result()
    assert shop.done == ["a"]


def test_each_branch_of_a_cancelled_run_undoes_its_own_steps(oncekeeper_cluster, shop):
    async def branch(text):
        try:
            await workflows.sleep_async("9d")
        finally:
            await shop.do.submit(text).result_async()

    @shop.app.workflow
    async def flow() -> None:
        await asyncio.gather(branch("a"), branch("b"), branch("c"))

    run = flow.submit()
    oncekeeper_cluster.run()
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result()
    assert sorted(shop.done) == ["a", "b", "c"]


def test_a_run_whose_step_was_dropped_by_a_cancel_has_not_succeeded(oncekeeper_cluster, shop):
    run = shop.workflow(lambda: shop.do.options(delay="1d").submit("a") and None).submit()
    oncekeeper_cluster.run()
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result()


def test_a_cancel_spares_a_step_that_stands_for_the_task_of_another(oncekeeper_cluster, shop):
    @shop.app.task(per="account", debounce="30s")
    def sync(account: int) -> int:
        return account

    flow = shop.workflow(lambda: sync(1))
    one, other = flow.submit(), flow.submit()
    oncekeeper_cluster.advance(1)
    one.cancel()
    assert other.result() == 1


@pytest.mark.parametrize("broken", ["a", "b", "b2", "d"])
def test_a_retry_lets_coroutines_go_on_side_by_side(shop, broken):
    @shop.app.workflow
    async def flow() -> list[str]:
        room = asyncio.Semaphore(2)

        async def two(text):
            async with room:
                return [await shop.do.submit(each).result_async() for each in (text, text + "2")][-1]

        return await asyncio.gather(*map(two, "abcd"))

    shop.broken, run = {broken}, flow.submit()
    with pytest.raises(TaskFailed, match=f"{broken} is broken"):
        run.result()
    shop.broken = set()
    run.retry()
    assert run.result() == ["A2", "B2", "C2", "D2"]
    assert sorted(shop.done) == [text + end for text in "abcd" for end in ("", "2")]


def test_a_failure_in_a_task_that_nobody_awaits_fails_the_run(shop):
    @shop.app.workflow
    async def flow() -> None:
        background = asyncio.create_task(shop.do.submit("a").result_async())
        await asyncio.sleep(60)
        background.cancel()

    shop.broken = {"a"}
    with pytest.raises(TaskFailed, match="a is broken"):
        flow.submit().result()


# --- changed code -------------------------------------------------------------------------------------------------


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
@pytest.mark.parametrize("change", CHANGES)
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
    shop.code = lambda: (shop.do("new"), _old(shop))
    assert new.result() == ["NEW", "Z"]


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


@LENIENT
def test_a_function_that_never_reaches_a_step_stops_its_own_run_only(oncekeeper_cluster, shop, monkeypatch):
    @shop.app.workflow
    def spins() -> None:
        while True:
            pass

    monkeypatch.setattr(function_thread, "STUCK_S", 1)
    flow = shop.workflow(lambda: shop.do("a"))
    stuck, other = spins.submit(), flow.submit()
    assert other.result() == "A"
    assert "without reaching a step" in stuck.info()["error"]


# --- the test kit -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda: time.time(), "time.time"),
        (lambda: datetime.now(), "datetime.now"),
        (lambda: random.randint(1, 2), "random.randint"),
        (lambda: uuid.uuid4(), "uuid.uuid4"),
        (lambda: open(__file__).close(), "io.open"),
    ],
)
def test_the_kit_names_a_call_that_a_replay_would_repeat(shop, call, named):
    with pytest.raises(
        NotDeterministic, match=rf"shop.flow calls _?{named}\(\) at test_workflow_mending.py:"
    ):
        shop.workflow(lambda: call() and None).submit().result()


def test_the_kit_finds_state_outside_of_the_run(shop):
    with pytest.raises(NotDeterministic, match="does not fit its history"):
        shop.workflow(lambda: shop.do(f"number {len(shop.done)}")).submit().result()


def test_the_kit_allows_logging_and_seeded_chance(shop):
    def code():
        logging.getLogger("shop").warning("begins")
        return shop.do(str(random.Random(workflows.random()).random()))

    assert shop.workflow(code).submit().result() == shop.done[0]


@pytest.mark.parametrize("text", ["a", "mute"])
def test_the_kit_tries_every_crash_point(oncekeeper_crash_points, text):
    shop = Shop()
    flow = shop.workflow(lambda: [shop.do(text), receive("go", timeout="1m"), shop.do("b")])

    def scenario(cluster):
        shop.done.clear()
        (run := flow.submit()).send("go", 1)
        return run.result(), [*shop.done]

    report = oncekeeper_crash_points.of_runs(scenario, fail=False)
    assert report.tried > 15
    assert len(report.failures) == (text == "mute")
    for failure in report.failures:
        assert "shop.do killed before" in failure
        assert "result is not known" in failure


# --- old histories ------------------------------------------------------------------------------------------------


class LogOfWorld:
    def __init__(self, world):
        self.run = WorldAsNode(world).with_log


def _sweep(cluster):
    """Returns the keys of the runs that are left, and the number of their pages."""
    world = cluster._world
    cleaner = RunCleaner(
        world.ledger, LogOfWorld(world), lambda _: None, lambda: True, lambda: world.wall_ms, 0
    )
    assert at_once(cleaner.sweep())
    runs = at_once(list_runs(WorldAsNode(world), WantedRuns(), "", 100, False, ())).runs
    ((records,),) = world.log._rows("SELECT count(*) FROM aside WHERE kind = 'run'")
    return sorted(each.key or "child" for each in runs), records - len(
        world.log.summaries(SummaryCursor(), 99, False)
    )


def test_the_leader_deletes_only_what_no_run_needs(oncekeeper_cluster, shop):
    @shop.app.workflow
    def kinds(kind: str, rounds: int = 0) -> None:
        if kind == "parent":
            kinds("fails")
        elif kind == "loops" and rounds < 5:
            workflows.emit(rounds)
            kinds.restart(kind, rounds + 1)
        elif kind in ("loops", "waits"):
            receive("end")
        elif kind != "ends":
            raise ValueError(kind)

    runs = {
        kind: kinds.options(key=kind).submit(kind) for kind in ["ends", "waits", "loops", "fails", "parent"]
    }
    oncekeeper_cluster.run()
    left, pages = _sweep(oncekeeper_cluster)
    assert left == ["child", "ends", "fails", "loops", "parent", "waits"]
    for letter, reason in oncekeeper_cluster.dead_letters().items():
        if "step" in reason:
            oncekeeper_cluster.client.close_letter(oncekeeper_cluster.describe(letter).id)
    _sweep(oncekeeper_cluster)
    oncekeeper_cluster._world.now_ms += 36 * 86_400_000
    _sweep(oncekeeper_cluster)
    oncekeeper_cluster._world.now_ms += 36 * 86_400_000
    left, fewer = _sweep(oncekeeper_cluster)
    assert (left, fewer < pages) == (["fails", "loops", "waits"], True)
    assert [item.value for item in runs["loops"].stream()] == [4]
    for kind in ("loops", "waits"):
        runs[kind].send("end")
        assert runs[kind].result() is None


def test_runs_are_found_by_key_and_argument(oncekeeper_cluster, shop):
    @shop.app.workflow
    def order(order_id: int, name: str) -> None:
        receive("go")

    for number in (7, 77, 8):
        order.options(key=f"order-{number}").submit(number, f"Zoë {number}")
    oncekeeper_cluster.run()

    def found(queues=(), **wanted):
        answer = at_once(
            list_runs(WorldAsNode(oncekeeper_cluster._world), WantedRuns(**wanted), "", 9, False, queues)
        )
        return sorted(each.key for each in answer.runs)

    assert (
        found(text="order_id:7") == found(key="order-7") == found(["default"], key="order-7") == ["order-7"]
    )
    assert found(text="zoë 7", state="open") == ["order-7", "order-77"]
    assert found(state="failed") == found(workflow="other") == []
