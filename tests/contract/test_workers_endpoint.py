"""Tasks that run at an HTTP endpoint end as its answers say, and are in doubt only if they may have arrived."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from oncekeeper import App, Endpoint, InvalidHandler
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.dedup.ids import Ids
from oncekeeper.worker.messages import Ended, Mode, Work
from tests.support.worker_pool import bench, body

SECRET = "a secret of the tests"
PORT = "ENDPOINT_TEST_PORT"

app = App("shop", retries=0, absent_after=0)
endpoint = Endpoint(f"http://127.0.0.1:{os.environ.get(PORT, '1')}/tasks", SECRET)


@app.task(on_doubt=endpoint, ttr="1m")
@endpoint.handler
def charge(way: str, cents: int = 5) -> str: ...


# Half of the limit is for connecting, and the other half for reporting a failure. A busy machine must manage both.
# The limit is below CONNECT_S, which would otherwise end the connecting.
@app.task(on_doubt=endpoint, ttr="4s", name="hurry")
@endpoint.handler
def hurry(way: str) -> str: ...


strict, trusting = (Endpoint(endpoint.url, SECRET, marks_answers=marks) for marks in (True, False))


@app.task(on_doubt=strict, ttr="1m")
@strict.handler
def marked(way: str) -> str: ...


@app.task(on_doubt=trusting, ttr="1m")
@trusting.handler
def believed(way: str) -> str: ...


@app.task(ttr="1m")
@endpoint.handler
def held(way: str, cents: int = 5) -> str: ...


@app.task(ttr="1m", strict=True)
@endpoint.handler
def careful(way: str) -> str: ...


@app.task(ttr="1m", doubt_on="no_answer")
@endpoint.handler
def doubting(way: str) -> str: ...


@app.task(name="trust", strict=True)
@Endpoint("https://127.0.0.1:1/tasks", SECRET, ca="missing.pem").handler
def trust(way: str) -> str: ...


@app.task(name="proxied")
@Endpoint(endpoint.url, SECRET, proxy=True).handler
def proxied(way: str) -> str: ...


@app.task(name="tunnelled")
@Endpoint("https://127.0.0.1:1/tasks", SECRET, proxy=True).handler
def tunnelled(way: str) -> str: ...


Answer = Callable[[dict[str, Any]], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def serving(answer: Answer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[dict[str, Any]]]:
    """Yields the requests that arrive. All must be signed."""
    seen: list[dict[str, Any]] = []

    async def take(request: web.Request) -> web.StreamResponse:
        content = await request.read()
        signature = hmac.new(SECRET.encode(), content, hashlib.sha256).hexdigest()
        assert request.headers["Oncekeeper-Signature"] == f"sha256={signature}"
        context = {name: value for name, value in request.headers.items() if name.startswith("trace")}
        seen.append(json.loads(content) | context)
        return await answer(seen[-1])

    server = web.Application()
    server.router.add_post("/tasks", take)
    runner = web.AppRunner(server, shutdown_timeout=0, handler_cancellation=True)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    monkeypatch.setenv(PORT, str(runner.addresses[0][1]))
    try:
        yield seen
    finally:
        await runner.cleanup()


ANSWERS: dict[str, tuple[int, str, Ended]] = {
    "done": (200, '"receipt"', Ended.DONE),
    "done without a result": (204, "", Ended.DONE),
    "nonsense": (200, "<html>", Ended.DONE),
    "done before": (409, "", Ended.DONE),
    "declined": (422, '"card declined"', Ended.INVALID),
    "elsewhere": (302, "", Ended.INVALID),
    "busy": (503, "", Ended.RAISED),
    "busy until": (429, "", Ended.RAISED),
    "busy for ever": (503, "", Ended.RAISED),
    "failed": (500, "", Ended.RAISED),
    "wrong secret": (403, "", Ended.RAISED),
    "lost behind nginx": (502, "", Ended.CRASHED),
    "lost behind Cloudflare": (524, "", Ended.CRASHED),
    "lost behind Envoy": (503, "upstream connect error or disconnect/reset before headers", Ended.CRASHED),
}


async def test_each_answer_has_its_meaning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(request: dict[str, Any]) -> web.StreamResponse:
        status, text, _ = ANSWERS[request["arguments"]["way"]]
        headers = {"Location": "http://127.0.0.1/"}
        if request["arguments"]["way"] == "busy":
            headers["Retry-After"] = "7"
        if request["arguments"]["way"] == "busy until":
            headers |= {
                "Date": "Sun, 06 Nov 1994 08:49:37 GMT",
                "Retry-After": "Sun, 06 Nov 1994 08:50:37 GMT",
            }
        if request["arguments"]["way"] == "busy for ever":
            headers["Retry-After"] = "9" * 5000
        return web.Response(status=status, text=text, headers=headers)

    async with serving(answer, monkeypatch) as seen, bench(tmp_path, app=f"{__name__}:app") as it:
        parts = await it.run("shop.held", *(body(way=way) for way in ANSWERS))
        ended = dict(zip(ANSWERS, parts, strict=True))
        assert {way: part.ended for way, part in ended.items()} == {
            way: each[2] for way, each in ANSWERS.items()
        }
        assert ended["done"].results == (b'"receipt"',)
        assert "AnswerIsNoJson" in ended["nonsense"].error
        assert 'answered 422: "card declined"' in ended["declined"].error
        told = [part for report in it.reports for part in report.parts]
        assert sorted(part.again_ms for part in told if part.again_ms) == [7_000, 60_000]
        first = next(each for each in seen if each["arguments"]["way"] == "done")
        assert first["arguments"] == {"way": "done", "cents": 5}
        assert (first["mode"], first["task"], first["handler"], first["attempt"]) == (
            "run",
            "1",
            "shop.held",
            1,
        )
        assert first["deadline"] > first["sent"]
        # A 500 may come after the effect. The check of `charge` gets the same answer, so it cannot tell.
        expected = [Ended.CRASHED if way == "failed" else each[2] for way, each in ANSWERS.items()]
        for at, name in enumerate(("careful", "doubting", "charge"), 1):
            parts = await it.run(f"shop.{name}", *(body(way=way) for way in ANSWERS), start=100 * at)
            assert [part.ended for part in parts] == expected


DONE = Ended.DONE
FAILED = Ended.RAISED
DOUBT = Ended.CRASHED
PAGE = "<html><head><title>{}</title></head></html>"
WHO_SAYS = {  # status, text, headers; how the task ends by default, with marks_answers=True, and with False
    "own success": (200, "1", {}, (DONE, DOUBT, DONE)),
    "own 409": (409, '{"done": true}', {}, (DONE, DOUBT, DONE)),
    "own 409 by a framework": (409, PAGE.format("409 Conflict"), {}, (DONE, DOUBT, DONE)),
    "own 500": (500, '"the bank is closed"', {}, (FAILED, DOUBT, FAILED)),
    "marked success": (200, "1", {"Oncekeeper-Task": "{task}"}, (DONE, DONE, DONE)),
    "marked page": (500, PAGE.format("Oops"), {"Oncekeeper-Task": "{task}"}, (FAILED, FAILED, FAILED)),
    "mark of another task": (409, "", {"Oncekeeper-Task": "0"}, (DOUBT, DOUBT, DOUBT)),
    "uvicorn": (500, "Internal Server Error", {}, (DOUBT, DOUBT, FAILED)),
    "Cloudflare": (409, "error code: 1001", {}, (DOUBT, DOUBT, DONE)),
    "a proxy's page": (409, PAGE.format("DNS resolution error"), {}, (DOUBT, DOUBT, DONE)),
    "a proxy that says so": (
        500,
        "",
        {"Proxy-Status": "a; error=proxy_internal_error"},
        (DOUBT, DOUBT, FAILED),
    ),
    "a proxy refuses": (429, PAGE.format("Slow down"), {}, (FAILED, FAILED, FAILED)),
}


async def test_an_answer_counts_only_if_the_endpoints_own_code_gave_it(tmp_path, monkeypatch):
    async def answer(request):
        status, text, headers, _ = WHO_SAYS[request["arguments"]["way"]]
        if request["mode"] == "check" and int(request["task"]) < 1_000:  # after an error
            status = 200
            text = '{"done": false}'
            headers = {"Oncekeeper-Task": "{task}"}
        headers = {name: value.format(**request) for name, value in headers.items()}
        return web.Response(status=status, text=text, headers=headers)

    async with serving(answer, monkeypatch), bench(tmp_path, app=f"{__name__}:app") as it:
        for at, name in enumerate(("charge", "marked", "believed")):
            parts = await it.run(f"shop.{name}", *(body(way=way) for way in WHO_SAYS), start=1 + 100 * at)
            ended = {way: part.ended for way, part in zip(WHO_SAYS, parts, strict=True)}
            assert ended == {way: each[3][at] for way, each in WHO_SAYS.items()}
        checked = await it.run(
            "shop.charge", body(way="Cloudflare"), body(way="own 409"), mode=Mode.CHECK, start=1_000
        )
        assert [part.ended for part in checked] == [Ended.UNSURE, Ended.TRUE]


@pytest.mark.nightly
async def test_an_endpoint_gets_the_trace_context_of_the_submit(tmp_path, monkeypatch):
    async def answer(request):
        return web.Response(status=204)

    context = {"traceparent": f"00-{1:032x}-{2:016x}-01", "tracestate": "ot=th:8"}
    async with serving(answer, monkeypatch) as seen, bench(tmp_path, app=f"{__name__}:app") as it:
        it.pools.submit(Work(1, Mode.RUN, "shop.charge", Ids(((1, 1),)), 5, 1, 0, (body(way=""),), **context))
        await it.ends(1, 1)
    assert [{name: each[name] for name in context} for each in seen] == [context]


@pytest.mark.nightly
async def test_a_task_that_gunicorn_cuts_short_after_its_effect_is_in_doubt(tmp_path, monkeypatch):
    (tmp_path / "site_.py").write_text(
        "import os, signal, time\n"
        "def app(environ, start_response):\n"
        "    open('effects', 'a').write('x')\n"
        "    os.kill(os.getpid(), signal.SIGABRT)  # as gunicorn does when its timeout is over\n"
        "    time.sleep(60)\n"
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setenv(PORT, str(listener.getsockname()[1]))
        command = [sys.executable, "-m", "gunicorn", "--bind", f"fd://{listener.fileno()}", "site_:app"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            try:
                async with bench(tmp_path, app=f"{__name__}:app") as it:
                    (part,) = await it.run("shop.charge", body(way="any"))
            finally:
                server.terminate()
    assert (part.ended, "answered 500" in part.error) == (DOUBT, True)
    assert (tmp_path / "effects").read_text() == "x"


async def test_a_task_is_in_doubt_only_if_it_may_have_arrived(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cut(request: dict[str, Any]) -> web.StreamResponse:
        if request["arguments"]["way"] == "hangs":
            await asyncio.sleep(60)
        raise asyncio.CancelledError  # the server closes the connection without an answer

    async with serving(cut, monkeypatch) as seen, bench(tmp_path / "one", app=f"{__name__}:app") as it:
        (lost,) = await it.run("shop.charge", body(way="cut"))
        assert (lost.ended, "did not answer" in lost.error) == (Ended.CRASHED, True)
        (late,) = await it.run("shop.hurry", body(way="hangs"), start=2)
        assert late.ended is Ended.TIMED_OUT
        assert len(seen) == 2
    # Nobody listens on that port now, so the task cannot arrive.
    async with bench(tmp_path / "two", app=f"{__name__}:app") as it:
        (part,) = await it.run("shop.charge", body(way="cut"))
        assert (part.ended, "cannot be reached" in part.error) == (Ended.RAISED, True)


@pytest.mark.nightly
async def test_what_cannot_be_sent_fails_before_its_time_is_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as deaf, ExitStack() as others:
        monkeypatch.setenv(PORT, str(deaf.getsockname()[1]))
        for _ in range(3):  # the kernel accepts no more connections, as a firewall that drops packets
            other = others.enter_context(socket.socket())
            other.setblocking(False)
            other.connect_ex(deaf.getsockname())
        async with bench(tmp_path, app=f"{__name__}:app") as it:
            (part,) = await it.run("shop.hurry", body(way="any"))
            assert (part.ended, "cannot be reached" in part.error) == (Ended.RAISED, True)
            (part,) = await it.run("shop.trust", body(way="any"))
            assert (part.ended, "missing.pem has no certificates" in part.error) == (Ended.RAISED, True)


@pytest.mark.parametrize("no_proxy", ["", "127.0.0.1"])
@pytest.mark.nightly
async def test_the_environments_proxy_is_used_only_by_endpoints_that_ask_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_proxy: str
) -> None:
    asked: list[tuple[str, bool]] = []

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        asked.append((head.split()[0], "Proxy-Authorization: Basic" in head))
        answer = "403 Forbidden" if head.startswith("CONNECT") else "200 OK"
        writer.write(f'HTTP/1.1 {answer}\r\nConnection: close\r\nContent-Length: 7\r\n\r\n"proxy"'.encode())
        await reader.read()
        writer.close()

    async def answer(_: dict[str, Any]) -> web.StreamResponse:
        return web.Response(text='"direct"')

    async with await asyncio.start_server(proxy, "127.0.0.1") as server, serving(answer, monkeypatch):
        url = f"http://ann:hunter2@127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for name, value in {"http_proxy": url, "https_proxy": url, "no_proxy": no_proxy}.items():
            monkeypatch.delenv(name, raising=False)
            monkeypatch.setenv(name.upper(), value)
        async with bench(tmp_path, app=f"{__name__}:app") as it:
            (usual,) = await it.run("shop.charge", body(way="any"))
            (plain,) = await it.run("shop.proxied", body(way="any"), start=2)
            (refused,) = await it.run("shop.tunnelled", body(way="any"), start=3)
    assert (usual.results, plain.results) == ((b'"direct"',), (b'"direct"' if no_proxy else b'"proxy"',))
    assert asked == ([] if no_proxy else [("POST", True), ("CONNECT", True)])
    assert (refused.ended, "the proxy answered 403" in refused.error) == (Ended.RAISED, not no_proxy)
    assert "hunter2" not in repr(refused)


def test_a_proxy_that_is_no_url_is_refused_without_its_password() -> None:
    with pytest.raises(ValueError, match=r"^proxy must be http://HOST:PORT") as caught:
        Endpoint(endpoint.url, SECRET, proxy="socks5://ann:hunter2@host:1")
    assert "hunter2" not in str(caught.value)


async def test_the_check_asks_the_endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = {
        "yes": (200, '{"done": true}', Ended.TRUE),
        "before": (409, "", Ended.TRUE),
        "no": (200, '{"done": false}', Ended.FALSE),
        "unknown": (200, '{"done": null}', Ended.UNSURE),
        "nonsense": (200, "{}", Ended.UNSURE),
        "failed": (500, '{"done": false}', Ended.UNSURE),
    }

    async def answer(request: dict[str, Any]) -> web.StreamResponse:
        assert request["mode"] == "check"
        status, text, _ = answers[request["arguments"]["way"]]
        return web.Response(status=status, text=text)

    async with serving(answer, monkeypatch), bench(tmp_path, app=f"{__name__}:app") as it:
        parts = await it.run("shop.charge", *(body(way=way) for way in answers), mode=Mode.CHECK)
        assert [part.ended for part in parts] == [each[2] for each in answers.values()]


def test_a_function_whose_tasks_would_not_be_sent_is_refused() -> None:
    def send(to: str) -> str: ...

    task = App("post").task(on_doubt=endpoint)(send)
    with pytest.raises(
        InvalidHandler, match=r"post\.send>: write @app\.task above the decorator of Endpoint"
    ):
        endpoint.handler(task)
    with pytest.raises(InvalidHandler, match="can only tell of tasks that it got"):
        task.handler.verify()


@pytest.mark.parametrize("url", ["shop.example/tasks", "ftp://shop/x", "https://me:pw@shop/x", "https://"])
def test_a_wrong_address_is_refused(url: str) -> None:
    with pytest.raises(ValueError, match="url must be"):
        Endpoint(url, SECRET)


def test_a_short_secret_is_refused() -> None:
    with pytest.raises(ValueError, match="at least 16 bytes; this one has 4"):
        Endpoint("https://shop/x", "abcd")


@pytest.mark.nightly  # another test of this file shows when a task is in doubt
async def test_a_task_whose_answer_is_lost_is_in_doubt_while_a_long_neighbour_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    exported = asyncio.Event()

    async def answer(request: dict[str, Any]) -> web.StreamResponse:
        await exported.wait()
        return web.Response(status=204)

    async with serving(answer, monkeypatch) as seen, bench(tmp_path, app=f"{__name__}:app") as it:
        export = it.submit("shop.charge", [body(way="export")], ttr_ms=600_000)
        await eventually_async("the export runs", lambda: seen)
        lost = it.submit("shop.hurry", [body(way="lost")], start=2)
        assert [part.ended for part in await it.ends(lost, 1)] == [Ended.TIMED_OUT]
        exported.set()
        assert [part.ended for part in await it.ends(export, 1)] == [Ended.DONE]
        assert [each["arguments"]["way"] for each in seen] == ["export", "lost"]
