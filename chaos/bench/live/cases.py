"""The kinds of live traffic, by the names that ``--case`` takes."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LiveCase:
    """Who submits, and how. A *sender* is a thread or coroutine. It submits its next task as soon as the one before
    is stored."""

    what: str
    programs: int = 8
    senders: int = 1  # threads of each program, or its coroutines
    is_async: bool = False
    per_s: int = 0  # of each sender; 0: as many as it can
    way: str = ""  # the argument of ``connect``, see producer.py


REST = "rest"
PACED = "paced"
HTTP = "http"
BACKLOG = "backlog"
OUTAGE = "outage"
CASES = {
    REST: LiveCase("at rest", programs=0),
    PACED: LiveCase("200 tasks a second", programs=1, per_s=200),
    "one": LiveCase("one program", programs=1),
    "eight": LiveCase("eight programs"),
    "keys": LiveCase("eight programs, with keys", way="keys"),
    "many": LiveCase("32 programs", programs=32),
    "threads": LiveCase("64 threads in one program", programs=1, senders=64),
    "coroutines": LiveCase("64 coroutines in one program", programs=1, senders=64, is_async=True),
    HTTP: LiveCase("eight programs, by HTTP"),
    "results": LiveCase("eight programs, with keep_result=True", way="results"),
    BACKLOG: LiveCase("a backlog of single submits, after a pause of the queue"),
    OUTAGE: LiveCase("a backlog of single submits, after all nodes were stopped"),
}
