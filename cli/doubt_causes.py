"""`in-doubt resolve --cause`: shows the tasks of one cause, and asks the person before they are resolved."""

from __future__ import annotations

import sys
from typing import Any

from oncekeeper.cli.api import Api
from oncekeeper.cli.output import BadUsage, CliError, note, one_line, silence_text
from oncekeeper.text.words import counted, span_text

VERDICTS = {"executed": "count as executed, and never run again", "not_executed": "run again"}
"""What becomes of tasks after each verdict."""
_ANSWERS = {"executed": "executed", "not executed": "not_executed", "not-executed": "not_executed"}


def can_ask() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def show_cause(api: Api, cause: str, handler: str | None) -> dict[str, int]:
    """Tells which tasks wait for a person because of this cause. Returns them, with their fences."""
    answer = api.get("/v1/suspects/causes", cause=cause, handler=handler)
    if answer["unreachable"]:
        note(f"{silence_text(answer)}, so the causes of some tasks may be unknown")
    if not answer["causes"]:
        of = f" of {handler!r}" if handler else ""
        raise CliError(
            f"no task{of} waits for a person with the cause {cause!r}; `oncekeeper attention` lists the causes"
        )
    for line in _description(answer["causes"][0], answer["example"], len(answer["ids"])):
        note(one_line(line))
    return dict(zip(answer["ids"], answer["fences"], strict=True))


def _description(row: dict[str, Any], example: str, listed: int) -> list[str]:
    handlers = ", ".join(f"{name or 'unknown'} ({count:,})" for name, count in row["handlers"].items())
    lines = [
        f"{counted(row['count'], 'task is', 'tasks are')} in doubt: {row['title']}",
        f"    handlers     {handlers}",
        f"    since        {span_text(row['since_ms_ago'])} ago",
        f"    for example  task {row['task']}: {example}",
        f"    traceback    oncekeeper task show {row['task']}",
    ]
    if listed < row["count"]:
        lines.append(f"One command takes {listed:,} of them. Repeat it for the others.")
    return lines


def plan_text(count: int, verdict: str) -> str:
    return f"{counted(count, 'task')} will {VERDICTS[verdict]}. You cannot undo this."


def ask_verdict() -> str:
    note("Did they take effect before that? Look at the traceback, and into the service that they call.")
    for verdict, outcome in VERDICTS.items():
        note(f"    {verdict.replace('_', ' '):<12} they will {outcome}")
    if (verdict := _ANSWERS.get(_ask("Type one of these: ").lower(), "")) == "":
        raise CliError("nothing was resolved: the answer must be `executed` or `not executed`")
    return verdict


def ask_reason() -> str:
    if not (reason := _ask("How do you know? ")):
        raise CliError("nothing was resolved: the reason is missing")
    return reason


def confirm() -> None:
    """Raises CliError unless the person agrees."""
    if not can_ask():
        raise BadUsage("nothing was resolved, because there is no terminal to ask in: add --yes")
    if _ask("Go on? [y/N] ").lower() not in ("y", "yes"):
        raise CliError("nothing was resolved")


def _ask(question: str) -> str:
    print(question, end="", file=sys.stderr, flush=True)  # standard output may be a JSON document
    return str(sys.stdin.readline()).strip()
