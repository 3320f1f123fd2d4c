"""The records of the history: the attempts that ran on this node, and the ledger's decisions about tasks in doubt,
cancellations, retries and merged tasks.

The history is for people and for results. Only the ledger decides whether a task may run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, IntEnum

import msgspec

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.raft.ledger.answers import Answered, Outcome
from oncekeeper.raft.ledger.commands import Revive
from oncekeeper.raft.ledger.events import (
    Deleted,
    Effects,
    LettersClosed,
    MergeEnded,
    Resolved,
    Suspected,
    Testified,
)
from oncekeeper.text.cutting import quoted
from oncekeeper.worker.causes import Cause

MERGED_A_ROW = 1000  # runs or keys


class HistoryAway(Exception):
    """PostgreSQL, which has the history, cannot be used now. The message says why; it contains no password."""


class SearchTooLong(Exception):
    """PostgreSQL has stopped a search."""


class Ending(IntEnum):
    """How an attempt ended, as this node reported it to the ledger. Values are part of the file format."""

    DONE = 1
    RETRY = 2  # it failed, and another attempt follows
    DEAD = 3  # it failed, and none follows
    DOUBT = 4  # its worker was lost while it ran, so the task is in doubt
    RELEASED = 5  # never started, given back
    LAPSED = 6  # it ended, but the node's session had lapsed: what it reported counts as evidence


GAVE_UP = (Ending.DEAD, Ending.DOUBT)
"""Failures after which the task may be dead. A task in doubt becomes dead if the evidence says that it failed."""


class Attempt(msgspec.Struct, frozen=True):
    """Tasks of one claim that ended in the same way. Times are milliseconds since the epoch by the
    clock of the node that ran them; 0 is unknown."""

    ids: Ids
    queue: str
    handler: str
    node: str
    fence: int
    attempt: int
    claimed_ms: int
    started_ms: int
    ended_ms: int
    ending: Ending
    results: tuple[bytes, ...] | None = None  # JSON texts in the order of ids; None where all were null
    error: str = ""
    trace: str = ""
    traceparent: str = ""
    cause: Cause | None = None  # of a failure; None if it ended well, or in a row of release 107214b7
    # These two only go into the sums (sums.py). A row that was read from the file has 0, which means unknown.
    ready_ms: int = 0  # since when the tasks could run, if this is their first attempt
    run_us: float = 0  # the mean run time of the tasks that a worker reported together with these

    def of(self, task_id: TaskId) -> Attempt | None:
        """Returns the attempt with only this id, or None if the id is not in it."""
        at = position(self.ids, task_id)
        return None if at is None else self.at(at)

    def at(self, place: int) -> Attempt:
        results = None if self.results is None else (self.results[place],)
        return msgspec.structs.replace(self, ids=self.ids.part(place, 1), results=results)


Finished = tuple[Ids, int]
"""Tasks whose handler has returned, and when (epoch milliseconds)."""


class OutputLine(msgspec.Struct, frozen=True, array_like=True):
    """A line that a task has printed or logged."""

    at_ms: int
    level: int  # of Python's logging
    text: str
    logger: str = ""  # empty: it was printed
    exception: str = ""


class TaskOutput(msgspec.Struct, frozen=True):
    """What one attempt of a task has printed and logged."""

    task: str  # text form of the id
    fence: int
    attempt: int
    at_ms: int  # when the attempt ended; later lines have their own time
    lines: tuple[OutputLine, ...]


class EventKind(IntEnum):
    """Values are part of the file format."""

    SUSPECTED = 1
    TESTIFIED = 2
    RESOLVED = 3
    CANCELLED = 4
    REVIVED = 5
    MERGED = 6  # the tasks have ended with the one that stood for them. Only from the ledger's version 6 on


class RecordedEvent(msgspec.Struct, frozen=True):
    """What the ledger decided at a Raft index. ``number`` tells the events of one index apart."""

    index: int
    number: int
    kind: EventKind
    ids: Ids
    at_ms: int  # epoch (entry_times.py)
    fence: int = 0
    node: str = ""  # the node whose claim the event is about
    incarnation: int = 0
    what: str = ""  # SUSPECTED: why; TESTIFIED: the fact; RESOLVED: the verdict; MERGED: their new state
    by: str = ""  # MERGED: the id of the other task
    reason: str = ""

    def of(self, task_id: TaskId) -> RecordedEvent | None:
        at = position(self.ids, task_id)
        return None if at is None else msgspec.structs.replace(self, ids=self.ids.part(at, 1))


class TaskFilter(msgspec.Struct, frozen=True):
    """The conditions of a search. An empty field matches everything."""

    endings: tuple[Ending, ...] = ()
    queue: str = ""
    handler: str = ""
    since_ms: int = 0  # ended at or after
    until_ms: int = 0  # ended before
    error: str = ""  # a part of the error's text, letter case ignored
    cause: str = ""  # its id
    except_nodes: tuple[str, ...] = ()  # only for PostgreSQL, which has the attempts of all nodes

    def matches(self, attempt: Attempt) -> bool:
        return (
            (not self.endings or attempt.ending in self.endings)
            and (not self.queue or attempt.queue == self.queue)
            and (not self.handler or attempt.handler == self.handler)
            and attempt.ended_ms >= self.since_ms
            and (not self.until_ms or attempt.ended_ms < self.until_ms)
            and (not self.error or self.error.casefold() in attempt.error.casefold())
            and (not self.cause or (attempt.cause is not None and attempt.cause.id == self.cause))
        )


class CauseHour(msgspec.Struct, frozen=True):
    """The failures of one cause and handler that ended within one hour on this node."""

    cause: Cause
    handler: str
    hour_ms: int  # when it began
    failed: int  # attempts
    gave_up: int  # those among them with an ending of GAVE_UP
    first_ms: int
    last_ms: int


class DoubtedAttempts(msgspec.Struct, frozen=True):
    """Attempts of one handler that ended in doubt for the same cause."""

    cause: Cause
    handler: str
    claims: list[tuple[int, Ids]]  # each with its fence


def doubted_attempts(
    rows: Iterable[tuple[str, str | None, str, int, Ids]], show: Callable[[str], str]
) -> list[DoubtedAttempts]:
    """Groups rows of (id of the cause, its stored title, handler, fence, ids). ``show`` decrypts a title."""
    found: dict[tuple[str, str], DoubtedAttempts] = {}
    for cause, title, handler, fence, ids in rows:
        if (cause, handler) not in found:
            # A title is deleted with the last hour of its cause, which may be before its last row.
            found[cause, handler] = DoubtedAttempts(Cause(cause, show(title or cause)), handler, [])
        found[cause, handler].claims.append((fence, ids))
    return list(found.values())


class NoCursor(ValueError):
    """The client's ``after`` is no place on an earlier page."""

    def __init__(self, text: str) -> None:
        super().__init__(f"after={quoted(text, 40)} must be the 'next' of an earlier page")


