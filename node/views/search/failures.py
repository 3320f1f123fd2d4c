"""Finds out why tasks failed lately, by cause, from the histories of all nodes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Protocol

import msgspec
from msgspec import Meta

from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import Faults, MissingAnswer, ask_all, faults_of
from oncekeeper.node.history.model import GAVE_UP, CauseHour, HistoryAway, Page, SearchTooLong, TaskFilter
from oncekeeper.node.views.attention.doubt_causes import doubt_groups
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.shared_history import DATABASE, shared_history
from oncekeeper.node.views.task.state import is_dead_since
from oncekeeper.node.views.task.texts import when

if TYPE_CHECKING:
    from oncekeeper.node.history.postgres import HistoryDatabase

HOUR_MS = 3_600_000
EXAMPLES_MAX = 100  # causes for which a node looks up an error
LOOKED_AT_MAX = 2000  # tasks that gave up, to see which of them have not been retried


class DeadOfCause(msgspec.Struct, frozen=True):
    """The tasks of a cause that gave up and have not been retried."""

    count: int = 0
    first_ms: int = 0
    more: bool = False  # not all were looked at
    handlers: tuple[str, ...] = ()  # nodes of release 0.1.0 lack this field


class LocalCauses(msgspec.Struct, frozen=True):
    """What one node knows. Nodes send it to each other as JSON."""

    hours: tuple[CauseHour, ...]
    dead: dict[str, DeadOfCause] = {}  # by the id of their cause
    examples: dict[str, str] = {}  # likewise: the error of the newest failure


class CauseRow(msgspec.Struct, kw_only=True):
    cause: str
    title: str
    example: Annotated[str | None, Meta(description="the error of one of these attempts")] = None
    place: str | None
    by_hour: Annotated[list[int], Meta(description="failed attempts, the present hour last")]
    handlers: Annotated[list[str], Meta(description="the one that failed most comes first")] = []
    failed: Annotated[int, Meta(description="attempts")] = 0
    dead: Annotated[int, Meta(description="dead letters that have not been retried")] = 0
    dead_more: Annotated[bool, Meta(description="there may be more; not all were looked at")] = False
    dead_since: Annotated[str | None, Meta(description="when the first of them gave up")] = None
    dead_handlers: Annotated[list[str], Meta(description="the handlers of these tasks")] = []
    in_doubt: Annotated[int, Meta(description="tasks that wait for a person")] = 0
    first: str | None = None
    last: str | None = None


class ErrorsAnswer(msgspec.Struct):
    errors: list[CauseRow]
    unreachable: list[str]
    faults: Faults = {}


async def failures(node: NodeApi, hours: int, limit: int) -> ErrorsAnswer:
    since_ms = first_hour_ms(hours)
    own = await own_failures(node, since_ms)
    answers, silent = await ask_all(node, f"/v1/errors?local=1&hours={hours}", LocalCauses)
    if (history := shared_history(node)) is not None:
        try:
            own = await _failures_in(node, history, history.ask, since_ms)
        except (HistoryAway, SearchTooLong) as error:
            silent[DATABASE] = MissingAnswer(str(error))
    rows = _united([own, *answers.values()], since_ms, hours)
    is_explained = sum(row.dead for row in rows) >= node.ledger.counts().dead
    if not is_explained and history is None and node.history is not None:
        former = _FormerNodes(node.history, (node.identity.node, *answers))
        try:
            old = await _failures_in(node, former, node.history.ask, since_ms)
            rows = _united([own, *answers.values(), old], since_ms, hours)
        except (HistoryAway, SearchTooLong) as error:
            silent[DATABASE] = MissingAnswer(str(error))
    if sum(row.dead for row in rows) >= node.ledger.counts().dead:
        for row in rows:
            row.dead_more = False
    in_doubt = {group.cause.id: len(group.tasks) for group in await doubt_groups(Inquiry(node))}
    for row in rows:
        row.in_doubt = in_doubt.get(row.cause, 0)
    return ErrorsAnswer(rows[:limit], sorted(silent), faults_of(silent))


def first_hour_ms(hours: int) -> int:
    return (wall_ms() // HOUR_MS - (hours - 1)) * HOUR_MS


async def own_failures(node: NodeApi, since_ms: int) -> LocalCauses:
    if (history := shared_history(node)) is not None:
        await history.shipped()  # PostgreSQL answers for all containers, so that nothing counts twice
        return LocalCauses(())
    return await _failures_in(node, node.records, asyncio.to_thread, since_ms)


class _History(Protocol):
    def cause_hours(self, since_ms: int) -> list[CauseHour]: ...

    def search(self, wanted: TaskFilter, limit: int) -> Page: ...


class _FormerNodes(msgspec.Struct):
    """The history of nodes and containers that are gone, which may have left dead letters."""

    database: HistoryDatabase
    present: tuple[str, ...]

    def cause_hours(self, since_ms: int) -> list[CauseHour]:
        return self.database.cause_hours(since_ms, self.present)

    def search(self, wanted: TaskFilter, limit: int) -> Page:
        return self.database.search(msgspec.structs.replace(wanted, except_nodes=self.present), limit)


async def _failures_in(
    node: NodeApi, history: _History, in_thread: Callable[..., Awaitable[Any]], since_ms: int
) -> LocalCauses:
    hours: list[CauseHour] = await in_thread(history.cause_hours, since_ms)
    gave_up: Counter[str] = Counter()
    for hour in hours:
        if hour.gave_up:
            gave_up[hour.cause.id] += hour.gave_up
    dead: dict[str, DeadOfCause] = {}
    left = LOOKED_AT_MAX
    # A cause with very many tasks comes last, so that all others are still counted exactly.
    for cause in sorted(gave_up, key=lambda one: gave_up[one]):
        wanted = TaskFilter(GAVE_UP, cause=cause)
        ended = (await in_thread(history.search, wanted, left)).attempts if left else ()
        left -= len(ended)
        still = [each for each in ended if is_dead_since(node.ledger, next(iter(each.ids)), each.fence)]
        first_ms = min((each.ended_ms for each in still), default=0)
        dead[cause] = DeadOfCause(len(still), first_ms, not left, tuple({each.handler for each in still}))
    newest = sorted(hours, key=lambda hour: (not hour.gave_up, -hour.last_ms))
    causes = list(dict.fromkeys(hour.cause.id for hour in newest))[:EXAMPLES_MAX]
    return LocalCauses(tuple(hours), dead, await in_thread(_examples, history, causes))


def _examples(history: _History, causes: Sequence[str]) -> dict[str, str]:
    """Blocks on the disk."""
    found = ((cause, history.search(TaskFilter((), cause=cause), 1).attempts) for cause in causes)
    return {cause: attempts[0].error for cause, attempts in found if attempts}


def _united(found: Iterable[LocalCauses], since_ms: int, hours: int) -> list[CauseRow]:
    rows: dict[str, CauseRow] = {}
    handlers: dict[str, Counter[str]] = {}
    spans: dict[str, tuple[int, int]] = {}
    dead_since: dict[str, int] = {}
    dead_handlers: dict[str, set[str]] = {}
    for known in found:
        for hour in known.hours:
            cause = hour.cause
            row = rows.get(cause.id)
            if row is None:
                row = rows[cause.id] = CauseRow(
                    cause=cause.id, title=cause.title, place=cause.place or None, by_hour=[0] * hours
                )
            # The clocks of two nodes may differ, so an hour may lie outside the range that was asked for.
            row.by_hour[min(max(0, (hour.hour_ms - since_ms) // HOUR_MS), hours - 1)] += hour.failed
            handlers.setdefault(cause.id, Counter())[hour.handler] += hour.failed
            first_ms, last_ms = spans.get(cause.id, (hour.first_ms, hour.last_ms))
            spans[cause.id] = min(first_ms, hour.first_ms), max(last_ms, hour.last_ms)
        for cause_id, example in known.examples.items():
            rows[cause_id].example = rows[cause_id].example or example
        for cause_id, dead in known.dead.items():
            rows[cause_id].dead += dead.count
            rows[cause_id].dead_more |= dead.more
            if dead.count:
                dead_since[cause_id] = min(dead.first_ms, dead_since.get(cause_id, dead.first_ms))
                gave_up = (hour.handler for hour in known.hours if hour.gave_up and hour.cause.id == cause_id)
                dead_handlers.setdefault(cause_id, set()).update(dead.handlers or gave_up)
    for cause_id, row in rows.items():
        row.failed = sum(row.by_hour)
        row.handlers = [name for name, _ in handlers[cause_id].most_common()]
        row.dead_handlers = [name for name in row.handlers if name in dead_handlers.get(cause_id, ())]
        row.first, row.last = map(when, spans[cause_id])
        row.dead_since = when(dead_since.get(cause_id, 0))
    return sorted(rows.values(), key=lambda row: (not row.dead, -spans[row.cause][1]))
