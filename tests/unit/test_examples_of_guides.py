"""The Python examples of the guides run in a cluster in memory, and do what their comments say."""

from __future__ import annotations

import ast
import sys
import threading
from datetime import UTC, date, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import httpx
import pytest

from oncekeeper import App, GiveUp, InDoubt, KeyConflict, Retry
from oncekeeper.chaos.testing import InMemoryCluster
from tests.support.docs import examples

DEFINE, KEY, RETRY, NO_ANSWER, EXTEND = examples("guides/handlers.md", "python")
(ON_DOUBT,) = examples("guides/guarantees.md", "python")
PAYMENT, SQL_CHECK, HTTP_CHECK, FILE_CHECK, FENCE = examples("guides/checks.md", "python")
OUTBOX, _ALEMBIC = examples("guides/transactions.md", "python")
CHAINS, SAGA, RESULTS, BLOCK, SPLIT, CHILDREN, ALARM, WEBHOOK = examples("guides/together.md", "python")
ORDER, TENANTS, UNIQUE, DEBOUNCE = examples("guides/per-customer.md", "python")
RATE, PRIORITY = examples("guides/flow.md", "python")
DELAY, RESCHEDULE, GREET = examples("guides/delays.md", "python")
SCHEDULES, OVERLAP, CATCH_UP = examples("guides/schedules.md", "python")
HOOKS, MIDDLEWARE, NOTIFY, _SENTRY, TRACING = examples("guides/workers.md", "python")


class Page(ModuleType):
    """The module in which examples run. It writes each task as a string, such as "charge 7".

    ``errors``: what a task raises in its first attempt. ``done``: the tasks whose handlers have returned."""

    def __init__(self, cluster):
        super().__init__("page")
        self.cluster = cluster
        self.errors = {}
        self.done = []
        self.values = []
        self.app = App("shop", strict=True)
        self.app.middleware(self.record)

    def record(self, task):
        text = " ".join(map(str, [task.handler.removeprefix("shop."), *task.arguments.values()]))
        if text in self.errors:
            raise self.errors.pop(text)
        yield
        self.done.append(text)

    def run(self, example, *handlers, **names):
        """Runs an example with the handlers and names that it assumes. Returns the values of its bare calls."""
        vars(self).update(names)
        tree = ast.parse(example)
        for statement in tree.body:
            if isinstance(statement, ast.Expr):
                statement.value = ast.parse(f"values.append({ast.unparse(statement)})", mode="eval").body
        file = Path("page.py").resolve()  # a crash at a line needs the source
        file.write_text("".join(f"@app.task\ndef {each}: ...\n" for each in handlers) + ast.unparse(tree))
        exec(compile(file.read_text(), file, "exec", dont_inherit=True), vars(self))
        return self.values

    def after(self, duration="1h"):
        """Lets time pass, and returns the tasks that were done meanwhile."""
        self.done = []
        self.cluster.use(self.app)
        self.cluster.advance(duration)
        return self.done


@pytest.fixture
def page(oncekeeper_cluster, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "page", page := Page(oncekeeper_cluster))
    monkeypatch.chdir(tmp_path)
    yield page
    if hasattr(page, "engine"):
        page.engine.dispose()


# --- handlers and workers ---------------------------------------------------------------------------------------


def test_a_handler_is_called_and_submitted_and_a_key_makes_one_task(page):
    with pytest.raises(KeyConflict):
        page.run(DEFINE + KEY)
    called, result, status, many, first, again = page.values
    assert (called, result, status, len(many)) == ("invoice-7.pdf", "invoice-7.pdf", "executed", 2)
    assert (again, first.was_new, again.was_new) == (first, True, False)


@pytest.mark.parametrize(
    ("example", "first", "states"),
    [
        (RETRY, ConnectionRefusedError(), ("executed", "executed")),
        (RETRY, KeyError(), ("suspect", "suspect")),
        (RETRY, "closed", ("delayed", "executed")),
        (RETRY, "unknown", ("dead", "dead")),
        (NO_ANSWER, httpx.ConnectError("refused"), ("executed", "executed")),
        (NO_ANSWER, httpx.ReadTimeout("no answer"), ("suspect", "suspect")),
    ],
    ids=["retry_on", "typo", "Retry", "GiveUp", "refused", "timeout"],
)
def test_the_first_answer_decides_whether_and_when_a_task_is_retried(page, example, first, states):
    answers = Mock(side_effect=[first, "ok"])
    page.run(example, warehouse=Mock(reserve=answers), bank=Mock(charge=answers))
    handle = page.reserve.submit("cup") if example is RETRY else page.charge.submit(7)
    for duration, state in zip(("59m", "2m"), states, strict=True):
        page.after(duration)
        assert handle.status() == state


def test_every_error_is_retried_if_a_repeat_does_no_harm(page):
    page.run(
        RETRY + "refresh.submit('cup')", warehouse=Mock(stock=Mock(side_effect=[KeyError(), 3])), cache={}
    )
    assert (page.after(), page.cache) == (["refresh cup"], {"cup": 3})


