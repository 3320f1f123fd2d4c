"""The three ways in which people see a cluster: its API, the command line, and the console's server.

Each is a function that takes a path of the API with its parameters, and returns the answer in the API's form. It
returns None if this way does not offer the path, and raises Refused. It waits for an answer that claims to be
complete.
"""

from __future__ import annotations

import asyncio
import io
import json
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any
from urllib.parse import urlencode

from aiohttp import CookieJar
from aiohttp.test_utils import TestClient, TestServer

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.program import run
from oncekeeper.console.access import Person, Signer
from oncekeeper.console.server import READS, ConsoleServer
from oncekeeper.errors import Refused
from tests.applications.cluster import Cluster, NoAnswer, whole

Window = Callable[[str, Mapping[str, object]], dict[str, Any] | None]

COMMANDS = {
    "/v1/status": "status",
    "/v1/queues": "queue list",
    "/v1/handlers": "handlers",
    "/v1/attention": "attention",
    "/v1/errors": "errors",
    "/v1/suspects": "suspect list",
    "/v1/tasks": "task list",
}


def api(cluster: Cluster) -> Window:
    """Asks the nodes in turn, so that the pages of one list come from different nodes."""
    asked = 0

    def ask(path: str, query: Mapping[str, object]) -> dict[str, Any]:
        nonlocal asked
        asked += 1
        node = cluster.names[asked % len(cluster.names)]
        return whole(lambda: cluster.request("GET", f"{path}?{urlencode(query)}", node=node))

    return ask


def command_line(cluster: Cluster) -> Window:
    def once(path: str, query: Mapping[str, object]) -> dict[str, Any]:
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in query.items()]
        with (
            redirect_stdout(io.StringIO()) as printed,
            redirect_stderr(io.StringIO()) as notes,
        ):
            run([*COMMANDS[path].split(), *flags, "--json", f"--cluster={cluster.name}"])
        answer: dict[str, Any] = json.loads(printed.getvalue() or notes.getvalue())
        if "error" in answer:
            raise Refused(str(answer["error"]), 400)
        return answer

    return lambda path, query: whole(lambda: once(path, query)) if path in COMMANDS else None


@contextmanager
def console(cluster: Cluster) -> Iterator[Window]:
    token = cluster.token
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)

    def wait[T](work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, loop).result(120)

    async def sign_in() -> TestClient[Any, Any]:
        app = ConsoleServer(cluster.console_client(), Signer(token), "drawn").app()
        browser = TestClient(TestServer(app), cookie_jar=CookieJar(unsafe=True))
        await browser.start_server()
        link = Signer(token).link(Person("ana", True))
        (await browser.post("/v1/login", json={"link": link}, headers={"X-Oncekeeper": "1"})).release()
        return browser

    async def get(path: str) -> dict[str, Any]:
        async with browser.get(path) as answer:
            body: dict[str, Any] = await answer.json()
        if answer.status >= 400:
            raise NoAnswer(path) if answer.status >= 500 else Refused(str(body), answer.status)
        return body

    def ask(path: str, query: Mapping[str, object]) -> dict[str, Any] | None:
        if path in ("/v1/status", "/v1/queues", "/v1/attention"):  # pages get all three as one picture
            return whole(lambda: eventually("a picture", lambda: wait(get("/v1/me"))["picture"]))
        return whole(lambda: wait(get(f"{path}?{urlencode(query)}"))) if path in READS else None

    thread.start()
    try:
        browser = wait(sign_in())
        try:
            yield ask
        finally:
            wait(browser.close())
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
