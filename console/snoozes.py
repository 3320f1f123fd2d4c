"""Lets people snooze a problem on the overview (a ``Need``). The page and the store call that "aside".

The problem is shown again if its count grows, or if it disappears and then returns. So the overview can be empty
although some dead letters remain.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from aiohttp import web

from oncekeeper.console.requests import PERSON, RequestRefused, decode, reply
from oncekeeper.console.store import Activity, Store
from oncekeeper.message.times import wall_ms
from oncekeeper.node.views.attention.needs import Need, can_be_gone, name_of

NEVER = ("quorum", "partition", "suspects", "twice", "stuck")
"""Kinds of needs that cannot be snoozed, because tasks are lost or stand still until a person acts."""


class SnoozeRequest(msgspec.Struct, forbid_unknown_fields=True):
    kind: str
    title: str
    search: str
    aside: bool


class Snoozes:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._counts = store.aside()
        self._needs: dict[str, Need] = {}
        self._growing: set[str] = set()
        """Snoozed needs that have grown. They are shown again if that still holds at the next poll."""

    def part(
        self, needs: Iterable[Need], is_fresh: bool, do_all_answer: bool = True
    ) -> tuple[tuple[Need, ...], tuple[Need, ...]]:
        """Returns what needs a person now, and what is snoozed.

        ``is_fresh``: whether the nodes have a majority. ``do_all_answer``: whether all of them are reachable."""
        self._needs = {name_of(need): need for need in needs}
        for name, count in list(self._counts.items()):
            need = self._needs.get(name)
            if need is not None and need.count > count:
                if need.kind == "dead" and name not in self._growing:
                    # Wait for one more poll: a task that has just died is counted without a cause until its node
                    # has recorded the failure.
                    self._growing.add(name)
                else:
                    self._put(name, None)
                continue
            self._growing.discard(name)
            if can_be_gone(name, is_fresh, do_all_answer) and (need is None or need.count < count):
                self._put(name, need.count if need is not None else None)
        shown = tuple(need for name, need in self._needs.items() if name not in self._counts)
        return shown, tuple(need for name, need in self._needs.items() if name in self._counts)

    def _put(self, name: str, count: int | None) -> None:
        self._growing.discard(name)
        if count is None:
            del self._counts[name]
        else:
            self._counts[name] = count
        self._store.put_aside(name, count)

    async def post(self, request: web.Request) -> web.Response:
        asked = await decode(request, SnoozeRequest)
        name = name_of(Need(asked.kind, asked.title, search=asked.search))
        need = self._needs.get(name)
        if need is None:
            raise RequestRefused(409, "This is no longer in the list.", "title")
        if need.kind in NEVER:
            raise RequestRefused(409, "This cannot be snoozed, because it waits for a person.", "kind")
        if asked.aside != (name in self._counts):
            self._put(name, need.count if asked.aside else None)
            what = "put aside" if asked.aside else "take back"
            self._store.add_activity(Activity(wall_ms(), request[PERSON].name, what, need.title, 0, ""))
        return reply({})
