"""The Python examples of the guides run in a cluster in memory, and do what their pages say."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, call

import httpx
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import oncekeeper
from oncekeeper import App, GiveUp
from oncekeeper.chaos.testing import InMemoryCluster
from tests.support.docs import examples

Run = Callable[..., Any]


@pytest.fixture
def cluster(oncekeeper_cluster: InMemoryCluster) -> InMemoryCluster:
    return oncekeeper_cluster


@pytest.fixture
def run(cluster: InMemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Runs examples in one module, and returns it. Keywords give it the names that the page takes for granted."""
    page = ModuleType("page")
    vars(page).update({name: getattr(oncekeeper, name) for name in oncekeeper.__all__})
    page.app = App("shop")
    monkeypatch.setitem(sys.modules, "page", page)
    monkeypatch.chdir(tmp_path)

    def run(*texts: str, **names: object) -> Any:
        vars(page).update(names)
        for text in texts:
            exec(compile(text, "page", "exec", dont_inherit=True), vars(page))
        return page

    yield run
    if hasattr(page, "engine"):
        page.engine.dispose()


def handlers(run: Run, ran: list[str], *signatures: str) -> None:
    """Declares handlers that only add their call to ``ran``."""
    for signature in signatures:
        note = f"ran.append(' '.join(map(str, ['{signature.partition('(')[0]}', *locals().values()])))"
        run(f"@app.task\ndef {signature} -> None:\n    {note}", ran=ran)


# --- handlers, workers, flow, schedules, delays -----------------------------------------------------------------

DECLARING, CHARGING, EXPORTING = examples("guides/handlers.md", "python")
AROUND, ON_FAILURE, ON_DEAD, TRACING, _SENTRY = examples("guides/workers.md", "python")


def test_a_handler_is_called_and_submitted(run: Run, cluster: InMemoryCluster) -> None:
    page = run(DECLARING)
    cluster.run_until_idle()
    assert page.send_news.options(key="a/2").submit("a@example.org", issue=2).status() == "executed"


@pytest.mark.parametrize(
    ("first", "state", "runs"),
    [
        (httpx.ConnectError("refused"), "executed", 2),
        (httpx.ReadTimeout("no answer"), "suspect", 1),
        (SimpleNamespace(status="closed"), "executed", 2),
        (SimpleNamespace(status="declined"), "dead", 1),
    ],
)
def test_the_bank_is_asked_again_only_if_it_has_not_charged(
    run: Run, cluster: InMemoryCluster, first: object, state: str, runs: int
) -> None:
    bank = Mock(**{"charge.side_effect": [first, SimpleNamespace(status="paid", receipt="7")]})
    handle = run(CHARGING, httpx=httpx, bank=bank).charge.submit(7)
    cluster.run_until_idle()
    assert (handle.status(), bank.charge.call_count) == (state, runs)


def test_a_task_extends_its_time_and_reports_its_progress(run: Run) -> None:
    assert run(EXPORTING).export.submit(3).result() is None


def test_middleware_and_hooks_run_around_tasks_and_workers(run: Run) -> None:
    statsd, shop, session = Mock(), SimpleNamespace(), AsyncMock()
    aiohttp = SimpleNamespace(ClientSession=lambda: session)
    page = run(AROUND, TRACING, Iterator=Iterator, time=time, statsd=statsd, shop=shop, aiohttp=aiohttp)
    handlers(run, [], "pack(order: int)")
    with InMemoryCluster(hooks=True) as cluster:
        cluster.submit(page.pack, 1).result()
        assert (shop.session, session.close.await_count) == (session, 0)
    assert (statsd.timing.call_args.args[0], session.close.await_count) == ("shop.pack", 1)


def test_people_hear_of_tasks_that_fail_and_of_those_in_doubt(run: Run, cluster: InMemoryCluster) -> None:
    log, ops = Mock(), Mock()
    page = run(ON_FAILURE, ON_DEAD, log=log, ops=ops)

    @page.app.task
    def charge(card: str) -> None:
        raise GiveUp("declined") if card == "stolen" else oncekeeper.InDoubt("no answer")

    dead = charge.submit("stolen")
    charge.submit("good")
    cluster.run_until_idle()
    assert log.warning.call_args.args[1:3] == (1, "shop.charge")
    assert ops.message.call_count == 2
    assert call("did this happen? shop.charge {'card': 'good'}") in ops.message.mock_calls
    assert call(f"shop.charge {dead.id}: {cluster.dead_letters()[dead.id]}") in ops.message.mock_calls