class Cursor(msgspec.Struct, frozen=True, order=True):
    """A place in the search order: the newest row comes first,
    and the tasks of a row are in the order of its ids."""

    row: int
    place: int

    @classmethod
    def parse(cls, text: str) -> Cursor:
        row, dot, place = text.partition(".")
        if not (dot and len(text) <= 40 and text.isascii() and row.isdigit() and place.isdigit()):
            raise NoCursor(text)
        return cls(min(int(row), 2**63 - 1), min(int(place), 2**63 - 1))


class Page(msgspec.Struct, frozen=True):
    """Single tasks (each Attempt has one id), newest first. ``next`` is None on the last page."""

    attempts: tuple[Attempt, ...]
    places: tuple[str, ...]  # the place of each attempt; a later page may start after any of them
    next: str | None


def page_of(rows: Iterable[tuple[str, Attempt]], limit: int, after: str | None) -> Page:
    """Makes a page of rows and their names. ``after`` is a place of an earlier page, in the first row or before it:
    the name of its row, a dot, and the position in the row's ids."""
    row_before, _, place = (after or "").rpartition(".")
    found: list[Attempt] = []
    places: list[str] = []
    for name, attempt in rows:
        for at in range(int(place) + 1 if name == row_before else 0, len(attempt.ids)):
            if len(found) == limit:
                return Page(tuple(found), tuple(places), places[-1] if places else after)
            found.append(attempt.at(at))
            places.append(f"{name}.{at}")
    return Page(tuple(found), tuple(places), None)


