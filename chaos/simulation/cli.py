"""`oncekeeper simulate`: runs whole clusters with virtual time, one for each seed. Every failure can be
replayed."""

from __future__ import annotations

import dataclasses
import difflib
import time
from collections import Counter
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from oncekeeper.cli.options import JsonOption
from oncekeeper.cli.output import BAD_USAGE, DONE, FAILED, CliError, note, print_json, print_table
from oncekeeper.node.cluster.cores import usable_cores

if TYPE_CHECKING:
    from oncekeeper.chaos.simulation.runner import RunOutcome
    from oncekeeper.chaos.simulation.world import RunOptions

SEEDS_MAX = 10_000_000
JOBS_MAX = 256
WORKERS_MAX = 1_000
ABOUT_EFFECTS = (
    "Tasks and effects differ on purpose: some tasks are cancelled, merged or never stored, or fail for good, and "
    "some may run again. A seed fails if a task is lost, or wrongly takes effect twice."
)
ABOUT_DISKS = (
    "Containers have no disks. They get the faults of Raft nodes, too, but a fault of a disk, a file or a voter at "
    "most kills a container, cuts it off or slows it down."
)


def simulate(
    seeds: Annotated[
        int, typer.Option("--seeds", help="How many runs.", show_default="200, or 1 with --seed")
    ] = 0,
    seed: Annotated[
        int | None, typer.Option("--seed", help="The first run's seed; alone, the only run.")
    ] = None,
    jobs: Annotated[int, typer.Option("--jobs", help="How many processes; 0: one for each core.")] = 0,
    nodes: Annotated[int, typer.Option("--nodes", help="2, 3 or 5; 0: by seed.")] = 0,
    plant: Annotated[str, typer.Option("--plant", help="Put this bug into the code first.")] = "",
    plants: Annotated[
        bool, typer.Option("--plants", help="Try every planted bug, and say which seed finds it first.")
    ] = False,
    only_faults: Annotated[
        str,
        typer.Option("--only-faults", help="Inject only these faults of the run, by number: 0,2 or none."),
    ] = "",
    fault: Annotated[
        str, typer.Option("--fault", help="Inject one fault of this kind, and no random ones.")
    ] = "",
    long_lives: Annotated[
        bool,
        typer.Option("--long-lives", help="The ledger forgets ended tasks after seconds; no random faults."),
    ] = False,
    # Ignored, and kept only because release 107214b7 has this option. The search for a planted bug always ends at
    # the first seed that finds it.
    enough: Annotated[int, typer.Option("--enough", hidden=True)] = 0,
    limits: Annotated[
        bool, typer.Option("--limits", help="A queue with limits is kept busy in each run.")
    ] = False,
    values: Annotated[
        bool, typer.Option("--values", help="Each run has tasks with rules for their values (per).")
    ] = False,
    members: Annotated[
        bool, typer.Option("--members", help="Nodes are added, replaced and removed during each run.")
    ] = False,
    diskless: Annotated[
        bool, typer.Option("--diskless", help="Containers without disks, whose commands a database orders.")
    ] = False,
    workers: Annotated[int, typer.Option("--workers", help="Remote workers in each run; 0: by seed.")] = 0,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Failures and the summary only.")] = False,
    json: JsonOption = False,
) -> int:
    """Run clusters of simulated machines, links, disks and clocks; check that nothing is lost or done twice."""
    from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
    from oncekeeper.chaos.simulation.simulated_cluster import SimulatedCluster
    from oncekeeper.chaos.simulation.world import RunOptions

    first = 0 if seed is None else seed
    count = seeds or (200 if seed is None else 1)
    _check("seeds", count, 1, SEEDS_MAX)
    _check("seed", first, 0, 2**62)
    _check("jobs", jobs, 0, JOBS_MAX)
    _check("workers", workers, 0, WORKERS_MAX)
    if nodes not in (0, 2, 3, 5):
        raise CliError(f"nodes={nodes} must be 2, 3 or 5 (0: by seed)", BAD_USAGE)
    if diskless and (members or workers):
        raise CliError("--diskless has neither --members nor --workers", BAD_USAGE)
    if fault:
        _known(
            "fault", "kind of fault", fault, SimulatedCluster(0, RunOptions(diskless=diskless)).faults.kinds
        )
    options = RunOptions(
        nodes=nodes,
        only_faults=_numbers(only_faults),
        fault=fault,
        long_lives=long_lives,
        members=members,
        limits=limits,
        values=values,
        workers=workers,
        diskless=diskless,
    )
    jobs = jobs or usable_cores()
    chosen = range(first, first + count)
    if plant:
        _known("plant", "planted bug", plant, BY_NAME)
    if plants:
        return _plants([plant] if plant else list(BY_NAME), chosen, options, jobs, json)
    return _seeds(chosen, options, jobs, plant, quiet, json)


