"""Whose rows count, and who leads."""

from __future__ import annotations

from oncekeeper.raft.stored.rows import (
    ACTIVE_WITHIN_MS,
    LEAD_MS,
    RECOVERY_LEAD_MS,
    Act,
    ListState,
    Row,
    RowBody,
)


def write(standing, node, at_ms, origin="first", **fields):
    body = RowBody(**{"node": node, "era": standing.era, "may_lead": True} | fields)
    return standing.take(Row(standing.number + 1, 1, at_ms, origin, b""), body)


def test_the_lead_passes_on_when_the_leader_is_silent_or_gives_it_up():
    standing = ListState()
    leaders = []
    for node, at_ms, may_lead in (
        ("starting", 0, False),
        ("a", 0, True),
        ("b", LEAD_MS, True),
        ("b", LEAD_MS + 1, True),
        ("b", LEAD_MS + 1, False),
        ("a", LEAD_MS + 1, True),
        ("b", 0, True),  # the database's clock was set back
    ):
        assert write(standing, node, at_ms, may_lead=may_lead)
        leaders.append(standing.leader)
    assert leaders == ["", "a", "a", "b", "", "a", "b"]


def test_a_node_that_was_paused_is_no_witness_for_a_new_server():
    standing = ListState()
    write(standing, "paused", 1)
    write(standing, "awake", ACTIVE_WITHIN_MS + 2)
    assert not write(standing, "paused", 60_000, "second", wrote_ms=1)
    assert write(standing, "awake", 60_000, "second", wrote_ms=ACTIVE_WITHIN_MS + 2)
    assert write(standing, "paused", 60_000, "second", wrote_ms=1)


def test_only_one_node_recovers_and_it_cannot_go_on_after_another_took_over():
    standing = ListState()
    write(standing, "", 100, act=Act.RECOVER, may_lead=False)
    assert not write(standing, "old", 100, era=0)
    assert write(standing, "a", 100)
    of_a = standing.era
    assert not write(standing, "b", 100 + RECOVERY_LEAD_MS, act=Act.RECOVERED)
    assert write(standing, "b", 101 + RECOVERY_LEAD_MS, act=Act.RECOVERED)
    assert not write(standing, "a", 60_000, era=of_a)
    assert not write(standing, "old", 60_000, era=0, act=Act.RECOVER)
    assert standing.restored_ms == 0


def test_slow_appends_do_not_pass_the_lead_on():
    standing = ListState()
    write(standing, "a", 0)
    write(standing, "b", LEAD_MS + 8_000, patience_ms=8_000)
    assert standing.leader == "a"
    write(standing, "b", LEAD_MS + 8_001, patience_ms=8_000)
    assert standing.leader == "b"
