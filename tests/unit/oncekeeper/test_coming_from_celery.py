"""The tasks of docs/start/from-celery.md do what the page says of their counterparts in Celery."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest

from oncekeeper import TaskFailed
from oncekeeper.chaos.testing import InMemoryCluster
from tests.support.docs import DOCS

PAGE = DOCS / "start/from-celery.md"
NAME = "shop_from_celery"


@pytest.fixture
def shop(oncekeeper_cluster: InMemoryCluster) -> Iterator[Any]:
    module = ModuleType(NAME)
    sys.modules[NAME] = module
    for text in re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.S):
        exec(compile(text, NAME, "exec"), vars(module))
    oncekeeper_cluster.use(module.app)
    yield module
    del sys.modules[NAME]


@pytest.mark.parametrize(
    ("task", "arguments", "result", "runs"),
    [
        ("make_thumbnail", ("cat.png",), "cat.png.small", 1),
        ("send_welcome", ("ann",), "sent to ann", 3),
        ("charge", (7, "good"), "receipt of order 7", 2),
        ("import_products", (3,), 3, 1),
        ("clean_up", (), "deleted what is older than 30 days", 1),
        ("ask_partner", ("cat",), "price of cat", 1),
        ("sum_of_squares", (4,), 14, 1),
        ("call_webhook", ("https://a.example",), "called https://a.example", 1),
        ("remind", (7,), "reminded of order 7", 1),
        ("make_invoice", (7,), "invoice of order 7", 1),
    ],
)
def test_ported_tasks_run(
    shop: Any, oncekeeper_cluster: InMemoryCluster, task: str, arguments: Any, result: object, runs: int
) -> None:
    handle = getattr(shop, task).submit(*arguments)
    assert handle.result() == result
    assert oncekeeper_cluster.runs(handle) == runs


def test_what_is_rejected_is_a_dead_letter_at_once(shop: Any, oncekeeper_cluster: InMemoryCluster) -> None:
    handle = shop.charge.submit(7, "stolen")
    with pytest.raises(TaskFailed, match="card declined"):
        handle.result()
    assert oncekeeper_cluster.runs(handle) == 1


def test_an_order_makes_one_invoice_and_a_payment_cancels_the_reminder(
    shop: Any, oncekeeper_cluster: InMemoryCluster
) -> None:
    paid, unpaid = shop.ordered(7), shop.ordered(8)
    assert shop.ordered(7) == paid  # a double click
    shop.paid(paid)
    oncekeeper_cluster.advance("2d")
    assert [shop.app.client.handle(each).status() for each in (paid, unpaid)] == ["cancelled", "executed"]
    shop.paid(unpaid)  # too late, which is no error
    invoices = [shop.make_invoice.options(key=f"invoice-{order}").submit(order) for order in (7, 8)]
    assert [oncekeeper_cluster.runs(each) for each in invoices] == [1, 1]
