from __future__ import annotations

import pytest

from oncekeeper.raft.ledger.answers import Done, Rejected
from oncekeeper.raft.ledger.commands import Command, PutAccess, PutClass, PutQueue
from oncekeeper.raft.ledger.events import QueueChanged
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from oncekeeper.raft.ledger.records import Access, HandlerClass, QueueSetting
from tests.support.ledger_driver import Driver


def test_a_queue_pauses_and_resumes_and_tells_of_changes_only() -> None:
    driver = Driver()
    assert driver.do(PutQueue("mail", True, "ann")) == Done()
    assert driver.events == (QueueChanged("mail", True),)
    assert driver.ledger.paused("mail")
    driver.do(PutQueue("mail", True, "bob"))
    assert driver.events == ()
    assert driver.ledger.queues == {"mail": QueueSetting(True, "ann", 0)}
    driver.do(PutQueue("mail", False, "bob"))
    assert driver.events == (QueueChanged("mail", False),)
    assert not driver.ledger.paused("mail")
    assert not driver.ledger.paused("unheard of")


def test_a_learned_class_is_kept() -> None:
    driver = Driver()
    driver.do(PutClass("shop.charge", "io", "short"))
    assert driver.ledger.classes == {"shop.charge": HandlerClass("io", "short")}


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (PutClass("h", "gpu", "short"), "kind must be one of cpu, io"),
        (PutClass("h", "io", "medium"), "length must be one of short, long"),
        (PutClass("", "io", "long"), "handler must be 1 to 256 printable characters"),
        (PutQueue("a\nb", True), "queue must be 1 to 256 printable characters"),
        (PutQueue("q", True, "x" * 5000), "by has 5000 characters: at most 4096 bytes are allowed"),
    ],
)
def test_bad_input_is_rejected_with_field_and_rule(command: Command, reason: str) -> None:
    assert Driver().do(command) == Rejected(reason)


def test_who_may_use_the_cluster_is_kept_in_snapshots_until_it_is_taken_away() -> None:
    driver = Driver()
    ann = PutAccess("ann", "operate", b"a" * 32, 9_000, "root")
    assert isinstance(driver.do(ann), Rejected), "older programs do not know this command"
    driver.raise_version(4)
    assert driver.do(ann) == Done()
    index = driver.ledger.applied_index
    assert driver.ledger.access == {"ann": Access("operate", b"a" * 32, 9_000, "root", 0, index)}
    restored = Ledger(3)
    restored.restore(driver.ledger.snapshot())
    assert (restored.access, restored.digest()) == (driver.ledger.access, driver.ledger.digest())
    assert driver.do(PutAccess("ann", "view", b"short")) == Rejected("digest has 5 bytes, and must have 32")
    assert driver.do(PutAccess("ann", by="root")) == Done()
    assert driver.ledger.access == {}


def test_a_role_may_be_long_only_from_version_6_on() -> None:
    driver = Driver()
    pool = PutAccess("pool", "worker/" + "q" * 34, b"a" * 32)
    driver.raise_version(5)
    assert driver.do(pool) == Rejected("role has 41 characters: at most 40 bytes are allowed")
    driver.raise_version(6)
    assert driver.do(pool) == Done()


def test_full_rooms_refuse_what_is_new_and_take_what_is_known() -> None:
    driver = Driver(LedgerSettings(queues_max=1, classes_max=1))
    for name, expected in (("a", True), ("b", False), ("a", True)):
        for command in (PutQueue(name, True), PutClass(name, "io", "long")):
            assert (driver.do(command) == Done()) is expected
