"""Runs many seeds in several processes, shortens failing runs, and tests the planted bugs."""

from __future__ import annotations

import dataclasses
import gc
import multiprocessing
import shlex
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field

from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.chaos.simulation.run_record import Violation
from oncekeeper.chaos.simulation.simulated_cluster import RunReport, run_seed
from oncekeeper.chaos.simulation.world import RunOptions
from oncekeeper.dedup.ids import TaskId, id_text

EVENTS_SHOWN = 60
CHUNK = 10
FAULTS = frozenset({"FAULT", "HEAL", "HEALED", "BOOT", "KILL", "POWER", "FATAL", "EXIT", "RESTORED"})


@dataclass
class RunOutcome:
    """The result of a run. It is small, because thousands of them are sent between processes."""

    seed: int
    nodes: int
    digest: str
    virtual_s: float
    steps: int
    tasks: int
    effects: int
    faults: list[str]
    reached: set[str]
    violations: list[Violation] = field(default_factory=list)
    kept_faults: tuple[int, ...] | None = None
    """The numbers of the faults that are needed for the violation."""
    history: list[str] = field(default_factory=list)

    @property
    def failed(self) -> bool:
        return bool(self.violations)


def run_one(seed: int, options: RunOptions, plant: str = "", shrink: bool = True) -> RunOutcome:
    report = _run(seed, options, plant)
    outcome = RunOutcome(
        report.seed,
        report.nodes,
        report.digest,
        report.virtual_s,
        report.steps,
        report.tasks,
        report.effects,
        report.faults,
        report.reached,
        report.violations,
    )
    if report.failed:
        if shrink:
            kept, report = _shrink(report, options, plant)
            outcome.kept_faults = kept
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
            kept, report = fewer, tried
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
    if options.long_lives:
        words.append("--long-lives")
    if options.members:
        words.append("--members")
    if options.limits:
        words.append("--limits")
    if options.values:
        words.append("--values")
    if options.workers:
        words.append(f"--workers {options.workers}")
    if options.fault:
        words.append(f"--fault {shlex.quote(options.fault)}")
    if outcome.kept_faults is not None and len(outcome.kept_faults) < len(outcome.faults):
        words.append("--only-faults " + (",".join(map(str, outcome.kept_faults)) or "none"))
    return " ".join(words)


# --- many -------------------------------------------------------------------------------------------------------


def _begin() -> None:
    gc.freeze()  # the collections between the runs need not look at the imported modules


def _chunk(seeds: Sequence[int], options: RunOptions, plant: str) -> list[RunOutcome]:
    return [run_one(seed, options, plant) for seed in seeds]


def run_many(seeds: Sequence[int], options: RunOptions, plant: str, jobs: int) -> Iterator[RunOutcome]:
    """Yields the results in the order of the seeds, as soon as they are ready."""
    if jobs == 1 or len(seeds) <= CHUNK:
        for seed in seeds:
            yield run_one(seed, options, plant)
        return
    chunks = [seeds[at : at + CHUNK] for at in range(0, len(seeds), CHUNK)]
    # Spawn the processes, instead of forking them. Otherwise a run could depend on what this process did before.
    with ProcessPoolExecutor(
        jobs, mp_context=multiprocessing.get_context("spawn"), initializer=_begin
    ) as pool:
        futures = [pool.submit(_chunk, chunk, options, plant) for chunk in chunks]
        try:
            for future in futures:
                yield from future.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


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
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        futures = [pool.submit(find_plant, name, seeds, options) for name in names]
        try:
            for future in futures:
                yield future.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise
