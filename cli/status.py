"""`nodes`, `workers`, `attention`, `errors`, `status` and `wait`."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated, Any

import msgspec
from typer import Option

from oncekeeper.cli.api import Api, connect
from oncekeeper.cli.changed_code import note_changed_code
from oncekeeper.cli.options import ClusterOption, JsonOption, seconds
from oncekeeper.cli.output import (
    DONE,
    FAILED,
    NEEDS_YOU,
    UNREACHABLE,
    BadUsage,
    CliError,
    console,
    note,
    one_line,
    print_json,
    print_table,
    silence_text,
)
from oncekeeper.errors import OncekeeperError
from oncekeeper.message.times import duration_text
from oncekeeper.node.telemetry.stall import NO_LEDGER, SILENT_CONTAINER, WAY_OUT, Stall, told
from oncekeeper.text.cutting import listed
from oncekeeper.text.words import counted, counted_in, span_text, state_name

STATES = ("waiting", "delayed", "running", "suspect", "executed", "dead", "cancelled")
UNFINISHED = ("waiting", "delayed", "running")
POLL_S = 0.1
# How long the cluster may give no answer while we wait. This is longer than the election
# of a leader on a busy machine.
SILENCE_S_MAX = 15.0


def nodes(cluster: ClusterOption = None, json: JsonOption = False) -> None:
    api = connect(cluster)
    answer = api.get("/v1/nodes")
    if json:
        print_json(answer)
    elif api.database:
        _print_containers(answer["nodes"])
    else:
        print_nodes(answer["nodes"])


def _print_containers(rows: Sequence[dict[str, Any]]) -> None:
    fields = ("node", "version", "started", "takes_work", "running")
    cells = [
        (*map(row.get, fields), "; ".join(row["notes"]) if row["up"] else "does not answer") for row in rows
    ]
    print_table(("container", "release", "started", "takes work", "running#", ""), cells)
    if not all(row["up"] for row in rows):
        note(SILENT_CONTAINER)


def print_nodes(rows: Sequence[dict[str, Any]]) -> None:
    columns = ["node", "pid", "role", "term#", "applied#", "takes work", "running#", "http", "raft", ""]
    cells: list[tuple[object, ...]] = []
    for row in rows:
        if row.get("up"):
            told = (
                row[name]
                for name in ("role", "term", "applied_index", "takes_work", "running", "http", "raft")
            )
            cells.append((row["node"], row["pid"], *told, "; ".join(row.get("notes") or ())))
        else:
            cells.append((row["node"], "-", "down", *[None] * 4, row.get("http"), None, row.get("error")))
    if any(row.get("code") for row in rows):
        columns.insert(-1, "code")
        cells = [(*cell[:-1], row.get("code"), cell[-1]) for cell, row in zip(cells, rows, strict=True)]
    print_table(columns, cells)
    if names := [row["node"] for row in rows if row.get("coordinate_only")]:
        note(f"{', '.join(names)}: remote workers run the tasks; to list them: oncekeeper workers")
    known = {row["node"]: row.get("ledger_version_known", 1) for row in rows if row.get("up")}
    version = max((row.get("ledger_version", 1) for row in rows if row.get("up")), default=0)
    if known and version < max(known.values()):
        behind = [row["node"] for row in rows if known.get(row["node"], 0) <= version]
        if behind:  # otherwise the leader raises the version within seconds
            note(f"the ledger has version {version}: version {version + 1} waits for {' and '.join(behind)}")


def workers(cluster: ClusterOption = None, json: JsonOption = False) -> None:
    answer = connect(cluster).get("/v1/workers")
    if json:
        print_json(answer)
        return
    if rows := answer["workers"]:
        columns = ("worker", "state", "running#", "queues", "code", "release", "since", "node")
        print_table(columns, map(_worker_cells, rows))
    for text in _of_workers(answer["summary"]):
        note(text)
    if answer["stale"]:
        note("the ledger cannot be asked: this is what one node knew last")


def _worker_cells(row: dict[str, Any]) -> tuple[object, ...]:
    state = row["state"]
    running = f"{row['running']:,}"
    if state == "working":
        running += f" of {row['slots']:,}"
        running += f" ({row['async_slots']:,} async)" if row["async_slots"] else ""
    elif row["gateway"] is None:
        left_ms = row["lease_left_ms"]
        state += f", lease ends in {span_text(left_ms)}" if left_ms else ", its tasks may still run"
    queues = ", ".join(row["queues"]) or "all"
    since = f"{span_text(row['since_ms_ago'])} ago"
    return row["name"], state, running, queues, row["code"], row["release"], since, row["gateway"]


def _of_workers(summary: dict[str, Any]) -> Iterator[str]:
    states = [state for state in ("working", "draining", "out_of_reach") if summary[state]]
    if not states:
        yield "no remote worker is connected"
        return
    counts = ", ".join(f"{summary[state]:,} {state.replace('_', ' ')}" for state in states)
    yield f"remote workers: {counts}; {counted(summary['running'], 'task')}, {counted(summary['slots'], 'slot')}"
    versions = [
        f"{each['code']} (release {each['release']}) on {each['workers']:,}" for each in summary["versions"]
    ]
    yield f"their code{', the newest first' * (len(versions) > 1)}: {listed(versions, 4)}"


def attention(
    check: Annotated[
        bool,
        Option(
            "--check",
            help="For monitors: exit with 6 if something needs you, and with 3 if that is not known.",
        ),
    ] = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    try:
        answer = connect(cluster).get("/v1/attention")
    except (CliError, OncekeeperError) as error:
        if check:
            raise CliError(str(error), UNREACHABLE) from None
        raise
    if json:
        print_json(answer)
    else:
        _print_needs(answer["needs"])
    return NEEDS_YOU if check and answer["needs"] else DONE


def _print_needs(needs: Sequence[dict[str, Any]]) -> None:
    for need in needs:
        print(one_line(need["title"]) + (f" ({_since(need['since'])})" if need["since"] else ""))
        print(f"    {one_line(need['command'])}")
        if need["detail"]:
            print(f"    {one_line(need['detail'])}")
    if not needs:
        print("nothing needs you")


def _since(since: str | int) -> str:
    if isinstance(since, str):
        return f"since {since}"
    unit_ms = 60_000 if since > 120_000 else 1_000
    return f"for {duration_text(max(1, since // unit_ms) * unit_ms)}"


def errors(
    hours: Annotated[int, Option(help="How far to look back.")] = 24,
    limit: Annotated[int, Option(help="Show at most this many causes.")] = 50,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    answer = connect(cluster).get("/v1/errors", hours=hours, limit=limit)
    if json:
        print_json(answer)
        return
    rows = []
    for row in answer["errors"]:
        dead = f"{row['dead']:,}{'+' * row['dead_more']}"
        error = row["title"]
        if row.get("example") not in (None, error):
            error += f"\nfor example: {one_line(row['example'])}"
        counts = row["failed"], dead, row.get("in_doubt")  # nodes of earlier releases lack the last one
        rows.append((row["cause"], *counts, row["last"], ", ".join(row["handlers"]), error))
    if rows:
        print_table(("cause", "failed#", "dead letters#", "in doubt#", "last", "handlers", "error"), rows)
    else:
        print(f"no task has failed in the last {counted(hours, 'hour')}")
    if answer["unreachable"]:
        note(f"{silence_text(answer)}: failures there may be missing")
    if any(row["dead"] for row in answer["errors"]):
        note("retry the dead letters of a cause: oncekeeper task retry --cause CAUSE")
    if any(row.get("in_doubt") for row in answer["errors"]):
        note("resolve the tasks in doubt of a cause: oncekeeper in-doubt resolve --cause CAUSE")


def status(
    local: Annotated[bool, Option("--local", help="Ask only one node, and not the others.")] = False,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    api = connect(cluster)
    answer = api.get("/v1/status", local=1 if local else None)
    if json:
        print_json(answer)
    elif local:
        rows = [(key, value) for key, value in answer.items() if value not in (None, [], {})]
        print_table(("field", "value"), rows)
    else:
        # Without a quorum no node owns a partition, so nobody knows which of the log's tasks have ended.
        counts = answer["tasks"] | ({} if answer["fresh"] else dict.fromkeys(UNFINISHED, "unknown"))
        print_table(("state", "tasks#"), [(state_name(state), counts[state]) for state in STATES])
        for text in _remarks(answer):
            note(text)
        note_changed_code(api)


def _remarks(answer: dict[str, Any]) -> Iterator[str]:
    if answer["held"]:
        held = counted(answer["held"], "task in doubt waits", "tasks in doubt wait")
        yield f"{held} for a person: oncekeeper in-doubt list"
    if answer.get("estimated"):
        yield "the numbers of waiting, delayed and running tasks are estimates"
    if answer.get("dependent"):
        yield f"{counted(answer['dependent'], 'waiting task comes', 'waiting tasks come')} after other tasks"
    if answer.get("merged"):
        yield f"{counted(answer['merged'], 'more task was', 'more tasks were')} merged into others"
    if answer.get("remote_workers"):
        yield from _of_workers(answer["remote_workers"])
    yield from _stuck(answer)
    for row in answer["nodes"]:
        if row.get("lacks"):
            unseen = ", so more tasks may wait than are counted here" if row["lacks"] == "log" else ""
            yield f"{row['node']} has no {row['lacks']}{unseen}: oncekeeper attention"
    if answer["paused_queues"]:
        least = "at least " if answer.get("estimated") else ""
        tasks = f" ({least}{answer['paused']:,} of the waiting tasks)" if answer.get("paused") else ""
        yield f"paused: {', '.join(answer['paused_queues'])}{tasks}"
    if answer["unserved_queues"]:
        names = ", ".join(answer["unserved_queues"])
        yield f"no live node serves {names}: such tasks wait until a node with these `queues` starts"
    nodes = answer["nodes"]
    away = answer["unreachable"]
    voters = answer.get("voters")  # nodes of release 107214b7 lack this field
    if voters and len(voters) < len(nodes) + len(away):
        spare = len(set(voters).difference(away)) - len(voters) // 2 - 1
        if len(voters) == 1:
            yield f"only {voters[0]} votes, and without it no task starts; the other nodes have no vote"
        else:
            yield f"{', '.join(voters)} vote, and {max(0, spare)} of them may fail; the other nodes have no vote"
    if away:
        yield silence_text(answer)
    if not answer["fresh"] and answer.get("diskless"):
        yield f"no task starts, and the numbers are what one container knew last. {NO_LEDGER}"
    elif not answer["fresh"]:
        yield f"no quorum: no task starts, and the numbers are what one node knew last. {WAY_OUT}"


def _stuck(answer: dict[str, Any]) -> list[str]:
    """Returns a line for each cause of stuck tasks. Nodes of release 0.1.0 lack the field ``stuck``."""
    stalls = msgspec.convert(answer.get("stuck", ()), list[Stall])
    return [f"stuck: {told(stall).title.lower()}: oncekeeper attention" for stall in stalls]


def wait(
    idle: Annotated[
        bool, Option("--idle", help="The default: until nothing waits, is delayed, runs or is in an outbox.")
    ] = False,
    timeout: Annotated[
        float | None,
        Option(parser=seconds, help="Give up after this time, such as 90 or 5m; by default never."),
    ] = None,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> int:
    if timeout is not None and timeout < 0:
        raise BadUsage(f"timeout={timeout:g} must not be negative")
    api = connect(cluster)
    began = time.monotonic()
    most = 1
    last: dict[str, Any] = {}
    with progress("finishing", shown=not json) as show:

        def on_status(answer: dict[str, Any]) -> None:
            nonlocal most, last
            for text in _stuck(answer):
                if text not in _stuck(last) and not answer["idle"]:
                    note(text)  # otherwise a person would wait here without knowing why
            last = answer
            left = sum(answer["tasks"].get(state, 0) for state in UNFINISHED)
            most = max(most, left)
            show(most - left, most)

        idle_now, counts = wait_idle(api, timeout, on_status)
    waited_ms = round((time.monotonic() - began) * 1000)
    parts = [f"{counts[state]:,} {state}" for state in UNFINISHED if counts[state]]
    if (rows := last.get("outbox", 0)) != 0:
        parts.append("the outbox cannot be read" if rows is None else f"{rows:,} in the outbox")
    stale = "the ledger cannot be asked" if last.get("diskless") else "there is no quorum"
    unfinished = ", ".join(parts) if last.get("fresh", True) else f"{stale}: oncekeeper attention"
    why = f"not idle after {timeout or 0:g} s: {unfinished or 'a decision or a partition is on its way'}"
    if json:
        document: dict[str, Any] = {"idle": idle_now, "waited_ms": waited_ms, "tasks": counts}
        print_json(document if idle_now else {"error": why} | document)
    elif idle_now:
        rest = ", ".join(counted_in(counts[state], state) for state in STATES if counts[state])
        print(f"idle after {waited_ms / 1000:.1f} s: {rest or 'no tasks'}")
    else:
        note(f"error: {why}")
    return DONE if idle_now else FAILED


def wait_idle(
    api: Api, timeout_s: float | None, on_status: Callable[[dict[str, Any]], None] = lambda answer: None
) -> tuple[bool, dict[str, int]]:
    """Waits until the cluster is idle, or until the timeout. Returns whether it is idle, and the last counts.

    It goes on if the cluster has no leader for some seconds.
    """
    began = time.monotonic()
    heard = began
    while True:
        expired = timeout_s is not None and time.monotonic() - began >= timeout_s
        try:
            answer = api.get("/v1/status")
            on_status(answer)
            # A task in doubt that needs no person may soon run again.
            is_idle = answer["idle"] and answer["tasks"]["suspect"] == answer["held"]
            if expired or is_idle:
                return is_idle, answer["tasks"]
            if _lacks_only_outbox_reader(answer):
                raise CliError(
                    "no container runs that could read the outbox, which may have tasks", UNREACHABLE
                )
            heard = time.monotonic()
        except CliError as error:
            if error.code != UNREACHABLE or expired or time.monotonic() - heard > SILENCE_S_MAX:
                raise
        time.sleep(POLL_S)


def _lacks_only_outbox_reader(answer: dict[str, Any]) -> bool:
    """Whether waiting may never end: only a container can read the outbox, and no task calls for one."""
    has_tasks = (
        any(answer["tasks"][state] for state in UNFINISHED) or answer["tasks"]["suspect"] > answer["held"]
    )
    return bool(answer.get("no_container")) and answer["outbox"] is None and not has_tasks


@contextmanager
def progress(what: str, shown: bool = True) -> Iterator[Callable[[int, int | None], None]]:
    """Yields a function ``show(done, total)``, which draws a progress bar if standard error is a terminal."""
    if not (shown and sys.stderr.isatty()):
        yield lambda done, total: None
        return
    from rich import progress as bars

    columns = (
        bars.BarColumn(),
        bars.MofNCompleteColumn(),
        bars.TimeElapsedColumn(),
        bars.TimeRemainingColumn(),
    )
    label = bars.TextColumn("{task.description}")
    with bars.Progress(label, *columns, console=console(for_errors=True), transient=True) as bar:
        task = bar.add_task(what, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)
