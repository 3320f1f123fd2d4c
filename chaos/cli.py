"""The command `oncekeeper chaos`: plays fault scenarios on three real nodes of this machine, and reports the
results.

The command line loads this module through the entry point group ``oncekeeper.commands``, also to list all commands.
So each command imports what it runs inside its function.
"""

from __future__ import annotations

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from oncekeeper.chaos.harness.set_ups import SetUp
from oncekeeper.cli.options import JsonOption, seconds
from oncekeeper.cli.output import BAD_USAGE, DONE, FAILED, CliError, note, print_json, print_table

if TYPE_CHECKING:
    from oncekeeper.chaos.scenarios.run import Run, Scenario, ScenarioPlan

chaos_app = typer.Typer(
    help="Break three real nodes on purpose, and judge what they did.", no_args_is_help=True
)

AppOption = Annotated[
    str | None, typer.Option("--app", help="MODULE:APP to run; by default one whose effects are counted.")
]
AppDirOption = Annotated[
    Path | None, typer.Option("--app-dir", help="Where MODULE is; by default the current directory.")
]
LoadOption = Annotated[
    Path | None,
    typer.Option(
        "--load", help='Tasks for --app: JSON lines of {"handler": …, "body": {…}}, submitted in turn.'
    ),
]
SeedOption = Annotated[int, typer.Option("--seed", help="Decides which nodes get the faults.")]

LEGEND = """\
effects:       how often a task took effect. There may be fewer than tasks: a submit can fail during a fault,
               and a task can fail for good, be skipped, or wait for a person. There may be more with
               on_doubt="rerun". The verdict says whether a task was lost, or wrongly took effect twice.
late effects:  effects of an attempt that ran on after the doubt about it was resolved.
in time:       how many of the scenario's goals, such as "claims resume within 2 s", were reached in time.
               The verdict does not depend on them, because this machine may be busy."""


@chaos_app.command("list")
def list_scenarios(json: JsonOption = False) -> int:
    """List the scenarios: what each breaks, and what must hold besides the invariants."""
    from oncekeeper.chaos.scenarios.catalog import CATALOG

    scenarios = list(CATALOG.values())
    if json:
        print_json(
            {
                "scenarios": [
                    {
                        "number": each.number,
                        "name": each.name,
                        "strikes": each.strikes,
                        "holds": each.holds,
                        "smoke": each.smoke,
                        "on": sorted(each.set_ups),
                        "cannot": each.needs() or None,
                    }
                    for each in scenarios
                ]
            }
        )
        return DONE
    rows = [
        (
            each.number,
            each.name,
            each.strikes,
            each.holds,
            each.smoke or None,
            " ".join(sorted(each.set_ups & {SetUp.RAFT, SetUp.POSTGRESQL})),
        )
        for each in scenarios
    ]
    print_table(("#", "scenario", "strikes", "must hold", "smoke", "on"), rows)
    note("\noncekeeper chaos run NAME, or `all`, or `smoke`: what the column says")
    return DONE


@chaos_app.command("run")
def run(
    scenario: Annotated[str, typer.Argument(help="A name of `chaos list`, or `all`, or `smoke`.")],
    app: AppOption = None,
    app_dir: AppDirOption = None,
    load: LoadOption = None,
    seed: SeedOption = 0,
    on: Annotated[
        SetUp,
        typer.Option(
            help="Raft nodes, or containers without disks: on PostgreSQL, behind PgBouncer, or limited to one "
            "schema and 20 connections."
        ),
    ] = SetUp.RAFT,
    duration: Annotated[
        float, typer.Option(parser=seconds, help="How long containers-churn and database-faults go on.")
    ] = 60.0,
    report: Annotated[
        Path | None,
        typer.Option("--report", help="A new directory for history.jsonl and trace.json of each run."),
    ] = None,
    json: JsonOption = False,
) -> int:
    """Run a scenario, or a set of them. The exit code is 1 if an invariant or an expectation fails."""
    from oncekeeper.chaos.scenarios.catalog import CATALOG, MERGED, SETS, chosen
    from oncekeeper.chaos.strike_and_heal import signals_interrupt

    if scenario not in (*CATALOG, *SETS, *MERGED):
        import difflib

        near = difflib.get_close_matches(scenario, [*CATALOG, *SETS], n=1, cutoff=0.0)
        raise CliError(
            f"scenario={scenario} is none of `oncekeeper chaos list`; the nearest is {near[0]}", BAD_USAGE
        )
    if not (wanted := chosen(scenario, on)):
        other = SetUp.POSTGRESQL if on is SetUp.RAFT else SetUp.RAFT
        raise CliError(f"scenario={scenario} cannot be played on {on}: say --on {other}", BAD_USAGE)
    plan = replace(_plan(app, app_dir, load, seed, on), duration_s=duration)
    if report is not None and report.exists():
        raise CliError(f"report={report} exists already: name a new directory", BAD_USAGE)
    directory = report or Path(f"chaos-{scenario}")
    if report is None and directory.exists():
        raise CliError(
            f"report={directory} exists already: remove it, or name another: --report DIR", BAD_USAGE
        )
    runs = []
    with signals_interrupt():
        for each in wanted:
            if not json:
                note(f"{each.name}: {each.strikes} …")
            runs.append(_play(each, plan, directory / each.name if len(wanted) > 1 else directory))
            if not json:
                _tell(runs[-1])
    return _conclude(runs, directory, json)


