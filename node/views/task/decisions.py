"""Fetches the ledger's decisions from the histories of all nodes.

A node records the decisions of the entries that it applies. It lacks those that a snapshot has covered: because it
is new, was away for long, or was killed before it had written them. So no answer may rely on one node's record.
Nodes of earlier releases cannot be asked for their decisions, and count as having none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Annotated, Literal
from urllib.parse import urlencode

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, id_text
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import MissingAnswer, ask_all
from oncekeeper.node.history.model import EventKind, RecordedEvent
from oncekeeper.node.views.task.attempts import ASKED_MAX
from oncekeeper.node.views.task.shared_history import read_shared

LOOKED_AT_MAX = 1000  # decisions of one page, and tasks
NEWEST = 1 << 62
Count = Annotated[int, Meta(ge=0, le=NEWEST)]

PageStart = tuple[int, int, int]
"""Where a page begins: the index and the number of a decision, and how many of its tasks were passed."""


class WantedDecisions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    kind: Literal["cancelled", "resolved"] = "cancelled"
    what: str = ""
    since_ms: int = 0
    until_ms: int = 0
    index: Count = NEWEST
    number: Count = 0
    passed: Count = 0


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """``ids`` are those of its tasks that belong on the page; none if it lies outside the wanted time."""

    index: int
    number: int
    at_ms: int
    fence: int
    ids: Ids


class DecisionsAnswer(msgspec.Struct):
    """The newest decision comes first."""

    decisions: list[Decision]
    next: PageStart | None


class EventsAnswer(msgspec.Struct):
    """Each event has one id, and no reason."""

    events: list[RecordedEvent]


async def own_decisions(node: NodeApi, wanted: WantedDecisions) -> DecisionsAnswer:
    return await asyncio.to_thread(_page, node.records.decisions, wanted)


def _page(
    read: Callable[[EventKind, str, tuple[int, int], int], list[RecordedEvent]], wanted: WantedDecisions
) -> DecisionsAnswer:
    first = wanted.index, wanted.number
    events = read(EventKind[wanted.kind.upper()], wanted.what, first, LOOKED_AT_MAX)
    found: list[Decision] = []
    room = LOOKED_AT_MAX
    for looked, event in enumerate(events, 1):
        passed = wanted.passed if (event.index, event.number) == first else 0
        fits = wanted.since_ms <= event.at_ms and (not wanted.until_ms or event.at_ms < wanted.until_ms)
        ids = event.ids.part(passed, room) if fits else NO_IDS
        found.append(Decision(event.index, event.number, event.at_ms, event.fence, ids))
        room -= len(ids)
        if not room or looked == LOOKED_AT_MAX:
            return DecisionsAnswer(
                found, (event.index, event.number, passed + len(ids) if fits else len(event.ids))
            )
    return DecisionsAnswer(found, None)


async def decisions_and_silent(
    node: NodeApi, wanted: WantedDecisions
) -> tuple[DecisionsAnswer, dict[str, MissingAnswer]]:
    """Returns a page of the decisions that any node has, and for each node that gave no good answer the reason."""
    path = f"/v1/decisions?{urlencode(msgspec.structs.asdict(wanted))}"
    pages, silent = await _ask(node, own_decisions(node, wanted), path, DecisionsAnswer)
    pages += await read_shared(node, lambda history: [_page(history.decisions, wanted)], silent)
    # The page ends where the shortest one does. That node may have more decisions there, which the others lack.
    end = min((page.next for page in pages if page.next), key=_order, default=None)
    found = earliest(each for page in pages for each in page.decisions)[::-1]
    if end is not None:
        found = [each for each in found if (each.index, each.number) >= end[:2]]
        last = found[-1]
        passed = wanted.passed if end[:2] == (wanted.index, wanted.number) else 0
        found[-1] = msgspec.structs.replace(last, ids=last.ids.part(0, end[2] - passed))
    return DecisionsAnswer(found, end), silent


def _order(start: PageStart) -> PageStart:
    index, number, passed = start
    return -index, -number, passed


async def own_events(node: NodeApi, ids: Sequence[TaskId]) -> EventsAnswer:
    def read() -> list[RecordedEvent]:
        found = (event for task_id in ids for event in node.records.events(task_id))
        return [msgspec.structs.replace(event, reason="") for event in found]

    return EventsAnswer(await asyncio.to_thread(read))


async def events_and_silent(
    node: NodeApi, ids: Sequence[TaskId]
) -> tuple[dict[TaskId, list[RecordedEvent]], dict[str, MissingAnswer]]:
    """Returns the decisions about each task, the oldest first, and the nodes that gave no good answer."""
    found: dict[TaskId, list[RecordedEvent]] = {task_id: [] for task_id in ids}
    silent: dict[str, MissingAnswer] = {}
    for at in range(0, len(ids), ASKED_MAX):
        some = ids[at : at + ASKED_MAX]
        path = f"/v1/events?ids={','.join(map(id_text, some))}"
        answers, missing = await _ask(node, own_events(node, some), path, EventsAnswer)
        silent |= missing
        for event in (each for answer in answers for each in answer.events):
            found[next(iter(event.ids))].append(event)
    for event in await read_shared(node, lambda history: history.events_of(ids), silent) if ids else ():
        found[next(iter(event.ids))].append(event)
    return {task_id: earliest(some) for task_id, some in found.items()}, silent


def earliest[Copy: (Decision, RecordedEvent)](copies: Iterable[Copy]) -> list[Copy]:
    """Returns one copy of each decision, in the order of the ledger.

    An older program notes when it applies a decision, so the earliest time is the nearest to the true one."""
    found: dict[tuple[int, int], Copy] = {}
    for each in sorted(copies, key=lambda copy: (copy.index, copy.number, copy.at_ms)):
        found.setdefault((each.index, each.number), each)
    return list(found.values())


async def _ask[T](
    node: NodeApi, own: Awaitable[T], path: str, kind: type[T]
) -> tuple[list[T], dict[str, MissingAnswer]]:
    ours, (answers, silent) = await asyncio.gather(own, ask_all(node, path, kind))
    return [ours, *answers.values()], {name: why for name, why in silent.items() if not why.lacks_route}
