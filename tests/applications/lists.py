"""Checks that every filtered list agrees with the audit (audit.py), on all its pages and in its order.

For each state and each combination of filters, the values come from a task in that state. The audit says which
tasks the list *must* have, and which it *may* have. The two differ only where a record can be lost with a node.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import combinations, pairwise
from random import Random
from typing import Any

from oncekeeper.errors import Refused
from tests.applications.audit import Audited
from tests.applications.counts import STATES
from tests.applications.windows import Window

FILTERS = ("queue", "handler", "error", "cause", "since", "until", "due_before")
PARTS = ("blocked", "paused", "retrying")
WORDS = ("ValueError", "InDoubt", "not registered")
DRIFT_S = 2.0
"""Times that follow the ledger's clock may differ by this much from one answer to the next."""
Row = dict[str, Any]


def all_searches() -> list[tuple[str, tuple[str, ...]]]:
    """Returns each state with each combination of filters, the simplest first."""
    chosen = (some for count in range(len(FILTERS) + 1) for some in combinations(FILTERS, count))
    return [(state, some) for some in chosen for state in ("", *STATES, *PARTS)]


def _seconds(text: str | None) -> float:
    return datetime.fromisoformat(text).timestamp() if text else 0


@dataclass(frozen=True)
class Records:
    """What the lists are made from."""

    late_s: float
    """How far the history of a node is out of order, at most."""
    is_lost: Callable[[Audited], bool]
    """Whether the record of a task's end was lost with a node."""


