"""The simulator: what it says can be replayed, and a bug that is put in is found.

`make simulate` shows whether the product keeps its promises there (docs/internals/simulation.md).
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from oncekeeper.chaos.invariants.positions import positions_never_go_back
from oncekeeper.chaos.simulation.cli import ABOUT_DISKS, ABOUT_EFFECTS
from oncekeeper.chaos.simulation.machines.node_log import _Writer
from oncekeeper.chaos.simulation.mutants.plant import edit
from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.chaos.simulation.runner import run_one
from oncekeeper.chaos.simulation.simulated_cluster import SimulatedCluster, run_seed
from oncekeeper.chaos.simulation.world import LONG_PAUSE, RunOptions
from oncekeeper.cli.program import run
from oncekeeper.context import running_task
from oncekeeper.dedup.ids import ids_of
from oncekeeper.log.port import Unsent
from oncekeeper.log.tables.log import TableLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.effects.performer import Performer
from tests.support.machine_calls import machine_calls
from tests.support.seeds import nightly, seed_that_finds

ROOT = Path(__file__).resolve().parents[2]
SEARCHED = 200

FIRST = {
    "a-finished-task-has-a-deadline": 1,
    "a-leap-ends-leases": 17,
    "a-line-for-each-limit": 1,
    "a-loan-is-an-end": 4,
    "a-snapshot-of-a-later-row": 9,
    "absence-is-proof": 10,
    "absent-task-overtaken": 4,
    "acknowledged-during-the-sync": 3,
    "barrier-lies": 5,
    "blocked-unseen": 1,
    "bloom-is-proof": 1,
    "carried-rule-ignored": 1,
    "catch-up-always": 8,
    "catching-up-is-enough": 2,
    "changed-fires-again": 8,
    "check-not-asked": 9,
    "children-ignored": 28,
    "children-not-listed": 2,
    "conflict-fails-all": 3,
    "copied-journals-believed": 12,
    "crash-uses-a-retry": 1,
    "damaged-snapshot-opened": 9,
    "dead-holds-nothing-back": 1,
    "debounce-not-awaited": 1,
    "debounce-overtakes-a-retry": 1,
    "due-time-ignored": 4,
    "failed-handler-submits": 1,
    "failed-node-lingers": 6,
    "failed-sync-forgiven": 1,
    "forgotten-means-free": 1,
    "guests-are-not-claimed": 1,
    "handler-submits-again": 7,
    "held-is-granted": 29,
    "holder-waits-again": 2,
    "joined-across-handlers": 1,
    "joined-passes-its-neighbours": 1,
    "last-failure-forgotten": 25,
    "late-work-is-taken": 1,
    "leads-not-listed": 6,
    "learner-counts": 2,
    "lease-from-the-answer": 3,
    "limit-per-claim": 6,
    "links-ignored": 1,
    "merged-into-a-stopped-task": 1,
    "never-loaded": 1,
    "new-key-twice": 2,
    "no-window": 1,
    "old-rule-stays": 51,
    "old-snapshot-for-ever": 7,
    "older-arguments-run-last": 1,
    "one-more-of-a-value": 1,
    "removed-still-votes": 6,
    "retry-answered-early": 2,
    "ruled-has-started": 4,
    "runs-after-its-grace": 20,
    "second-try-has-the-last-word": 8,
    "settle-without-fence": 8,
    "settled-tasks-take-room": 1,
    "silence-counted-on": 1,
    "slow-line-takes-all-room": 1,
    "snapshot-testifies": 12,
    "snapshot-without-retries": 19,
    "stale-sweep": 34,
    "stored-lines-not-found": 3,
    "storing-is-stored": 6,
    "testimony-twice": 2,
    "unclaimed-so-ended": 2,
    "unfinished-is-waiting": 1,
    "workers-die-with-their-node": 1,
    "writer-knows-too-much": 7,
    "wrong-life-testifies": 47,
}
"""Which seed finds a planted bug at present, if one above 0 is known."""


def told(seed: int, options: RunOptions | None = None) -> str:
    outcome = run_one(seed, options or RunOptions())
    return "\n".join([f"seed {seed}: {each.what}" for each in outcome.violations] + outcome.history)


@functools.cache
def play_without_bugs(seed: int, options: RunOptions) -> frozenset[str]:
    """Asserts that nothing is wrong in a run, and returns what it has reached. Many tests share their runs."""
    report = run_seed(seed, options)
    assert not report.violations, told(seed, options)
    return frozenset(report.reached)


AT_EACH_RUN = {  # a sample shows that the judge still sees
    "a-restore-is-not-noticed",
    "forgotten-means-free",
    "rule-by-release",
}
IN_STORMS = {  # tests/property/test_value_storms.py finds these in a second; the simulation may need many minutes
    "reservation-ignored",
    "stored-line-overtaken",
    "stored-tail-forgotten",
    "stored-tail-goes-first",
    "strays-not-awaited",
    "tail-overtaken",
}


@pytest.mark.parametrize(
    "name",
    [*sorted(AT_EACH_RUN), *nightly(BY_NAME, sorted(BY_NAME.keys() - AT_EACH_RUN - IN_STORMS))],
)
def test_a_planted_bug_is_found_and_without_it_nothing_is_wrong(name: str):
    options = RunOptions(**BY_NAME[name].options)
    seed = seed_that_finds(
        lambda seed: run_seed(seed, options, BY_NAME[name].put_in).failed, range(SEARCHED), FIRST.get(name)
    )
    play_without_bugs(seed, options)


RUNS = {
    "the database of containers is restored": (
        RunOptions(diskless=True, fault="cluster restored"),
        2,
        {"ran in the lost time"},
    ),
    "the database of containers is away for longer than a grace": (
        RunOptions(diskless=True, fault="the database is away for long"),
        2,
        {"a finished task waits for the database"},
    ),
    "containers have no disks": (RunOptions(diskless=True), 4, set()),
    "the ledger forgets ended tasks": (RunOptions(long_lives=True), 3, set()),
    "a queue stays paused for longer than the ledger remembers": (
        RunOptions(long_lives=True, fault=LONG_PAUSE),
        1,
        set(),
    ),
    "single submits come in bursts": (RunOptions(bursts=True), 4, {"single submits joined"}),
    "single submits go through a writer that dies": (
        RunOptions(writer=True),
        6,
        {"the writer dies before its commit", "the writer dies before an answer", "the writer is late"}
        | {"single submits share a commit"}
        | {
            f"shared submit: {told}"
            for told in ("known key", "new or known key", "KeyConflict", "UnknownAppend")
        },
    ),
    "disks are slow": (RunOptions(fault="slow disk"), 5, set()),
    "disks stall": (RunOptions(fault="disk stalls"), 5, set()),
    "nodes are starved": (RunOptions(fault="starved"), 5, set()),
    "members change": (RunOptions(members=True), 10, {"a vote was given", "a vote was taken"}),
    "hundreds of requests wait for peers that stall": (RunOptions(fault="crowd"), 2, {"crowd is answered"}),
    "many remote workers come and go": (RunOptions(workers=12), 2, {"LeaseOpened"}),
    "firing is cut short": (RunOptions(fault="firing is cut short"), 3, {"firing: all", "firing: latest"}),
    "a cluster with schedules is restored": (
        RunOptions(overlaps=True, fault="cluster restored"),
        2,
        {"a recovery fires a schedule"},
    ),
    "clocks leap under schedules": (
        RunOptions(overlaps=True, fault="wall clock"),
        4,
        {"a schedule leaps back", "a schedule leaps forward"},
    ),
    "schedules fire faster than their tasks end": (
        RunOptions(overlaps=True),
        2,
        {f"firing skipped behind a task that is {state}" for state in ("new", "claimed")},
    ),
    "schedules skip overlaps of tasks that have rules for their values": (
        RunOptions(overlaps=True, values=True),
        1,
        set(),
    ),
    "reschedule is cut short": (
        RunOptions(fault="reschedule is cut short"),
        8,
        {"reschedule moved", "reschedule refused"},
    ),
}
"""Runs that `make simulate` rarely or never makes, how many of each `make search` plays, and what they must
reach. A change of the code shifts the course of a seed, so more seeds follow until that is reached."""
REACHED_BY = {"clocks leap under schedules": (15,), "members change": (3, 5)}
"""Which seeds reach what a kind of run must reach at present, if the first few do not."""


@pytest.mark.parametrize("length", nightly({"short"}, ["short", "whole"]))
@pytest.mark.parametrize("kind", RUNS)
def test_nothing_is_lost_or_done_twice_though(kind: str, length: str):
    options, seeds, wanted = RUNS[kind]
    reached: set[str] = set()
    for seed in range(seeds) if length == "whole" else REACHED_BY.get(kind, (0,)):
        reached |= play_without_bugs(seed, options)
    for seed in range(SEARCHED):
        if wanted <= reached:
            break
        reached |= play_without_bugs(seed, options)
    assert wanted <= reached


def test_a_run_without_faults_ends_soon_after_its_last_task():
    report = run_seed(5, RunOptions(faults=False))
    assert not report.violations
    assert report.tasks > 10
    assert report.faults == []


@pytest.mark.nightly
def test_the_same_seed_is_the_same_run_in_another_process_under_another_hash_seed():
    runs = [(41, {"workers": 2}), (3, {}), (1, {"members": True})]
    here = {seed: run_seed(seed, RunOptions(**options)) for seed, options in runs}
    assert [report.violations for report in here.values()] == [[], [], []]  # a violation ends a run early
    # Each process has another order, because what ran before must not matter.
    for hash_seed, order in (("1", runs[::-1]), ("4242", [*runs[1:], runs[0]])):
        script = (
            "from oncekeeper.chaos.simulation.simulated_cluster import run_seed\n"
            "from oncekeeper.chaos.simulation.world import RunOptions\n"
            f"for seed, options in {order}:\n"
            "    print(run_seed(seed, RunOptions(**options)).digest)"
        )
        there = subprocess.run(
            [sys.executable, "-c", script],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=True,
        )
        assert there.stdout.split() == [here[seed].digest for seed, _ in order]


HARMLESS = {
    # The log in memory has no file, and never waits for a lock. It replaces its random first partition by 0.
    "log.embedded.file.needs_checkpoint",
    "log.embedded.log.__init__",
    "log.embedded.log._begin",
    "log.embedded.log._identity",
    "log.embedded.log._query",
    "log.tables.log.__init__",
    # They compare the pid with itself, or keep it and the host's name for people to read.
    "client._start",
    "host.fork_safety.check",
    "node.local_api._new_identity",
    "submits.owned.__init__",
    "submits.owned.is_of_this_process",
    # Their clocks matter only for a warning, for a handler's threads, and for a log that is out of reach.
    "submits.owned._warn_if_late",
    "submits.held.outliving",
    "worker.results.has_returned",
    # It finds the versions of libraries once in a process, to refuse old ones.
    "host.libraries._installed",
    # The random text only tells one mark from another.
    "submits.owned_records.mark_of",
}
"""The functions that may ask the real machine in a simulated run, because its answer decides nothing."""


@pytest.mark.nightly  # the test before this one shows that a seed is the same run in another process
def test_nothing_of_the_real_machine_decides_what_happens_in_a_run():
    """If this fails, give the function a stand-in in chaos/simulation/patches.py."""
    with machine_calls() as calls:
        reports = [
            run_seed(1, RunOptions(members=True)),
            run_seed(9, RunOptions(values=True, workers=2, writer=True, dependents=True)),
        ]
    assert [report.violations for report in reports] == [[], []]  # a violation ends a run early
    assert {function: call for function, call in calls.items() if function not in HARMLESS} == {}
    assert "log.embedded.log._query" in calls  # the calls are seen
    assert running_task() is None, "later submits of this process would have a simulated parent"


@contextlib.contextmanager
def spinning():
    def spin(self: object) -> None:
        while True:
            pass

    before = Performer._tick
    Performer._tick = spin
    try:
        yield
    finally:
        Performer._tick = before


@pytest.mark.nightly
def test_a_step_that_never_ends_is_ended_and_told():
    report = run_seed(2, None, spinning)
    assert report.violations[0].what.startswith("something spins")


def test_the_judge_records_the_positions_that_the_log_has_and_not_those_that_a_node_asks_for(monkeypatch):
    world = SimulatedCluster(0, RunOptions()).world
    world.log.append_to([(0, TaskBatch(handler="pay", ids=ids_of([1, 2]), bodies=(b"{}", b"{}")))])
    log = _Writer(world, SimpleNamespace(name="n1", loop=SimpleNamespace(dead=False)))
    monkeypatch.setattr(world.random, "random", lambda: 0.0)

    world.log_fails = 1.0
    with pytest.raises(Unsent):
        log.commit({0: 2})
    world.log_fails = 0.0
    for position in (1, 2, 1):
        log.commit({0: position})
    assert [each.committed for each in world.judge.history.positions] == [1, 2, 2]

    with edit(TableLog, "commit", "if position > committed:", "if True:")():
        log.commit({0: 1})
    assert positions_never_go_back(world.judge.history) == ["partition 0: from 2 to 1"]


def test_a_failure_names_the_invariant_the_history_of_the_id_and_the_command_that_replays_it(capsys):
    assert run(["simulate", "--seed", "0", "--plant", "fence-does-not-grow", "--only-faults", "none"]) == 1
    said = capsys.readouterr().out
    assert "invariant 3" in said
    assert "CLAIMED" in said
    assert "again: oncekeeper simulate --seed 0 --plant fence-does-not-grow" in said


@pytest.mark.nightly
def test_a_run_prints_a_line_a_seed_and_one_json_document_when_asked(capsys):
    assert run(["simulate", "--seeds", "2", "--jobs", "1"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:3] for line in lines] == [["seed", "0", "ok"], ["seed", "1", "ok"]]
    assert run(["simulate", "--seed", "1", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert (document["seeds"], document["failed"]) == (1, [])


def test_a_run_explains_its_numbers_and_the_faults_of_disks_that_containers_lack(capsys):
    assert run(["simulate", "--seed", "0", "--diskless", "--fault", "disk full"]) == 0
    assert capsys.readouterr().err.splitlines()[1:] == [ABOUT_EFFECTS, ABOUT_DISKS]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("--seeds many", "--seeds"),
        ("--seed -1", "seed=-1 must be from 0"),
        ("--seeds -5", "seeds=-5 must be from 1"),
        ("--nodes 4", "nodes=4 must be 2, 3 or 5"),
        ("--workers 1001", "workers=1001 must be from 0"),
        ("--jobs 1000", "jobs=1000 must be from 0"),
        ("--plant no-fsynk", "did you mean no-fsync?"),
        ("--fault paus", "did you mean pause?"),
        ("--seed 1 --only-faults a", "only_faults='a'"),
    ],
)
def test_bad_input_is_bad_usage_with_a_message(arguments: str, said: str, capsys):
    assert run(["simulate", *arguments.split()]) == 2
    assert said in capsys.readouterr().err


@pytest.mark.nightly
def test_a_crash_point_that_strikes_after_a_recovery_counts_as_the_last_fault() -> None:
    assert not run_seed(2239, RunOptions(diskless=True)).violations


@pytest.mark.nightly
def test_a_debounced_stray_replaces_a_task_that_has_replaced_one_without_a_time() -> None:
    assert not run_seed(83037, RunOptions(values=True)).violations
