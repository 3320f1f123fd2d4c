"""People who sign in with a key of their own (``oncekeeper access add``).

The nodes know the keys. At sign-in the console asks them whose key it is. Later it asks regularly whether the
person still has that key. So a session ends soon after access was taken away.
"""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime, timedelta
from typing import Annotated
from urllib.parse import quote, urlencode

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.console.access import Person
from oncekeeper.console.node_client import NodeClient, error_of
from oncekeeper.console.requests import PERSON, RequestRefused, decode, pass_on
from oncekeeper.console.store import Activity, Store
from oncekeeper.message.times import wall_ms

POLL_S = 2.0
AT_ONCE = 4
WRONG_S = 1.0
REMOVE = "/remove"
CONSOLE_ROLES = ("view", "operate", "admin")


class _Holder(msgspec.Struct, frozen=True):
    name: str
    role: str
    revision: int


class _Row(msgspec.Struct, frozen=True):
    name: str
    revision: int
    is_over: bool


class NewKey(msgspec.Struct, forbid_unknown_fields=True):
    role: str
    days: Annotated[int, Meta(ge=0, le=3660)] = 0  # 0: it has no end


class _Rows(msgspec.Struct, frozen=True):
    access: tuple[_Row, ...]
    stale: bool = False


class KeyHolders:
    def __init__(self, nodes: NodeClient, store: Store) -> None:
        self._nodes = nodes
        self._store = store
        self._revisions: dict[str, int] = {}  # of those who have a key
        self._knows_all = False
        """Whether a majority of the nodes has confirmed that nobody else has a key. A node that has just started
        may know nobody yet."""
        self._polled_s = 0.0
        self._lock = asyncio.Lock()
        # Each wrong key costs a node's event loop milliseconds. So limit the sign-ins at a time: otherwise somebody
        # could keep a node busy by guessing keys.
        self._sign_ins = asyncio.Semaphore(AT_ONCE)

    async def holder(self, key: str) -> Person:
        """Returns the person who has this key. Raises RequestRefused."""
        if not key.isascii() or not key.isprintable():  # it could not be sent in an HTTP header
            raise RequestRefused(401, "This key is not valid.", "key")
        async with self._sign_ins:
            answer = await self._nodes.ask("GET", "/v1/me", token=key)
            if answer.status == 401:
                await asyncio.sleep(WRONG_S)
        if answer.status == 401:
            raise RequestRefused(401, "This key is not valid. It may have expired, or been revoked.", "key")
        if answer.status != 200:
            raise RequestRefused(answer.status, error_of(answer))
        found = msgspec.json.decode(answer.body, type=_Holder)
        if not found.name:
            raise RequestRefused(
                401, "This is not a personal key. Create one with `oncekeeper access add NAME`.", "key"
            )
        if found.role not in CONSOLE_ROLES:
            raise RequestRefused(403, f"{found.name} may {found.role}, and not look here.", "key")
        # This key may be newer than our list of keys.
        self._polled_s = 0.0
        self._knows_all = False
        return Person(
            found.name, found.role != "view", is_admin=found.role == "admin", revision=found.revision
        )

    async def may_stay(self, person: Person) -> bool:
        """Whether a person who is signed in may still use the console. Raises RequestRefused if that is not
        known."""
        if not person.revision:  # came by a link, or from a provider
            return True
        async with self._lock:
            if time.monotonic() > self._polled_s + POLL_S:
                await self._poll()
        may_stay = self._revisions.get(person.name) == person.revision
        if not may_stay and not self._knows_all:
            raise RequestRefused(503, "The nodes cannot check your access at the moment.")
        return may_stay

    async def _poll(self) -> None:
        answer = await self._nodes.ask("GET", "/v1/access")
        if answer.status == 200:
            found = msgspec.json.decode(answer.body, type=_Rows)
            if not found.stale or not self._knows_all:
                self._revisions = {row.name: row.revision for row in found.access if not row.is_over}
                self._knows_all = not found.stale
        self._polled_s = time.monotonic()

    # --- for admins -----------------------------------------------------------------------------------------

    async def post(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        by = request[PERSON].name
        way = f"/v1/access/{quote(name, safe='')}"
        if request.path.endswith(REMOVE):
            what = "remove access"
            answer = await self._nodes.ask("DELETE", f"{way}?{urlencode({'by': by})}")
        else:
            asked = await decode(request, NewKey)
            what = f"let {asked.role}"
            body = {"role": asked.role, "by": by}
            if asked.days:
                body["expires"] = (datetime.now(UTC) + timedelta(days=asked.days)).isoformat()
            answer = await self._nodes.ask("PUT", way, msgspec.json.encode(body))
        if answer.status in (200, 504):
            outcome = "" if answer.status == 200 else error_of(answer)
            self._store.add_activity(Activity(wall_ms(), by, what, name, 0, outcome))
        return pass_on(answer)
