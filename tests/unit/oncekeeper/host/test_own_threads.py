"""Our own work never waits for the threads of asyncio.to_thread, which users' code may fill."""

import ast
import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from oncekeeper.host.own_threads import in_thread
from tests.support.imports import sources
from tests.support.workflow_shop import BookingShop

ROOT = Path(__file__).resolve().parents[4]


class _FullPool(ThreadPoolExecutor):
    def submit(self, *_):
        raise AssertionError("it would wait for the default pool")


def test_a_run_is_undone_while_the_default_pool_is_full(oncekeeper_cluster):
    shop = BookingShop()

    @shop.app.task(on_doubt="rerun")
    async def fill() -> None:
        asyncio.get_running_loop().set_default_executor(_FullPool())

    flow = shop.workflow(lambda: [*map(shop.book, "ab")])
    fill.submit().result()
    shop.broken = {"b"}
    flow.submit()
    oncekeeper_cluster.advance(5)
    assert shop.done == ["a", "undo A"]


def test_a_coroutine_submits_and_asks_while_the_default_pool_is_full(oncekeeper_cluster):
    shop = BookingShop()

    async def main():
        asyncio.get_running_loop().set_default_executor(_FullPool())
        async with shop.app.together():
            handle = await shop.do.submit_async("a")
        await shop.do.submit_many_async([("b",)])
        return await handle.result_async(), await handle.status_async()

    assert asyncio.run(main()) == ("A", "executed")


def test_no_code_that_runs_beside_handlers_uses_the_default_pool():
    def uses_it(node):
        name = getattr(node.func, "attr", getattr(node.func, "id", ""))
        return name == "to_thread" or (name == "run_in_executor" and ast.unparse(node.args[0]) == "None")

    files = [path for path in sources(ROOT) if path.relative_to(ROOT).parts[0] in ("oncekeeper", "worker")]
    texts = {path: path.read_text("utf-8") for path in files}
    assert texts
    assert [
        f"{path.name}:{node.lineno}"
        for path, text in texts.items()
        if "to_thread" in text or "run_in_executor" in text
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and uses_it(node)
    ] == []


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_gets_threads_of_its_own():
    asyncio.run(in_thread(threading.get_ident))
    if not (child := os.fork()):
        status = 1
        try:
            status = asyncio.run(asyncio.wait_for(in_thread(int), 30))
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
