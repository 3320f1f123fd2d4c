"""The ledger's clock catches up when containers come back, and that ends nothing early."""

from unittest import mock

import pytest

from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.node.leader.time_keeper import TimeKeeper
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.absences import deadline_ms
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.ledger_driver import Driver, run_of

BEGAN_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
TASK = run_of(1)


class Containers(Driver):
    """One container has joined, and has claimed TASK."""

    def __init__(self, version: int = NEWEST) -> None:
        super().__init__()
        self.wall_ms = self.database_ms = BEGAN_MS
        self.raise_version(version)
        self.allocate()
        self.session = self.join("old")
        self.advance("old")
        ((_, _, self.fence, _),) = self.said(c.Claim(self.session, TASK, grace_ms=10_000))

    def apply(self, *commands, proposer=1, sequence=None):
        self.index += 1
        proposal = c.Proposal(proposer, sequence or self.index, commands, self.wall_ms)
        effects = self.ledger.apply_proposal(self.index, proposal)
        self.ledger.check_invariants()
        return effects

    def stand_still(self, ms: int) -> None:
        self.wall_ms += ms
        self.database_ms += ms
        self.ledger.restore(self.ledger.snapshot())

    def command(self, node: str) -> c.Advance:
        return c.Advance(node, 0, self.database_ms, self.ledger.database_ms)

    def advance(self, node: str = "new") -> None:
        self.do(self.command(node))

    def retry_in_ms(self) -> int:
        (span,) = self.ledger.classify(TASK)
        return span.detail if span.outcome is Outcome.EARLY else 0

    def grace_left_ms(self) -> int:
        ((_, claim),) = self.ledger.claims(TASK)
        return deadline_ms(self.ledger.sessions[self.session], claim) - self.ledger.now_ms


@pytest.mark.parametrize(("away_ms", "left_ms"), [(3_000, 25_000), (20_000, 6_000), (HOUR_MS, 0)])
def test_a_retry_ages_while_no_container_runs(away_ms, left_ms):
    it = Containers()
    it.settle(it.session, it.fence, TASK, c.Result.RETRY, 25_000)
    it.stand_still(away_ms)
    it.advance()
    assert it.retry_in_ms() == left_ms


@pytest.mark.parametrize("catches_up", [False, True])
def test_ages_are_the_same_before_and_after_the_clock_has_caught_up(catches_up):
    it = Containers()
    it.settle(it.session, it.fence, TASK, c.Result.DOUBT)
    it.stand_still(HOUR_MS)
    it.do(c.PutQueue("mail", True, "ann"))
    it.stand_still(10_000)
    if catches_up:
        it.advance()
    now_ms = it.ledger.time_at(it.wall_ms)
    assert now_ms - it.ledger.queues["mail"].since_ms == 10_000
    assert now_ms - it.ledger.describe(1).since_ms == HOUR_MS + 10_000 - it.ledger.settings.advance_ms_max


