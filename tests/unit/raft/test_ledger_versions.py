"""The rules of the ledger depend on the version in the ledger, and never on the release of a replica's program."""

from __future__ import annotations

import msgspec
import pytest

from oncekeeper.raft.ledger import versions
from oncekeeper.raft.ledger.answers import Allocated, Done, Joined, Rejected
from oncekeeper.raft.ledger.codec import CodecError, open_snapshot
from oncekeeper.raft.ledger.commands import AllocateIds, Heartbeat, Join, PutClass, RaiseVersion, StartIds
from oncekeeper.raft.ledger.ledger import Ledger, LedgerSettings, NewerLedger
from tests.support.ledger_driver import Driver, seal_snapshot


def raised() -> Driver:
    driver = Driver()
    session = driver.join("n1")
    assert driver.do(RaiseVersion(2, (session,))) == Done()
    return driver


def test_a_new_ledger_has_version_1_and_is_raised_one_by_one() -> None:
    driver = Driver()
    assert driver.ledger.version == 1
    assert driver.do(RaiseVersion(3, ())) == Rejected("version=3 must be from 2 to 2")
    assert driver.do(RaiseVersion(2, ())) == Done()
    assert driver.ledger.version == 2
    assert driver.do(RaiseVersion(2, ())) == Rejected("version=2 must be from 3 to 3")


def test_the_ledger_is_not_raised_while_a_session_lives_that_is_not_known_to_follow() -> None:
    driver = Driver()
    n1 = driver.join("n1")
    n2 = driver.join("n2")
    refused = "sessions must name all live ones: it is not known that n2 can speak 2"
    assert driver.do(RaiseVersion(2, (n1,))) == Rejected(refused)
    assert driver.ledger.version == 1
    assert driver.do(RaiseVersion(2, (n1, n2))) == Done()


def test_a_replica_that_cannot_speak_the_new_version_stops_and_says_what_to_do() -> None:
    driver = Driver(speaks=1)
    with pytest.raises(NewerLedger, match="has version 2, and this program knows versions up to 1: install"):
        driver.do(RaiseVersion(2, ()))


def test_a_replica_that_cannot_speak_the_version_of_a_snapshot_refuses_it_and_changes_nothing() -> None:
    snapshot = raised().ledger.snapshot()
    old = Ledger(3, speaks=1)
    before = old.digest()
    with pytest.raises(NewerLedger, match="has version 2"):
        old.restore(snapshot)
    assert old.digest() == before


def test_a_raised_ledger_is_restored_with_its_version() -> None:
    driver = raised()
    restored = Ledger(3)
    restored.restore(driver.ledger.snapshot())
    assert (restored.version, restored.digest()) == (2, driver.ledger.digest())


def test_a_snapshot_whose_head_and_body_name_different_versions_is_refused() -> None:
    _, body = open_snapshot(raised().ledger.snapshot())
    with pytest.raises(CodecError, match="the snapshot's head says version 1, its body says 2"):
        Ledger(3).restore(seal_snapshot(bytes(body), 1))


def test_from_version_2_on_a_node_joins_only_with_a_program_that_speaks_the_ledgers_version() -> None:
    driver = raised()
    answer = driver.do(Join("n2", 1, 4000, speaks=1))
    assert isinstance(answer, Rejected)
    assert answer.reason.startswith(
        "n2 speaks ledger versions up to 1, and this ledger has version 2: install"
    )
    assert isinstance(driver.do(Join("n2", 1, 4000, speaks=2)), Joined)


def test_what_a_program_can_speak_is_no_part_of_the_state() -> None:
    old = Driver(speaks=1)
    new = Driver()
    for driver, speaks in ((old, 1), (new, 2)):
        driver.do(Join("n1", 1, 4000, speaks=speaks))
        driver.do(Heartbeat(1, speaks))
    assert new.ledger.heard == {1: Heartbeat(1, 2)}
    # The tokens remember answers and not commands, so that the two states are equal in every byte.
    assert old.ledger.snapshot() == new.ledger.snapshot()


def test_a_command_of_a_later_version_changes_nothing_before_the_ledger_has_that_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(versions, "NEW_COMMANDS", {PutClass: 2})
    driver = Driver()
    before = driver.ledger.counts(), driver.ledger.sessions
    effects = driver.apply(Join("n1", 1, 4000), PutClass("h", "cpu", "long"))
    assert effects.answers == (Rejected("a command is not known in version 1 of the ledger"),)
    assert (driver.ledger.counts(), driver.ledger.sessions) == before
    # An older program cannot even decode the proposal, so it remembers no token. Nor does this one.
    assert isinstance(driver.apply(Join("n1", 1, 4000), sequence=1).answers[0], Joined)
    driver.do(RaiseVersion(2, (2,)))
    assert driver.do(PutClass("h", "cpu", "long")) == Done()


def test_settings_change_for_all_replicas_at_the_entry_that_raises_the_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    changes = {"tokens_per_proposer": 7, "keyed_retention_ms": 9999}
    monkeypatch.setattr(versions, "NEW_SETTINGS", {2: changes})
    driver = raised()
    assert driver.ledger.settings == msgspec.structs.replace(LedgerSettings(), **changes)
    restored = Ledger(3)
    restored.restore(driver.ledger.snapshot())
    for _ in range(10):
        effects = driver.apply(AllocateIds(1))
        restored.apply_proposal(effects.index, effects.proposal)
    assert restored.digest() == driver.ledger.digest()


def test_ids_begin_anew_from_version_2_on_and_never_go_back() -> None:
    old = Driver()
    assert isinstance(old.do(StartIds(1000)), Rejected)
    assert old.do(AllocateIds(1)) == Allocated(1, 1)
    driver = raised()
    assert driver.do(StartIds(1000)) == Done()
    assert driver.do(StartIds(10)) == Done()
    assert driver.do(AllocateIds(5)) == Allocated(1000, 5)