def test_a_task_extends_its_time_and_reports_its_progress(page):
    page.run(EXTEND + "export.submit(3)", write_page=Mock())
    assert (page.after(), page.write_page.call_count) == (["export 3"], 3)


def test_middleware_and_hooks_run_around_tasks_and_workers(page):
    statsd = Mock()
    shop = SimpleNamespace()
    session = AsyncMock()
    page.run(HOOKS, "pack()", shop=shop, aiohttp=SimpleNamespace(ClientSession=lambda: session))
    page.run(MIDDLEWARE + TRACING, statsd=statsd)
    with InMemoryCluster(hooks=True) as cluster:
        cluster.submit(page.pack).result()
        assert (shop.session, session.close.await_count) == (session, 0)
    assert (statsd.timing.call_args.args[0], session.close.await_count) == ("shop.pack", 1)


def test_people_hear_of_tasks_that_fail_and_of_those_in_doubt(page):
    bank = Mock(charge=Mock(side_effect=[GiveUp("declined"), InDoubt("no answer")]))
    page.run(NOTIFY + NO_ANSWER, log=Mock(), ops=Mock(), bank=bank)
    dead = page.charge.submit(1)
    _ = page.charge.options(delay="1m").submit(2)
    page.after()
    assert page.log.warning.call_args.args[1:3] == (1, "shop.charge")
    assert page.ops.message.mock_calls == [
        call(f"shop.charge {dead.id}: {page.cluster.dead_letters()[dead.id]}"),
        call("did this happen? shop.charge {'order_id': 2}"),
    ]


# --- crashes, checks and transactions ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "state", "runs"),
    [("warm_cache", "executed", 2), ("send_push", "executed", 1), ("print_cheque", "suspect", 1)],
)
def test_on_doubt_decides_after_a_crash(page, name, state, runs):
    (handle,) = page.run(f"{ON_DOUBT}{name}.submit()")
    page.cluster.crash(getattr(page, name), node=True)
    page.after()
    assert (handle.status(), page.cluster.runs(handle)) == (state, runs)


@pytest.mark.parametrize("crash_at", ["bank.charge", "end", None])
def test_there_is_one_payment_and_one_receipt_after_a_crash_or_a_late_response(page, crash_at):
    pay = Mock(side_effect=None if crash_at else TimeoutError)
    page.run(PAYMENT, "send_receipt(order)", bank=Mock(charge=pay, has_payment=lambda reference: pay.called))
    page.charge.submit(7)
    if crash_at:
        page.cluster.crash(page.charge, at=crash_at, node=True)
    assert (page.after().count("send_receipt 7"), pay.call_count) == (1, 1)


def test_a_booking_and_its_receipt_exist_once_after_a_crash(page):
    page.run(SQL_CHECK + "book.submit(7, 999)", "send_receipt(order)")
    with page.engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE bookings (order_id, cents)")
    page.cluster.crash(page.book, node=True)
    assert page.after().count("send_receipt 7") == 1
    with page.engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT * FROM bookings").all() == [(7, 999)]


def test_the_partner_is_asked_whether_it_has_the_order(page):
    class Partner(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if page.httpx.put.call_args.args == (url + self.path,) else 500)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Partner) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        page.run(HTTP_CHECK.replace("https://partner.example", url), httpx=Mock())
        page.cluster.crash(page.order, node=True)
        page.order.submit("cup").result()
    assert page.httpx.put.call_count == 1


def test_a_check_looks_for_the_file(page, oncekeeper_crash_points):
    page.run(FILE_CHECK)
    report = oncekeeper_crash_points(
        page.render,
        lambda run: {"month": str(run)},
        effects=lambda month: Path(f"{month}.html").exists(),
        in_process=True,
    )
    assert {finding.answer for finding in report.findings} == {False, True}


def test_each_attempt_has_the_same_id_and_a_higher_fence(page):
    page.run(FENCE, payments=Mock())
    page.cluster.crash(page.refund, node=True)
    page.refund.submit(1).result()
    first, second = (each.kwargs for each in page.payments.refund.mock_calls)
    assert first["idempotency_key"] == second["idempotency_key"]
    assert first["fencing_token"] < second["fencing_token"]


def test_only_the_task_of_the_committed_transaction_runs(page):
    on_sqlite = OUTBOX.replace("postgresql+psycopg://shop@db.example.org/shop", "sqlite:///shop.db")
    page.run(on_sqlite.replace("@app.task", "app.middleware(record)\n@app.task"), record=page.record)
    assert page.after() == ["charge 1"]


# --- workflows --------------------------------------------------------------------------------------------------

ORDERS = ("charge(order_id)", "reserve(order_id)", "send_receipt(order_id)", "pack(order_id)")
ALBUMS = ("resize(path)", "publish(album)")


