"""Finds the tasks of a submit whose id belongs to another task.

The ledger runs each id once. So a task under the id of another one would count as a duplicate, and never run. The
log checks keys when it stores them (oncekeeper/log/keys.py). Ids that a submitter has written itself are checked
here, before that. The errors never quote a stored body, because a submitter may not read it.

A number may also belong to a task that is not submitted yet, or that only a search of all waiting tasks would find.
Then both tasks are stored, and the second one becomes a dead letter (node/coordinator/waiting/later_submits.py).
So does a task under a number whose first arguments are not known any more. Its submitter is told of a duplicate,
because it is most likely a late repeat.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from oncekeeper.dedup.first_submits import ARGUMENTS_BYTES, FIRSTS_SINCE
from oncekeeper.dedup.ids import TaskId, id_text, ids_of, united
from oncekeeper.log.fingerprints import arguments_of, has_given_id
from oncekeeper.log.keys import are_equal
from oncekeeper.log.port import TaskLog
from oncekeeper.log.unbound_numbers import unbound_arguments
from oncekeeper.message.envelope import TIME_MS_MAX, Message
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.views.task.state import by_outcome
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.text.cutting import quoted
from oncekeeper.text.hints import OWN_NAMES

_log = logging.getLogger("oncekeeper.node")


class KeyTaken(ApiError):
    """``standing``: as in KeyConflict."""

    def __init__(self, text: str, field: str, standing: Mapping[str, bytes]) -> None:
        super().__init__(409, text, field)
        self.standing = standing


async def as_first(node: NodeApi, conflict: KeyTaken, messages: Sequence[Message]) -> list[Message]:
    """Returns the messages for another try. Raises ``conflict`` if it is a real one.

    Only a worker knows whether two texts mean the same arguments, such as a default that is written out. Then the
    message gets the text of the first task with its key."""
    first = conflict.standing
    again = list(messages)
    queues: dict[str, str] = {}
    alike: dict[tuple[str, str], list[int]] = {}
    for at, message in enumerate(messages):
        if message.key not in first:
            continue
        if queues.setdefault(message.key, message.queue) != message.queue:
            raise conflict  # the first body may be that of either queue, and the other's workers must not get it
        if message.body != first[message.key] and message.handler in node.handlers:
            alike.setdefault((message.handler, message.queue), []).append(at)
    for kind, ats in alike.items():
        pairs = [(first[messages[at].key], messages[at].body) for at in ats]
        for at in ats[: await node.count_equal(*kind, pairs)]:
            again[at] = replace(messages[at], body=first[messages[at].key])
    if again == list(messages):
        raise conflict
    return again


def check_repeats(messages: Sequence[Message]) -> None:
    """Raises KeyTaken if two different tasks of a request have the same id or key."""
    firsts: dict[TaskId, int] = {}
    refusal: tuple[str, str] | None = None
    standing: dict[str, bytes] = {}
    for at, message in enumerate(messages):
        if message.id is None or (first := firsts.setdefault(message.id, at)) == at:
            continue
        if not _asks_for(message, messages[first].handler, messages[first].body):
            field, name = ("key", quoted(message.key)) if message.key else ("id", id_text(message.id))
            rule = f"nothing was stored, because tasks[{first}] has this {field}, too, and asks for something else"
            refusal = refusal or (f"tasks[{at}].{field} {name}: {rule}", field)
            if message.key and message.handler == messages[first].handler:
                standing[message.key] = messages[first].body
    if refusal:
        raise KeyTaken(*refusal, standing)


async def stored_before(node: NodeApi, messages: Sequence[Message], bulk: bool) -> set[TaskId]:
    """Returns the ids under which these very tasks were stored already, as far as the node can tell. Raises
    ApiError if another task has one of the ids."""
    given = {message.id: at for at, message in enumerate(messages) if message.id and not message.key}
    if not given:
        return set()
    stored, taken = await node.read_log(partial(_compare, messages, given))

    def refusal(task_id: TaskId) -> ApiError:
        where = f"tasks[{given[task_id]}].id" if bulk else "id"
        rule = "nothing was stored, because a task with another handler or other arguments has this id"
        return ApiError(409, f"{where} {id_text(task_id)}: {rule}. {OWN_NAMES}", "id")

    if taken is not None:
        raise refusal(taken)
    rest = [task_id for task_id, at in given.items() if task_id not in stored and has_given_id(messages[at])]
    for task_id, firsts in (await _arguments_of_used(node, rest)).items():
        message = messages[given[task_id]]
        if arguments_of(message, message.body) in firsts:
            stored.add(task_id)
        elif firsts:
            raise refusal(task_id)
        elif node.ledger.version < FIRSTS_SINCE:  # its reader will make no dead letter of it
            _log.warning("task %s counts as a repeat, but its first arguments are gone", id_text(task_id))
    return stored


async def _arguments_of_used(node: NodeApi, numbers: Sequence[TaskId]) -> dict[TaskId, set[bytes]]:
    """Returns the numbers under which a task has started or ended, each with the checksums of the arguments that
    this task may have had. The set is empty if they are not known any more."""
    ledger = node.ledger
    firsts = node.ledger.firsts
    used: dict[TaskId, set[bytes]] = {}
    for part, outcome in by_outcome(ledger, ids_of(numbers)):
        for number in part if outcome is not Outcome.NEW else ():
            first = firsts.bound.get(number) or firsts.of_executed(number)
            used[number] = {first[:ARGUMENTS_BYTES]} if first else set()
    # Under a number that was ever bound, no task has run without a fingerprint.
    unbound = ids_of(number for number in used if not used[number] and not firsts.has_any(ids_of([number])))
    if unbound.runs:
        until_ms = firsts.unknown_until_ms if ledger.version >= FIRSTS_SINCE else TIME_MS_MAX
        used |= await node.with_log(partial(unbound_arguments, united(unbound), until_ms))
    return used


def _compare(
    messages: Sequence[Message], given: dict[TaskId, int], log: TaskLog
) -> tuple[set[TaskId], TaskId | None]:
    """Returns the ids that the log has with the same task, and the first one that it has only with another."""
    same: set[TaskId] = set()
    other: set[TaskId] = set()
    for batch in log.stored_under(united(ids_of(given))):
        for task_id, body in zip(batch.ids, batch.bodies, strict=True):
            if task_id in given:
                (same if _asks_for(messages[given[task_id]], batch.handler, body) else other).add(task_id)
    return same, min(other - same, key=given.__getitem__, default=None)


def _asks_for(message: Message, handler: str, body: bytes) -> bool:
    return message.handler == handler and (message.body == body or are_equal(message.body, body))
