"""checks.http: the effect is at another company, which can be asked for it."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from typing import Any
from urllib.request import Request, urlopen

import pytest

from oncekeeper import App, InvalidHandler, checks, current_task
from oncekeeper.chaos.testing import CrashPoints
from oncekeeper.context import CurrentTask

TASK = CurrentTask(9, "shop.order", 7)


class Partner(HTTPServer):
    """A company that takes orders, and tells by number or by search which ones it has. It answers requests one by
    one, so it knows all orders that were sent before a question."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Desk)
        self.orders: list[str] = []
        self.status = 200
        self.cache: dict[str, str] = {}  # the headers that a cache adds
        self.keys: list[str | None] = []
        self.url = f"http://127.0.0.1:{self.server_address[1]}"


class Desk(BaseHTTPRequestHandler):
    server: Partner

    def do_POST(self) -> None:
        self.server.orders.append(self.path.rpartition("/")[2])
        self._answer(200, {})

    def do_GET(self) -> None:
        self.server.keys.append(self.headers["X-Key"])
        name = self.path.rpartition("/")[2]
        if self.server.status != 200:
            self._answer(self.server.status, {})
        elif self.path.startswith("/search/"):
            self._answer(200, {"orders": [name] * self.server.orders.count(name)})
        else:
            self._answer(200 if name in self.server.orders else 404, {})

    def _answer(self, status: int, body: dict[str, Any]) -> None:
        self.send_response(status)
        for name, value in self.server.cache.items():
            self.send_header(name, value)
        if 300 <= status < 400:
            self.send_header("Location", f"{self.server.url}/search/sign-in")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: Any) -> None: ...


@pytest.fixture
def partner() -> Iterator[Partner]:
    with Partner() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_an_order_that_is_there_took_effect_and_another_one_cannot_be_told(partner: Partner) -> None:
    check = checks.http(partner.url + "/orders/{article}", headers={"X-Key": "k"})
    assert check.took_effect(TASK, {"article": "a/b c"}) is None
    partner.orders.append("a%2Fb%20c")
    assert check.took_effect(TASK, {"article": "a/b c"}) is True
    assert partner.keys == ["k", "k"]


def test_an_order_that_is_absent_for_long_enough_was_never_made(
    partner: Partner, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [100.0]
    monkeypatch.setattr("oncekeeper.checks.time.monotonic", lambda: now[0])
    check = checks.http(lambda article: f"{partner.url}/orders/{article}", absent_after="30s")
    assert check.took_effect(TASK, {"article": 3}) is None
    now[0] += 29
    assert check.took_effect(TASK, {"article": 3}) is None
    later = CurrentTask(9, "shop.order", 8)
    now[0] += 1
    assert check.took_effect(TASK, {"article": 3}) is False
    assert check.took_effect(later, {"article": 3}) is None, "another run has sent another request"


def test_many_absent_orders_of_a_machine_that_died_are_all_told(monkeypatch: pytest.MonkeyPatch) -> None:
    check = checks.http("http://127.0.0.1:1/{task_id}", absent_after=0.001)
    monkeypatch.setattr(check, "_ask", lambda _: (False, 0))
    lost = [CurrentTask(number, "shop.order", 7) for number in range(1, 12_001)]
    assert {check.took_effect(task, {}) for task in lost} == {None}
    time.sleep(0.002)
    assert {check.took_effect(task, {}) for task in lost} == {False}


@pytest.mark.parametrize("status", [204, 302, 401, 410, 500, 503])
def test_the_check_cannot_tell_from_any_other_status(partner: Partner, status: int) -> None:
    partner.orders.append("3")
    partner.status = status
    check = checks.http(partner.url + "/orders/{article}", absent_after=0.001)
    assert [check.took_effect(TASK, {"article": 3}) for _ in range(2)] == [None, None]


def test_a_search_tells_by_its_content(partner: Partner) -> None:
    check = checks.http(partner.url + "/search/{task_id}", found=lambda answer: bool(answer["orders"]))
    assert check.took_effect(TASK, {}) is None
    partner.orders.append("9")
    assert check.took_effect(TASK, {}) is True


@pytest.mark.nightly  # the tests above have the answers of the check
def test_a_handler_that_dies_at_any_step_is_never_judged_wrongly(partner: Partner) -> None:
    app = App("shop")

    @app.task(on_doubt=checks.http(partner.url + "/orders/{task_id}"))
    def order(url: str) -> None:
        with urlopen(Request(f"{url}/orders/{current_task().id_text}", method="POST")) as answer:
            answer.read()

    report = CrashPoints()(
        order, {"url": partner.url}, setup=partner.orders.clear, observe=lambda: len(partner.orders)
    )
    assert not report.lies
    assert {(each.effect, each.answer) for each in report.findings} == {("none", None), ("once", True)}


@pytest.mark.parametrize(
    ("given", "rule"),
    [
        ({"absent_after": 0}, "absent_after=0 must be more than 0"),
        ({"absent_after": "1h"}, "absent_after='1h' must be more than 0 and at most 240 s"),
        ({"timeout": "soon"}, "timeout: "),
    ],
)
def test_wrong_times_are_refused(given: dict[str, Any], rule: str) -> None:
    with pytest.raises(InvalidHandler, match=rule):
        checks.http("http://127.0.0.1:1/{task_id}", **given)


@pytest.mark.parametrize("path", ["/orders/{task_id}", "/search/{task_id}"])
@pytest.mark.parametrize(
    ("cache", "answer"),
    [
        ({}, False),
        ({"Age": "0", "X-Cache": "MISS"}, False),
        ({"Age": "5", "CF-Cache-Status": "HIT"}, False),  # it was absent 35 s after the first look
        ({"Age": "20"}, None),
        ({"X-Cache-Status": "HIT"}, None),
        ({"Cache-Status": "cdn; hit"}, None),
    ],
)
def test_an_absence_from_a_cache_counts_for_the_time_when_the_cache_saw_it(
    partner, monkeypatch, path, cache, answer
):
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(checks, "time", clock)
    check = checks.http(partner.url + path, found=lambda said: bool(said["orders"]), absent_after="30s")
    assert check.took_effect(TASK, {}) is None
    clock.monotonic = lambda: 40
    partner.cache = cache
    assert check.took_effect(TASK, {}) is answer
