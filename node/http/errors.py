"""Why tasks failed lately."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from oncekeeper.node.api import NodeApi
from oncekeeper.node.http.requests import LocalQuery
from oncekeeper.node.views.search import failures
from oncekeeper.node.views.search.failures import ErrorsAnswer, LocalCauses, first_hour_ms

HOURS_MAX = 7 * 24


class ErrorsQuery(LocalQuery):
    hours: Annotated[int, Meta(ge=1, le=HOURS_MAX, description="how far to look back")] = 24
    limit: Annotated[int, Meta(ge=1, le=1000, description="at most so many causes")] = 100


async def get_errors(node: NodeApi, query: ErrorsQuery) -> ErrorsAnswer | LocalCauses:
    """Failures by cause

    Causes with dead letters come first, and then the most recent ones. `GET /v1/tasks?cause=…`
    lists the tasks of a cause.
    """
    if query.local:
        return await failures.own_failures(node, first_hour_ms(query.hours))
    return await failures.failures(node, query.hours, query.limit)
