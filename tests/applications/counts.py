"""Checks that every count agrees with the audit (audit.py). Each function yields what is wrong."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from tests.applications.audit import Audited
from tests.applications.windows import Window

STATES = ("waiting", "delayed", "running", "suspect", "executed", "dead", "cancelled")


def differences(what: str, shown: Mapping[Any, object], true: Mapping[Any, object]) -> Iterator[str]:
    for name in sorted(shown.keys() | true.keys(), key=str):
        if (shown.get(name) or 0) != (true.get(name) or 0):
            yield f"{what}: {name} is shown as {shown.get(name)}, and is {true.get(name)}"


def wrong_counts(
    ask: Window,
    tasks: Sequence[Audited],
    paused: set[str],
    handlers: set[str],
    is_lost: Callable[[Audited], bool],
) -> Iterator[str]:
    states = Counter(task.state for task in tasks)
    if status := ask("/v1/status", {}):
        yield from differences("status", status["tasks"], states)
        for state in ("waiting", "delayed", "running"):
            in_partitions = sum(row[state] for row in status["partitions"])
            yield from differences("partitions", {state: in_partitions}, {state: states[state]})
        true = _reasons(tasks) | {
            "held": states["suspect"],
            "estimated": False,
            "unreachable": [],
            "idle": False,
        }
        shown = {name: status[name] for name in true if name in status}
        yield from differences("status", shown, {name: true[name] for name in shown})
    if queues := ask("/v1/queues", {}):
        yield from _of_queues(queues["queues"], tasks, paused)
    if known := ask("/v1/handlers", {}):
        yield from differences(
            "handlers", Counter(row["name"] for row in known["handlers"]), Counter(handlers)
        )
    if attention := ask("/v1/attention", {}):
        yield from _of_needs(attention["needs"], states, paused)
    if errors := ask("/v1/errors", {}):
        yield from _of_errors(errors, tasks, is_lost)
    if suspects := ask("/v1/suspects", {"limit": 1000}):
        shown = {row["id"]: (row["queue"], row["handler"]) for row in suspects["suspects"]}
        in_doubt = {task.id: task for task in tasks if task.state == "suspect"}
        true = {task.id: (task.queue, task.handler) for task in in_doubt.values()}
        yield from differences("suspects", shown | {"total": suspects["total"]}, true | {"total": len(true)})
        for row in suspects["suspects"]:
            task = in_doubt.get(row["id"])
            if (
                task
                and task.is_recorded
                and task.errors[-1:] == ("InDoubt",)
                and "as planned" not in row["doubt"]
            ):
                yield f"suspects: {task.id} has raised InDoubt, and is shown with {row['doubt']!r}"


def _reasons(tasks: Sequence[Audited]) -> dict[str, Any]:
    reasons = Counter(task.waits_for for task in tasks)
    return {"paused": reasons["queue"], "dependent": reasons["tasks"] + reasons["failed"]}


def _of_queues(rows: list[dict[str, Any]], tasks: Sequence[Audited], paused: set[str]) -> Iterator[str]:
    names = ("waiting", "delayed", "running", "dependent", "paused")
    true = Counter((task.queue, task.state) for task in tasks if task.state in names)
    true.update((task.queue, "dependent") for task in tasks if task.waits_for in ("tasks", "failed"))
    true.update((queue, "paused") for queue in paused)
    yield from differences(
        "queues", {(row["queue"], name): row[name] for row in rows for name in names}, true
    )


def _of_needs(needs: list[dict[str, Any]], states: Counter[str], paused: set[str]) -> Iterator[str]:
    shown = Counter[str]()
    for need in needs:
        if need["kind"] in ("suspects", "cause", "dead"):
            shown["suspect" if need["kind"] == "suspects" else "dead"] += need["count"]
        elif need["kind"] in ("queue", "node"):
            shown[need["search"] or need["title"]] += 1
    true = {"suspect": states["suspect"], "dead": states["dead"]} | dict.fromkeys(paused, 1)
    yield from differences("attention", shown, true)


def _of_errors(
    answer: dict[str, Any], tasks: Sequence[Audited], is_lost: Callable[[Audited], bool]
) -> Iterator[str]:
    rows = answer["errors"]
    if answer["unreachable"]:
        yield f"errors: {answer['unreachable']} are called unreachable"
    dead = [task for task in tasks if task.state == "dead"]
    shown = sum(row["dead"] for row in rows)
    if shown != len(dead) and not len(dead) - sum(map(is_lost, dead)) <= shown <= len(dead):
        yield f"errors: the causes have {shown} dead letters, and there are {len(dead)}"
    shown = sum(row["failed"] for row in rows if row["title"].startswith("ValueError"))
    failures = [task for task in tasks for error in task.errors if error == "ValueError"]
    if not sum(task.is_recorded for task in failures) <= shown <= len(failures):
        yield f"errors: {shown} attempts are shown with ValueError, and {len(failures)} have raised it"


def wrong_metrics(snapshots: Sequence[dict[str, Any]], tasks: Sequence[Audited]) -> Iterator[str]:
    """``snapshots``: the metrics of all nodes."""
    states = Counter(task.state for task in tasks)
    reasons = _reasons(tasks)
    true = reasons | {name: states[name] for name in ("delayed", "running")}
    true["waiting"] = states["waiting"] - sum(reasons.values())
    yield from differences(
        "metrics", {name: sum(each[f"tasks_{name}"] for each in snapshots) for name in true}, true
    )
    true = {name: states[name] for name in ("suspect", "executed", "dead", "cancelled")}
    for snapshot in snapshots:
        shown = {row["state"]: row["value"] for row in snapshot["ledger_tasks"] if row["state"] in true}
        yield from differences("metrics of the ledger", shown, true)