class Lists:
    def __init__(self, ask: Window, tasks: Sequence[Audited], random: Random, records: Records) -> None:
        self._ask = ask
        self._random = random
        self._records = records
        self._tasks = {task.id: task for task in tasks}
        self._whole: dict[tuple[str, ...], list[Row]] = {}
        causes = (ask("/v1/errors", {}) or {})["errors"]
        self._causes = {word: [row["cause"] for row in causes if word in row["title"]] for word in WORDS}

    def wrong(self, state: str, filters: Sequence[str]) -> Iterator[str]:
        """Yields what is wrong with one search."""
        query, word = self._query(state, filters)
        is_refusable = "due_before" in query and (state not in ("delayed", "retrying") or bool(word))
        try:
            complaints = list(self._judge(state, query, word))
        except Refused as error:
            complaints = [] if is_refusable else [f"is refused: {error}"]
        for complaint in complaints[:3]:
            yield f"the list {query} {complaint}"

    def _query(self, state: str, filters: Sequence[str]) -> tuple[dict[str, str], str]:
        """Returns the parameters, and the word of the errors that they ask for."""
        found = [task for task in self._tasks.values() if self._is_in(task, state)]
        # Choose by handler, because one handler may have most tasks.
        task = self._random.choice(
            list({each.handler: each for each in found or self._tasks.values()}.values())
        )
        word = next(filter(None, task.errors), "") or self._random.choice(WORDS)
        query = {"state": state, "queue": task.queue, "handler": task.handler, "error": word.lower()}
        query["cause"] = self._random.choice(self._causes[word] or ["v1:none"])
        query = {name: text for name, text in query.items() if text and name in ("state", *filters)}
        timed = [name for name in filters if name in ("since", "until", "due_before")]
        rows = self._untimed({"state": state} if state else {}) if timed else []
        for name in timed:
            times = [row["due"] if name == "due_before" else row["ended"] or row["submitted"] for row in rows]
            query[name] = self._random.choice([*filter(None, times)] or ["2026-01-01T00:00:00Z"])
        if {"since", "until"} <= set(query):
            query["since"], query["until"] = sorted((query["since"], query["until"]))
        return query, word if {"error", "cause"} & set(query) else ""

    def _untimed(self, query: Mapping[str, str]) -> list[Row]:
        rest = {name: text for name, text in query.items() if name not in ("since", "until", "due_before")}
        name = tuple(map(str, rest.items()))
        if name not in self._whole:
            self._whole[name] = self._pages(rest, 1000)
        return self._whole[name]

    def _pages(self, query: Mapping[str, str], limit: int) -> list[Row]:
        rows: list[Row] = []
        after: dict[str, str] = {}
        for _ in range(len(self._tasks) * 10):
            page = self._ask("/v1/tasks", {**query, "limit": limit, **after})
            assert page is not None
            if page["unreachable"] or len(page["tasks"]) > limit:
                raise Refused(f"a page has {len(page['tasks'])} tasks, and lacks {page['unreachable']}", 200)
            rows += page["tasks"]
            if page["next"] is None:
                return rows
            after = {"after": page["next"]}
        raise Refused("its pages never end", 200)

    @staticmethod
    def _is_in(task: Audited, state: str) -> bool:
        return state in ("", task.state, task.shown_as)

    def _bounds(self, state: str, query: Mapping[str, str], word: str) -> tuple[set[str], set[str]]:
        """Returns the tasks that the list must have and may have, if it asked for no time."""
        must = set()
        may = set()
        for task in self._tasks.values():
            names = query.get("queue", task.queue), query.get("handler", task.handler)
            if not self._is_in(task, state) or names != (task.queue, task.handler):
                continue
            is_sure = is_possible = True
            if word:
                # A dead letter or a suspect is found by the error that has made it one.
                only_last = state == "dead" or (state == "suspect" and "cause" not in query)
                is_possible = word in (task.errors[-1:] if only_last else task.errors) or not task.is_recorded
                is_sure = task.is_recorded and is_possible and state != "blocked"
                is_sure &= "cause" not in query or len(self._causes[word]) == 1
            elif not state:  # the tasks that have had an attempt
                is_possible = bool(task.errors) or not task.is_recorded
                is_sure = task.is_recorded and is_possible
            must |= {task.id} if is_sure else set()
            may |= {task.id} if is_possible else set()
        return must, may

    def _judge(self, state: str, query: dict[str, str], word: str) -> Iterator[str]:
        must, may = self._bounds(state, query, word)
        # Most lists get about three pages.
        rows = self._pages(query, min(1000, self._random.randint(len(may) // 4 + 1, len(may) // 2 + 1)))
        drift_s = DRIFT_S if state == "suspect" or "due_before" in query else 0
        if {"since", "until", "due_before"} & set(query):
            must &= {row["id"] for row in self._untimed(query) if _is_within(row, query, -drift_s)}
        shown = Counter(row["id"] for row in rows)
        lacking = must - shown.keys()
        if state == "executed":
            lacking = {each for each in lacking if not self._records.is_lost(self._tasks[each])}
        for what, ids in (
            ("lacks", lacking),
            ("wrongly has", shown.keys() - may),
            ("has twice", {each for each, count in shown.items() if count > 1}),
            ("has outside of its times", {row["id"] for row in rows if not _is_within(row, query, drift_s)}),
        ):
            if ids:
                yield f"{what} {len(ids)} tasks, such as {self._tasks.get(min(ids), min(ids))}"
        for row in rows:
            if (task := self._tasks.get(row["id"])) and (
                complaint := self._wrong_row(row, task, state, word)
            ):
                yield f"{complaint}: {row} is {task}"
        if state in ("", "executed", "dead", "cancelled"):
            is_of_history = state in ("", "executed") or "cause" in query or (word and state == "cancelled")
            until = math.inf
            for row in rows:
                if _seconds(row["ended"]) > until + 0.0005:  # times are whole milliseconds
                    yield f"is not newest first at task {row['id']}"
                until = min(until, self._recorded_by(row, bool(is_of_history)))
        dues = [_seconds(row["due"]) for row in rows if state in ("delayed", "retrying") and not word]
        if any(due > later + DRIFT_S for due, later in pairwise(dues)):
            yield "is not in the order of due times"

    def _recorded_by(self, row: Row, is_of_history: bool) -> float:
        """Returns the latest time at which a task may have ended that is listed after this one."""
        ended = _seconds(row["ended"])
        if is_of_history:
            return ended + self._records.late_s
        if row["state"] != "dead" or row["id"] not in self._tasks:
            return ended
        # Dead letters have the order in which they were stored. That was before we saw this one, unless it has
        # died again between two looks.
        seen_at = self._tasks[row["id"]].seen_at
        return seen_at if seen_at >= ended else math.inf

    def _wrong_row(self, row: Row, task: Audited, state: str, word: str) -> str:
        if (row["state"], row["queue"], row["handler"]) != (task.state, task.queue, task.handler):
            return "describes a task wrongly"
        if not (row["ended"] or row["submitted"]):
            return "has a task without a time"
        if word or not state:
            return ""  # its row shows one attempt
        if task.shown_as != (row["state_name"] if row["state_name"] in PARTS else ""):
            return "does not say for what a task waits"
        has_failed = task.is_recorded and task.errors and task.errors[-1]
        if (
            has_failed
            and state in ("delayed", "retrying", "dead", "suspect")
            and task.errors[-1] not in (row["error"] or "")
        ):
            return "does not show an error"
        return ""


def _is_within(row: Row, query: Mapping[str, str], margin_s: float) -> bool:
    at = _seconds(row["ended"] or row["submitted"])
    return (
        ("since" not in query or at >= _seconds(query["since"]) - margin_s)
        and ("until" not in query or at < _seconds(query["until"]) + margin_s)
        and (
            "due_before" not in query or 0 < _seconds(row["due"]) <= _seconds(query["due_before"]) + margin_s
        )
    )
