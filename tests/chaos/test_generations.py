"""Whatever becomes of the nodes' disks and of the log, no task runs twice, and none is lost unseen."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from oncekeeper.chaos.simulation.generations import (
    EMPTY,
    KEPT,
    OLDER,
    Disaster,
    GenerationOutcome,
    all_losses,
    run_cut,
    run_loss,
    run_survivor,
    run_workers,
)
from oncekeeper.chaos.simulation.lost_reschedules import run_reschedules
from oncekeeper.chaos.simulation.mutants.plant import PutIn, edit, returns, several
from oncekeeper.log.reach import Reach
from oncekeeper.node.operations import reschedule
from oncekeeper.node.recovery import reschedules
from oncekeeper.node.recovery.recovery import Recovery
from oncekeeper.node.recovery.rollback import RollbackWatch
from oncekeeper.node.remote.lease_keeper import LeaseKeeper
from oncekeeper.node.session import reach
from oncekeeper.node.session.fitness import Fitness
from oncekeeper.node.session.generation import GenerationGuard
from oncekeeper.node.session.reach import ReachKeeper
from tests.support.seeds import nightly, seed_that_finds

ALL_EMPTY = Disaster((EMPTY,) * 3, KEPT)
ALL_OLDER = Disaster((OLDER,) * 3, KEPT)
ONE_OLDER = Disaster((OLDER, KEPT, KEPT), KEPT)
CUT_OFF = Disaster((OLDER,) * 3, KEPT, runs_on=True)
NO_STORE_ENDS = returns(RollbackWatch, "own_end", {})
"""The nodes do not note their stores in the log, like those of older releases."""


def name_of(loss: Disaster) -> str:
    return f"{'-'.join(loss.disks)}-log-{loss.log}{'-runs-on' * loss.runs_on}"


@pytest.mark.parametrize("loss", [ALL_EMPTY, pytest.param(CUT_OFF, marks=pytest.mark.nightly)], ids=name_of)
def test_a_ledger_that_is_behind_its_log_works_only_after_a_recovery(loss: Disaster) -> None:
    assert run_loss(loss, seed=1) == GenerationOutcome(was_recovered=True)


@pytest.mark.nightly
def test_older_ledgers_are_refused_also_if_no_node_knows_that_its_store_went_back() -> None:
    assert run_loss(ALL_OLDER, 1, NO_STORE_ENDS) == GenerationOutcome(was_recovered=True)


def test_whole_ledgers_need_no_recovery_on_an_older_log() -> None:
    assert run_loss(Disaster((KEPT,) * 3, OLDER), seed=1) == GenerationOutcome(was_recovered=False)


@pytest.mark.nightly
def test_whole_ledgers_work_with_an_empty_log_only_after_a_recovery() -> None:
    assert run_loss(Disaster((KEPT,) * 3, EMPTY), seed=1) == GenerationOutcome(was_recovered=True)


# Among every seventh loss there is each state of each disk and of the log.
@pytest.mark.parametrize("loss", nightly(all_losses()[::7], all_losses()), ids=name_of)
def test_no_state_of_disks_and_log_deceives(loss: Disaster) -> None:
    assert run_loss(loss, seed=all_losses().index(loss)).wrong == []


@pytest.mark.parametrize("seed", nightly({14}, range(40)))
def test_one_older_disk_needs_no_recovery_even_if_another_node_lacks_the_last_entry(seed: int) -> None:
    assert run_loss(ONE_OLDER, seed) == GenerationOutcome(was_recovered=False)


@pytest.mark.nightly
def test_a_node_that_votes_with_an_older_disk_is_found() -> None:
    """Few seeds stop the nodes while only two of them have a claim."""
    seed_that_finds(
        lambda seed: "took effect twice" in str(run_loss(ONE_OLDER, seed, NO_STORE_ENDS).wrong),
        range(200),
        14,
    )


@pytest.mark.parametrize("seed", [0, *nightly({1}, range(1, 8))])
@pytest.mark.nightly
def test_tasks_that_only_waited_just_run_after_a_recovery_from_a_node_that_lagged(seed: int) -> None:
    assert run_survivor(seed) == GenerationOutcome(was_recovered=True)


@pytest.mark.parametrize("seed", nightly({0}, range(4)))
def test_the_others_run_the_tasks_of_a_node_that_is_cut_from_the_log_alone(seed: int) -> None:
    assert run_cut(seed) == GenerationOutcome(was_recovered=False)


@pytest.mark.parametrize("seed", [0, *nightly({1}, range(1, 4))])
@pytest.mark.nightly
def test_remote_workers_that_outlive_a_recovery_run_no_task_again(seed: int) -> None:
    assert run_workers(seed) == GenerationOutcome(was_recovered=True)


@pytest.mark.parametrize("seed", nightly({0, 1}, range(12)))
@pytest.mark.parametrize("log", [KEPT, OLDER])
def test_rescheduled_tasks_run_once_and_at_their_time_after_a_recovery(log: str, seed: int) -> None:
    assert run_reschedules(log, seed) == GenerationOutcome(was_recovered=True)


def of(loss: Disaster) -> Callable[[int, PutIn], GenerationOutcome]:
    return partial(run_loss, loss)


NEVER_COMPARES = edit(GenerationGuard, "_fits", "progress_of(self._ledger) >= seen.progress", "True")
PLANTS: dict[str, tuple[PutIn, Callable[[int, PutIn], GenerationOutcome], str]] = {
    "an empty ledger is not compared": (NEVER_COMPARES, of(ALL_EMPTY), "was given out twice"),
    "an older ledger is not compared": (
        several(NEVER_COMPARES, NO_STORE_ENDS),
        of(ALL_OLDER),
        "was given out twice",
    ),
    "ids come before the comparison": (
        edit(
            GenerationGuard,
            "_fits",
            "is_current = await",
            "self.is_admitted = True; await asyncio.sleep(1); is_current = await",
        ),
        of(ALL_EMPTY),
        "was given out twice",
    ),
    "nodes claim without the log": (
        several(
            returns(GenerationGuard, "_covers", True),
            returns(ReachKeeper, "may_start", True),
        ),
        of(CUT_OFF),
        "took effect twice",
    ),
    "the recovery does not ask the horizon": (
        edit(Recovery, "_begin_generation", "bool(seen.life) and seen.life == former.life", "False"),
        of(ALL_EMPTY),
        "during the outage",
    ),
    "the recovery does not ask the reach": (
        returns(Reach, "is_whole_for", False),
        run_survivor,
        "only waited",
    ),
    "tasks start beyond their front": (
        returns(ReachKeeper, "may_start", True),
        run_survivor,
        "took effect twice",
    ),
    "a front ends before the last task of a claim": (
        edit(reach, "_spans", "piece.end", "piece.end - 1"),
        run_survivor,
        "took effect twice",
    ),
    "the log does not note a reschedule": (
        returns(reschedule, "note_reschedule", None),
        partial(run_reschedules, KEPT),
        "took effect twice",
    ),
    "the ledger keeps an outdated time": (
        returns(reschedules, "_due_by_log", None),
        partial(run_reschedules, KEPT),
        "did not start at its time",
    ),
    "a row keeps an outdated time": (
        returns(reschedules, "_move_rows", None),
        partial(run_reschedules, OLDER),
        "did not start at its time",
    ),
    "a node without the log keeps its partitions": (
        returns(Fitness, "_step_aside", None),
        run_cut,
        "tasks wait for a node",
    ),
    "the recovery leaves the leases of workers open": (
        edit(Recovery, "_close_sessions", ", *self.ledger.leases", ""),
        run_workers,
        "took effect twice",
    ),
    "the testimony of a worker counts across a recovery": (
        edit(LeaseKeeper, "testify", "run.suspect.fence > oldest", "True"),
        run_workers,
        "took effect twice",
    ),
}
KNOWN_SEEDS = {"the ledger keeps an outdated time": 3}  # about one seed in three finds it


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name: str) -> None:
    plant, story, found = PLANTS[name]
    seed_that_finds(
        lambda seed: any(found in text for text in story(seed, plant).wrong), range(12), KNOWN_SEEDS.get(name)
    )
