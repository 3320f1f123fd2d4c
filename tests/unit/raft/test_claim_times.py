"""The time that a replica gives for a claim is never too late. Otherwise a check could trust an emptied table."""

from hypothesis import given
from hypothesis import strategies as st

from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.claim_times import NOTES_MAX, STEP_MS, ClaimTimes
from oncekeeper.raft.ledger.limits import ANY_REVISION
from tests.support.ledger_driver import run_of
from tests.unit.raft.test_ledger_standstills import BEGAN_MS, Containers


@given(st.lists(st.lists(st.integers(0, 4 * STEP_MS), min_size=1, max_size=3)))
def test_it_is_less_than_a_step_before_the_earliest_claim_of_its_entry(entries):
    times = ClaimTimes()
    for fence, clocks in enumerate(entries, 1):
        for wall_ms in clocks:
            times.note(fence, wall_ms)
    for fence, clocks in enumerate(entries, 1):
        assert 0 <= min(clocks) - times.not_before_ms(fence) < STEP_MS


def test_that_of_an_old_claim_is_unknown():
    times = ClaimTimes()
    for fence in range(1, NOTES_MAX + 2):
        times.note(fence, 1000 * fence)
    assert (times.not_before_ms(1), times.not_before_ms(2)) == (0, 2000)


def test_so_is_that_of_a_recoverys_claim():
    it = Containers()
    ((_, _, recovered, _),) = it.said(c.Claim(it.session, run_of(2), revision=ANY_REVISION))
    ((_, _, later, _),) = it.said(c.Claim(it.session, run_of(3)))
    assert [*map(it.ledger.claimed_not_before_ms, (it.fence, recovered, later))] == [BEGAN_MS, 0, BEGAN_MS]
