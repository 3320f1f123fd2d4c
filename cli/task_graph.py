"""Draws the chain or group of a task as text, for `task tree`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from oncekeeper.cli.api import Api
from oncekeeper.cli.output import CliError, one_line
from oncekeeper.text.words import counted_in, state_name

READING_S = 10.0  # how long the command lets the node read its log
_OLD_NODE = "The node that answered is of an older release, which knows only the tasks before this one."
_WORDS = {"after": "then", "submitted": "submitted"}
_INDENT_MAX = 60


def ask_graph(api: Api, task_path: str) -> dict[str, Any]:
    until_s = time.monotonic() + READING_S
    while True:
        try:
            graph = dict(api.ask("GET", f"{task_path}/graph", more_s=READING_S))
        except CliError as error:
            if error.details.get("status") != 404 or error.details.get("field"):
                raise
            return {"boxes": [], "lines": [], "gaps": [_OLD_NODE], "reading": False}
        if not graph["reading"] or time.monotonic() > until_s:
            return graph


def graph_lines(graph: dict[str, Any]) -> Iterator[str]:
    """Yields the boxes from the first tasks on. A box that several lines lead to is drawn once, and then named."""
    boxes = graph["boxes"]
    drawn = set[int]()
    onwards: dict[int, dict[int, list[str]]] = {}
    for line in graph["lines"]:
        onwards.setdefault(line["source"], {}).setdefault(line["target"], []).insert(0, _WORDS[line["kind"]])

    def draw(at: int, first: str, rest: str) -> Iterator[str]:
        if at in drawn:
            yield f"{first}{_name(boxes[at])} (see above)"
            return
        drawn.add(at)
        yield f"{first}{_name(boxes[at])}: {_states(boxes[at])}{'' if at else '  ← this task'}"
        targets = onwards.get(at, {})
        for number, (target, words) in enumerate(targets.items(), 1):
            branch, below = ("└─ ", "   ") if number == len(targets) else ("├─ ", "│  ")
            # A long chain would leave the screen. Where it does not fork, it goes on straight down.
            below = "" if len(targets) == 1 and len(rest) >= _INDENT_MAX else below
            yield from draw(target, f"{rest}{branch}{', '.join(words)} ", rest + below)

    has_source = {line["target"] for line in graph["lines"]}
    for at in sorted(range(len(boxes)), key=has_source.__contains__):
        if at not in drawn:
            yield from draw(at, "", "")
    if len(boxes) == 1 and not graph["gaps"]:
        yield "It is in no chain or group, and it has submitted none."
    yield from (f"May be incomplete: {one_line(gap)}" for gap in graph["gaps"])


def _name(box: dict[str, Any]) -> str:
    handlers = ", ".join(box["handlers"]) or "(unknown handler)"
    ids = box["ids"][0] + (", …" if len(box["ids"]) > 1 else "")
    return f"{ids} {handlers}" if box["count"] == 1 else f"{box['count']:,} tasks ({ids}) {handlers}"


def _states(box: dict[str, Any]) -> str:
    return ", ".join(
        state_name(state) if box["count"] == 1 else counted_in(count, state)
        for state, count in box["states"].items()
    )
