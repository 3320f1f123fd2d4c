"""A bank takes the money and answers too late: what real libraries raise then, and what real workers report."""

from __future__ import annotations

import asyncio
import inspect
import socket
from contextlib import ExitStack

import aiohttp
import httpx
import pytest

from oncekeeper.raised.unanswered import is_unanswered
from oncekeeper.worker.messages import Ended
from tests.support import late_app
from tests.support.clients import by_botocore, by_httpx, by_openai, by_requests, by_stripe, by_urllib
from tests.support.late_bank import late_bank
from tests.support.worker_pool import bench, body


async def by_async_httpx(url, connect_s, read_s):
    async with httpx.AsyncClient(timeout=(connect_s, read_s), trust_env=False, verify=False) as client:
        (await client.post(url)).raise_for_status()


async def by_aiohttp(url, connect_s, read_s):
    timeout = aiohttp.ClientTimeout(sock_connect=connect_s, sock_read=read_s)
    async with aiohttp.ClientSession(timeout=timeout, raise_for_status=True) as session:
        await (await session.post(url)).read()


@pytest.mark.thinned(3)
@pytest.mark.parametrize(
    "post", [by_urllib, by_requests, by_httpx, by_async_httpx, by_aiohttp, by_stripe, by_openai, by_botocore]
)
def test_the_errors_of_each_library_tell_whether_a_request_may_have_arrived(post):
    def means_doubt(url, connect_s=60, read_s=60, then=""):
        try:
            asyncio.run(post(url, connect_s, read_s))
        except Exception as error:  # noqa: BLE001 - it is what the test examines
            if then:
                return means_doubt(then)
            own = KeyError("an error of the bank's SDK")
            own.__cause__ = error
            return is_unanswered(own)

    open_statuses = ("499", "500", "503", "504", "524")
    with late_bank() as bank, ExitStack() as sockets:
        closed = sockets.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        full = sockets.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        sockets.enter_context(socket.create_connection(full.getsockname()))
        refused, unaccepted = (f"http://127.0.0.1:{each.getsockname()[1]}/" for each in (closed, full))
        hows = ("reset", "cut", "402", "429", "busy", *open_statuses)
        found = {how: means_doubt(bank.url(how)) for how in hows}
        found["late"] = means_doubt(bank.url("late"), read_s=0.1)
        found |= {"refused": means_doubt(refused), "unaccepted": means_doubt(unaccepted, 0.05)}
        unanswered = {"late", "reset", "cut", *open_statuses}
        assert found == {how: how in unanswered for how in found}
        if not inspect.iscoroutinefunction(post):
            assert means_doubt(bank.url("reset-first"), then=refused)
            assert means_doubt(bank.url("reset-second"), then=bank.url("402-second"))


async def test_each_kind_of_worker_asks_the_check_before_it_reports_a_failure(tmp_path):
    expected = {
        ("", "late"): Ended.DONE,
        ("", "slow"): Ended.DONE,
        ("", "500"): Ended.DONE,
        ("_hasty", "lost"): Ended.RAISED,
        ("_unsure", "reset"): Ended.CRASHED,
        ("_unchecked", "reset"): Ended.CRASHED,
        ("_unsure", "402"): Ended.CRASHED,
        ("_strict", "402"): Ended.CRASHED,
        ("_hiding", "slow"): Ended.DONE,
    }
    with late_bank() as bank:
        async with bench(tmp_path, app=f"{late_app.__name__}:app") as it:
            numbers = {
                (kind, name, how): it.submit(
                    f"late.{kind}{name}", [body(urls=[bank.url(f"{how}-{kind}{name}")])]
                )
                for kind in ("threads", "async", "cpu")
                for name, how in expected
            }
            ends = {case: (await it.ends(number, 1))[0] for case, number in numbers.items()}
            assert await it.states("late.book", body()) == [Ended.RAISED]
    assert {case: end.ended for case, end in ends.items()} == {case: expected[case[1:]] for case in ends}
    for kind in ("threads", "async", "cpu"):
        strict = ends[kind, "_strict", "402"]
        assert "HTTP Error 402" in strict.trace
        assert strict.cause.place.startswith("tests.support.late_")
    late = ends["cpu", "", "late"]
    assert late.results == (b'"found"',)
    assert late.error == "its check found its effect, although it raised TimeoutError: timed out"
