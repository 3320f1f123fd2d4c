"""`queue list|set|pause|resume|skip` and `handlers`."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from typer import Argument, Option, Typer

from oncekeeper.cli.api import Api, connect, quoted
from oncekeeper.cli.options import ClusterOption, JsonOption
from oncekeeper.cli.output import CliError, note, print_json, print_table, tell
from oncekeeper.declarations.limits import rate_text

queue_app = Typer(no_args_is_help=True)
NameArgument = Annotated[str, Argument(metavar="NAME")]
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
        rows.append(
            (row["queue"], row["waiting"], row["running"], *limits, paused_by, ", ".join(row["handlers"]))
        )
    print_table(("queue", "waiting", "running", *LIMITS, "paused", "handlers"), rows)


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
    new: Annotated[bool, Option("--new", help="Accept a queue that the cluster does not know yet.")] = False,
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
    print_table(
        ("handler", "kind", "length", "run ms", "cpu ms", "MB", "rate", "concurrency", "priority", "why"),
        [
            (
                row["name"],
                "async" if row["is_async"] else row["measured"]["kind"],
                row["measured"]["length"] or "unknown",
                row["measured"]["mean_ms"] if row["measured"]["tasks"] else None,
                row["measured"]["computed_ms"],
                _megabytes(row["measured"]["memory_bytes"]),
                rate_text(row["starts"], row["window_ms"]) or None,
                row["concurrency"] or None,
                row["priority"],
                "; ".join(dict.fromkeys((row["measured"]["why"], row["measured"]["why_kind"]))),
            )
            for row in answer["handlers"]
        ],
    )


def _megabytes(memory_bytes: int | None) -> float | None:
    return None if memory_bytes is None else round(memory_bytes / 1e6, 1)


@queue_app.command("pause")
def pause(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Start no more tasks of a queue. Running tasks continue."""
    api = connect(cluster)
    tell(api.act(f"/v1/queues/{quoted(name)}/pause"), json, f"queue {name} is paused")
    _note_if_unused(api, name)


@queue_app.command("resume")
def resume(name: NameArgument, cluster: ClusterOption = None, json: JsonOption = False) -> None:
    """Start the tasks of a paused queue again."""
    api = connect(cluster)
    tell(api.act(f"/v1/queues/{quoted(name)}/resume"), json, f"queue {name} is consumed")
    _note_if_unused(api, name)


def _note_if_unused(api: Api, name: str) -> None:
    """Warns if nothing uses this queue. Every name is a valid queue, so the nodes accept a mistyped name, and the
    queue that the user meant stays unchanged."""
    try:
        rows = api.get("/v1/queues", local=1)["queues"]
    except CliError:
        return  # the change is made, so the command must not fail
    used = [row["queue"] for row in rows if row["handlers"] or row["waiting"] or row["running"]]
    if name not in used and any(row["handlers"] for row in rows):
        note(f"no handler names the queue {name}; did you mean one of these: {', '.join(used)}?")


@queue_app.command("skip")
def skip(
    partition: Annotated[int, Argument(help="Its number, which `oncekeeper nodes` shows.")],
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Accept that tasks of a partition were deleted from the log before they were run."""
    answer = connect(cluster).act("/v1/partitions/skip", partition=partition)
    tell(answer, json, f"partition {partition} goes on, at {answer['owner']}")
