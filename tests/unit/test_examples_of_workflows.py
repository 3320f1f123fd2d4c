"""The Python examples of the guide to workflows run in a cluster in memory, and do what the text says."""

import json
import sys
from types import ModuleType, SimpleNamespace

import pytest

from oncekeeper import App, GiveUp, Retry
from tests.support.docs import examples
from tests.support.inline_steps import call_inline

SIGN_UP, START, QUICK, SAGA, BLOCKS, DECLINED, ALBUM, EXPORT, TOKENS, BRANCH, TESTS = examples(
    "guides/workflows.md", "python"
)
STEPS = {
    "send_welcome(order_id: int) -> None": "None",
    "refund(payment: str) -> None": "None",
    "provision(order_id: int) -> str": "'provisioned'",
    "resize(path: str) -> str": "'small-' + path",
    "export_page(table: str, page: int) -> int": "5 * (page < 5)",
    "book_flight(trip_id: int) -> str": "'seat'",
} | {
    f"{name}(trip_id: int) -> None": "None"
    for name in [
        "book_hotel",
        "book_train",
        "take_payment",
        "send_tickets",
        "unlock_trip",
        "check_fraud",
        "pack",
    ]
}


class Bank:
    def __init__(self):
        self.payments = []

    def pay(self, reference):
        self.payments.append(reference)
        return self.find(reference)

    def find(self, reference):
        return f"paid {reference}" if reference in self.payments else None


class Page(ModuleType):
    def __init__(self, folder):
        super().__init__("page")
        self.folder = folder
        self.app = App("shop", strict=True)
        self.bank = Bank()
        self.json = json
        self.done = []
        self.broken = ""
        self.note = self._note

    def _note(self, name):
        if name == self.broken:
            raise GiveUp("refused")
        self.done.append(name)

    def define(self, *texts):
        steps = "".join(
            f"@app.task(on_doubt='rerun')\ndef {head}:\n    note({head.partition('(')[0]!r})\n    return {result}\n"
            for head, result in STEPS.items()
        )
        (file := self.folder / "page.py").write_text("\n".join([steps, SIGN_UP, *texts]))
        exec(compile(file.read_text(), file, "exec", dont_inherit=True), vars(self))


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "page", page := Page(tmp_path))
    return page


@pytest.mark.usefixtures("no_inline_step_is_slow")
def test_the_quick_step(page, oncekeeper_cluster):
    page.catalog = SimpleNamespace(price=len)
    page.define(QUICK, "@app.workflow\ndef quote() -> int:\n    return price_of('tea')")
    caller = call_inline(page.app)
    assert (page.quote.submit().result(), caller.calls) == (3, 1)


def test_the_sign_up(page, oncekeeper_cluster):
    page.define(START)
    assert (page.run.result(), page.bank.payments) == ("provisioned", ["order-7"])


@pytest.mark.parametrize(
    ("workflow", "broken", "state", "done"),
    [
        ("book_trip", "", "succeeded", "book_hotel take_payment send_tickets"),
        ("book_trip", "take_payment", "failed", "book_hotel trip-1 seat"),
        ("book_trip", "send_tickets", "failed", "book_hotel take_payment"),
        ("book_any_trip", "book_hotel", "succeeded", "seat book_train unlock_trip"),
    ],
)
def test_the_sagas(page, oncekeeper_cluster, workflow, broken, state, done):
    page.airline = page.hotels = SimpleNamespace(cancel=lambda **given: page.done.extend(given.values()))
    page.define(SAGA, BLOCKS)
    page.broken = broken
    run = getattr(page, workflow).submit(1)
    oncekeeper_cluster.run_until_idle()
    assert (run.status(), page.done) == (state, ["book_flight", *done.split()])


@pytest.mark.parametrize("places_max", [8, pytest.param(1_000, marks=pytest.mark.nightly)])
@pytest.mark.parametrize(
    ("workflow", "broken"),
    [("book_trip", ""), pytest.param("book_any_trip", "book_hotel", marks=pytest.mark.nightly)],
)
@pytest.mark.nightly
def test_the_sagas_survive_crashes_and_cancels(page, oncekeeper_crash_points, workflow, broken, places_max):
    page.airline = page.hotels = SimpleNamespace(cancel=lambda **_: None)
    page.bank.pay_back = lambda reference: None
    page.define(SAGA.replace(".undo\n", ".undo(on_doubt='rerun')\n"), BLOCKS)
    page.broken = broken
    oncekeeper_crash_points.places_max = places_max
    oncekeeper_crash_points.of_runs(lambda _: getattr(page, workflow).submit(1).result())


def test_steps_side_by_side_and_the_branch(page, oncekeeper_cluster):
    page.define(ALBUM, BRANCH)
    assert page.publish_album.submit(["a", "b"]).result() == ["small-a", "small-b"]
    (run := page.ship.submit(1)).send("delivered")
    run.result()
    assert page.done[2:] == ["check_fraud", "pack"]


def test_the_own_error(page, oncekeeper_cluster):
    def decline(reference):
        raise page.CardDeclined("expired")

    page.bank.pay = decline
    page.define(DECLINED)
    assert page.renew.submit(7).result() == "declined: expired"


def test_the_long_job(page, oncekeeper_cluster):
    page.define(EXPORT.replace("1000", "2"))
    run = page.export.submit("orders")
    events = [*page.events(run.id)]
    assert [json.loads(each.split("data: ")[1])["page"] for each in events] == [0, 1, 2, 3, 4]
    assert [*page.events(run.id, events[2].split()[1])] == events[3:]
    assert (run.result(), run.value("pages"), run.info()["restarts"]) == (5, 5, 2)


def test_the_step_that_streams(page, oncekeeper_cluster):
    def complete(question):
        yield "It is "
        if not page.done:
            page.note("interrupted")
            raise Retry("the model has hung up")
        yield "42"

    page.model = SimpleNamespace(complete=complete)
    page.define(TOKENS, "@app.workflow\ndef chat():\n    answer('?')")
    assert [*page.texts(page.chat.submit()).values()] == ["It is 42"]


def test_the_test_with_a_virtual_clock(page, oncekeeper_cluster):
    page.define(TESTS)
    page.test_no_approval_means_a_refund(oncekeeper_cluster)
    assert page.done == ["send_welcome", "refund"]


@pytest.mark.nightly  # tests/unit/oncekeeper/runs/test_workflow_kit.py shows that the kit finds faults
@pytest.mark.parametrize("places_max", [2, pytest.param(1_000, marks=pytest.mark.nightly)])
def test_the_test_with_crashes_finds_a_check_that_lies(page, oncekeeper_crash_points, places_max):
    oncekeeper_crash_points.places_max = places_max
    page.define(TESTS)
    page.test_a_crash_anywhere_charges_once(oncekeeper_crash_points)
    page.charge.handler.check_function = lambda order_id: False
    with pytest.raises(AssertionError, match=r"shop.charge killed .*'provisioned', 2\)"):
        page.test_a_crash_anywhere_charges_once(oncekeeper_crash_points)
