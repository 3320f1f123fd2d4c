"""Keeps sums of a node's attempts over time, by queue and handler, in its history file. Charts are drawn from them.

The transaction that stores attempts also adds them to ``recent_sums``, so each attempt counts once. That table is
small, and usually costs one more page for each commit. Once a minute its rows move to ``sums``, where each of the
PERIODS has steps of its own length. A read adds up both tables.

``sum_spans`` says when the node was counting. Nothing is known of other times: the node may have been down, an
earlier release may have run, or an old copy of the file may have been put back.

An attempt counts when it ends. Each node keeps its own sums, so those of a removed node are missing, and a crash
loses the last moment. Tasks that count as executed after a doubt are named separately. Beyond 500 handlers in one
bar, a node adds up the rest as "other handlers".
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

import msgspec

from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent

MINUTE_MS = 60_000
PeriodName = Literal["hour", "day", "week"]


class Period(NamedTuple):
    step_ms: int
    steps: int

    def first_ms(self, now_ms: int) -> int:
        """Returns when the first step begins. The last step contains ``now_ms``."""
        return (now_ms // self.step_ms - self.steps + 1) * self.step_ms


PERIODS: dict[PeriodName, Period] = {
    "hour": Period(MINUTE_MS, 60),
    "day": Period(10 * MINUTE_MS, 144),
    "week": Period(60 * MINUTE_MS, 168),
}
OTHERS = "*"
HANDLERS_MAX = 500
"""A step names so many handlers. Further ones are added up for each queue, as the handler OTHERS."""
ROWS_MAX = 600
"""If a step has so many rows, further queues are added up, too, as the queue OTHERS."""
SPANS_MAX = 1000
RESTART_MS_MAX = 60_000  # a clean restart that takes longer leaves a gap
_AFTER_DOUBT = "?"  # the queue and handler of tasks that were resolved as executed; the ledger knows neither


class Sum(msgspec.Struct, array_like=True):
    """What the attempts that ended in some time add up to. Nodes send it to each other as a JSON array."""

    executed: int = 0
    failed: int = 0
    dead: int = 0  # a part of ``failed``
    waits: int = 0  # first attempts whose waiting time is known
    waited_ms: float = 0
    runs: int = 0  # attempts whose run time is known
    ran_us: float = 0
    waited_ms_max: int = 0

    def add(self, other: Sum) -> None:
        self.executed += other.executed
        self.failed += other.failed
        self.dead += other.dead
        self.waits += other.waits
        self.waited_ms += other.waited_ms
        self.runs += other.runs
        self.ran_us += other.ran_us
        self.waited_ms_max = max(self.waited_ms_max, other.waited_ms_max)

    def count(self, attempt: Attempt) -> None:
        tasks = len(attempt.ids)
        ending = attempt.ending
        if ending is Ending.DONE:
            self.executed += tasks
        elif ending in (Ending.RETRY, Ending.DEAD, Ending.DOUBT):
            self.failed += tasks
            self.dead += tasks * (ending is Ending.DEAD)
        if attempt.run_us:
            self.runs += tasks
            self.ran_us += tasks * attempt.run_us
        if attempt.ready_ms and attempt.started_ms:
            waited_ms = max(0, attempt.started_ms - attempt.ready_ms)  # the two times come from two clocks
            self.waits += tasks
            self.waited_ms += tasks * waited_ms
            self.waited_ms_max = max(self.waited_ms_max, waited_ms)


class LocalSums(msgspec.Struct, frozen=True):
    """What one node knows of a period. Nodes send it to each other as JSON."""

    steps: list[tuple[int, Sum]]  # by the time at which the step begins
    handlers: list[tuple[str, str, Sum]]  # by queue and handler
    spans: list[tuple[int, int]]  # from when until when it was counting, the oldest first
    unnamed: list[int]  # steps in which some of the wanted attempts may stand under OTHERS
    after_doubt: int


SumKey = tuple[int, str, str]
"""The beginning of a step, a queue and a handler."""

_NAMES = Sum.__struct_fields__
_COLUMNS = ", ".join(f"{name} NUMERIC NOT NULL" for name in _NAMES)
SCHEMA = f"""
CREATE TABLE IF NOT EXISTS recent_sums (
    at_ms INTEGER, queue TEXT, handler TEXT, {_COLUMNS}, PRIMARY KEY (at_ms, queue, handler)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS sums (
    step_ms INTEGER, at_ms INTEGER, queue TEXT, handler TEXT, {_COLUMNS},
    PRIMARY KEY (step_ms, at_ms, queue, handler)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS sum_spans (
    span INTEGER PRIMARY KEY, began_ms INTEGER NOT NULL, until_ms INTEGER NOT NULL, is_closed INTEGER NOT NULL
);
"""
_ADD = (
    f"{', ?' * len(_NAMES)}) ON CONFLICT ({{key}}) DO UPDATE SET "
    + "".join(f"{name} = {name} + excluded.{name}, " for name in _NAMES[:-1])
    + "waited_ms_max = max(waited_ms_max, excluded.waited_ms_max)"
)
_ADD_RECENT = "INSERT INTO recent_sums VALUES (?, ?, ?" + _ADD.format(key="at_ms, queue, handler")
_ADD_STEP = "INSERT INTO sums VALUES (?, ?, ?, ?" + _ADD.format(key="step_ms, at_ms, queue, handler")
_TOTALS = "".join(f"sum({name}), " for name in _NAMES[:-1]) + "max(waited_ms_max)"
_OF_PERIOD = f"""(
    SELECT at_ms, queue, handler, {", ".join(_NAMES)} FROM sums
    WHERE step_ms = :step AND at_ms BETWEEN :first AND :now
    UNION ALL
    SELECT at_ms / :step * :step, queue, handler, {", ".join(_NAMES)} FROM recent_sums
    WHERE at_ms >= :first AND at_ms / :step * :step <= :now
)"""
_WANTED = f"queue <> '{_AFTER_DOUBT}' AND :queue IN ('', queue) AND :handler IN ('', handler)"
_LAST_SPAN = "span = (SELECT max(span) FROM sum_spans)"


class SumTables:
    """The sums in one connection to the history file. The caller begins and commits the transactions."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._minute_ms = 0  # the newest minute at the last write

    def start(self, now_ms: int, last_attempt_ms: int) -> None:
        """Notes that the node counts from now on. ``last_attempt_ms``: when the newest stored attempt ended."""
        db = self._db
        goes_on = db.execute(
            f"UPDATE sum_spans SET is_closed = 0 WHERE {_LAST_SPAN} AND is_closed AND until_ms >= ?",
            (max(last_attempt_ms, now_ms - RESTART_MS_MAX),),
        ).rowcount
        if not goes_on:
            db.execute("INSERT INTO sum_spans VALUES (NULL, ?, ?, 0)", (now_ms, now_ms))
            db.execute("DELETE FROM sum_spans WHERE span <= last_insert_rowid() - ?", (SPANS_MAX,))

    def stop(self, now_ms: int) -> None:
        """Notes that all attempts until now were counted, and that no more follow."""
        self._db.execute(f"UPDATE sum_spans SET until_ms = ?, is_closed = 1 WHERE {_LAST_SPAN}", (now_ms,))

    def count(self, attempts: Iterable[Attempt], events: Iterable[RecordedEvent] = ()) -> None:
        found: dict[SumKey, Sum] = {}
        for one in attempts:
            key = one.ended_ms - one.ended_ms % MINUTE_MS, one.queue, one.handler
            if (known := found.get(key)) is None:
                known = found[key] = Sum()
            known.count(one)
        for event in events:
            if event.kind is EventKind.RESOLVED and event.what == "executed":
                key = event.at_ms - event.at_ms % MINUTE_MS, _AFTER_DOUBT, _AFTER_DOUBT
                found.setdefault(key, Sum()).executed += len(event.ids)
        if found:
            self.add(found)

    def add(self, minutes: dict[SumKey, Sum]) -> None:
        minute_ms = max(minutes)[0]
        if minute_ms != self._minute_ms:
            # If the transaction fails, the rows move a minute later. Reads find them in both places.
            self._minute_ms = minute_ms
            self._move(minute_ms)
        self._db.executemany(
            _ADD_RECENT, [key + msgspec.structs.astuple(each) for key, each in minutes.items()]
        )

    def _move(self, now_ms: int) -> None:
        """Moves the recent sums into the steps of each period, and deletes the steps that no chart shows."""
        db = self._db
        # The busiest handlers come first, so that they keep their names.
        recent = db.execute("SELECT * FROM recent_sums ORDER BY executed + failed DESC").fetchall()
        for period in PERIODS.values():
            db.executemany(_ADD_STEP, self._in_steps(recent, period.step_ms))
            # One more step is kept for a node that asks with a clock that is behind.
            before_ms = period.first_ms(now_ms) - period.step_ms
            db.execute("DELETE FROM sums WHERE step_ms = ? AND at_ms < ?", (period.step_ms, before_ms))
        db.execute("DELETE FROM recent_sums")
        db.execute(f"UPDATE sum_spans SET until_ms = max(until_ms, ?) WHERE {_LAST_SPAN}", (now_ms,))

    def _in_steps(self, recent: Sequence[tuple[int, str, str]], step_ms: int) -> list[tuple[object, ...]]:
        named: dict[int, set[tuple[str, str]]] = {}
        rows: list[tuple[object, ...]] = []
        for row in recent:
            minute_ms, queue, handler = row[:3]
            at_ms = minute_ms - minute_ms % step_ms
            if at_ms not in named:
                which = "SELECT queue, handler FROM sums WHERE step_ms = ? AND at_ms = ?"
                named[at_ms] = set(self._db.execute(which, (step_ms, at_ms)))
            names = named[at_ms]
            name = (queue, handler)
            if name not in names and len(names) >= HANDLERS_MAX and queue != _AFTER_DOUBT:
                has_room = (queue, OTHERS) in names or len(names) < ROWS_MAX
                name = queue if has_room else OTHERS, OTHERS
            names.add(name)
            rows.append((step_ms, at_ms, *name, *row[3:]))
        return rows

    def read(self, period: Period, now_ms: int, queue: str, handler: str) -> LocalSums:
        """Returns the sums of the period that ends now. An empty queue or handler matches all."""
        db = self._db
        first_ms = period.first_ms(now_ms)
        given = {"step": period.step_ms, "first": first_ms, "now": now_ms, "queue": queue, "handler": handler}
        steps = db.execute(f"SELECT at_ms, {_TOTALS} FROM {_OF_PERIOD} WHERE {_WANTED} GROUP BY 1", given)
        handlers = db.execute(
            f"SELECT queue, handler, {_TOTALS} FROM {_OF_PERIOD} WHERE {_WANTED} GROUP BY 1, 2", given
        )
        special = db.execute(
            f"SELECT at_ms, queue, executed FROM {_OF_PERIOD} WHERE handler IN (:others, :doubt)",
            given | {"others": OTHERS, "doubt": _AFTER_DOUBT},
        ).fetchall()

        def may_hide_some(of_queue: str) -> bool:
            if of_queue == OTHERS:
                return bool(queue or handler)
            return bool(handler) and of_queue != _AFTER_DOUBT and queue in ("", of_queue)

        spans = db.execute("SELECT began_ms, until_ms FROM sum_spans ORDER BY span").fetchall()
        if spans:
            spans[-1] = spans[-1][0], now_ms
        return LocalSums(
            steps=[(row[0], Sum(*row[1:])) for row in steps],
            handlers=[(row[0], row[1], Sum(*row[2:])) for row in handlers],
            spans=spans,
            unnamed=sorted({at_ms for at_ms, of_queue, _ in special if may_hide_some(of_queue)}),
            after_doubt=sum(executed for _, of_queue, executed in special if of_queue == _AFTER_DOUBT),
        )
