"""With ``strict=True``, an argument that would arrive changed is refused."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from oncekeeper import App, InvalidHandler, InvalidTask, current_task


@dataclass
class Parcel:
    grams: int


class Gift(Parcel):
    pass


CHANGED = [
    (Any, Decimal("1.10")),
    (dict, {"at": datetime(2030, 1, 1, tzinfo=UTC)}),
    (dict, {7: "seven"}),
    (Any, (1, 2)),
    (Parcel, Gift(5)),
    (datetime, datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))),
]


def taking(hint, got, declare="task", **options):
    def pack(given):
        got.append(given)

    pack.__annotations__["given"] = hint
    return getattr(App("shop", strict=True), declare)(**options)(pack)


@pytest.mark.parametrize(("hint", "value"), CHANGED)
def test_each_way_to_submit_refuses_a_changed_argument_every_time(oncekeeper_cluster, hint, value):
    got = []
    pack = taking(hint, got)
    flow = taking(hint, got, "workflow", name="flow")
    oncekeeper_cluster.use(pack.app)
    for submit in (pack.submit, pack.submit, lambda each: pack.submit_many([(each,)]), flow.submit):
        with pytest.raises(InvalidTask, match=r"given: .*arrives"):
            submit(value)
    oncekeeper_cluster.run_until_idle()
    assert got == []


@pytest.mark.parametrize(("hint", "value"), CHANGED)
def test_a_handler_that_is_not_strict_gets_only_a_warning(oncekeeper_cluster, hint, value):
    with pytest.warns(UserWarning, match=r"given: .*arrives"):
        handle = oncekeeper_cluster.submit(taking(hint, [], strict=False), value)
    handle.result()
    assert handle.status() == "executed"


@pytest.mark.parametrize(
    ("hint", "value", "options"),
    [
        (Decimal, Decimal("1.10"), {}),
        (Any, Decimal("1.10"), {"keep_types": True}),
        (datetime, datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC")), {}),
    ],
)
def test_an_argument_that_arrives_as_it_is_passes(oncekeeper_cluster, hint, value, options):
    got = []
    oncekeeper_cluster.submit(taking(hint, got, **options), value).result()
    assert got == [value]


@pytest.mark.parametrize("strict", [False, True])
def test_a_task_knows_whether_its_handler_is_strict(oncekeeper_cluster, strict):
    @App("shop", strict=strict).task
    def tell() -> bool:
        return current_task().strict

    assert oncekeeper_cluster.submit(tell).result() is strict


def test_a_text_is_not_taken_for_true():
    with pytest.raises(InvalidHandler, match="strict='false' must be True or False"):
        App("shop", strict="false")
