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
from oncekeeper.chaos.simulation.mutants.plant import PutIn, edit, several
from oncekeeper.node.recovery.recovery import Recovery
from oncekeeper.node.remote.lease_keeper import LeaseKeeper
from oncekeeper.node.session import reach
from oncekeeper.node.session.fitness import Fitness
from oncekeeper.node.session.generation import GenerationGuard
from oncekeeper.node.session.reach import ReachKeeper

ALL_EMPTY = Disaster((EMPTY,) * 3, KEPT)
ALL_OLDER = Disaster((OLDER,) * 3, KEPT)
CUT_OFF = Disaster((OLDER,) * 3, KEPT, runs_on=True)


def name_of(loss: Disaster) -> str:
    return f"{'-'.join(loss.disks)}-log-{loss.log}{'-runs-on' * loss.runs_on}"


@pytest.mark.parametrize("loss", [ALL_EMPTY, pytest.param(CUT_OFF, marks=pytest.mark.nightly)], ids=name_of)
def test_a_ledger_that_is_behind_its_log_works_only_after_a_recovery(loss: Disaster) -> None:
    assert run_loss(loss, seed=1) == GenerationOutcome(was_recovered=True)


def test_whole_ledgers_need_no_recovery_on_an_older_log() -> None:
    assert run_loss(Disaster((KEPT,) * 3, OLDER), seed=1) == GenerationOutcome(was_recovered=False)


@pytest.mark.nightly
@pytest.mark.parametrize(("seed", "loss"), list(enumerate(all_losses())), ids=map(name_of, all_losses()))
def test_no_state_of_disks_and_log_deceives(seed: int, loss: Disaster) -> None:
    assert run_loss(loss, seed).wrong == []


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 8))]
)
def test_tasks_that_only_waited_just_run_after_a_recovery_from_a_node_that_lagged(seed: int) -> None:
    assert run_survivor(seed) == GenerationOutcome(was_recovered=True)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(4))
def test_the_others_run_the_tasks_of_a_node_that_is_cut_from_the_log_alone(seed: int) -> None:
    assert run_cut(seed) == GenerationOutcome(was_recovered=False)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 4))]
)
def test_remote_workers_that_outlive_a_recovery_run_no_task_again(seed: int) -> None:
    assert run_workers(seed) == GenerationOutcome(was_recovered=True)


def of(loss: Disaster) -> Callable[[int, PutIn], GenerationOutcome]:
    return partial(run_loss, loss)


NEVER_COMPARES = edit(GenerationGuard, "_fits", "progress_of(self._ledger) >= seen.progress", "True")
PLANTS: dict[str, tuple[PutIn, Callable[[int, PutIn], GenerationOutcome], str]] = {
    "an empty ledger is not compared": (NEVER_COMPARES, of(ALL_EMPTY), "was given out twice"),
    "an older ledger is not compared": (NEVER_COMPARES, of(ALL_OLDER), "was given out twice"),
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
            edit(GenerationGuard, "_covers", "return self.is_sure and", "return True or"),
            edit(ReachKeeper, "may_start", "guard = self._guard", "return True"),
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
        edit(Recovery, "_begin_generation", "has_horizon and is_whole", "False"),
        run_survivor,
        "only waited",
    ),
    "tasks start beyond their front": (
        edit(ReachKeeper, "may_start", "guard = self._guard", "return True"),
        run_survivor,
        "took effect twice",
    ),
    "a front ends before the last task of a claim": (
        edit(reach, "_spans", "piece.end", "piece.end - 1"),
        run_survivor,
        "took effect twice",
    ),
    "a node without the log keeps its partitions": (
        edit(Fitness, "check", "await self._step_aside()", "pass"),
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


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name: str) -> None:
    plant, story, found = PLANTS[name]
    assert any(found in text for seed in range(3) for text in story(seed, plant).wrong)
