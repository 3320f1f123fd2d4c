"""Groups the tasks that wait for a person by the cause of their doubt.

The ledger knows which tasks wait, and whether their holder was lost. Of all others, the history of the attempt has
the cause, under the same id as in `oncekeeper errors`. If no history has it, they share a cause that says so.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.dedup.suspects import Suspect, sort_key
from oncekeeper.errors import LogUnusable
from oncekeeper.log.locating import entries_of, parked_among, parked_messages
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import MissingAnswer, ask_all
from oncekeeper.node.history.model import DoubtedAttempts, HistoryAway, SearchTooLong
from oncekeeper.node.views.attention.needs import DoubtCause
from oncekeeper.node.views.task.attempts import cause_of_doubt
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.shared_history import DATABASE
from oncekeeper.worker.causes import Cause

CAUSES_MAX = 100
NAMED_AT_ONCE = 200  # messages to read at a time; other questions wait for the log's thread meanwhile

_Waiting = dict[TaskId, Suspect]


class LocalDoubts(msgspec.Struct, frozen=True):
    """What one node's history has of the tasks in doubt. Nodes send it to each other as JSON."""

    attempts: list[DoubtedAttempts]


@dataclass
class DoubtGroup:
    """The tasks of one cause."""

    cause: Cause
    tasks: dict[TaskId, Suspect] = field(default_factory=dict)
    handlers: Counter[str] = field(default_factory=Counter)  # "": the handler is not known

    def summary(self, now_ms: int) -> DoubtCause:
        return DoubtCause(
            cause=self.cause.id,
            title=self.cause.title,
            count=len(self.tasks),
            handlers=dict(self.handlers.most_common()),
            since_ms_ago=max(0, now_ms - min(each.since_ms for each in self.tasks.values())),
            task=id_text(min(self.tasks, key=sort_key)),
        )


class _Groups:
    """Moves tasks from ``left`` into their groups. That is slow for many tasks, so call it in a thread."""

    def __init__(self, held: Iterable[tuple[Ids, Suspect]], handler: str) -> None:
        self.left: _Waiting = {task_id: suspect for ids, suspect in held for task_id in ids}
        self.by_cause: dict[str, DoubtGroup] = {}
        self._handler = handler

    def put(self, task_id: TaskId, handler: str, recorded: Cause | None) -> None:
        suspect = self.left.pop(task_id)
        if self._handler not in ("", handler):
            return
        cause = cause_of_doubt(suspect.why, suspect.held_reason, recorded)
        if (group := self.by_cause.get(cause.id)) is None:
            group = self.by_cause[cause.id] = DoubtGroup(cause)
        group.tasks[task_id] = suspect
        group.handlers[handler] += 1

    def put_recorded(self, found: Iterable[DoubtedAttempts]) -> None:
        for attempts in found:
            for fence, ids in attempts.claims:
                for task_id in ids:
                    if (suspect := self.left.get(task_id)) is not None and suspect.fence == fence:
                        self.put(task_id, attempts.handler, attempts.cause)

    def unexplained_fences(self) -> set[int]:
        return {suspect.fence for suspect in self.left.values() if suspect.why == "doubt"}


async def own_doubts(node: NodeApi) -> LocalDoubts:
    return LocalDoubts(await asyncio.to_thread(node.records.doubts, node.ledger.suspect_fences()))


async def doubt_groups(inquiry: Inquiry, handler: str = "") -> list[DoubtGroup]:
    """Returns the largest group first. ``handler``: only its tasks."""
    node = inquiry.node
    if not node.ledger.counts().held:
        return []
    groups = await asyncio.to_thread(_Groups, node.ledger.held_suspects(), handler)
    if await asyncio.to_thread(groups.unexplained_fences):
        await _put_recorded(inquiry, groups)
    rest = list(groups.left)
    for at in range(0, len(rest), NAMED_AT_ONCE):
        some = rest[at : at + NAMED_AT_ONCE]
        handlers = {}
        with suppress(LogUnusable):  # the tasks get their line also without the names of their handlers
            handlers = await node.with_log(partial(_handlers_of, some))
        for task_id in some:
            groups.put(task_id, handlers.get(task_id, ""), None)
    return sorted(groups.by_cause.values(), key=lambda group: (-len(group.tasks), group.cause.id))


async def summaries_of(groups: Sequence[DoubtGroup], now_ms: int) -> list[DoubtCause]:
    """Describes the first CAUSES_MAX groups. ``now_ms``: ledger time."""
    return await asyncio.to_thread(lambda: [group.summary(now_ms) for group in groups[:CAUSES_MAX]])


async def _put_recorded(inquiry: Inquiry, groups: _Groups) -> None:
    node = inquiry.node
    own, (answers, silent) = await asyncio.gather(
        own_doubts(node), ask_all(node, "/v1/suspects/causes?local=1", LocalDoubts)
    )
    inquiry.silent |= silent
    for answer in (own, *answers.values()):
        await asyncio.to_thread(groups.put_recorded, answer.attempts)
    # PostgreSQL comes last. In the other order, a row that a container moves there in between would be missed.
    if node.history is not None and (fences := await asyncio.to_thread(groups.unexplained_fences)):
        try:
            await asyncio.to_thread(groups.put_recorded, await node.history.ask(node.history.doubts, fences))
        except (HistoryAway, SearchTooLong) as error:
            inquiry.silent[DATABASE] = MissingAnswer(str(error))


def _handlers_of(ids: Sequence[TaskId], log: TaskLog) -> dict[TaskId, str]:
    found = {next(iter(batch.ids)): batch.handler for batch in parked_messages(parked_among(log, ids))}
    for task_id in ids:
        if task_id not in found and (entries := entries_of(log, task_id, scan=False)):
            found[task_id] = entries[0].batch.handler
    return found
