"""Shows which tasks come before a task (``after`` in its message), and in which state they are."""

from __future__ import annotations

from collections import Counter
from functools import partial

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, id_text, run_texts
from oncekeeper.log.locating import message_of
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.views.task.current_states import statuses_of_group
from oncekeeper.node.views.task.state import ShownState, ledger_state

BRANCHES_MAX = 200
"""How many tasks and groups a tree shows. A chain may have thousands, and each costs a search of the log."""


class Branch(msgspec.Struct, kw_only=True):
    """A task, or a group of neighbours that were submitted together, with the tasks before it."""

    ids: str
    states: dict[str, int]
    handler: str | None = None
    if_fails: str | None = None
    before: list[Branch]
    more: int = 0
    """How many runs of ids before it are not shown, because the tree is too large."""


async def tree_of(node: NodeApi, task_id: TaskId) -> Branch:
    """Returns a task with all tasks before it, as far as their messages are kept. Raises ApiError 404."""
    await fresh(node)
    ids = Ids((), (task_id,)) if isinstance(task_id, bytes) else Ids(((task_id, 1),))
    root, after = await _branch(node, ids)
    if root.handler is None and node.ledger.describe(task_id).state in ("new", "unallocated"):
        raise ApiError(404, f"no task {id_text(task_id)} is known", "id")
    shown = 1
    open_ends = [(root, after)]
    while open_ends:
        branch, after = open_ends.pop(0)
        for part in (*(Ids((run,)) for run in after.runs), *(Ids((), (key,)) for key in after.keys)):
            if shown == BRANCHES_MAX:
                branch.more += 1
                continue
            shown += 1
            child, further = await _branch(node, part)
            branch.before.append(child)
            open_ends.append((child, further))
    return root


async def _branch(node: NodeApi, ids: Ids) -> tuple[Branch, Ids]:
    """Returns the tasks as a branch, and the tasks before the first of them."""
    first = next(iter(ids))
    states = Counter[str]()
    scan = ledger_state(node.ledger, first) is not ShownState.EXECUTED
    batch = await node.with_log(partial(message_of, first, scan=scan))
    for part, status in await statuses_of_group(node, ids, batch):
        states[status.state] += len(part)
    branch = Branch(ids=run_texts(ids)[0], states=dict(states), before=[])
    if batch is None:
        return branch, Ids()
    branch.handler = batch.handler
    branch.if_fails = batch.if_fails or None
    return branch, batch.after
