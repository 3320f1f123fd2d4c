"""Every planted bug still fits the code, also those that only `make nightly` looks for."""

from importlib import import_module

import msgspec
import pytest

from oncekeeper.chaos.simulation.mutants.bare_code import NoSuchCode, with_bug
from oncekeeper.chaos.simulation.mutants.plant import misreads, wrap
from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from tests.property import test_ledger_model


def put_in_each(bugs):
    assert bugs
    for put_in in bugs:
        with put_in():  # raises NoSuchCode if the code that it edits has changed
            pass


def test_the_bugs_of_the_simulator_fit():
    put_in_each([plant.put_in for plant in BY_NAME.values()])


def test_the_bugs_of_recoveries_fit():
    put_in_each([row[0] for row in import_module("tests.chaos.test_generations").PLANTS.values()])


@pytest.mark.parametrize(
    "module",
    [
        "applications.plants",
        "property.test_drawn_deploys",
        "property.test_drawn_sagas",
        "property.test_drawn_workflows",
        "property.test_learned_classes",
        "property.test_no_starving",
        "property.test_value_storms",
        "unit.raft.test_engine_members",
    ],
)
def test_the_bugs_of_other_tests_fit(module):
    put_in_each(import_module(f"tests.{module}").PLANTS.values())


def test_the_bugs_in_the_ledger_fit():
    put_in_each([*test_ledger_model.PLANTS.values(), *test_ledger_model.PLANTS_IN_VALUES.values()])


def test_a_bug_does_not_fit_other_parameters_or_fields():
    class Order(msgspec.Struct):
        is_due: bool

    class Shop:
        def pay(self, order: Order): ...

    with pytest.raises(TypeError, match="too many"):
        wrap(Shop, "pay", lambda real, shop: None)()
    with pytest.raises(NoSuchCode, match="order of pay has no field is_paid"):
        misreads(Shop, "pay", "order", is_paid=True)()


WRAPPED = '''\
def pay(order):
    """Pays if is_due."""
    if (
        order.is_due  # or is_due soon
        and not order.is_paid
    ):
        # A comment between the lines.

        charge(
            (
                order,
            ),
            "# 1",
        )
'''


def test_a_bug_fits_code_however_it_is_commented_and_wrapped():
    old = 'if order.is_due and not order.is_paid:\n    charge((order,), "# 1")'
    new = "if order.is_due:\n    charge(order)"
    assert (
        with_bug(WRAPPED, old, new, "pay") == "def pay(order):\n    if order.is_due:\n        charge(order)\n"
    )


@pytest.mark.parametrize("old", ["Pays if", "is_due soon", "order.is_pai", "rder.is_paid"])
def test_a_bug_does_not_fit_a_comment_or_a_part_of_a_name(old):
    with pytest.raises(NoSuchCode, match=f"pay has no '{old}'"):
        with_bug(WRAPPED, old, "", "pay")
