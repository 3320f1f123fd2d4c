from __future__ import annotations

import msgspec
import pytest

from oncekeeper.dedup.ids import KEY_BYTES, Ids
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.raft.ledger import snapshot
from oncekeeper.raft.ledger.codec import CodecError, open_snapshot
from oncekeeper.raft.ledger.commands import (
    Admit,
    Advance,
    Cancel,
    Claim,
    Declare,
    DeleteSchedule,
    Enlist,
    Fire,
    Launched,
    Leave,
    MoveSchedule,
    PauseSchedule,
    Proposal,
    PutAccess,
    PutClass,
    PutLimit,
    PutQueue,
    PutSchedule,
    Result,
    Rule,
    Timetable,
    Verdict,
)
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import KEY, Driver, run_of, seal_snapshot


def full() -> Driver:
    """A ledger with something in every table."""
    driver = Driver()
    driver.allocate()
    n1 = driver.join("n1")
    n2 = driver.join("n2")
    fence = driver.claim(n1, Ids(((1, 100), (200, 5)), (KEY,)))
    driver.settle(n1, fence, run_of(1, 50), Result.DONE)
    driver.settle(n1, fence, run_of(60, 2), Result.DEAD)
    driver.settle(n1, fence, run_of(70, 2), Result.RETRY, 500)
    driver.claim(n2, run_of(300, 10))
    driver.do(Leave(n2))
    driver.do(Cancel(run_of(400), "ann"))
    driver.do(PutQueue("mail", True))
    driver.do(PutClass("h", "cpu", "long"))
    driver.do(PutSchedule("s", Timetable("* * * * *", "UTC", "h", "default", b"{}"), "hand", "ann", 1))
    driver.do(Fire("s", driver.index, 60_000, True, 3))
    driver.pass_ms(700)
    return driver


def test_a_restored_ledger_has_all_that_was_stored() -> None:
    driver = full()
    driver.raise_version(NEWEST)
    frozen = driver.join("n5", timeout_ms=50)
    fence = driver.claim(frozen, run_of(900, 2))
    driver.pass_ms(50)
    driver.do(Rule(run_of(900, 2), Verdict.NOT_EXECUTED, "check"))
    driver.do(Cancel(run_of(900)))
    driver.settle(frozen, fence, run_of(900), Result.DONE)
    silent = driver.join("n4", timeout_ms=50)
    lease = driver.do(Enlist("host/0", 0, 50, code=bytes(16), handlers=b"h")).session
    driver.apply(
        Claim(silent, run_of(700), grace_ms=9000), Claim(silent, run_of(701), lease=lease, grace_ms=9000)
    )
    driver.pass_ms(50)
    driver.do(PutLimit("queue:mail", Limit(running=2)))
    session = driver.join("n3")
    # One of them must wait.
    driver.do(Claim(session, run_of(500, 3), 0, ("queue:mail",), driver.ledger.limits.revision))
    driver.do(PutAccess("ann", "view", bytes(32)))
    driver.do(Cancel(run_of(80, 2), "ann", running=True))
    driver.do(Rule(run_of(300), Verdict.NOT_EXECUTED, "check"))
    lease = driver.do(Enlist("host/1", 0, 9000, code=bytes(16), handlers=b"h")).session
    driver.do(Claim(session, run_of(600, 2), lease=lease))
    driver.do(PutSchedule("apart", Timetable("every 1s", "", "h", "q", b"{}"), "hand", "ann", 1, "skip"))
    unique = ValueRule("doc", unique="waiting")
    driver.do(Admit(run_of(800), "h", unique, bytes(16), 0, (5,), queue="mail"))
    driver.do(Declare("n3", "shop", bytes(16), b"h", (("h", "mail"),)))
    driver.do(MoveSchedule("apart", driver.ledger.schedules["apart"].revision, 1, 500_000))
    driver.do(DeleteSchedule("s", "hand", seen_index=driver.index, sets_aside=True))
    driver.index += 1
    driver.ledger.apply_proposal(driver.index, Proposal(2, 1, (Advance("t", 0, 5000),), wall_ms=6000))
    stored = driver.ledger.snapshot()
    body = open_snapshot(stored)[1]
    row = msgspec.msgpack.decode(body.take(body.unpack(snapshot._APART)[1]))
    assert [field for field in row if not field] == [b""], (
        "a table is empty"
    )  # the executed set follows the row
    restored = Ledger(3)
    restored.restore(stored)
    restored.check_invariants()
    assert restored.snapshot() == stored


