"""Finds out which attempt owns a submit that is made here, in this thread or coroutine.

oncekeeper/submits/owned.py says what the owner does with it.
"""

from __future__ import annotations

from typing import cast

from oncekeeper.context import CurrentTask, Holding, Phase, attempt_of, need_own_task, running_task
from oncekeeper.host import fork_safety
from oncekeeper.submits import inherited
from oncekeeper.submits.insertions import Insertions
from oncekeeper.submits.owned import OwnedTasks
from oncekeeper.submits.owned_records import OwnedStore
from oncekeeper.submits.route import SubmitRoute, route_of


def owned_by(task: CurrentTask) -> OwnedTasks:
    attempt = attempt_of(task)
    if attempt.owned is None:
        made = OwnedTasks(task)
        with fork_safety.none_meanwhile():
            attempt.owned = attempt.owned or made
    return cast(OwnedTasks, attempt.owned)


def owned_here() -> OwnedTasks | None:
    """Returns the submits of the handler that runs here, if there is an object for them already."""
    task = running_task()
    owned: OwnedTasks | None = None if task is None else attempt_of(task).owned
    return owned if owned is not None and owned.is_open else None


def insertions_here(is_ordered: bool) -> Insertions | None:
    """Returns what must learn of rows that are inserted into the outbox here. ``is_ordered``: whether their tasks
    keep an order. Other rows matter only if the handler has submitted something before."""
    if is_ordered and (task := running_task()) is not None:
        attempt = attempt_of(task)
        if attempt.holding in (Holding.HELD, Holding.NOTED) and attempt.phase is Phase.RUNNING:
            owned_by(task)
    return None if (owned := owned_here()) is None else owned.insertions


def route_here(client: OwnedStore) -> SubmitRoute:
    task = running_task()
    if task is None or (attempt := attempt_of(task)).holding is Holding.NONE:
        return SubmitRoute()
    if attempt.phase is Phase.RUNNING:
        need_own_task(task)
        owned = owned_by(task)
        return route_of(owned, client) if owned.is_open else SubmitRoute()
    call = inherited.pool_call.get()
    return SubmitRoute(is_dropped=attempt.has_raised and call is not None and call.task is task)


def end_owning(task: CurrentTask) -> None:
    """Call it when the handler of ``task`` has raised, and before middleware learns that. Middleware may submit a
    task that tells of the error, which is stored at once."""
    if (attempt := attempt_of(task)).phase is Phase.RUNNING:
        attempt.phase = Phase.RAISED
        attempt.has_raised = attempt.owned is None or not attempt.owned.took_effect
