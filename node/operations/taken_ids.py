"""Finds the tasks of a submit whose id belongs to another task.

The ledger runs each id once. So a task under the id of another one would count as a duplicate, and never run. The
log checks keys when it stores them (oncekeeper/log/keys.py). Ids that a submitter has written itself are checked
here, before that. The errors never quote a stored body, because a submitter may not read it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from oncekeeper.dedup.ids import TaskId, id_text, ids_of, united
from oncekeeper.log.keys import are_equal
from oncekeeper.log.port import IndexedLog, TaskLog
from oncekeeper.message.envelope import Message
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.text.cutting import quoted
from oncekeeper.text.hints import OWN_NAMES


def check_repeats(messages: Sequence[Message]) -> None:
    """Raises ApiError if two different tasks of a request have the same id or key."""
    firsts: dict[TaskId, int] = {}
    for at, message in enumerate(messages):
        if message.id is None or (first := firsts.setdefault(message.id, at)) == at:
            continue
        if not _asks_for(message, messages[first].handler, messages[first].body):
            field, name = ("key", quoted(message.key)) if message.key else ("id", id_text(message.id))
            rule = f"nothing was stored, because tasks[{first}] has this {field}, too, and asks for something else"
            raise ApiError(409, f"tasks[{at}].{field} {name}: {rule}", field)


async def stored_before(node: NodeApi, messages: Sequence[Message], bulk: bool) -> set[TaskId]:
    """Returns the ids under which the log has these very tasks already, as far as it can tell. Raises ApiError if
    it has another task under one of the ids."""
    given = {message.id: at for at, message in enumerate(messages) if message.id and not message.key}
    if not given:
        return set()
    stored, taken = await node.with_log(partial(_compare, messages, given))
    if taken is not None:
        where = f"tasks[{given[taken]}].id" if bulk else "id"
        rule = "nothing was stored, because a task with another handler or other arguments has this id"
        raise ApiError(409, f"{where} {id_text(taken)}: {rule}. {OWN_NAMES}", "id")
    return stored


def _compare(
    messages: Sequence[Message], given: dict[TaskId, int], log: TaskLog
) -> tuple[set[TaskId], TaskId | None]:
    """Returns the ids that the log has with the same task, and the first one that it has only with another."""
    same: set[TaskId] = set()
    other: set[TaskId] = set()
    for batch in log.stored_under(united(ids_of(given))) if isinstance(log, IndexedLog) else ():
        for task_id, body in zip(batch.ids, batch.bodies, strict=True):
            if task_id in given:
                (same if _asks_for(messages[given[task_id]], batch.handler, body) else other).add(task_id)
    return same, min(other - same, key=given.__getitem__, default=None)


def _asks_for(message: Message, handler: str, body: bytes) -> bool:
    return message.handler == handler and (message.body == body or are_equal(message.body, body))
