"""Counts and purges the tasks of a queue."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import islice
from typing import Any

from oncekeeper import Client, OncekeeperError, Refused
from oncekeeper.celery.clients import client_of
from oncekeeper.celery.consumers import consumers_of
from oncekeeper.celery.names import fit

_AT_ONCE = 1000


class DeclaredQueue:
    """AMQP's answer to the declaration of a queue. Every sender declares its queues, also while no node runs. So
    the nodes are asked only when a number is read."""

    _fields = ("queue", "message_count", "consumer_count")

    def __init__(self, url: str, queue: str) -> None:
        self._url = url
        self.queue = queue

    @cached_property
    def message_count(self) -> int:
        return int(client_of(self._url).request("GET", f"/v1/broker/queues/{fit(self.queue)}")["waiting"])

    @cached_property
    def consumer_count(self) -> int:
        return consumers_of(client_of(self._url)).count_of(fit(self.queue))

    def __getitem__(self, at: int) -> Any:
        return getattr(self, self._fields[at])

    def __iter__(self) -> Iterator[Any]:
        return (getattr(self, name) for name in self._fields)


class QueueLengths:
    """Stands in for the client of Redis, which applications take from a channel to ask for their backlog."""

    def __init__(self, url: str) -> None:
        self._url = url

    def llen(self, name: str) -> int:
        try:
            return DeclaredQueue(self._url, name).message_count
        except OncekeeperError as error:
            raise ConnectionError(str(error)) from error  # their callers know none of our errors


def purge(client: Client, queue: str) -> int:
    """Cancels the tasks that wait, and returns their number. With another broker, tasks with an ETA are in a
    worker's memory if there is a worker, and survive the purge. So they do here."""
    states = ["waiting"] if consumers_of(client).count_of(fit(queue)) else ["delayed", "waiting"]
    ids = (
        row["id"] for state in states for row in client.tasks(state, queue=fit(queue), limit=str(_AT_ONCE))
    )
    count = 0
    try:
        while some := list(islice(ids, _AT_ONCE)):
            count += client.request("POST", "/v1/tasks/cancel", json={"ids": some, "by": "celery purge"})[
                "done"
            ]
    except Refused as error:
        if error.status != 403:
            raise
        # The node names the role for one request, and the role for the list is not enough.
        raise Refused(
            "a purge needs operate as its token's role: oncekeeper cluster env --role operate", 403
        ) from None
    return count
