"""Asks the nodes for the calls that ``unique`` or ``debounce`` has merged into the running task."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial

import msgspec

from oncekeeper import Client, Refused
from oncekeeper.celery.clients import persistently
from oncekeeper.celery.message import CeleryCall

_log = logging.getLogger("oncekeeper.celery")


def merged_calls(client: Client, task_id: str) -> Iterator[tuple[str, CeleryCall]]:
    """Yields each call with its queue, the oldest first."""
    seen = 0
    while page := _page(client, task_id, seen):
        seen += len(page)
        for queue, body in page:
            try:
                yield queue, msgspec.json.decode(body, type=CeleryCall)
            except msgspec.DecodeError:
                _log.warning("a call that was merged into it does not run: its message cannot be read")


def _page(client: Client, task_id: str, skip: int) -> list[tuple[str, str]]:
    asked = {"call": "merged", "id": task_id, "skip": skip}
    try:
        return list(persistently(partial(client.request, "POST", "/v1/log", json=asked)).get("merged", ()))
    except Refused as error:
        if error.status != 400:
            raise
        _log.warning("calls that were merged into it do not run: a node is too old to tell them: %s", error)
        return []