def test_chains_and_groups_wait_for_their_slowest_step(page):
    slow = {"charge 1": Retry(after=60), "reserve 1": Retry(after=120), "resize b.jpg": Retry(after=180)}
    page.run(CHAINS, *ORDERS, *ALBUMS, errors=slow)
    assert page.after("2m30s") == ["resize a.jpg", "charge 1", "send_receipt 1", "reserve 1", "pack 1"]
    assert page.after() == ["resize b.jpg", "publish 7"]


@pytest.mark.parametrize(("fails", "undone"), [("book_flight 7", []), ("book_hotel 7", ["book_flight 7"])])
def test_a_saga_undoes_what_was_booked(page, fails, undone):
    cancelled = []
    page.run(SAGA, "book_flight(trip)", "book_hotel(trip)", errors={fails: GiveUp("sold out")})
    page.bookings_of = lambda trip: [*page.done, None, None][:2]
    page.cancel_flight = cancelled.append
    assert (page.after(), cancelled) == ([*undone, "finish 7"], undone)


def test_a_later_task_gets_the_result_that_a_check_has_found(page):
    page.run(RESULTS, Receipt=str, bank=Mock(receipt_of="receipt {}".format), mail=Mock())
    page.cluster.crash(page.charge, at="start")
    page.after()
    assert page.mail.mock_calls == [call("ana@example.org", "receipt 1")]


def test_a_block_submits_its_tasks_unless_it_raises(page):
    with pytest.raises(KeyError):
        page.run(BLOCK, *ORDERS, validate=Mock(side_effect=[KeyError, None]))
    page.run(BLOCK)
    assert page.after() == ["reserve 1", "charge 1"]


def test_the_children_of_a_retried_handler_exist_once_and_are_waited_for(page):
    page.paths_of, page.mark_as_split = lambda album: ["a"], Mock(side_effect=[OSError, None])
    page.run(SPLIT + CHILDREN, *ALBUMS, errors={"resize a": Retry(after=60)})
    assert page.after() == ["split 7", "resize a", "publish 7"]


def test_an_alarm_exists_although_its_handler_raises(page):
    page.run(ALARM + "print_label.submit()", "alarm(text)")
    assert page.after() == ["alarm the printer is on fire"]


def test_a_webhook_that_comes_twice_closes_the_order_once_and_before_its_deadline(page):
    page.run(WEBHOOK + WEBHOOK.splitlines()[-1], orders={1: "open"})
    assert page.after("1s") == ["close_order 1 True"]
    assert (page.after("3d"), page.orders) == (["close_order 1 False"], {1: "paid"})


# --- order, limits and times ------------------------------------------------------------------------------------


def test_a_failed_deposit_blocks_only_its_own_account(page):
    deposit, *_ = page.run(ORDER, errors={"deposit 1 100": GiveUp("closed")})
    assert page.after() == ["deposit 2 50"]
    deposit.retry()
    assert page.after() == ["deposit 1 100", "withdraw 1 80"]


def test_a_duplicate_gets_the_handle_of_the_first_task(page):
    first, duplicate, _ = page.run(UNIQUE)
    assert (duplicate, duplicate.was_new, sorted(page.after())) == (first, False, ["refresh 1", "refresh 2"])


@pytest.mark.parametrize(
    ("example", "timeline"),
    [
        (TENANTS, {"59s": ["export 1"] * 10 + ["export 2"], "1m": ["export 1"] * 10}),
        (DEBOUNCE, {"29s": [], "3s": ["index 1 Hello"], "1h": []}),
        (RATE, {"59s": ["order cup"] * 10, "1m": ["order cup"] * 2}),
        (DELAY, {"29m": [], "2m": ["remind 1"], "28m": [], "3m": ["remind 2"]}),
        (RESCHEDULE, {"119m": [], "2m": ["remind 3"]}),
        (SCHEDULES, {"7h59m": ["poll 100"] * 47, "2m": ["morning_report", "poll 100"]}),
    ],
    ids=["tenants", "debounce", "rate", "delay", "reschedule", "schedules"],
)
def test_tasks_run_at_the_times_that_the_comments_name(page, example, timeline):
    page.run(example, "remind(user)", trial_ends=datetime(2026, 1, 1, 1, tzinfo=UTC))
    assert {duration: sorted(page.after(duration)) for duration in timeline} == timeline


def test_the_login_code_overtakes_the_newsletters_that_wait(page):
    page.run(PRIORITY)
    assert "send_mail Your login code" in page.after()[:2]  # one newsletter may have started


def test_a_delayed_task_calls_the_second_function(page):
    assert [handle.result() for handle in page.run(GREET)] == ["Welcome, Ana", "Still there, Ana?"]


def test_runs_are_skipped_until_the_previous_one_has_ended(page):
    page.run(OVERLAP, errors={"import_prices": Retry(after="11m")})
    assert (page.after("21m"), page.cluster.skipped(page.import_prices)) == (["import_prices"] * 2, 2)


def test_a_late_report_is_for_its_own_day(page):
    page.run(CATCH_UP, write_report=Mock(), errors={"daily_report": Retry(after="25h")})
    page.after("50h")
    assert page.write_report.mock_calls == [call(date(2026, 1, 3)), call(date(2026, 1, 2))]
