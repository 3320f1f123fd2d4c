"""Applications with type aliases, type parameters, lazy imports, and hints that Python evaluates only on demand."""

import sys
from dataclasses import dataclass
from importlib import import_module
from types import SimpleNamespace
from typing import TYPE_CHECKING, Annotated

import pydantic
import pytest

from oncekeeper import App, ApplicationError
from oncekeeper.celery.doubt import _by_name
from oncekeeper.conversion.returns import Returns
from oncekeeper.django.backend_keys import as_declared
from oncekeeper.runs.declarations import has_declaration
from oncekeeper.worker.arguments_digest import digest_of

if TYPE_CHECKING:
    from ssl import SSLContext


@dataclass
class Receipt:
    number: int


type Paid = Receipt
type Positive = Annotated[int, pydantic.Field(gt=0)]
type Several[T] = list[T]
type Receipts[T] = dict[T, Receipt]
type Json = int | str | list[Json] | dict[str, Json] | None
type Unknown = list[SSLContext]


def declared(function):
    app = App("shop")
    task = app.task(function)
    app.verify()
    return task


@pytest.mark.parametrize("hint", [Positive, list[Positive], Several[Positive]])
def test_an_alias_hides_no_rule_of_pydantic(hint):
    def send(count: hint): ...

    with pytest.raises(ApplicationError, match=r"count: .* would not be checked here"):
        declared(send)


def test_an_alias_or_a_bound_hides_no_class_of_a_result():
    def bound[T: Receipt]() -> T: ...

    def names_class(hint):
        return Returns("pay", hint, keep_types=False, is_json=False).names_class

    assert all(map(names_class, [Paid, Several[Paid], Receipts[str], *bound.__type_params__]))
    assert not any(map(names_class, [Several[int], Json, Unknown]))


def test_an_alias_that_contains_itself_works_for_a_result(oncekeeper_cluster):
    def fetch() -> Json:
        return {"a": [1, None]}

    assert declared(fetch).submit().result() == {"a": [1, None]}


def test_an_alias_that_contains_itself_is_refused_for_an_argument():
    def send(body: Json): ...

    with pytest.raises(ApplicationError, match="body: a type alias that contains itself"):
        declared(send)


def test_the_digest_of_arguments_depends_on_the_value_of_an_alias():
    def digest(kind):
        type Id = kind

        def send(order: Id): ...

        return digest_of(send)

    assert digest(int) == digest(int) != digest(str)


def test_a_class_with_a_hint_for_type_checkers_has_a_digest():
    class Mailer:
        tls: SSLContext

    class Pool:
        size: SSLContext

    def send(by: Mailer): ...
    def pool(by: Pool): ...

    assert digest_of(send) == digest_of(send) != digest_of(pool)


def test_tasks_of_django_and_celery_may_have_hints_for_type_checkers():
    def restock(amounts: dict[int, int], tls: SSLContext | None = None) -> SSLContext: ...

    of_django = SimpleNamespace(func=restock, takes_context=False)
    assert as_declared(of_django, [{"1": 2}], {}) == ([{1: 2}], {})
    assert _by_name(SimpleNamespace(run=restock), [{}], {})["amounts"] == {}


STEPS = """
from oncekeeper import App

app = App("shop")
PAID = "paid"

@app.task
def charge() -> None: ...

@charge.undo
def refund() -> None: ...
"""
LAZY = """
import oncekeeper
from oncekeeper.sql.foreseen_result import foreseen_result
lazy import lazy_steps
lazy import no_such_module
lazy from lazy_steps import PAID, charge

app = oncekeeper.App("other")
seen = []

@app.workflow
def by_name() -> None:
    charge()
    no_such_module.call()

@app.workflow
def by_module() -> None:
    lazy_steps.charge()

class Session:
    def commit(self):
        seen.append(foreseen_result(pay.__code__))

def pay():
    Session().commit()
    return PAID
"""


@pytest.fixture
def lazy_app(tmp_path, monkeypatch):
    (tmp_path / "lazy_steps.py").write_text(STEPS)
    (tmp_path / "lazy_app.py").write_text(LAZY)
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("lazy_app")
    for name in ("lazy_steps", "lazy_app"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("workflow", ["by_name", "by_module"])
def test_the_undo_of_a_lazily_imported_step_is_found(lazy_app, workflow):
    assert has_declaration(getattr(lazy_app, workflow).handler)


def test_a_lazily_imported_result_is_foreseen(lazy_app):
    lazy_app.pay()
    assert lazy_app.seen == ["paid"]
