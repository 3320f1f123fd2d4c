"""`submit --wait`: waits for the submitted tasks, and prints their results."""

from __future__ import annotations

import math
import time
from typing import Any

from oncekeeper.cli.api import Api
from oncekeeper.cli.output import (
    DONE,
    FAILED,
    NOT_ENDED,
    CliError,
    json_text,
    note,
    one_line,
    print_json,
    printable,
)
from oncekeeper.cli.status import POLL_S, SILENCE_S_MAX
from oncekeeper.text.words import in_state

ASK_S = 1.0  # how long a node waits for the end of a task before it answers
TOLD = ("retrying", "paused", "blocked", "delayed")
"""A person who waits is told of these states, because they may last long."""


def wait_for_results(api: Api, submitted: dict[str, Any], timeout_s: float | None, as_json: bool) -> int:
    """Returns the exit code. It is never UNREACHABLE: after that code a script may submit the tasks again."""
    ids = submitted["ids"]
    results = []
    deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    problems: list[str] = []
    for task_id in ids:
        try:
            answer = _result(api, task_id, deadline, tells=not as_json)
        except CliError as error:
            problems.append(f"task {task_id} is stored, but how it ends is not known: {error}")
            break
        results.append(answer)
        if answer["state"] != "executed":
            problems.append(_problem(answer))
        elif not as_json and not answer["known"]:
            note(f"task {task_id}: {answer['note']}")
        elif not as_json:
            print(printable(f"{task_id} " * (len(ids) > 1) + json_text(answer["result"])), flush=True)
    if as_json:
        print_json(({"error": problems[0]} if problems else {}) | submitted | {"results": results})
    for problem in () if as_json else problems:
        note(f"error: {one_line(problem)}")
    if len(results) < len(ids) or not all(each["done"] for each in results):
        return NOT_ENDED
    return FAILED if problems else DONE


def _result(api: Api, task_id: str, deadline: float, tells: bool) -> dict[str, Any]:
    """Asks for the result until the task has ended, waits for a person, or the time is over."""
    heard = time.monotonic()
    told = ""
    while True:
        wait_ms = round(1000 * max(0.0, min(ASK_S, deadline - time.monotonic())))
        try:
            answer: dict[str, Any] = api.get(f"/v1/tasks/{task_id}/result", wait_ms=wait_ms)
            if answer.get("starts_run"):
                answer = _of_run(api, answer, wait_ms)
                if answer["done"] or time.monotonic() >= deadline:
                    return answer
                heard = time.monotonic()
                continue
            if answer["done"] or time.monotonic() >= deadline:
                return answer
            task = api.get(f"/v1/tasks/{task_id}")
        except CliError:
            # The cluster may be electing a leader, or its nodes are restarting.
            if time.monotonic() > min(deadline, heard + SILENCE_S_MAX):
                raise
            time.sleep(POLL_S)
            continue
        heard = time.monotonic()
        if task["held"]:
            return answer | {"state": task["state"], "doubt": task.get("doubt") or task.get("error")}
        state = f"{task.get('state_name')} {task['attempt']}"
        if tells and task.get("state_name") in TOLD and state != told:
            note(one_line(" ".join(task["summary"])))
        told = state


def _of_run(api: Api, task: dict[str, Any], wait_ms: int) -> dict[str, Any]:
    """Returns the answer about a run in the form of that about a task."""
    run = api.get(f"/v1/runs/{task['id']}/result", wait_ms=wait_ms)
    state = {"succeeded": "executed", "failed": "dead", "cancelled": "cancelled"}.get(run["state"], "running")
    return task | {
        "state": state,
        "done": state != "running",
        "known": True,
        "result": run["result"],
        "error": run["error"],
    }


def _problem(answer: dict[str, Any]) -> str:
    task_id = answer["id"]
    state = answer["state"]
    if state == "dead" and answer.get("starts_run"):
        return f"run {task_id} has failed: {answer['error']}"
    if state == "dead":
        return f"task {task_id} is a dead letter: {answer['error']}"
    if doubt := answer.get("doubt"):
        return (
            f"task {task_id} is in doubt: {doubt.rstrip('.')}. A person must decide: oncekeeper why {task_id}"
        )
    still = "still " * (state in ("waiting", "delayed", "running"))
    return f"task {task_id} is {still}{in_state(state)}: oncekeeper why {task_id}"
