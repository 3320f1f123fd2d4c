"""Drawn sagas are cancelled and retried at every point, and planted bugs are found."""

import random
from itertools import count

import pytest
from msgspec.structs import replace

from oncekeeper.chaos.simulation.mutants.plant import edit, misreads, returns, swap, wrap
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.chaos.testing.crashes import WorkerDied
from oncekeeper.chaos.testing.steps import START
from oncekeeper.node.operations import steer_runs
from oncekeeper.runs import steps
from oncekeeper.runs.cancels import RunCancels
from oncekeeper.runs.debts import RunDebts
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.function_call import FunctionCall, ShieldBlock
from oncekeeper.runs.function_end import FunctionEnd
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.overtaking import StepOvertaking
from oncekeeper.worker.attempts import hosts
from tests.support import drawn_sagas as sagas
from tests.support.fixed_course import fixed_course
from tests.support.inline_steps import call_inline
from tests.support.saga_judge import SagaTrial
from tests.support.seeds import nightly, seed_that_finds
from tests.support.step_reports import disturb_reports

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
ACTS = ("cancel", "cancel twice", "retry")


def play(seed, act, point):
    """Acts at the start or the end of the task with this number. Returns the faults, and the number of points."""
    chance = random.Random(f"{seed} {point}")
    points = count()
    again = point + chance.randint(1, 8)
    deploy = chance.randrange(30)
    crash = chance.randrange(60)
    sagas.CODE["version"] = "first"
    entered = [0]
    with fixed_course(seed), InMemoryCluster(nodes=1, partitions=2, deterministic=False) as cluster:
        trial = SagaTrial(
            seed,
            f"{seed}-{act.replace(' ', '-')}-{point}",
            # Only a step that has been entered may write after the cancel, whenever the others were claimed.
            lambda: entered[0] or -1,
            lambda _: [*cluster.dead_letters().values()],
        )

        def arrive(task, place):
            if place.file or task.id_text == trial.run.id:
                return
            at = next(points)
            entered[0] = task.fence if place.kind == "start" else 0
            if at == point or (at == again and act == "cancel twice"):
                trial.retry() if act == "retry" else trial.cancel()
            if at == deploy:
                sagas.CODE["version"] = "second"
            if at == crash and task is not _Nowhere:
                raise WorkerDied

        cluster._crashes.on_place = arrive
        if chance.random() < 0.7:
            call_inline(sagas.app, lambda turn: arrive(turn, START))
        losses = random.Random(f"{seed} {point} reports")
        disturb_reports(cluster, lambda: "lost" if losses.random() < 0.1 else None)
        hosts[-1].runs.short_max = 0 if deploy % 2 else 512
        trial.submit()
        if chance.random() < 0.5:
            cluster.pause("slow")
            cluster.advance(1)
            arrive(*_BETWEEN_TASKS)
            cluster.resume("slow")
        for _ in range(60):
            cluster.advance(10)
            if trial.run.status() == "running":
                cluster.advance("1h")  # not until it is idle, because a stopped child tries again for ever
            trial.tend(is_idle=True)
            if trial.is_over:
                break
        return trial.faults(), next(points)


class _Nowhere:
    file = id_text = kind = ""


_BETWEEN_TASKS = _Nowhere, _Nowhere


def faults_at_every_point(seed):
    faults, points = play(seed, "nothing", -1)
    for point in range(points):
        for act in ACTS:
            faults += play(seed, act, point)[0]
    return faults


def faults_at_one_point(seed):
    chance = random.Random(seed)
    return play(seed, chance.choice((*ACTS, "cancel")), chance.randrange(chance.choice((10, 30, 60))))[0]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv(sagas.FOLDER, str(tmp_path))


@pytest.mark.parametrize("first", [0, *nightly({20}, range(20, 2_000, 20))])
def test_a_cancel_or_a_retry_at_a_drawn_point_does_no_harm(first):
    assert [fault for seed in range(first, first + 20) for fault in faults_at_one_point(seed)] == []


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", nightly({2_000}, range(2_000, 2_030)))
def test_a_cancel_or_a_retry_at_any_point_does_no_harm(seed):
    assert faults_at_every_point(seed) == []


PLANTS = {
    "the oldest step is undone first": wrap(
        RunDebts, "newest_first", lambda real, debts: reversed([*real(debts)])
    ),
    "a child keeps its undos": edit(RunDebts, "ended", "step.finished.outcome.undos", "()"),
    "a restart drops the undos": misreads(RunHistory, "_restart", "entry", undos=()),
    "a retry takes a new id": edit(Draft, "resume", "is_retry and bool(halt.redo)", "False"),
    "a cancelled step is tried again": wrap(
        steer_runs, "cancel_all", lambda real, *given, after_attempt=False, **named: real(*given, **named)
    ),
    "a cancel enters a shield": edit(
        RunCancels, "check", "not self.spares(self.known, doing)", "doing != 'result'"
    ),
    "a cancelled run undoes nothing": edit(
        FunctionEnd, "ending", "if history.debts.owed else", "if False else"
    ),
    "a retry overlooks a timeout": edit(
        StepOvertaking, "_overtakers", "step.position <= self._news_at", "False"
    ),
    "a child's retry overlooks its parent": returns(steer_runs, "obstacle_in_parents", ""),
    "a commit takes the blocks of others": wrap(
        FunctionCall, "_made_final", lambda real, call: replace(real(call), left_out=())
    ),
    "a late shield is no declaration": swap(
        FunctionCall, "shield", lambda call: ShieldBlock(call.replay.cancels.strand)
    ),
    "no call of an undo by hand is refused": returns(steps, "refusal_of", ""),
}
FIRST = {
    "a child keeps its undos": 14,
    "a cancelled step is tried again": 2,
    "a cancel enters a shield": 18,
    "a cancelled run undoes nothing": 2,
    "a retry overlooks a timeout": 7,
    "a child's retry overlooks its parent": 13,
    "the oldest step is undone first": 29,
    "a restart drops the undos": 29,
    "a retry takes a new id": 30,
    "a commit takes the blocks of others": 59,
    "a late shield is no declaration": 25,
    "no call of an undo by hand is refused": 1,
}
"""Which seed finds a planted bug at present, if it is not seed 0."""


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name):
    with PLANTS[name]():
        seed_that_finds(faults_at_one_point, range(600), FIRST.get(name))
