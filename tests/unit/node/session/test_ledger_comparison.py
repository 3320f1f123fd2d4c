"""Nodes whose ledgers differ find out by their heartbeats, and the odd one out stops."""

from __future__ import annotations

import pytest

from oncekeeper.node.session.ledger_comparison import EVERY_MS, LedgerComparison, LedgersDiffer
from oncekeeper.raft.ledger.commands import Advance, Join, PutQueue
from oncekeeper.raft.ledger.ledger import Ledger
from tests.support.ledger_driver import Driver

NODES = ("n1", "n2", "n3")


class Replicas:
    """Three ledgers that apply the same entries. What one node says in a heartbeat, all apply."""

    def __init__(self) -> None:
        self.drivers = {node: Driver() for node in NODES}
        self.comparisons = {
            node: LedgerComparison(driver.ledger, node, NODES) for node, driver in self.drivers.items()
        }
        for node in NODES:
            self.apply(Join(node, 1, 600_000))

    def apply(self, command: object) -> None:
        for node, driver in self.drivers.items():
            driver.do(command)  # type: ignore[arg-type]
            if driver.ledger.now_ms >= self.comparisons[node].due_ms:
                self.comparisons[node].take(is_member=True)

    def pass_ms(self, elapsed_ms: int) -> None:
        for _ in range(elapsed_ms // 1000):
            self.apply(Advance("t", 1000))

    def beat(self, *nodes: str) -> None:
        for node in nodes:
            session = self.drivers[node].ledger.session_of(node)
            assert session is not None
            self.apply(self.comparisons[node].heartbeat(session.session))

    def drift(self, node: str) -> None:
        """One replica alone decides something that the others do not."""
        ledger: Ledger = self.drivers[node].ledger
        ledger._state.queues["q"] = ledger._state.queues.get("q") or _paused()


def _paused() -> object:
    driver = Driver()
    driver.do(PutQueue("q", True))
    return driver.ledger.queues["q"]


def test_equal_ledgers_are_found_equal() -> None:
    replicas = Replicas()
    for _ in range(3):
        replicas.pass_ms(EVERY_MS)
        replicas.beat(*NODES)
        assert [each.compare() for each in replicas.comparisons.values()] == ["", "", ""]
    assert all(driver.ledger.heard[1].checked > 0 for driver in replicas.drivers.values())


@pytest.mark.parametrize(("version", "is_compared"), [(5, False), (6, True)])
def test_a_large_ledger_is_compared_only_where_all_releases_agree_on_how(monkeypatch, version, is_compared):
    monkeypatch.setattr("oncekeeper.raft.ledger.ledger.CHECKSUM_ITEMS_MAX", -1)
    replicas = Replicas()
    for driver in replicas.drivers.values():
        driver.raise_version(version)
    replicas.pass_ms(EVERY_MS)
    assert bool(replicas.comparisons["n1"].heartbeat(1).checked) == is_compared


def test_the_node_with_another_ledger_than_the_majority_stops_and_the_others_name_it() -> None:
    replicas = Replicas()
    replicas.drift("n3")
    replicas.pass_ms(EVERY_MS)
    replicas.beat(*NODES)
    assert replicas.comparisons["n1"].compare() == "n3"
    assert replicas.comparisons["n2"].compare() == "n3"
    with pytest.raises(LedgersDiffer, match="this node's ledger differs from that of n1 and n2 after entry"):
        replicas.comparisons["n3"].compare()
    replicas.pass_ms(EVERY_MS - 1000)  # the majority goes on


def test_without_a_majority_for_either_ledger_both_nodes_stop_at_the_next_comparison() -> None:
    replicas = Replicas()
    replicas.drift("n2")
    replicas.pass_ms(EVERY_MS)
    replicas.beat("n1", "n2")
    assert [replicas.comparisons[node].compare() for node in ("n1", "n2")] == ["n2", "n1"]
    for node in ("n1", "n2"):
        with pytest.raises(LedgersDiffer):
            replicas.comparisons[node].take(is_member=True)


def test_a_node_that_restarts_takes_its_next_checksum_after_the_same_entry_as_the_others() -> None:
    replicas = Replicas()
    replicas.pass_ms(EVERY_MS + 3000)
    replicas.comparisons["n3"] = LedgerComparison(replicas.drivers["n3"].ledger, "n3", NODES)
    replicas.pass_ms(EVERY_MS)
    replicas.beat(*NODES)
    checked = {each.checked for each in replicas.drivers["n1"].ledger.heard.values()}
    assert len(checked) == 1
    assert [each.compare() for each in replicas.comparisons.values()] == ["", "", ""]
