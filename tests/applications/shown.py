"""Compares all that a cluster shows with the audit: in the API, on the command line, and in the console."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import islice
from random import Random
from typing import Any

from tests.applications import windows
from tests.applications.audit import Audited
from tests.applications.cluster import Cluster
from tests.applications.counts import wrong_counts, wrong_metrics
from tests.applications.lists import Lists, Records, all_searches

SIMPLEST = 33
"""The searches of each state without a filter, by queue and by handler. The API is always asked these."""
TEXT_SEARCHES = 6
COMPLAINTS_MAX = 30


def wrongly_shown(
    cluster: Cluster,
    tasks: Sequence[Audited],
    paused: set[str],
    handlers: set[str],
    searches: int,
    seed: int,
    most: int,
) -> list[str]:
    """``searches``: how many of all searches the API is asked. The other two windows get a tenth of that.
    ``most``: it ends after so many complaints."""
    with ExitStack() as stack:
        return list(
            islice(_complaints(cluster, tasks, paused, handlers, searches, Random(seed), stack), most)
        )


def _complaints(
    cluster: Cluster,
    tasks: Sequence[Audited],
    paused: set[str],
    handlers: set[str],
    searches: int,
    random: Random,
    stack: ExitStack,
) -> Iterator[str]:
    yield from wrong_metrics(
        [cluster.request("GET", "/v1/snapshot", node=node) for node in cluster.names], tasks
    )
    is_lost = cache(lambda task: task.is_forgettable and cluster.lacks_end(task.id))
    records = Records(cluster.recorded_late_s(), is_lost)
    every = all_searches()
    chosen = every[:SIMPLEST] + random.sample(every[SIMPLEST:], max(0, min(searches, len(every)) - SIMPLEST))
    for name, ask, some in (
        ("API", windows.api(cluster), chosen),
        ("command line", windows.command_line(cluster), random.sample(chosen, len(chosen) // 10)),
        ("console", stack.enter_context(windows.console(cluster)), random.sample(chosen, len(chosen) // 10)),
    ):
        yield from (f"{name}, {text}" for text in wrong_counts(ask, tasks, paused, handlers, is_lost))
        lists = Lists(ask, tasks, random, records)
        yield from (f"{name}, {text}" for search in some for text in lists.wrong(*search))
    yield from _of_single_tasks(cluster, tasks)
    yield from _of_searches(cluster, tasks, random)


def _of_searches(cluster: Cluster, tasks: Sequence[Audited], random: Random) -> Iterator[str]:
    """Searches for one task of each kind by its handler and state, by an argument, and by its key."""
    ask = windows.api(cluster)

    def found(**query: object) -> list[dict[str, Any]]:
        rows = []
        page = {"next": ""}
        while page["next"] is not None:
            page = ask("/v1/tasks", {**query, "limit": 200, "after": page["next"]})
            rows += page["tasks"]
        return rows

    audited = {each.id for each in tasks}
    kinds = list({(each.state, each.shown_as, each.id[0] == "k"): each for each in tasks}.values())
    for task in random.sample(kinds, min(len(kinds), TEXT_SEARCHES)):
        state = task.shown_as or task.state
        names = {"handler": task.handler}
        rows = found(text=task.handler.removeprefix("drawn."), state=state, **names)
        # A text search finds merged tasks, too, with the state of their lead. The audit has only cancelled ones.
        ids = sorted(row["id"] for row in rows if row["id"] in audited or not cluster.merged_into(row["id"]))
        alike = (
            each for each in tasks if each.handler == task.handler and state in (each.state, each.shown_as)
        )
        if ids != sorted(each.id for each in alike):
            yield f"the search for the handler and state of {task} finds {len(ids)} tasks: {ids[:10]}"
        for row in (row for row in rows if row["id"] == task.id):
            numbers = re.findall(r'"(\w+)": ?(\d+)[,}]', row["arguments"])
            queries = [{"text": f"{name}:{value}", **names} for name, value in numbers[:1]]
            for query in queries + [{"key": row["key"]}] * bool(row["key"]):
                if task.id not in [each["id"] for each in found(**query)]:
                    yield f"the search {query} lacks {task}"


def _of_single_tasks(cluster: Cluster, tasks: Sequence[Audited]) -> Iterator[str]:
    """Opens one task of each kind."""
    for task in {
        (each.state, each.waits_for, each.handler.startswith("drawn.extra")): each for each in tasks
    }.values():
        shown = cluster.request("GET", f"/v1/tasks/{task.id}")
        if shown["state"] != task.state and not task.is_merged:
            yield f"{task} is shown as {shown['state']}"
        if task.handler == "drawn.extra_rated" and task.state == "waiting":
            limits = [(limit["scope"], limit["full"]) for limit in shown["limits"]]
            if limits != [("handler drawn.extra_rated", True)] or not shown["waited_ms"]:
                yield f"{task} is shown with the limits {limits}, and has waited {shown['waited_ms']} ms"
        if task.state == "running" and task.handler == "drawn.extra_runs":
            attempts = cluster.request("GET", f"/v1/tasks/{task.id}/logs")["attempts"]
            lines = [line["text"] for attempt in attempts for line in attempt["lines"]]
            if not (shown["running"] or {}).get("claimed") or "it has begun" not in lines:
                yield f"{task} is shown with the attempt {shown['running']}, and the output {lines}"