def test_the_queue_of_the_partner_starts_ten_tasks_a_minute(run: Run, cluster: InMemoryCluster) -> None:
    (limits,) = examples("guides/flow.md", "python")
    handles = run(limits).order_at_partner.submit_many([("cat",)] * 12)
    cluster.advance("59s")
    assert sum(map(cluster.runs, handles)) == 10


def test_rules_hold_for_each_customer(run: Run, cluster: InMemoryCluster) -> None:
    page = run(*examples("guides/per-customer.md", "python"))
    cluster.use(page.app)
    flood, small = page.export.submit_many([(1,)] * 12), page.export.submit(2)
    booked = [page.deposit.submit(1, 100), page.withdraw.submit(1, 100)]
    first, second = page.refresh.submit(7), page.refresh.submit(7)
    old, new = page.index.submit(1, "a"), page.index.submit(1, "ab")
    cluster.advance("59s")
    assert (sum(map(cluster.runs, flood)), cluster.runs(small), second) == (10, 1, first)
    assert [cluster.runs(each) for each in (*booked, first, old, new)] == [1, 1, 1, 0, 1]


def test_schedules_fire(run: Run, cluster: InMemoryCluster) -> None:
    (schedules,) = examples("guides/schedules.md", "python")
    page = run(schedules)
    cluster.use(page.app)
    cluster.advance("35s")
    assert (len(cluster.fired(page.poll)), cluster.fired(page.morning_report)) == (3, [])


def test_delayed_tasks_run_in_the_order_of_their_times(run: Run, cluster: InMemoryCluster) -> None:
    submitting, second_function = examples("guides/delays.md", "python")
    ran: list[str] = []
    handlers(run, ran, "charge(order: int)")
    # The example asks for the time, and must get that of the virtual clock.
    clock = SimpleNamespace(now=lambda zone: datetime.fromtimestamp(cluster.wall_ms / 1000, zone))
    page = run(second_function, submitting, datetime=clock, UTC=UTC, timedelta=timedelta, orders=[(9,)])
    later = page.send.options(delay="1h").submit("ann")
    cluster.run_until_idle()
    assert (ran, page.handle.status(), later.status()) == (["charge 9", "charge 8"], "cancelled", "executed")


# --- checks and transactions ------------------------------------------------------------------------------------

OWN_CHECK, SQL_CHECK, _, HTTP_CHECK, FENCE = examples("guides/checks.md", "python")


def test_a_check_looks_for_the_file(run: Run, oncekeeper_crash_points: Any) -> None:
    Path("out").mkdir()
    Path("reports.py").write_text(OWN_CHECK, "utf-8")
    file = Path("out/may.html")
    page = run("exec(compile(text, path, 'exec'))", text=OWN_CHECK, path=str(Path("reports.py").resolve()))
    report = oncekeeper_crash_points(
        page.render,
        {"month": "may"},
        setup=lambda: file.unlink(missing_ok=True),
        effects=lambda: file.exists(),
        in_process=True,
    )
    assert {finding.answer for finding in report.findings} == {False, True}


def test_a_charge_is_stored_with_its_mark(run: Run) -> None:
    page = run(SQL_CHECK)
    with page.engine.begin() as connection:
        connection.execute(sa.text("CREATE TABLE charges (order_id, cents)"))
    page.charge.submit(7, 999).result()
    with page.engine.connect() as connection:
        assert connection.execute(sa.text("SELECT * FROM charges")).all() == [(7, 999)]
        assert (
            connection.scalar(sa.text("SELECT count(*) FROM oncekeeper_effects WHERE cluster NOT LIKE '+%'"))
            == 1
        )


def test_the_partner_is_asked_whether_it_has_the_order(run: Run, cluster: InMemoryCluster) -> None:
    requests = []

    class Partner(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            requests.append(f"{self.command} {self.path}")
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def do_PUT(self) -> None:
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Partner) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            page = run(
                HTTP_CHECK.replace("https://partner.example", f"http://127.0.0.1:{server.server_port}")
            )
            cluster.crash(page.order, at="end", node=True)
            handle = page.order.submit("cat")
            cluster.run_until_idle()
        finally:
            server.shutdown()
    assert (handle.status(), requests) == (
        "executed",
        [f"PUT /orders/{handle.id}", f"GET /orders/{handle.id}"],
    )