def test_ledgers_that_differ_in_anything_differ_in_their_digest() -> None:
    base = full().ledger.digest()
    assert full().ledger.digest() == base
    for change in (
        PutQueue("mail", False),
        PutClass("h", "io", "long"),
        Cancel(run_of(999)),
        Leave(2),
        PauseSchedule("s", True, "ann", 2),
        Launched("s", 60_000),
    ):
        driver = full()
        driver.do(change)
        assert driver.ledger.digest() != base


def test_a_snapshot_of_before_there_were_firings_still_reads() -> None:
    driver = full()
    driver.do(Launched("s", 60_000))
    body = msgspec.msgpack.decode(bytes(open_snapshot(driver.ledger.snapshot())[1]))
    assert body.pop() == []
    assert body[1].pop() == LedgerSettings().firings_max
    restored = Ledger(3)
    restored.restore(seal_snapshot(msgspec.msgpack.encode(body), 1))
    assert restored.digest() == driver.ledger.digest()


def test_a_snapshot_of_another_cluster_is_refused() -> None:
    with pytest.raises(CodecError, match="bloom_seed=3 of the snapshot must be 4"):
        Ledger(4).restore(full().ledger.snapshot())


def test_a_ledger_keeps_the_settings_it_was_written_under_when_the_defaults_have_changed() -> None:
    driver = Driver(LedgerSettings(tokens_per_proposer=4))
    driver.allocate()
    with_other_defaults = Ledger(3)
    with_other_defaults.restore(driver.ledger.snapshot())
    assert with_other_defaults.settings == LedgerSettings(tokens_per_proposer=4)
    assert with_other_defaults.digest() == driver.ledger.digest()


def test_bytes_that_hold_no_ledger_are_refused_and_change_nothing() -> None:
    driver = full()
    before = driver.ledger.digest()
    sound = driver.ledger.snapshot()
    for bad in (
        b"",
        sound[:-1],
        sound[:100] + b"\x00" + sound[101:],
        seal_snapshot(b"\x90", 1),
        seal_snapshot(b"", 1),
    ):
        with pytest.raises(CodecError):
            driver.ledger.restore(bad)
    assert driver.ledger.digest() == before


def test_a_snapshot_is_of_the_moment_at_which_it_was_begun_though_its_bytes_are_made_later() -> None:
    driver = full()
    wanted = driver.ledger.snapshot()
    digest = driver.ledger.digest()
    pieces = driver.ledger.freeze()
    later = driver.ledger.digest_later()
    later_keys = Ids((), tuple(bytes((n,)) * KEY_BYTES for n in range(100)))
    session = driver.join("n3")
    driver.settle(session, driver.claim(session, later_keys), later_keys, Result.DONE)
    assert driver.ledger.digest() != digest
    assert (b"".join(pieces), later()) == (wanted, digest)


def test_more_executed_keys_than_one_messagepack_value_can_hold_are_restored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    driver = full()
    monkeypatch.setattr(snapshot, "BINARY_BYTES_MAX", 100)
    restored = Ledger(3)
    restored.restore(driver.ledger.snapshot())
    assert restored.digest() == driver.ledger.digest()
    monkeypatch.undo()
    assert restored.digest() == driver.ledger.digest()
    for bad in (b"\xc1", b"\xc1" + bytes(8), b"\xc1" + b"\xff" * 8 + b"\x90"):
        with pytest.raises(CodecError):
            restored.restore(seal_snapshot(bad, 1))
