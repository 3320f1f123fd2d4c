"""Decides how much of a task the roles ``submit`` and ``worker`` may read (docs/operate/security.md).

Both may ask about any task, because most ids can be guessed. An error counts as much as the arguments, because it
often quotes them.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from oncekeeper.connection.discovery import WORKER
from oncekeeper.dedup.ids import TaskId
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.views.task.hidden_arguments import without_argument_texts
from oncekeeper.node.views.task.lookup import gather
from oncekeeper.node.views.task.task_facts import Facts
from oncekeeper.task_info import UNGUESSABLE, error_class
from oncekeeper.worker.causes import BODY_BYTES_MAX

WITHHELD = "this token may not read the text of its error"


def is_of_queues(facts: Facts, queues: frozenset[str]) -> bool:
    """Whether a worker for ``queues`` may read all of a task. Empty ``queues`` allow every task.

    All copies count, because the worker may have submitted one with this id itself."""
    found = facts.queues | (facts.lead.queues if facts.lead is not None else frozenset())
    return not queues or (bool(found) and found <= queues)


def is_open_to_submitters(node: NodeApi, facts: Facts) -> bool:
    """Whether the role ``submit`` may read a task's arguments: only its own submitter can know its id."""
    return facts.key.startswith(UNGUESSABLE) and not node.ring.ids


async def shown_error(node: NodeApi, role: str, queues: frozenset[str], task_id: TaskId, error: str) -> str:
    """Returns what a token with this role and these queues may read of a task's error."""
    if role != "submit" and not (role == WORKER and queues):
        return error
    try:
        facts = await gather(node, task_id)
    except ApiError:  # it was forgotten a moment ago
        return WITHHELD
    return error_for(node, role, queues, facts, error)


def error_for(node: NodeApi, role: str, queues: frozenset[str], facts: Facts, error: str) -> str:
    """Like ``shown_error``, for the roles ``submit`` and ``worker`` only."""
    ran = facts.lead or facts
    kind = next((error_class(each.error, each.trace) for each in ran.attempts if each.error == error), None)
    if role == WORKER:
        if is_of_queues(facts, queues):
            return error
    elif facts.lead is None and is_open_to_submitters(node, facts):
        return error
    elif ran.batch is not None and len(ran.batch.bodies[0]) <= BODY_BYTES_MAX:
        name = f"{kind.rpartition('.')[2]}: " if kind else ""
        name = name if error.startswith(name) else ""
        with suppress(*UNDECODABLE):
            arguments = msgspec.json.decode(ran.batch.bodies[0], type=dict[str, object])
            return name + without_argument_texts(error.removeprefix(name), arguments)
    return f"{kind} ({WITHHELD})" if kind else WITHHELD
