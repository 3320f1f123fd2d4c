"""A ready-made check looks where an f-string with the same fields points."""

import re
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pytest

from oncekeeper import App, checks
from oncekeeper.context import CurrentTask
from oncekeeper.errors import InvalidHandler

TASK = CurrentTask(9, "shop.ship", 1)
DAY = datetime(2026, 3, 4, 5, 6)
both_checks = pytest.mark.parametrize("check", [checks.file, checks.http])


@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("{x}", "a/b ?", "a%2Fb%20%3F"),
        ("{x[0]}", ["a/b", "c"], "a%2Fb"),
        ("{x[id]}", {"id": 7}, "7"),
        ("{x.id}", SimpleNamespace(id=7), "7"),
        ("{x:05}", 7, "00007"),
        ("{x:.2}", "a/b", "a%2F"),
        ("{x:%Y/%m}", DAY, "2026/03"),
        ("{x:%D?at=%H:%M h}", DAY, "03/04/26?at=05:06%20h"),
        ("{x:.10}", DAY, "2026-03-04"),
        ("{x:.4}", UUID(int=0), "0000"),
        ("{x[0]}{x[8]}", UUID(int=0), "0-"),
        ("{x[1]}", 42, "2"),
    ],
)
def test_a_field_of_a_url_is_quoted_after_it_was_formatted(field, value, text):
    check = checks.http("https://partner.example/{task_id}/" + field)
    assert check.url(TASK, {"x": value}) == f"https://partner.example/9/{text}"


def test_an_argument_named_task_id_matters_only_if_the_template_has_that_name():
    arguments = {"task_id": 1, "order": 2}
    assert checks.file("{order}").path(TASK, arguments) == Path("2")
    with pytest.raises(InvalidHandler, match="could mean"):
        checks.file("{task_id}").path(TASK, arguments)


def verify(check, function, strict=True):
    app = App("shop", strict=strict)
    app.task(name="ship", on_doubt=check)(function).handler.verify()


@both_checks
@pytest.mark.parametrize(
    ("template", "error"),
    [
        ("{ordr.id}", "{ordr} is unknown: there are order, task_id"),
        ("{}", "{} is unknown"),
        ("{order", "expected '}'"),
        ("{task_id}", "could mean"),
    ],
)
def test_only_strict_refuses_a_template_that_cannot_be_filled(check, template, error):
    def ship(order: int, task_id: int): ...

    verify(check(template), ship, strict=False)
    with pytest.raises(InvalidHandler, match=re.escape(error)):
        verify(check(template), ship)


@both_checks
@pytest.mark.parametrize("strict", [False, True])
def test_a_subclass_may_have_no_template_or_fields_of_its_own(check, strict):
    class Own(check):
        def __init__(self, template=None):
            if template:
                super().__init__(template)

    for own in Own(), Own("{region}/{order}"):
        task = App("shop", strict=strict).task(name="ship", on_doubt=own)(lambda order: None)
        task.handler.verify()
        assert task.handler.strategy is own


@both_checks
def test_a_template_names_the_arguments_of_the_function_that_an_adapter_calls(check):
    def adapter(args: list, kwargs: dict): ...

    adapter.oncekeeper_calls = lambda order: None
    verify(check("{order[0]}-{task_id}-{{plain}}"), adapter)
    with pytest.raises(InvalidHandler, match="is unknown"):
        verify(check("{other}"), adapter)
    adapter.oncekeeper_calls = lambda **named: None
    verify(check("{other}"), adapter)