def position(ids: Ids, task_id: TaskId) -> int | None:
    """Returns the position of ``task_id`` in the order of ``ids``, or None if it is not there."""
    before = 0
    if isinstance(task_id, int):
        for start, count in ids.runs:
            if start <= task_id < start + count:
                return before + task_id - start
            before += count
        return None
    try:
        return sum(count for _, count in ids.runs) + ids.keys.index(task_id)
    except ValueError:
        return None


def _in_words(member: Enum) -> str:
    return member.name.lower().replace("_", " ")


def recorded(effects: Effects, at_ms: int) -> list[RecordedEvent]:
    """Returns the events of an applied entry that belong into the history."""
    if effects.repeated:
        return []
    return [
        msgspec.structs.replace(event, number=number)
        for number, event in enumerate(_rare(effects, at_ms))
        if len(event.ids)
    ]


def _in_rows(ids: Ids) -> Iterator[Ids]:
    """Cuts the ids of a long burst, because a look-up of one task decodes its whole row."""
    if len(ids.runs) + len(ids.keys) <= MERGED_A_ROW:
        yield ids
        return
    for at in range(0, len(ids.runs), MERGED_A_ROW):
        yield Ids(ids.runs[at : at + MERGED_A_ROW])
    for at in range(0, len(ids.keys), MERGED_A_ROW):
        yield Ids((), ids.keys[at : at + MERGED_A_ROW])


def _rare(effects: Effects, at_ms: int) -> Iterator[RecordedEvent]:
    index = effects.index
    # A proposal that cancels and revives the same task is the retry of a task that the ledger had forgotten.
    retried = [command.ids for command in effects.proposal.commands if type(command) is Revive]
    for event in effects.events:
        match event:
            case Suspected(ids, fence, node, incarnation, why):
                yield RecordedEvent(
                    index, 0, EventKind.SUSPECTED, ids, at_ms, fence, node, incarnation, what=why
                )
            case Testified(ids, fence, node, fact):
                yield RecordedEvent(
                    index, 0, EventKind.TESTIFIED, ids, at_ms, fence, node, what=_in_words(fact), by=node
                )
            case Resolved(ids, fence, verdict, by, reason):
                what = _in_words(verdict)
                yield RecordedEvent(
                    index, 0, EventKind.RESOLVED, ids, at_ms, fence, what=what, by=by, reason=reason
                )
            case LettersClosed(ids, by, reason):
                yield RecordedEvent(
                    index, 0, EventKind.CANCELLED, ids, at_ms, what="closed", by=by, reason=reason
                )
            case MergeEnded(ids, into, _, is_executed):
                what = "executed" if is_executed else "cancelled"
                for some in _in_rows(ids):
                    yield RecordedEvent(index, 0, EventKind.MERGED, some, at_ms, what=what, by=id_text(into))
            case Deleted(ids, by) if ids not in retried:
                yield RecordedEvent(index, 0, EventKind.CANCELLED, ids, at_ms, by=by)
            case _:
                pass
    # A retry has no event of its own (Freed is for all tasks that may run again),
    # so look at the answer to its command.
    for command, answer in zip(effects.proposal.commands, effects.answers, strict=True):
        if type(command) is Revive and isinstance(answer, Answered):
            for ids, _, outcome in cut(command.ids, [(span.count, span.outcome) for span in answer.spans]):
                if outcome is Outcome.SETTLED:
                    yield RecordedEvent(index, 0, EventKind.REVIVED, ids, at_ms, by=command.by)