def test_the_window_of_a_rate_passes_while_no_container_runs():
    it = Containers()
    it.do(c.PutLimit("queue:mail", Limit(starts=1, window_ms=HOUR_MS)))
    it.said(c.Claim(it.session, run_of(2), scopes=("queue:mail",), revision=it.ledger.limits.revision))
    free = []
    for _ in range(2):
        it.stand_still(HOUR_MS * 2 // 3)
        it.advance()
        free.append(it.ledger.limits.free("queue:mail", it.ledger.now_ms)[0])
    assert free == [0, 1]


@pytest.mark.parametrize(("first", "more_ms"), [("new", 0), ("old", 60_000)])
def test_a_container_that_only_lost_the_database_keeps_its_grace_and_its_answers(first, more_ms):
    it = Containers()
    before_ms = it.grace_left_ms()
    given = it.apply(c.AllocateIds(5), proposer=7, sequence=1).answers
    it.stand_still(2 * HOUR_MS)
    it.advance(first)
    assert (it.ledger.now_ms, it.grace_left_ms()) == (2 * HOUR_MS - 1000, before_ms + more_ms)
    assert it.apply(c.AllocateIds(5), proposer=7, sequence=1).answers == given


def test_a_retry_that_is_settled_after_an_outage_is_not_cut_short():
    it = Containers()
    it.stand_still(HOUR_MS)
    it.settle(it.session, it.fence, TASK, c.Result.RETRY, 25_000)
    it.advance("old")
    assert it.retry_in_ms() == 25_000


@pytest.mark.parametrize(
    ("ended", "command"),
    [
        (c.Result.DOUBT, c.Rule(TASK, c.Verdict.NOT_EXECUTED, "check", delay_ms=25_000)),
        (c.Result.RETRY, c.Hold(TASK, 25_000, turn=0)),
    ],
)
def test_nor_is_the_wait_that_a_resolution_or_a_reschedule_begins(ended, command):
    it = Containers()
    it.settle(it.session, it.fence, TASK, ended)
    it.stand_still(HOUR_MS)
    it.do(command)
    it.advance("old")
    assert it.retry_in_ms() == 25_000


def test_nor_is_a_debounce():
    it = Containers()
    it.stand_still(HOUR_MS)
    rule = ValueRule("account", debounce_ms=25_000, debounce_max_ms=50_000)
    it.do(c.Admit(run_of(2), "app.index", rule, bytes(16), 0, (0,), (it.wall_ms,)))
    it.advance("old")
    assert it.ledger.values.permits[2].debounce_left_ms(it.wall_ms, it.ledger.now_ms) == 25_000


def test_a_resolution_without_a_delay_lets_the_clock_catch_up():
    """A person may resolve a task while no container runs. Other tasks' retries must not wait longer for that."""
    it = Containers()
    it.settle(it.session, it.fence, TASK, c.Result.DOUBT)
    it.stand_still(HOUR_MS)
    it.do(c.Rule(TASK, c.Verdict.NOT_EXECUTED, "human:ann"))
    it.advance()
    assert it.ledger.now_ms == HOUR_MS - it.ledger.settings.advance_ms_max


def test_more_time_that_a_program_gets_after_an_outage_is_not_cut_short():
    """Otherwise a check could be asked while the program still works on the task."""
    it = Containers()
    it.stand_still(HOUR_MS)
    it.do(c.Extend(ids=TASK, fence=it.fence, ms=25_000))
    it.advance("old")
    ((_, past),) = it.ledger.pasts(TASK)
    assert past.away_until_ms - it.ledger.now_ms == 25_000


def test_nor_is_a_search_for_strays_that_begins_after_an_outage():
    it = Containers()
    it.stand_still(HOUR_MS)
    it.do(c.NoteStrays("account", 25_000))
    it.advance("old")
    assert it.ledger.values.strays_until_ms["account"] - it.ledger.now_ms == 25_000


def test_a_standstill_counts_once_also_if_a_command_comes_late():
    it = Containers()
    late = it.command("old")
    it.stand_still(HOUR_MS)
    second = it.command("second")
    for command in (it.command("first"), second, late):
        it.do(command)
    it.advance()
    assert it.ledger.now_ms == HOUR_MS - 1000


@pytest.mark.parametrize("clock", ["wall_ms", "database_ms"])
def test_one_wrong_clock_moves_nothing(clock):
    it = Containers()
    setattr(it, clock, BEGAN_MS + HOUR_MS)
    it.advance()
    assert it.ledger.now_ms == 0


def test_one_standstill_cannot_make_the_ledger_forget_what_it_had_no_time_to_renew():
    it = Containers()
    it.stand_still(365 * 24 * HOUR_MS)
    it.advance()
    assert it.ledger.now_ms == it.ledger.settings.closed_retention_ms // 4 - 1000


async def test_time_passes_after_a_first_container_that_stopped_before_its_first_step():
    it = Containers(version=7)
    it.raise_version(NEWEST)
    proposer = mock.AsyncMock()
    proposer.propose.side_effect = lambda commands: it.apply(*commands)
    for name in ("first", "second"):
        keeper = TimeKeeper(name, it.ledger, proposer, None, None, None)
        keeper.database_ms = lambda: it.database_ms
        await keeper.catch_up()
        it.stand_still(HOUR_MS)
    assert it.ledger.now_ms == HOUR_MS - 1000


def test_version_7_counts_no_standstill():
    it = Containers(version=7)
    it.stand_still(HOUR_MS)
    it.advance()
    assert (it.ledger.now_ms, it.ledger.database_ms) == (0, 0)
