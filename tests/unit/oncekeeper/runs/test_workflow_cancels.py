"""Cancels of plain and async workflows, and errors among coroutines."""

import asyncio

import pytest

from oncekeeper import (
    GiveUp,
    RunCancelled,
    StepFailed,
    TaskCancelled,
    TaskFailed,
    workflows,
)
from oncekeeper.chaos.testing.memory_runs import ask_about_run
from oncekeeper.workflows import receive, sleep
from tests.support.workflow_shop import Shop


@pytest.fixture
def shop(oncekeeper_cluster):
    return Shop()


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
    one = flow.submit()
    other = flow.submit()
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


async def _in_group(*branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("together", [asyncio.gather, _in_group])
@pytest.mark.parametrize("sleeps", [asyncio.sleep, workflows.sleep_async])
@pytest.mark.parametrize("is_in_step", [False, True])
def test_branches_that_sleep_or_await_a_step_all_get_the_cancel(
    oncekeeper_cluster, shop, together, sleeps, is_in_step
):
    @shop.app.task(per="text", debounce="1h")  # a cancel spares it
    def slow(text: str) -> None:
        shop.done.append(text)

    async def branch(text):
        await (slow if is_in_step and text == "b" else shop.do).submit(text).result_async()
        try:
            await sleeps(1e6)
        except RunCancelled:
            await shop.do.submit(f"undo {text}").result_async()
            raise

    @shop.app.workflow
    async def flow() -> None:
        await together(*map(branch, "abc"))

    run = flow.submit()
    oncekeeper_cluster.advance("1m")
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result()
    assert sorted(shop.done) == ["a", "b", "c", "undo a", "undo b", "undo c"]


def test_a_gather_that_returns_errors_lets_each_branch_undo_to_its_end(oncekeeper_cluster, shop):
    async def branch(text, undo_steps):
        try:
            await asyncio.sleep(1e6)
        except RunCancelled:
            for _ in range(undo_steps):
                await shop.do.submit(text).result_async()
            raise

    @shop.app.workflow
    async def flow() -> None:
        await asyncio.gather(*map(branch, "abc", (3, 1, 0), strict=True), return_exceptions=True)

    run = flow.submit()
    oncekeeper_cluster.advance("1m")
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result()
    assert sorted(shop.done) == ["a", "a", "a", "b"]
