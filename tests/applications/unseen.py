"""Checks that nothing waits unseen: ``why`` names a task's time or limit, or ``attention`` leads a person to it."""

from __future__ import annotations

import re
from urllib.parse import urlencode

from oncekeeper.errors import Refused
from tests.applications.cluster import Cluster
from tests.applications.model import Wait

NAMES = {"time": re.compile(r"due in|not to start before"), "limit": re.compile(r"\b(limit|rate)\b")}


def shown_by_attention(cluster: Cluster, in_details: bool = False) -> set[str]:
    """Returns the ids of all tasks that the commands of ``attention`` show. Of stuck tasks it names one for each
    cause, and the next when a person has dealt with that one. ``in_details``: the commands with which texts end."""
    shown: set[str] = set()
    needs = cluster.request("GET", "/v1/attention")["needs"]
    for command in {need["detail"].rpartition(": ")[2] if in_details else need["command"] for need in needs}:
        match command.split():
            case ["oncekeeper", "task", "list", *flags]:
                query = {flag[2:]: value for flag, value in zip(flags[::2], flags[1::2], strict=True)}
                rows = cluster.request("GET", f"/v1/tasks?{urlencode(query | {'limit': '1000'})}")["tasks"]
                shown |= {row["id"] for row in rows}
            case ["oncekeeper", "why", task_id]:
                shown.add(task_id)
    return shown


def story_of(cluster: Cluster, task_id: str) -> list[str]:
    try:
        return list(cluster.request("GET", f"/v1/tasks/{task_id}/why")["story"])
    except Refused as error:
        return [str(error)]


def unseen(cluster: Cluster, waits: list[Wait], shown: set[str]) -> list[str]:
    """Returns what is wrong with the waiting tasks of one application. They come in the order of their submits."""
    wrong = []
    explained = set(shown)
    for wait in waits:
        complaint = ""
        if wait.reason == "nothing":
            complaint = "has not ended"
        elif wait.reason in ("tasks", "value"):
            if not explained.intersection([wait.id, *wait.before]):
                complaint = "will never start, and `attention` does not show it"
        elif wait.id in shown:
            complaint = f"only waits for a {wait.reason}, and `attention` calls a person"
        elif not any(map(NAMES[wait.reason].search, story_of(cluster, wait.id))):
            complaint = f"waits for a {wait.reason} that `why` does not name"
        explained.add(wait.id)  # the tasks after it would only repeat the complaint
        if complaint:
            wrong.append(
                f"{wait.job}[{wait.n}] {complaint}. why: {' '.join(story_of(cluster, wait.id)[-3:])}"
            )
    return wrong
