"""`queue list|set|pause|resume|skip` and `handlers`."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Annotated, Any

import typer
from typer import Argument, Option, Typer

from oncekeeper.cli import completion
from oncekeeper.cli.api import connect, quoted
from oncekeeper.cli.options import ClusterOption, JsonOption
from oncekeeper.cli.output import CliError, note, print_json, print_table, tell
from oncekeeper.cli.task_page import time_limit_text
from oncekeeper.declarations.limits import rate_text
from oncekeeper.text.cutting import listed
from oncekeeper.text.hints import did_you_mean
from oncekeeper.text.words import span_text

queue_app = Typer(no_args_is_help=True)
NameArgument = Annotated[str, Argument(metavar="NAME", autocompletion=completion.queues)]
NewOption = Annotated[bool, Option("--new", help="Accept a queue that the cluster does not know yet.")]
QuietOption = Annotated[bool, Option("--new", help="Do not warn if the cluster does not know the queue yet.")]
LIMITS = ("rate", "concurrency", "weight", "reserved")


@queue_app.command("list")
def list_queues(cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """List the known queues."""
    answer = connect(cluster).get("/v1/queues")
    if json:
        print_json(answer)
        return
    rows = []
    for row in answer["queues"]:
        limits = [row["limits"][name] for name in LIMITS]
        paused_by = row["by"] if row["paused"] else ""
        counts = (row["waiting"], row.get("delayed"), row["running"])
        rows.append((row["queue"], *counts, *limits, paused_by, ", ".join(row["handlers"])))
    print_table(("queue", "waiting#", "delayed#", "running#", *LIMITS, "paused by", "handlers"), rows)
    if answer.get("more"):
        note("not all tasks were counted: at least this many wait")


@queue_app.command("set")
def set_limits(
    name: NameArgument,
    rate: Annotated[
        str | None, Option(help='How many tasks start within a time: 10/m, 5/30s, or "none".')
    ] = None,
    concurrency: Annotated[
        str | None, Option(help='How many of its tasks run at the same time, or "none".')
    ] = None,
    weight: Annotated[int | None, Option(help="Its share of the workers' time.")] = None,
    reserved: Annotated[
        int | None, Option(help="Slots of each node that long tasks of other queues leave free.")
    ] = None,
    as_declared: Annotated[
        bool, Option("--as-declared", help="Go back to what the application declares.")
    ] = False,
    new: NewOption = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Change the limits of a queue on all nodes. The change survives restarts."""
    wanted: dict[str, Any] = {"rate": rate, "weight": weight, "reserved": reserved}
    wanted["concurrency"] = int(concurrency) if concurrency and concurrency.isdigit() else concurrency
    wanted = {field: value for field, value in wanted.items() if value is not None}
    if not wanted and not as_declared:
        raise typer.BadParameter(
            "name what to change: --rate, --concurrency, --weight, --reserved or --as-declared"
        )
    path = f"/v1/queues/{quoted(name)}/limits"
    answer = connect(cluster).act(path, as_declared=as_declared, is_new=new, **wanted)
    told = [f"{field} {answer[field]}" for field in LIMITS if answer[field]]
    tell(answer, json, f"queue {name}: {', '.join(told)}")


def list_handlers(cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """List the handlers, how the nodes have classified them, and why."""
    api = connect(cluster)
    answer = api.get("/v1/handlers")
    # Each node measures its own tasks, and the task that needed the most memory may have run on another node.
    others = [row for _, each in api.ask_each("/v1/handlers") if each for row in each["handlers"]]
    for row in answer["handlers"]:
        sizes = [
            other["measured"].get("memory_bytes") for other in (row, *others) if other["name"] == row["name"]
        ]
        row["measured"]["memory_bytes"] = max((size for size in sizes if size is not None), default=None)
    if json:
        print_json(answer)
        return
    for row in answer["handlers"]:
        # Show the times of the node that has run most of these tasks. The one that we asked may have run none.
        times = [other["measured"] for other in (row, *others) if other["name"] == row["name"]]
        memory = {"memory_bytes": row["measured"]["memory_bytes"]}
        row["measured"] = max(times, key=lambda measured: measured["tasks"]) | memory
    columns = ("handler", "queue", "kind", "time limit", "length", "takes#", "computes#", "MB#")
    print_table((*columns, "rate", "concurrency", "priority", "why"), map(_handler_cells, answer["handlers"]))
    for row in answer["handlers"]:
        if row.get("rule"):
            note(f"{row['name']}, {row['rule']}")


def _handler_cells(row: dict[str, Any]) -> tuple[object, ...]:
    measured = row["measured"]
    return (
        row["name"],
        row["queue"],
        "async" if row["is_async"] else measured["kind"],
        time_limit_text(row["ttr_ms"]),
        measured["length"] or "not known yet",
        span_text(measured["mean_ms"]) if measured["tasks"] else None,
        None if measured["computed_ms"] is None else span_text(measured["computed_ms"]),
        _megabytes(measured["memory_bytes"]),
        rate_text(row["starts"], row["window_ms"]) or None,
        row["concurrency"] or None,
        row["priority"],
        f"length: {measured['why']}; kind: {measured['why_kind']}",
    )


def _megabytes(memory_bytes: int | None) -> float | None:
    return None if memory_bytes is None else round(memory_bytes / 1e6, 1)


@queue_app.command("pause")
def pause(
    name: NameArgument, new: QuietOption = False, cluster: ClusterOption = None, json: JsonOption = False
) -> None:
    """Start no more tasks of a queue. Running tasks continue."""
    _switch("pause", name, new, cluster, json)


@queue_app.command("resume")
def resume(
    name: NameArgument, new: QuietOption = False, cluster: ClusterOption = None, json: JsonOption = False
) -> None:
    """Start the tasks of a paused queue again."""
    _switch("resume", name, new, cluster, json)


def _switch(verb: str, name: str, is_new: bool, cluster: str | None, json: bool) -> None:
    """Accepts every name, because a queue may be paused before its first task. Warns of an unknown one: after a
    typing error, the queue that the user meant stays as it is."""
    api = connect(cluster)
    known: list[str] = []
    with suppress(CliError):  # a pause may be urgent, and must not depend on this list
        # Ask the other nodes only if this one does not know the name.
        for local in () if is_new else (1, None):
            if name not in known:
                rows = api.get("/v1/queues", local=local)["queues"]
                known = [row["queue"] for row in rows if row.get("known", True) or row["paused"]]
    if known and name not in known:
        # "shard-2" is no typing error for "shard-1".
        others = [each for each in known if re.sub(r"\d", "", each) != re.sub(r"\d", "", name)]
        hint = did_you_mean(name, others) or f"there are {listed(known, 20)}"
        note(f"warning: no handler or task has the queue {name} yet; {hint}")
    tell(api.act(f"/v1/queues/{quoted(name)}/{verb}"), json, f"queue {name} is {verb}d")


@queue_app.command("skip")
def skip(
    partition: Annotated[int, Argument(help="Its number, which `oncekeeper nodes` shows.")],
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Accept that tasks of a partition were deleted from the log before they were run."""
    answer = connect(cluster).act("/v1/partitions/skip", partition=partition)
    tell(answer, json, f"partition {partition} goes on, at {answer['owner']}")