def _check(name: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise CliError(f"{name}={value} must be from {low} to {high:,}", BAD_USAGE)


def _numbers(text: str) -> tuple[int, ...] | None:
    if not text:
        return None
    if text == "none":
        return ()
    try:
        return tuple(int(each) for each in text.split(","))
    except ValueError:
        raise CliError(
            f"only_faults={text!r} must be numbers with commas between, or none", BAD_USAGE
        ) from None


def _known(option: str, what: str, name: str, known: Collection[str]) -> None:
    if name not in known:
        near = difflib.get_close_matches(name, known, 1)
        hint = f"did you mean {near[0]}?" if near else f"known are {', '.join(known)}"
        raise CliError(f"{option}={name!r} is no {what}: {hint}", BAD_USAGE)


def _seeds(seeds: Sequence[int], options: RunOptions, jobs: int, plant: str, quiet: bool, json: bool) -> int:
    from oncekeeper.chaos.simulation.runner import replay_command, run_many

    began = time.monotonic()
    failed: list[RunOutcome] = []
    reached: Counter[str] = Counter()
    tasks = effects = 0
    virtual_s = 0.0
    for outcome in run_many(seeds, options, plant, jobs):
        tasks = tasks + outcome.tasks
        effects = effects + outcome.effects
        virtual_s += outcome.virtual_s
        reached.update(outcome.reached)
        if outcome.failed:
            failed.append(outcome)
        if json or (quiet and not outcome.failed):
            continue
        print(_line(outcome), flush=True)
        if outcome.failed:
            for line in outcome.history:
                print(f"    {line}")
            print(f"    again: {replay_command(outcome, options, plant)}", flush=True)
    wall_s = time.monotonic() - began
    if json:
        print_json(
            {
                "seeds": len(seeds),
                "first": seeds[0],
                "failed": [_document(outcome, options, plant) for outcome in failed],
                "tasks": tasks,
                "effects": effects,
                "virtual_s": round(virtual_s, 3),
                "wall_s": round(wall_s, 3),
                "seeds_with": dict(sorted(reached.items())),
            }
        )
    else:
        rate = len(seeds) / wall_s
        note(
            f"{len(seeds):,} seeds, {len(failed)} failed; {tasks:,} tasks, {effects:,} effects; "
            f"{virtual_s:,.0f} s of virtual time in {wall_s:.1f} s ({rate:.1f} seeds/s)"
        )
        if not quiet:
            note(ABOUT_EFFECTS)
        if not quiet and options.diskless:
            note(ABOUT_DISKS)
    return FAILED if failed else DONE


def _line(outcome: RunOutcome) -> str:
    word = "FAILED" if outcome.failed else "ok"
    faults = ", ".join(f"{name} x{n}" if n > 1 else name for name, n in Counter(outcome.faults).items())
    head = (
        f"seed {outcome.seed:<7} {word:6} {outcome.nodes} nodes {outcome.virtual_s:5.1f} s {outcome.tasks:4} tasks "
        f"{outcome.effects:4} effects  {outcome.digest}  {faults or 'no faults'}"
    )
    if not outcome.failed:
        return head
    violation = outcome.violations[0]
    return f"{head}\n    invariant {violation.invariant}: {violation.what}"


def _document(outcome: RunOutcome, options: RunOptions, plant: str) -> dict[str, object]:
    from oncekeeper.chaos.simulation.runner import replay_command

    return {
        "seed": outcome.seed,
        "digest": outcome.digest,
        "violations": [{"invariant": each.invariant, "what": each.what} for each in outcome.violations],
        "faults": outcome.faults,
        "history": outcome.history,
        "again": replay_command(outcome, options, plant),
    }


def _plants(names: Sequence[str], seeds: Sequence[int], options: RunOptions, jobs: int, json: bool) -> int:
    from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
    from oncekeeper.chaos.simulation.runner import find_plants

    rows = []
    for found in find_plants(names, seeds, options, jobs):
        rows.append(found)
        if not json:
            note(f"{found.name}: " + ("NOT FOUND" if found.seed is None else f"seed {found.seed}"))
    unseen = [row.name for row in rows if row.seed is None]
    if json:
        print_json(
            {"seeds": len(seeds), "plants": [dataclasses.asdict(row) for row in rows], "unseen": unseen}
        )
    else:
        print_table(
            ("planted bug", "what it does", "seed", "invariant#"),
            [(row.name, BY_NAME[row.name].what, row.seed, row.invariant) for row in rows],
        )
    return FAILED if unseen else DONE
