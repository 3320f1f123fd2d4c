"""`schedule put|list|show|pause|resume|delete|fire`."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any

from typer import Argument, Option, Typer

from oncekeeper.cli import completion
from oncekeeper.cli.api import connect, quoted
from oncekeeper.cli.options import (
    ClusterOption,
    JsonOption,
    NewHandlerOption,
    TimeLimitOption,
    TtrOption,
)
from oncekeeper.cli.output import BadUsage, CliError, note, print_json, print_table, silence_text, tell
from oncekeeper.cli.submit import body_of, time_limit_ms
from oncekeeper.message.times import duration_text

schedule_app = Typer(no_args_is_help=True)
NameArgument = Annotated[str, Argument(autocompletion=completion.schedules, metavar="NAME")]


CatchUp = StrEnum("CatchUp", "NONE LATEST ALL")
Overlap = StrEnum("Overlap", "ALLOW SKIP")


@schedule_app.command("put")
def put(
    name: NameArgument,
    handler: Annotated[str, Option(help="As in shop.report.", autocompletion=completion.handlers)],
    cron: Annotated[str | None, Option(help="Five fields, as in '0 9 * * mon-fri'.")] = None,
    every: Annotated[str | None, Option(help="An interval, as in 10s or 1h30m.")] = None,
    tz: Annotated[
        str | None, Option(help="The time zone of --cron, as in Europe/Berlin; UTC if not given.")
    ] = None,
    body: Annotated[str | None, Option(help="A JSON object: the handler's arguments.")] = None,
    queue: Annotated[
        str | None, Option(help="Instead of the handler's own queue.", autocompletion=completion.queues)
    ] = None,
    time_limit: TimeLimitOption = None,
    ttr: TtrOption = None,
    catch_up: Annotated[CatchUp, Option(help="Which missed runs are made up for.")] = CatchUp.LATEST,
    overlap: Annotated[
        Overlap, Option(help="skip: skip a run while the previous one is unfinished.")
    ] = Overlap.ALLOW,
    new: NewHandlerOption = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Create or update a schedule. It applies from now on."""
    if (cron is None) == (every is None):
        raise BadUsage("give either --cron or --every")
    from oncekeeper.schedules import misleading_step

    wanted = {
        "schedule": cron if cron is not None else f"every {every}",
        "handler": handler,
        "body": body_of(body),
        "catch_up": catch_up.value,
        "overlap": None if overlap is Overlap.ALLOW else overlap.value,  # older nodes refuse the field
        "tz": tz,
        "queue": queue,
        "is_new": new or None,
        "ttr_ms": time_limit_ms(time_limit, ttr),
    }
    wanted = {field: value for field, value in wanted.items() if value is not None}
    answer = connect(cluster).put(_path(name), **wanted)
    if cron and (misleading := misleading_step(cron)):
        note(f"warning: {misleading}")
    _tell_next(answer, json, "is put")


@schedule_app.command("list")
def list_schedules(cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """List the schedules, and when each runs next."""
    answer = connect(cluster).get("/v1/schedules")
    if json:
        print_json(answer)
        return
    columns = ["name", "schedule", "tz", "handler", "catch_up", "owner", "paused", "last", "next"]
    columns += ["fired#", "missed#"]
    rows = answer["schedules"]
    if any(row.get("overlap") == "skip" or row.get("skipped") for row in rows):
        columns += ["overlap", "skipped#"]
    print_table(columns, [[row[column.rstrip("#")] for column in columns] for row in rows])
    for row in rows:
        if row["error"]:
            note(f"{row['name']}: {row['error']}")


@schedule_app.command("show")
def show(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Show one schedule, with its last and next runs."""
    api = connect(cluster)
    answer = api.get(_path(name))
    try:
        runs = api.get(f"{_path(name)}/runs")
    except CliError as error:  # nodes of earlier releases lack this route
        runs = None
        note(f"its runs cannot be shown: {error}")
    if json:
        print_json(answer | {"runs": runs})
    else:
        shown = {"body": "arguments", "ttr_ms": "time limit"}
        shown |= {"last_skipped": "last skipped", "skipped_behind": "skipped behind task"}
        answer["ttr_ms"] = duration_text(answer["ttr_ms"]) if answer["ttr_ms"] else "that of its handler"
        rows = [(shown.get(key, key), value) for key, value in answer.items() if value not in (None, "")]
        print_table(("field", "value"), rows)
        if runs is not None:
            _print_runs(runs)


def _print_runs(runs: dict[str, Any]) -> None:
    if runs["last"]:
        print()
        rows = [
            (f"{run['at']}{' (by hand)' * run['by_hand']}", run["state_name"], run["id"], run["error"])
            for run in runs["last"]
        ]
        print_table(("last runs", "state", "task", "error"), rows)
    if runs["next"]:
        print()
        print_table(("next runs",), [(at,) for at in runs["next"]])
    if runs["unreachable"]:
        note(f"{silence_text(runs)}: runs may be missing")


@schedule_app.command("pause")
def pause(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Pause a schedule. Tasks that it has submitted still run."""
    tell(connect(cluster).act(f"{_path(name)}/pause"), json, f"schedule {name} is paused")


@schedule_app.command("resume")
def resume(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Resume a paused schedule, from now on."""
    _tell_next(connect(cluster).act(f"{_path(name)}/resume"), json, "is resumed")


@schedule_app.command("delete")
def delete(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Delete a schedule that `schedule put` created. Tasks that it has submitted still run."""
    answer = connect(cluster).delete(_path(name))
    tell(answer, json, f"schedule {name} is deleted")


@schedule_app.command("fire")
def fire(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Run a schedule's task once more, now."""
    api = connect(cluster)
    # Choose the id first. Then the request can be repeated if there is no answer,
    # and the task still runs only once.
    start = api.post("/v1/ids", {"count": 1})["start"]
    answer = api.act(f"{_path(name)}/fire", id=str(start))
    tell(answer, json, answer["id"])


def _path(name: str) -> str:
    return f"/v1/schedules/{quoted(name)}"


def _tell_next(answer: dict[str, Any], as_json: bool, otherwise: str) -> None:
    coming = f"fires next at {answer['next']}" if answer["next"] else otherwise
    tell(answer, as_json, f"schedule {answer['name']} {coming}")