@chaos_app.command("measure", hidden=True)
def measure(
    kills: Annotated[int, typer.Option("--kills", help="Runs of the scenario leader-killed.")] = 50,
    pauses: Annotated[int, typer.Option("--pauses", help="Runs of the scenario follower-paused.")] = 20,
    seed: SeedOption = 0,
    json: JsonOption = False,
) -> int:
    """Play two scenarios many times. `oncekeeper bench --only failover` measures how soon claims resume."""
    import tempfile

    from oncekeeper.chaos.scenarios.catalog import CATALOG
    from oncekeeper.chaos.strike_and_heal import signals_interrupt

    if kills < 0 or pauses < 0 or kills + pauses == 0:
        raise CliError("kills and pauses must not be negative, and one of them must be above 0", BAD_USAGE)
    plan = _plan(None, None, None, seed)
    directory = Path(tempfile.mkdtemp(prefix="oncekeeper-chaos-"))
    with signals_interrupt():
        runs = [
            _play(CATALOG[name], replace(plan, seed=seed + at), directory / f"{at}-{name}")
            for at, name in enumerate(["leader-killed"] * kills + ["follower-paused"] * pauses)
        ]
    return _conclude(runs, directory, json, kills=kills, pauses=pauses)


def _conclude(runs: list[Run], directory: Path, json: bool, **more: int) -> int:
    if json:
        print_json({"report": str(directory), "runs": [each.document() for each in runs], **more})
    else:
        print_runs(runs)
        note(f"\nhistories and reports are in {directory}")
    return FAILED if any(each.verdict == "VIOLATED" for each in runs) else DONE


def _play(scenario: Scenario, plan: ScenarioPlan, directory: Path) -> Run:
    """Plays a scenario, and writes its report unless the scenario was skipped."""
    from oncekeeper.chaos.harness.toxiproxy import ToxiproxyFailed
    from oncekeeper.chaos.report import write_report
    from oncekeeper.chaos.scenarios.run import play

    try:
        run = play(scenario, plan, logs=directory)
    except ToxiproxyFailed as error:
        raise CliError(str(error)) from error
    if not run.skipped:
        write_report(run, directory)
    return run


def _tell(run: Run) -> None:
    for sentence in [*run.notes, *run.wrong]:
        note(f"    {sentence[:300]}")
    for found in run.found:
        for sentence in found.wrong[:5]:
            note(f"    invariant {found.invariant.number}: {sentence}")
    note(f"    {run.verdict}{f': {run.skipped}' if run.skipped else ''} ({run.wall_s:.1f} s)")


def print_runs(runs: list[Run]) -> None:
    """Prints a table with one row for each run, and what its columns mean."""
    columns = (
        "#",
        "scenario",
        "verdict",
        "tasks#",
        "effects#",
        "in doubt#",
        "late effects#",
        "in time",
        "seconds#",
    )
    rows = []
    for each in runs:
        told = each.document()
        missed = [bound for bound in each.bounds if not bound.met]
        bounds = f"{len(each.bounds) - len(missed)} of {len(each.bounds)}" if each.bounds else "-"
        counts = (told["submitted"], told["effects"], told["suspects"], told["zombie_effects"])
        scenario = each.scenario
        rows.append((scenario.number, scenario.name, each.verdict, *counts, bounds, f"{each.wall_s:.1f}"))
    print_table(columns, rows)
    note(f"\n{LEGEND}")


# --- what the options say -----------------------------------------------------------------------------------------


def _plan(
    app: str | None, app_dir: Path | None, load: Path | None, seed: int, on: SetUp = SetUp.RAFT
) -> ScenarioPlan:
    """Makes the plan of a run. Raises all errors in the options now, before anything is started."""
    from oncekeeper.chaos.harness.nodes import Target
    from oncekeeper.chaos.harness.toxiproxy import NoToxiproxy, find_server
    from oncekeeper.chaos.scenarios.run import ScenarioPlan

    try:
        if on is SetUp.RAFT:
            find_server()
        elif find_spec("psycopg") is None:
            raise CliError(f"--on {on} needs Oncekeeper with its extra 'postgres'", BAD_USAGE)
    except NoToxiproxy as error:
        raise CliError(str(error), BAD_USAGE) from error
    if app is None:
        if load is not None:
            raise CliError("load goes with --app: our own application brings its tasks along", BAD_USAGE)
        return ScenarioPlan(seed=seed, set_up=on)
    from oncekeeper.chaos.scenarios.targets import BadTarget, kinds_of

    from_dir = (app_dir or Path.cwd()).absolute()
    try:
        return ScenarioPlan(Target(app, from_dir), kinds_of(app, from_dir, load), seed, on)
    except BadTarget as error:
        raise CliError(str(error), BAD_USAGE) from error
