"""Decides whether a handler's submit is held until the handler has taken effect, and whether its tasks get keys.

owned.py explains held submits, notes and marks.

A client that has only addresses asks once which cluster they belong to. If it is ours, the worker's own client
stores its submits. Notes cannot help with tasks for another cluster, because the node that resolves a doubt cannot
reach it. Nor can they during an upgrade, while a log takes no marks. A submit that would need a note is then
stored at once, unless an outbox takes it. With ``strict`` it is refused instead. If our log only lacks its place
for marks, such a submit waits as in an outage. Without marks, tasks get keys made of the running task's id and of
their arguments. Another attempt submits the same keys again, and the cluster runs each key once.
"""

from __future__ import annotations

import logging
from functools import cache, partial
from typing import NamedTuple, cast

from oncekeeper.context import Holding, attempt_of
from oncekeeper.errors import InvalidHandler, SubmitFailed
from oncekeeper.submits.owned import OwnedTasks
from oncekeeper.submits.owned_records import OwnedStore
from oncekeeper.submits.patience import patiently

_NOT_HELD = (
    "nothing was stored, because the task log cannot hold back what a handler submits, and strict=True forbids to "
    "store it at once. Finish the cluster's upgrade"
)
_ELSEWHERE = (
    "A task for another cluster cannot be held back until its handler has taken effect. Let a task with "
    'on_doubt="rerun" submit it, or ask for that with options(submit_now=True)'
)

_log = logging.getLogger("oncekeeper.client")


class SubmitRoute(NamedTuple):
    """What happens with the tasks that a client submits here."""

    owned: OwnedTasks | None = None
    """The submits of the running attempt. None if the tasks do not belong to one."""
    is_held: bool = False
    """Whether ``owned`` holds them. If not, they are stored at once."""
    needs_keys: bool = False
    """Whether they need keys from ``owned.keys``."""
    is_dropped: bool = False
    """Whether they are a late part of a handler or block that has raised."""
    keeper: OwnedStore | None = None
    """The client that stores them later, if they are held."""


def route_of(owned: OwnedTasks, client: OwnedStore) -> SubmitRoute:
    """Returns the route of the tasks that this attempt submits through ``client``."""
    keeper = _keeper_of(owned, client)
    has_marks = patiently(owned.task, partial(_has_marks, owned, keeper))
    is_home = keeper.cluster_id == owned.home
    is_elsewhere = keeper.cluster_id not in ("", owned.home)
    is_noted = (has_marks and is_home) or (owned.needs_keys and not is_elsewhere)
    is_held = is_noted or attempt_of(owned.task).holding is not Holding.NOTED
    if not is_held:
        _object_to_storing(owned, is_home)
    needs_keys = owned.needs_keys or not (has_marks and is_held)
    return SubmitRoute(owned, is_held, needs_keys, keeper=keeper if is_held else None)


def _keeper_of(owned: OwnedTasks, client: OwnedStore) -> OwnedStore:
    """Returns the client that stores the held submits of ``client``."""
    host = attempt_of(owned.task).host
    if host is None or client.cluster_id or not owned.home:
        return client
    is_ours = patiently(owned.task, client._ask_for_cluster_id) == owned.home
    return cast(OwnedStore, host.results.client) if is_ours else client


def _has_marks(owned: OwnedTasks, keeper: OwnedStore) -> bool:
    """Raises SubmitFailed if the submit needs a note, and our log will take none until a person acts."""
    if keeper.has_marks:
        return True
    needs_note = attempt_of(owned.task).holding is Holding.NOTED and not owned.needs_keys
    if not (needs_note and keeper.cluster_id == owned.home):
        return False
    if missing := keeper._missing_for_marks():
        raise SubmitFailed(f"nothing was stored, because {missing} is missing: see `oncekeeper attention`")
    return keeper.has_marks  # a person may have created it just now


def _object_to_storing(owned: OwnedTasks, is_home: bool) -> None:
    """Refuses or warns of a submit that is stored although its handler may still raise."""
    is_elsewhere = bool(owned.home) and not is_home
    if owned.task.strict and is_home:
        raise SubmitFailed(_NOT_HELD)
    if owned.task.strict and is_elsewhere:
        raise InvalidHandler(f"nothing was stored, because of strict=True. {_ELSEWHERE}")
    if is_elsewhere:
        _warn_of_other_cluster(owned.task.handler)


@cache  # so that a process tells it once for each handler
def _warn_of_other_cluster(handler: str) -> None:
    _log.warning("%s has submitted a task that will run even if the handler raises. %s", handler, _ELSEWHERE)