def test_the_fence_grows_with_each_attempt(
    run: Run, cluster: InMemoryCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    page = run(FENCE)
    cluster.crash(page.set_valve, at="end", node=True)
    page.set_valve.submit(1, 50).result()
    first, second = (int(line.partition("fence=")[2]) for line in capsys.readouterr().out.splitlines())
    assert first < second


def test_an_order_and_its_task_are_committed_together(run: Run, cluster: InMemoryCluster) -> None:
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    placing = examples("guides/transactions.md", "python")[0]
    page = run(
        placing.replace("postgresql+psycopg://shop@db.example.org/shop", "sqlite:///shop.db"), Order=Order
    )
    ran: list[int] = []
    page.app.middleware(lambda task: (yield ran.append(task.handler)))
    Base.metadata.create_all(page.engine)
    cluster.use(page.app)
    cluster.run_until_idle()
    page.place(Order())
    cluster.run_until_idle()
    assert ran == ["shop.charge"]


# --- tasks that belong together ---------------------------------------------------------------------------------

CHAINS, SAGA, RESULTS, BLOCK, SPLITTING, ALARM = examples("guides/together.md", "python")


def test_chains_and_groups_keep_their_order(run: Run, cluster: InMemoryCluster) -> None:
    ran: list[str] = []
    by_order = (f"{name}(order_id: int)" for name in ("charge", "send_receipt", "pick", "pack"))
    handlers(run, ran, *by_order, "resize(path: str)", "publish(album: int)")
    run("picked = pick.submit(1)", CHAINS, album=["a", "b"])
    cluster.run_until_idle()
    before = {
        "send_receipt 1": {"charge 1"},
        "publish 7": {"resize a", "resize b"},
        "pack 1": {"charge 1", "pick 1"},
    }
    assert len(ran) == 7
    assert {last: first & set(ran[: ran.index(last)]) for last, first in before.items()} == before


def test_a_saga_cancels_the_flight_if_there_is_no_hotel(run: Run, cluster: InMemoryCluster) -> None:
    handlers(run, [], "book_flight(trip: int)")
    run("@app.task\ndef book_hotel(trip: int) -> None:\n    raise GiveUp('no room')")
    page = run(SAGA, bookings_of=lambda trip: ("LH 7", None), cancel_flight=Mock())
    cluster.run_until_idle()
    assert page.cancel_flight.mock_calls == [call("LH 7")]


def test_a_later_task_gets_the_result_that_a_check_has_found(run: Run, cluster: InMemoryCluster) -> None:
    page = run(RESULTS, Receipt=str, bank=Mock(**{"receipt_of.return_value": "receipt 1"}), mail=Mock())
    cluster.crash(page.charge, at="start")
    cluster.run_until_idle()
    assert page.mail.mock_calls == [call("ana@example.org", "receipt 1")]


def test_a_block_submits_its_tasks(run: Run, cluster: InMemoryCluster) -> None:
    ran: list[str] = []
    handlers(run, ran, "reserve(order_id: int)", "charge(order_id: int)")
    run(BLOCK)
    cluster.run_until_idle()
    assert sorted(ran) == ["charge 1", "reserve 1"]


def test_what_a_handler_submits_exists_once_although_it_raised_first(
    run: Run, cluster: InMemoryCluster
) -> None:
    ran: list[str] = []
    handlers(run, ran, "resize(path: str)", "publish(album: int)")
    page = run(SPLITTING, paths_of=lambda album: ["a"], mark_as_split=Mock(side_effect=[OSError(), None]))
    page.split.submit(7)
    cluster.run_until_idle()
    assert ran == ["resize a", "publish 7"]


def test_an_alarm_exists_although_its_handler_raises(run: Run, cluster: InMemoryCluster) -> None:
    ran: list[str] = []
    handlers(run, ran, "alarm(text: str)")
    page = run(f"@app.task\ndef print_it() -> None:\n    {ALARM}    raise GiveUp('fire')")
    page.print_it.submit()
    cluster.run_until_idle()
    assert ran == ["alarm the printer burns"]
