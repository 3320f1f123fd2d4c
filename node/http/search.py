"""Reads what a request searches for, and lets node/views/search/search.py find the tasks."""

from __future__ import annotations

import asyncio
from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.history.model import (
    Page,
)
from oncekeeper.node.http.requests import After, EpochMs, LocalQuery, Query, Text
from oncekeeper.node.views.search.search import search
from oncekeeper.node.views.search.search_history import own_page
from oncekeeper.node.views.search.wanted_tasks import PART_OF, TasksAnswer, WantedTasks
from oncekeeper.node.views.task.attempts import ASKED_MAX, AttemptsAnswer, own_attempts
from oncekeeper.node.views.task.decisions import (
    DecisionsAnswer,
    EventsAnswer,
    WantedDecisions,
    own_decisions,
    own_events,
)
from oncekeeper.node.views.task.texts import StateName, read_id
from oncekeeper.text.lists import items_in


class TasksQuery(LocalQuery):
    state: Annotated[
        Literal["", StateName, "blocked", "paused", "retrying", "in-doubt"],
        Meta(
            description="only tasks that are in this state now. Waiting tasks are blocked if a task before them "
            "failed, or else paused if their queue is; delayed ones are retrying if an attempt failed. "
            "`in-doubt` is the same as `suspect`"
        ),
    ] = ""
    queue: Annotated[Text, Meta(description="only this queue")] = ""
    handler: Annotated[Text, Meta(description="only this handler")] = ""
    text: Annotated[
        str,
        Meta(
            max_length=1000,
            description="only tasks that have each of these words in their arguments or key, or as a part of the "
            "handler's name. `order_id:4711` names the argument",
        ),
    ] = ""
    key: Annotated[str, Meta(max_length=512, description="only this idempotency key, in any queue")] = ""
    arguments: Annotated[bool, Meta(description="1: also return each task's key and arguments")] = False
    error: Annotated[Text, Meta(description="only attempts whose error contains this text")] = ""
    cause: Annotated[Text, Meta(description="only attempts that failed for this cause of /v1/errors")] = ""
    since: Annotated[
        EpochMs, Meta(description="ended (not yet run: submitted) at or after this ISO 8601 time")
    ] = msgspec.field(default_factory=EpochMs)
    until: Annotated[EpochMs, Meta(description="and before this one")] = msgspec.field(
        default_factory=EpochMs
    )
    due_before: Annotated[
        EpochMs, Meta(description="delayed ones that are due up to this ISO 8601 time, in due order")
    ] = msgspec.field(default_factory=EpochMs)
    limit: Annotated[int, Meta(ge=1, le=1000)] = 50
    after: After = ""
    uncopied: Annotated[
        bool, Meta(description="with `local`: only what is not in PostgreSQL yet; nodes ask each other so")
    ] = False


async def get_tasks(node: NodeApi, request: web.Request, query: TasksQuery) -> TasksAnswer | Page:
    """Find tasks

    Tasks that have ended come newest first. Without `state`, `text` and `key`, it finds the tasks that have had an
    attempt. Continue while there is a `next`, even after an empty page.
    """
    wanted = msgspec.convert(query, WantedTasks, from_attributes=True)
    if query.state == "in-doubt":
        wanted = msgspec.structs.replace(wanted, state="suspect")
    elif query.state in PART_OF:
        wanted = msgspec.structs.replace(wanted, state=PART_OF[query.state], shown_as=query.state)
    if query.uncopied and not query.local:
        raise ApiError(400, "uncopied: needs local=1", "uncopied")
    if query.local and (query.text or query.key or query.arguments):
        raise ApiError(400, "local: takes neither text nor key nor arguments", "local")
    if query.local:
        return await asyncio.to_thread(own_page, node, wanted, wanted.after)

    def path(after: str, uncopied: bool) -> str:
        ours = ("after", "local", "uncopied", "arguments", "text", "key")
        same = {name: text for name, text in request.query.items() if name not in ours}
        if wanted.state != query.state:
            same["state"] = wanted.state  # nodes of earlier releases know only this word
        if uncopied:
            same["uncopied"] = "1"
        return str(request.rel_url.with_query({**same, "local": "1", "after": after}))

    return await search(node, wanted, path)


class IdsQuery(Query):
    ids: Annotated[str, Meta(max_length=34 * ASKED_MAX, description="separated by commas")] = ""

    def read(self) -> list[TaskId]:
        return [read_id(text, "ids") for text in items_in(self.ids)]


async def get_attempts(node: NodeApi, query: IdsQuery) -> AttemptsAnswer:
    """Between nodes: the attempts of these tasks on this node"""
    return await own_attempts(node, query.read())


async def get_events(node: NodeApi, query: IdsQuery) -> EventsAnswer:
    """Between nodes: the decisions about these tasks that this node has recorded"""
    return await own_events(node, query.read())


async def get_decisions(node: NodeApi, query: WantedDecisions) -> DecisionsAnswer:
    """Between nodes: a page of the decisions of one kind that this node has recorded"""
    return await own_decisions(node, query)
