"""How far a commit() reaches, and from when a run counts as one that says what undoes."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from oncekeeper import RunCancelled, workflows
from tests.support.workflow_shop import BookingShop, cancelled, letters


@pytest.fixture
def cluster(oncekeeper_cluster):
    return oncekeeper_cluster


@pytest.fixture
def shop(cluster):
    return BookingShop()


@pytest.mark.parametrize("around", [nullcontext, workflows.saga])
@pytest.mark.parametrize("booking_s", [0, 60])
def test_a_commit_leaves_out_a_block_that_is_open_in_another_branch(cluster, shop, around, booking_s):
    async def line(text, booking_s, paying_s):
        with workflows.saga():
            await shop.book.options(delay=booking_s).submit(text).result_async()
            await shop.do.options(delay=paying_s).submit(f"pay {text}").result_async()
        workflows.commit()

    async def code():
        with around():
            await asyncio.gather(line("a", 0, 5), line("b", booking_s, 60), return_exceptions=True)

    shop.broken = {"pay b"}
    shop.workflow(code).submit().result()
    assert (sorted(shop.done), letters(cluster)) == (["a", "b", "pay a", "undo B"], [])


@pytest.mark.parametrize("commits_again", [False, True])
def test_such_a_block_is_undone_with_its_run_until_a_later_commit(cluster, shop, commits_again):
    async def block():
        with workflows.saga():
            await shop.book.submit("b").result_async()
            await asyncio.sleep(2)

    async def code():
        other = asyncio.create_task(block())
        await shop.book.submit("a").result_async()
        workflows.commit()
        await other
        if commits_again:
            workflows.commit()
        await workflows.receive_async("never")

    cancelled(cluster, shop.workflow(code))
    assert sorted(shop.done) == ["a", "b", *["undo B"] * (not commits_again)]


def test_a_task_that_has_outlived_its_undone_block_commits_nothing(cluster, shop):
    async def late():
        await asyncio.sleep(1)
        workflows.commit()

    async def code():
        await shop.book.submit("a").result_async()
        with suppress(LookupError), workflows.saga():
            task = asyncio.create_task(late())
            raise LookupError
        await workflows.receive_async("never")
        await task

    cancelled(cluster, shop.workflow(code))
    assert shop.done == ["a", "undo A"]


def _enter(block, code=lambda: None):
    with block():
        code()


DECLARATIONS = {
    "a shielded step": lambda shop: _enter(workflows.shield, lambda: shop.do("unlock")),
    "a shielded wait": lambda _: _enter(workflows.shield, lambda: workflows.sleep(1)),
    "a block": lambda _: _enter(workflows.saga),
    "a commit": lambda _: workflows.commit(),
}


@pytest.mark.parametrize("then", ["pays", "returns"])
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("way", DECLARATIONS)
def test_a_declaration_counts_also_after_the_cancel(cluster, shop, way, is_late, then):
    def code():
        if not is_late:
            DECLARATIONS[way](shop)
        with suppress(RunCancelled):
            workflows.receive("never")
        if is_late:
            DECLARATIONS[way](shop)
        if then == "pays":
            shop.do("pay out")

    cancelled(cluster, shop.workflow(code))
    assert shop.done == ["unlock"] * (way == "a shielded step")


def _unlocks():
    with workflows.shield():
        pass


@pytest.mark.parametrize("what", ["a helper", "a task", "a child"])
def test_a_declaration_counts_before_the_function_has_reached_it(cluster, shop, monkeypatch, what):
    named = {"a helper": _unlocks, "a task": shop.book, "a child": shop.app.workflow(_unlocks)}
    monkeypatch.setitem(globals(), "later", named[what])

    @shop.app.workflow
    def flow() -> None:
        with suppress(RunCancelled):
            workflows.receive("never")
        shop.do("pay out")
        later()  # noqa: F821 - the test has set that global variable

    cancelled(cluster, flow)
    assert shop.done == []


@pytest.mark.parametrize("state", ["succeeded", "failed"])
def test_a_run_that_has_caught_its_cancel_and_gone_on_says_so(cluster, shop, state):
    @shop.app.workflow
    async def flow() -> None:
        with suppress(RunCancelled):
            await workflows.receive_async("never")
        await asyncio.shield(shop.do.submit("pay out").result_async())

    shop.broken = {"pay out"} if state == "failed" else set()
    run = flow.submit()
    cluster.advance(1)
    run.cancel()
    cluster.run_until_idle()
    assert run.status() == state
    assert "It was cancelled by a test" in " ".join(run.info()["summary"])
