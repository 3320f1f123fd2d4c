"""`bench`: measures the product on this machine."""

from __future__ import annotations

import dataclasses
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from oncekeeper.cli.options import JsonOption
from oncekeeper.cli.options import seconds as in_seconds
from oncekeeper.cli.output import BAD_USAGE, DONE, CliError, note, print_json, print_table

TASKS_MIN, TASKS_MAX = 100, 10_000_000
SECONDS_MIN, SECONDS_MAX = 0.1, 600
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
            help="Measure only this case of live traffic. May be repeated. One of rest, paced, one, eight, keys, "
            "many, threads, coroutines, http, results, backlog, outage.",
        ),
    ] = None,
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
            "--rounds", help="Each rate is the median of N rounds; by default 1 for live, 3 for tasks."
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
    from oncekeeper.chaos.bench.live.cases import CASES
    from oncekeeper.chaos.bench.measure import BenchPlan
    from oncekeeper.chaos.bench.measure import quick as less
    from oncekeeper.chaos.bench.run import ALONE, CONTAINER, GROUPS, LIVE, REPLACED, run_bench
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
    if unknown := sorted(set(case or ()) - set(CASES)):
        raise CliError(f"case={unknown[0]} is none of {', '.join(CASES)}", BAD_USAGE)
    if case:
        only.append(LIVE)
    if (alone := ALONE.intersection(only)) and len(set(only)) > 1:
        raise CliError(f"only={min(alone)} needs a cluster of its own: name no other group", BAD_USAGE)
    if CONTAINER in only and not log.startswith("postgres"):
        raise CliError(f"only={CONTAINER} needs --log postgresql://USER@HOST/DATABASE", BAD_USAGE)
    if dir is not None and dir.exists() and not dir.is_dir():
        raise CliError(f"dir={dir} is not a directory", BAD_USAGE)
    home = (dir or Path(tempfile.gettempdir())).absolute()
    plan = BenchPlan(
        home, log=log, encrypts=encrypt, nodes=nodes, voters=voters, tasks=tasks, cases=tuple(case or ())
    )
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
