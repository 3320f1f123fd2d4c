"""`bench`: measures the product on this machine."""

from __future__ import annotations

import dataclasses
import os
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from oncekeeper.cli.options import JsonOption
from oncekeeper.cli.options import seconds as in_seconds
from oncekeeper.cli.output import BAD_USAGE, DONE, CliError, note, print_json, print_table

TASKS_MIN = 100
TASKS_MAX = 10_000_000
SECONDS_MIN = 0.1
SECONDS_MAX = 600
ROUNDS_MAX = 100
WORKERS_MAX = 2_000


def bench(
    tasks: Annotated[
        int, typer.Option("--tasks", help="Empty tasks in each round; half as many with keys or threads.")
    ] = 200_000,
    only: Annotated[
        list[str] | None,
        typer.Option("--only", help="Measure only this group (first column of the output). May be repeated."),
    ] = None,
    case: Annotated[
        list[str] | None,
        typer.Option(
            "--case",
            help="Measure only this case. May be repeated. Of live traffic: rest, paced, one, eight, keys, many, "
            "threads, coroutines, http, results, backlog, outage. Of busy: singly, batch, six, six-keys, varied, "
            "ordered, uneven, joining, fleet-5, fleet-11, fleet-30.",
        ),
    ] = None,
    system: Annotated[
        list[str] | None,
        typer.Option(
            "--system",
            help="Measure only this system in the group busy. May be repeated. One of nodes, containers, remote, "
            "kafka, procrastinate, celery.",
        ),
    ] = None,
    peers: Annotated[
        Path | None,
        typer.Option("--peers", help="For busy: a Python that has procrastinate and celery with redis."),
    ] = None,
    side_by_side: Annotated[
        bool, typer.Option("--side-by-side", help="For busy: run the systems at the same time, not in turns.")
    ] = False,
    seconds: Annotated[
        float | None,
        typer.Option(
            "--seconds",
            parser=in_seconds,
            help="How long the programs submit in a case of live traffic; by default 3.",
        ),
    ] = None,
    rounds: Annotated[
        int | None,
        typer.Option(
            "--rounds",
            help="Each rate is the median of N rounds; by default 1 for live and busy, 3 for tasks.",
        ),
    ] = None,
    nodes: Annotated[int, typer.Option("--nodes", help="How many nodes the cluster has.")] = 3,
    voters: Annotated[int, typer.Option("--voters", help="At most N nodes vote. The others observe.")] = 9,
    workers: Annotated[
        int | None,
        typer.Option(
            "--workers", min=0, max=WORKERS_MAX, help="How many remote workers run at most; by default 10."
        ),
    ] = None,
    stand_ins: Annotated[
        int,
        typer.Option(
            "--stand-ins",
            min=0,
            max=WORKERS_MAX,
            help="Also connect N workers that only pretend to run tasks.",
        ),
    ] = 0,
    quick: Annotated[bool, typer.Option("--quick", help="Less of everything, in a few minutes.")] = False,
    dir: Annotated[
        Path | None, typer.Option("--dir", help="Work there, and keep it; by default a temporary directory.")
    ] = None,
    log: Annotated[
        str,
        typer.Option(
            "--log",
            help="The task log: embedded; kafka (a broker of its own); kafka://HOST:PORT (an existing broker); or "
            "postgresql://USER@HOST/DATABASE.",
        ),
    ] = "embedded",
    encrypt: Annotated[
        bool, typer.Option("--encrypt", help="Encrypt the tasks, with a key of its own.")
    ] = False,
    pending: Annotated[int | None, typer.Option("--pending", hidden=True)] = None,
    json: JsonOption = False,
) -> int:
    """Measure speed, latency, failover and memory of real nodes on this machine."""
    from oncekeeper.chaos.bench.busy.cases import CASES as BUSY_CASES
    from oncekeeper.chaos.bench.live.cases import CASES
    from oncekeeper.chaos.bench.measure import BenchPlan
    from oncekeeper.chaos.bench.measure import quick as less
    from oncekeeper.chaos.bench.run import ALONE, BUSY, CONTAINER, GROUPS, HISTORY, LIVE, REPLACED, run_bench
    from oncekeeper.chaos.local_kafka.trial import check_log
    from oncekeeper.node.cluster.directory import check_nodes

    if not TASKS_MIN <= tasks <= TASKS_MAX:
        raise CliError(f"tasks={tasks} must be from {TASKS_MIN:,} to {TASKS_MAX:,}", BAD_USAGE)
    if seconds is not None and not SECONDS_MIN <= seconds <= SECONDS_MAX:
        raise CliError(f"seconds={seconds:g} must be from {SECONDS_MIN} to {SECONDS_MAX}", BAD_USAGE)
    if rounds is not None and not 1 <= rounds <= ROUNDS_MAX:
        raise CliError(f"rounds={rounds} must be from 1 to {ROUNDS_MAX}", BAD_USAGE)
    check_nodes(nodes, voters)
    check_log(log)
    for name in REPLACED.keys() & set(only or ()):
        note(f"{name} is no group any more: the nearest one is measured, {REPLACED[name]}")
    if pending is not None:
        note("--pending has no effect: no group measures delayed tasks")
    only = [REPLACED.get(name, name) for name in only or ()]
    unknown = sorted(set(only) - set(GROUPS))
    if unknown:
        raise CliError(f"only={unknown[0]} is none of {', '.join(GROUPS)}", BAD_USAGE)
    if unknown := sorted(set(case or ()) - {*CASES, *BUSY_CASES}):
        raise CliError(f"case={unknown[0]} is none of {', '.join((*CASES, *BUSY_CASES))}", BAD_USAGE)
    only += [LIVE if name in CASES else BUSY for name in case or ()]
    if system or peers or side_by_side:
        only.append(BUSY)
    if (alone := ALONE.intersection(only)) and len(set(only)) > 1:
        raise CliError(f"only={min(alone)} needs a cluster of its own: name no other group", BAD_USAGE)
    if CONTAINER in only and not log.startswith("postgres"):
        raise CliError(f"only={CONTAINER} needs --log postgresql://USER@HOST/DATABASE", BAD_USAGE)
    if HISTORY in only and not log.startswith("kafka"):
        raise CliError(f"only={HISTORY} needs --log kafka", BAD_USAGE)
    if BUSY in only and (log != "embedded" or encrypt):
        raise CliError(f"only={BUSY} takes neither --log nor --encrypt: choose with --system", BAD_USAGE)
    if dir is not None and dir.exists() and not dir.is_dir():
        raise CliError(f"dir={dir} is not a directory", BAD_USAGE)
    home = (dir or Path(tempfile.gettempdir())).absolute()
    plan = BenchPlan(
        home, log=log, encrypts=encrypt, nodes=nodes, voters=voters, tasks=tasks, cases=tuple(case or ())
    )
    if BUSY in only:
        systems = _systems(system or [], peers, case or [])
        python = str(peers.absolute()) if peers else ""
        plan = dataclasses.replace(plan, systems=systems, peers=python, side_by_side=side_by_side)
    if quick:
        plan = dataclasses.replace(plan, **less(plan))
    if seconds is not None:
        plan = dataclasses.replace(plan, live_s=seconds)
    if rounds is not None:
        plan = dataclasses.replace(plan, rounds=rounds, live_rounds=rounds)
    plan = dataclasses.replace(
        plan, workers=plan.workers if workers is None else workers, stand_ins=stand_ins
    )
    report = (lambda text: None) if json else lambda text: note(f"… {text}")
    result = run_bench(plan, frozenset(only or set(GROUPS) - ALONE), report, keep=dir is not None)
    if json:
        print_json(result.document())
        return DONE
    print_table(("", "what", "measured"), [(row.group, row.what, row.measured) for row in result.rows])
    before, after = result.load
    note(f"\nload of the machine {before:.1f} before, {after:.1f} after; {result.wall_s:.0f} s in all")
    return DONE


def _systems(chosen: list[str], peers: Path | None, cases: list[str]) -> tuple[str, ...]:
    """Returns the systems of the group ``busy``. Raises CliError."""
    from oncekeeper.chaos.bench.busy.cases import CASES, CONTAINERS, OURS, PEERS, SYSTEMS

    if unknown := sorted(set(chosen) - set(SYSTEMS)):
        raise CliError(f"system={unknown[0]} is none of {', '.join(SYSTEMS)}", BAD_USAGE)
    if peers is None and (others := sorted(set(chosen) & set(PEERS))):
        raise CliError(f"system={others[0]} needs --peers, the path of a Python that has it", BAD_USAGE)
    if peers is not None and not (peers.is_file() and os.access(peers, os.X_OK)):
        raise CliError(f"peers={peers} is no program: name a Python, such as VENV/bin/python", BAD_USAGE)
    if chosen and CONTAINERS not in chosen and (fleets := [name for name in cases if CASES[name].is_fleet]):
        raise CliError(f"case={fleets[0]} needs --system {CONTAINERS}", BAD_USAGE)
    return tuple(name for name in SYSTEMS if name in (chosen or (SYSTEMS if peers else OURS)))
