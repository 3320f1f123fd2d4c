"""Runs many seeds in several processes, shortens failing runs, and tests the planted bugs."""

from __future__ import annotations

import dataclasses
import gc
import multiprocessing
import shlex
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.chaos.simulation.simulated_cluster import RunReport, run_seed
from oncekeeper.chaos.simulation.world import RunOptions
from oncekeeper.dedup.ids import TaskId, id_text

EVENTS_SHOWN = 60
CHUNK = 10
FAULTS = frozenset({"FAULT", "HEAL", "HEALED", "BOOT", "KILL", "POWER", "FATAL", "EXIT", "RESTORED"})


@dataclass
class RunOutcome(RunReport):
    """The result of a run. It has no events, because thousands of results are sent between processes."""

    kept_faults: tuple[int, ...] | None = None
    """The numbers of the faults that are needed for the violation."""
    history: list[str] = field(default_factory=list)


def run_one(seed: int, options: RunOptions, plant: str = "", shrink: bool = True) -> RunOutcome:
    report = _run(seed, options, plant)
    outcome = RunOutcome(**vars(report))
    outcome.events = []
    if report.failed:
        if shrink:
            outcome.kept_faults, report = _shrink(report, options, plant)
        outcome.history = tell(report)
    return outcome


def _run(seed: int, options: RunOptions, plant: str) -> RunReport:
    if not plant:
        return run_seed(seed, options)
    bug = BY_NAME[plant]
    wanted = {**bug.options, "fault": options.fault or bug.options.get("fault", "")}
    return run_seed(seed, dataclasses.replace(options, **wanted), bug.put_in)


def _shrink(report: RunReport, options: RunOptions, plant: str) -> tuple[tuple[int, ...], RunReport]:
    """Leaves out one fault after the other, as long as the same invariant is violated. (A simple form of delta
    debugging, Zeller 1999.)"""
    kept = options.only_faults if options.only_faults is not None else tuple(range(len(report.faults)))
    invariant = report.violations[0].invariant
    for number in reversed(kept):
        fewer = tuple(each for each in kept if each != number)
        tried = _run(report.seed, dataclasses.replace(options, only_faults=fewer), plant)
        if tried.violations and tried.violations[0].invariant == invariant:
            kept = fewer
            report = tried
    return kept, report


def tell(report: RunReport) -> list[str]:
    """Returns what happened to the tasks in the violation, with the faults at that time. If the violation names no
    tasks, returns the last events of the run."""
    ids = {each for violation in report.violations for each in violation.ids}
    events = [
        event
        for event in report.events
        if event[3] in ids or event[2] in FAULTS or event[2] == "VIOLATION" or not ids
    ]
    return [_line(event) for event in events[-EVENTS_SHOWN:]]


def _line(event: tuple[int, str, str, TaskId | None, str]) -> str:
    t_ns, process, kind, task_id, text = event
    return f"{t_ns / 1e9:9.4f} s  {process:7} {kind:13} {id_text(task_id) if task_id is not None else '':8} {text}"


def replay_command(outcome: RunOutcome, options: RunOptions, plant: str) -> str:
    words = [f"oncekeeper simulate --seed {outcome.seed}"]
    if options.nodes:
        words.append(f"--nodes {options.nodes}")
    if plant:
        words.append(f"--plant {plant}")
    for flag in ("long_lives", "members", "limits", "values", "diskless"):
        if getattr(options, flag):
            words.append(f"--{flag.replace('_', '-')}")
    if options.workers:
        words.append(f"--workers {options.workers}")
    if options.fault:
        words.append(f"--fault {shlex.quote(options.fault)}")
    if outcome.kept_faults is not None and len(outcome.kept_faults) < len(outcome.faults):
        words.append("--only-faults " + (",".join(map(str, outcome.kept_faults)) or "none"))
    return " ".join(words)


# --- many -------------------------------------------------------------------------------------------------------


@contextmanager
def _pool(jobs: int, initializer: Callable[[], None] | None = None) -> Iterator[ProcessPoolExecutor]:
    # Spawn the processes, instead of forking them. Otherwise a run could depend on what this process did before.
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), initializer) as pool:
        try:
            yield pool
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


def run_many(seeds: Sequence[int], options: RunOptions, plant: str, jobs: int) -> Iterator[RunOutcome]:
    """Yields the results in the order of the seeds, as soon as they are ready."""
    if jobs == 1 or len(seeds) <= CHUNK:
        for seed in seeds:
            yield run_one(seed, options, plant)
        return
    # With gc.freeze, the collections between the runs need not look at the imported modules.
    with _pool(jobs, gc.freeze) as pool:
        yield from pool.map(partial(run_one, options=options, plant=plant), seeds, chunksize=CHUNK)


@dataclass
class PlantFound:
    name: str
    seed: int | None = None
    """The first seed that found the bug."""
    invariant: int | None = None


def find_plant(name: str, seeds: Sequence[int], options: RunOptions) -> PlantFound:
    for seed in seeds:
        report = _run(seed, options, name)
        if report.failed:
            return PlantFound(name, seed, report.violations[0].invariant)
    return PlantFound(name)


def find_plants(
    names: Sequence[str], seeds: Sequence[int], options: RunOptions, jobs: int
) -> Iterator[PlantFound]:
    with _pool(jobs) as pool:
        yield from pool.map(partial(find_plant, seeds=seeds, options=options), names)
