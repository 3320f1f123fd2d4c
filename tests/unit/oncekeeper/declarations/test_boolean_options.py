"""A text such as "no" is not taken for True in silence."""

from __future__ import annotations

import pytest

from oncekeeper import App, InvalidHandler, checks
from oncekeeper.endpoint import Endpoint


def pay() -> None: ...


@pytest.mark.parametrize("option", ["keep_result", "keep_types"])
@pytest.mark.parametrize(("given", "meaning"), [("no", True), ("", False)])
def test_an_option_that_is_no_boolean_keeps_its_meaning_with_a_warning(option, given, meaning):
    with pytest.warns(UserWarning, match="must be True or False") as caught:
        task = App("shop").task(**{option: given})(pay)
    text = f"{option}={given!r} must be True or False; it counts as {meaning}"
    assert [(str(each.message), each.filename) for each in caught] == [(text, __file__)]
    assert getattr(task.handler, option) is meaning


@pytest.mark.parametrize("option", ["keep_result", "keep_types", "isolate", "inline"])
def test_a_strict_handler_refuses_an_option_that_is_no_boolean(option):
    with pytest.raises(InvalidHandler, match=f"{option}='no' must be True or False"):
        App("shop", strict=True).task(**{option: "no"})(pay)


def test_a_submit_warns_of_an_option_that_is_no_boolean(oncekeeper_cluster):
    app = App("shop")
    with pytest.warns(UserWarning, match="submit_now='no' must be True or False; it counts as True"):
        app.task(pay).options(submit_now="no")
    for option in ("once", "submit_now"):
        with pytest.warns(UserWarning, match=f"{option}='' must be True or False; it counts as False"):
            app.together(**{option: ""})


def test_a_check_and_an_endpoint_warn_of_an_option_that_is_no_boolean():
    with pytest.warns(UserWarning, match="^must_mark='no' must be True or False; it counts as True$"):
        checks.sql("sqlite://", must_mark="no")
    with pytest.warns(UserWarning, match="^marks_answers='no' must be True or False; it counts as True$"):
        Endpoint("https://shop.example/pay", "s" * 32, marks_answers="no")
