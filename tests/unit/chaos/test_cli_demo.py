"""The demo's account must be able to say that something is wrong; else it proves nothing."""

import os
import sqlite3

import pytest

from oncekeeper.chaos.demo.account import DemoResult, charges_standing, count_money, count_receipts
from oncekeeper.examples import traps
from oncekeeper.examples.orders import orders, read_orders, write_orders

ORDERS = list(orders(5))
CHARGES = [(order["order_id"], order["amount_cents"]) for order in ORDERS]
RECEIPTS = [f"{order['order_id']} {order['customer']}" for order in ORDERS]


def outcome_of(shop, charges, receipts=RECEIPTS):
    with sqlite3.connect(shop / "money.db") as db:
        db.execute(
            "CREATE TABLE effects (row INTEGER PRIMARY KEY, order_id INT, amount_cents INT, at_ms INT)"
        )
        db.executemany("INSERT INTO effects (order_id, amount_cents, at_ms) VALUES (?, ?, 0)", charges)
    db.close()
    (shop / "receipts.txt").write_text("".join(line + "\n" for line in receipts))
    outcome = DemoResult(failover_ms=1)
    count_money(outcome, shop, ORDERS)
    count_receipts(outcome, shop, ORDERS)
    return outcome


def test_each_order_charged_once_is_right(tmp_path):
    outcome = outcome_of(tmp_path, CHARGES)
    assert (outcome.submitted, outcome.effects, outcome.lost, outcome.twice) == (5, 5, 0, 0)
    assert outcome.cents_due == outcome.cents_charged == sum(cents for _, cents in CHARGES)
    assert outcome.is_right


@pytest.mark.parametrize(
    ("charges", "lost", "twice"),
    [
        (CHARGES[1:], 1, 0),
        ([*CHARGES, CHARGES[0]], 0, 1),
        ([*CHARGES[1:], CHARGES[1]], 1, 1),  # they do not make up for each other
        ([(CHARGES[0][0], CHARGES[0][1] + 1), *CHARGES[1:]], 0, 0),  # a cent too much
    ],
)
def test_wrong_charges_are_seen(tmp_path, charges, lost, twice):
    outcome = outcome_of(tmp_path, charges)
    assert (outcome.effects, outcome.lost, outcome.twice) == (len(charges), lost, twice)
    assert not outcome.is_right


@pytest.mark.parametrize(
    ("receipts", "lost", "twice"),
    [(RECEIPTS[1:], 1, 0), ([*RECEIPTS, RECEIPTS[0]], 0, 1), ([*RECEIPTS, "99 nobody@example.org"], 0, 1)],
)
def test_receipts_are_counted_too(tmp_path, receipts, lost, twice):
    outcome = outcome_of(tmp_path, CHARGES, receipts)
    assert (outcome.lost, outcome.twice) == (lost, twice)
    assert outcome.is_right is not bool(lost or twice)


def test_a_suspect_that_nobody_could_settle_is_wrong(tmp_path):
    outcome = outcome_of(tmp_path, CHARGES)
    outcome.unresolved = 1
    assert not outcome.is_right


def test_programs_get_these_numbers_and_no_others():
    names = ["submitted", "effects", "lost", "twice", "suspects", "failover_ms", "wall_s"]
    assert list(DemoResult().document()) == names


def test_what_stands_is_counted_before_there_is_a_database(tmp_path):
    assert charges_standing(tmp_path) == 0


def test_the_same_count_gives_the_same_orders(tmp_path):
    write_orders(tmp_path / "a", 100)
    write_orders(tmp_path / "b", 100)
    assert (tmp_path / "a").read_bytes() == (tmp_path / "b").read_bytes()
    assert read_orders(tmp_path / "a") == list(orders(100))


def test_a_trap_catches_the_first_attempt_and_lets_the_second_pass(tmp_path, monkeypatch):
    monkeypatch.setattr(traps, "WAIT_S_MAX", 0)
    traps.pause_if_told(tmp_path, "after-commit-7")  # no trap: it passes
    traps.set_trap(tmp_path, "after-commit-7")
    traps.pause_if_told(tmp_path, "after-commit-7")
    assert traps.caught(tmp_path) == {"after-commit-7": os.getpid()}
    traps.pause_if_told(tmp_path, "after-commit-7")
    assert traps.caught(tmp_path) == {}
