"""Fetches the attempts of many tasks from all nodes, and says why a task is in doubt."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.dedup.suspects import WAS_OVERTAKEN
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import MissingAnswer, ask_all
from oncekeeper.node.history.model import Attempt
from oncekeeper.node.views.task.shared_history import read_shared
from oncekeeper.raft.ledger.ledger import TaskState
from oncekeeper.text.words import named
from oncekeeper.worker.causes import Cause, cause_of_text

ASKED_MAX = 200
"""Ids of one request. They must fit into its first line."""

_LOST = {
    "lapsed": "{} was lost, or cut off from the others, while it had the task",
    "replaced": "{} was restarted while it had the task",
    "left": "{} stopped while it had the task, or the cluster was restored",
}
_LOST_CAUSES = {why: cause_of_text(text.format("a node or remote worker")) for why, text in _LOST.items()}
_OVERTAKEN = cause_of_text(WAS_OVERTAKEN)
_UNRECORDED = cause_of_text("the error is not known, because its history is lost or out of reach")


class AttemptsAnswer(msgspec.Struct):
    """Each attempt has one id, and neither results nor a traceback."""

    attempts: list[Attempt]


async def own_attempts(node: NodeApi, ids: Sequence[TaskId]) -> AttemptsAnswer:
    def read() -> list[Attempt]:
        found = (attempt for task_id in ids for attempt in node.records.attempts(task_id, results=False))
        return [msgspec.structs.replace(attempt, results=None, trace="") for attempt in found]

    return AttemptsAnswer(await asyncio.to_thread(read))


async def attempts_and_silent(
    node: NodeApi, ids: Sequence[TaskId]
) -> tuple[dict[TaskId, list[Attempt]], dict[str, MissingAnswer]]:
    """Returns the attempts of each task, the oldest first, and the nodes that gave no good answer."""
    found: dict[TaskId, list[Attempt]] = {task_id: [] for task_id in ids}
    silent: dict[str, MissingAnswer] = {}
    for at in range(0, len(ids), ASKED_MAX):
        some = ids[at : at + ASKED_MAX]
        path = f"/v1/attempts?ids={','.join(map(id_text, some))}"
        own, (answers, missing) = await asyncio.gather(
            own_attempts(node, some), ask_all(node, path, AttemptsAnswer)
        )
        silent |= missing
        for attempt in (each for answer in (own, *answers.values()) for each in answer.attempts):
            found[next(iter(attempt.ids))].append(attempt)
    for attempt in await read_shared(node, lambda history: history.attempts_of(ids), silent) if ids else ():
        known = found[next(iter(attempt.ids))]
        if not any((each.fence, each.ending) == (attempt.fence, attempt.ending) for each in known):
            known.append(attempt)
    return {task_id: sorted(some, key=lambda each: each.fence) for task_id, some in found.items()}, silent


def last_failure(attempts: Sequence[Attempt]) -> Attempt | None:
    return next((attempt for attempt in reversed(attempts) if attempt.error), None)


def doubt_of(standing: TaskState, attempts: Iterable[Attempt]) -> str:
    """Returns why it is unknown whether a task took effect; an empty text if the task is not in doubt."""
    if standing.state != "suspect":
        return ""
    if standing.held_reason == WAS_OVERTAKEN:
        return WAS_OVERTAKEN
    if standing.why in _LOST:
        return _LOST[standing.why].format(named(standing.node))
    errors = (attempt.error for attempt in attempts if attempt.fence == standing.fence and attempt.error)
    return next(errors, f"its attempt on {named(standing.node)} had no clear end, and its error is not known")


def cause_of_doubt(why: str, held_reason: str, recorded: Cause | None) -> Cause:
    """Returns the cause of a task in doubt. ``why`` and ``held_reason``: as the ledger has them. ``recorded``: that
    of its attempt."""
    if (
        held_reason == WAS_OVERTAKEN
    ):  # these ask another question, so nobody must resolve them along with others
        return _OVERTAKEN
    return _LOST_CAUSES.get(why) or recorded or _UNRECORDED
