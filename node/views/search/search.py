"""Finds tasks. The wanted state decides where this node looks for them.

    waiting, delayed, running,
    blocked                     in the store of delayed tasks, by due time, and in the log after the committed
                                positions; after a restore also in the ledger (search_lost.py)
    suspect                     in the ledger
    dead                        among the parked tasks, and in the ledger (search_dead.py)
    cancelled                   in all nodes' records of the ledger's decisions
    executed, or no state       in the work histories of all nodes, or in PostgreSQL, newest first
    any, with a cause or error  also in the histories, unless the row of a task has an error of its own
    any, with a text or key     in all messages that the log has (search_text.py)

Each source applies all filters. A filter that cannot be applied is refused, because people act on what they find.

A page ends after a number of tasks looked at, not only after a number of tasks found. So a page may be short
or empty and still have a ``next``. There are no more tasks only if ``next`` is null.
"""

from __future__ import annotations

from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.fan_out import faults_of
from oncekeeper.node.views.search.search_arguments import add_arguments
from oncekeeper.node.views.search.search_dead import of_dead
from oncekeeper.node.views.search.search_decided import of_cancelled
from oncekeeper.node.views.search.search_history import PagePath, of_files_first, of_history
from oncekeeper.node.views.search.search_lost import of_open
from oncekeeper.node.views.search.search_text import TextSearch
from oncekeeper.node.views.search.suspects import find_suspects
from oncekeeper.node.views.search.wanted_tasks import Found, TaskRow, TasksAnswer, WantedTasks
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.texts import when
from oncekeeper.text.words import state_name


async def search(node: NodeApi, wanted: WantedTasks, path: PagePath) -> TasksAnswer:
    """Returns one page. Raises ApiError 400 for a filter that cannot be applied."""
    if wanted.due_before and (wanted.state != "delayed" or wanted.cause or wanted.error):
        raise ApiError(
            400, "due_before: needs state=delayed, and takes neither error nor cause", "due_before"
        )
    if wanted.text or wanted.key:
        return await TextSearch(node, wanted).page()
    inquiry = Inquiry(node)
    has_own_error = wanted.state in ("dead", "suspect", "blocked")
    is_history = wanted.state in ("executed", "") or wanted.cause or (wanted.error and not has_own_error)
    if not is_history:
        await inquiry.catch_up()  # a search of the histories does this when it has their pages
    if wanted.cause and wanted.state == "dead":
        # People must be able to retry these tasks while the history's database is away.
        rows, following = await of_files_first(inquiry, path, wanted)
    elif is_history:
        rows, following = await of_history(inquiry, path, wanted)
    elif wanted.state == "suspect":
        rows, following = await _of_suspects(inquiry, wanted)
    elif wanted.state == "dead":
        rows, following = await of_dead(inquiry, wanted)
    elif wanted.state == "cancelled":
        rows, following = await of_cancelled(inquiry, wanted)
    else:
        rows, following = await of_open(inquiry, wanted)
    for row in rows:
        row.state_name = row.state_name or state_name(row.state)
    if wanted.arguments:
        await add_arguments(node, rows)
    return TasksAnswer(
        rows, following, sorted(inquiry.silent), faults_of(inquiry.silent), stale=inquiry.is_stale
    )


async def _of_suspects(inquiry: Inquiry, wanted: WantedTasks) -> Found:
    found, following = await find_suspects(inquiry, wanted)
    now_ms = wall_ms()
    return [
        TaskRow(
            one.id, "suspect", one.queue, one.handler, one.attempt, one.node,
            ended=when(now_ms - one.since_ms_ago), error=one.doubt,
        )
        for one in found
    ], following  # fmt: skip
