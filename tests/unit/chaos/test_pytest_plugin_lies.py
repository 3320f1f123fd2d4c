"""Planted lies: whatever leaves an effect, and wherever it is called, a check that misses it is caught."""

from __future__ import annotations

import sqlite3
import threading
import time
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from oncekeeper import App
from oncekeeper.chaos.testing import CrashPoints, crashpoints
from tests.support import planted_lies

# At first only the two ends of a run are tried: the rest must be found by halving what lies between.
crash_points = CrashPoints(places_max=2)
TWICE = "the effect stands, and it would run again: it takes effect twice"


class Bank(BaseHTTPRequestHandler):
    """Counts the effects that clients ask for. Requests are answered one by one, so GET counts all before it."""

    effects = 0

    def do_POST(self) -> None:
        Bank.effects += 1
        self._answer("done")

    def do_GET(self) -> None:
        self._answer(str(Bank.effects))

    def _answer(self, text: str) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, format: str, *arguments: object) -> None: ...


@pytest.fixture(scope="module")
def bank() -> Iterator[int]:
    """The port of a server in this process."""
    server = HTTPServer(("127.0.0.1", 0), Bank)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield server.server_port
    server.shutdown()
    thread.join()
    server.server_close()


def load(path: Path) -> ModuleType:
    """The planted lies as a module of this file name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(Path(planted_lies.__file__).read_text())
    spec = spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.thinned(2)
@pytest.mark.parametrize(
    ("way", "where"),
    [
        *(pytest.param(each.__name__, "a library", marks=pytest.mark.nightly) for each in planted_lies.WAYS),
        ("shell_command", "a helper module"),
        pytest.param("file_closed_by_with", "a helper module", marks=pytest.mark.nightly),
        ("file_closed_by_with", "the handler's own file"),
    ],
)
def test_a_check_that_misses_an_effect_is_caught(way: str, where: str, tmp_path: Path, bank: int) -> None:
    home = tmp_path / "home"
    home.mkdir()

    def start_over() -> None:
        for file in home.iterdir():
            file.unlink()
        with sqlite3.connect(home / "effects.db") as database:
            database.execute("CREATE TABLE effects (id)")
        Bank.effects = 0

    def effects() -> int:
        file = home / "effects"
        with sqlite3.connect(home / "effects.db") as database:
            (rows,) = database.execute("SELECT count(*) FROM effects").fetchone()
        with urllib.request.urlopen(f"http://127.0.0.1:{bank}/") as answer:
            requests = int(answer.read())
        return int(rows) + requests + (len(file.read_text().splitlines()) if file.exists() else 0)

    folder = tmp_path / ("site-packages" if where == "a library" else "shop")
    take_effect = getattr(load(folder / "gateway" / "client.py"), way)

    def handler(home: str, port: int) -> None:
        take_effect(home, port)

    task = App("planted").task(on_doubt="check")(take_effect if "own" in where else handler)

    @task.check
    def is_noted(home: str, port: int) -> bool:
        return Path(home, "noted").exists()

    report = crash_points(
        task, {"home": str(home), "port": bank}, setup=start_over, effects=effects, fail=False
    )
    assert {each.lie for each in report.lies} == {TWICE}, str(report)
    in_library = where == "a library"
    assert {Path(each.place.file).name for each in report.lies} == {
        Path(__file__).name if in_library else "client.py"
    }
    assert report.libraries == (("gateway",) if in_library else ())
    assert str(report).endswith("not their lines: gateway") == in_library


def test_an_effect_that_arrives_between_the_crash_and_the_check_is_no_lie() -> None:
    """A request may still be on its way when the handler dies."""
    app = App("shop")
    sent: list[int] = []
    orders: list[int] = []

    def deliver() -> None:
        while sent:
            orders.append(sent.pop())

    @app.task(on_doubt="check")
    def order() -> None:
        sent.append(1)
        deliver()

    @order.check
    def was_ordered() -> bool:
        deliver()
        return bool(orders)

    def setup() -> None:
        sent.clear()
        orders.clear()

    report = CrashPoints()(order, {}, setup=setup, effects=lambda: len(orders), in_process=True)
    assert {(each.effect, each.answer) for each in report.findings} == {("none", False), ("once", True)}


@pytest.mark.parametrize(("absent_after", "lies"), [("10s", False), (0, True)])
def test_a_slow_request_may_arrive_within_absent_after(absent_after, lies, monkeypatch) -> None:
    clock = SimpleNamespace(now=0.0, time=time.time, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(crashpoints, "time", clock)
    app = App("shop")
    arrivals: list[float] = []

    def orders() -> int:
        return sum(at <= clock.now for at in arrivals)

    @app.task(on_doubt="check", absent_after=absent_after)
    def order() -> None:
        arrivals.append(clock.now + 1)
        clock.sleep(1)

    order.check(lambda: orders() > 0)
    report = CrashPoints()(order, {}, setup=arrivals.clear, effects=orders, in_process=True, fail=False)
    assert bool(report.lies) == lies
