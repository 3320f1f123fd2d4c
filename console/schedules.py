"""Passes the page's changes of schedules on to a node. The page sends only POST; the nodes take PUT and DELETE."""

from __future__ import annotations

from urllib.parse import quote, urlencode

import msgspec
from aiohttp import web

from oncekeeper.console.node_client import NodeClient, error_of
from oncekeeper.console.requests import PERSON, decode, pass_on
from oncekeeper.console.store import Activity, Store
from oncekeeper.message.times import wall_ms


class Deletion(msgspec.Struct, forbid_unknown_fields=True):
    revision: int


class ScheduleChanges:
    def __init__(self, nodes: NodeClient, store: Store) -> None:
        self._nodes = nodes
        self._store = store

    def add_routes(self, app: web.Application) -> None:
        app.router.add_post("/v1/schedules/{name}/{act:create|change|delete}", self._post)

    async def _post(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        act = request.match_info["act"]
        by = request[PERSON].name
        path = f"/v1/schedules/{quote(name, safe='')}"
        if act == "delete":
            query = urlencode({"by": by, "revision": (await decode(request, Deletion)).revision})
            answer = await self._nodes.ask("DELETE", f"{path}?{query}")
        else:
            body = await decode(request, dict[str, msgspec.Raw])
            ours = {"by": by, "revision": 0} if act == "create" else {"by": by}
            answer = await self._nodes.ask("PUT", path, msgspec.json.encode({**body, **ours}))
        if answer.status in (200, 409, 504):  # in all other cases, nothing can have happened
            outcome = "" if answer.status == 200 else error_of(answer)
            self._store.add_activity(Activity(wall_ms(), by, act, f"schedule {name}", 0, outcome))
        return pass_on(answer)
