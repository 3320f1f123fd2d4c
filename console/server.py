"""Serves the page and its requests. Requests that need an answer of the cluster are passed on to a node.

- Every request needs a session (``access.py``). A read-only session can send no POST.
- The author of an action is the session's person, whatever the request says.
- The Host header must be ours, and a browser must say that the request comes from our own page. So no other web
  page can act in the name of a person who is signed in.
- The page may load and connect to this server only (``POLICY``), and cannot write markup from data.
"""

from __future__ import annotations

import asyncio
import hashlib
import html
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from oncekeeper.console.access import LINK, SESSION, SESSION_S, OneTimeLinks, Person, Signer
from oncekeeper.console.keys import REMOVE, KeyHolders
from oncekeeper.console.node_client import Answer, NodeClient, error_of
from oncekeeper.console.requests import PERSON, RequestRefused, decode, pass_on, reply
from oncekeeper.console.schedules import ScheduleChanges
from oncekeeper.console.sign_in import LIVES_S, SignInFailed, SignInProvider
from oncekeeper.console.snoozes import Snoozes
from oncekeeper.console.static_files import STATIC, add_static_routes
from oncekeeper.console.store import SIGN_IN, Activity, NotStored, Store
from oncekeeper.console.store_routes import StoreRoutes
from oncekeeper.console.watcher import Picture, Watcher
from oncekeeper.console.webhook import Webhook
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.message import envelope
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.addresses import is_loopback
from oncekeeper.text.cutting import cut, quoted

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; font-src 'self'; connect-src 'self'; "
    "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'"
)
FIRST = b"{}"  # the placeholder in index.html for the answer of /v1/me
BODY_BYTES_MAX = 1024 * 1024
SUBMIT_BYTES_MAX = envelope.BODY_BYTES_MAX + envelope.OPTIONS_BYTES_MAX  # people may submit any task again
ALIVE_S = 15.0  # a silent stream gets a comment at this interval, so that no proxy closes it
RETRY_MS = 2000

# FINISH must be registered at the provider
BEGIN = "/sign-in"
FINISH = "/signed-in"
BEGUN = "-begun-"  # part of the name of the cookie that lasts from BEGIN to FINISH
SUBMIT = "/v1/tasks"
ACCESS = "/v1/access"
READS = (
    "/v1/charts",
    "/v1/errors",
    "/v1/handlers",
    "/v1/nodes",
    "/v1/runs",
    "/v1/runs/{id}",
    "/v1/schedule-times",
    "/v1/schedules",
    "/v1/schedules/{name}",
    "/v1/schedules/{name}/runs",
    "/v1/suspects",
    "/v1/suspects/causes",
    "/v1/tasks",
    "/v1/tasks/{id}/graph",
    "/v1/tasks/{id}/logs",
    "/v1/tasks/{id}/why",
    "/v1/workers",
)
ACTS = (
    "/v1/late-effects/dismiss",
    "/v1/partitions/skip",
    "/v1/queues/{queue}/limits",
    "/v1/queues/{queue}/pause",
    "/v1/queues/{queue}/resume",
    "/v1/runs/{id}/cancel",
    "/v1/runs/{id}/retry",
    "/v1/schedules/{name}/fire",
    "/v1/schedules/{name}/pause",
    "/v1/schedules/{name}/resume",
    "/v1/suspects/check",
    "/v1/suspects/rule",
    SUBMIT,
    "/v1/tasks/cancel",
    "/v1/tasks/close",
    "/v1/tasks/retry",
    "/v1/tasks/{id}/cancel",
    "/v1/tasks/{id}/close",
    "/v1/tasks/{id}/reschedule",
    "/v1/tasks/{id}/retry",
)
"""The console passes READS and ACTS on to a node. Browsers cannot reach the rest of the nodes' API."""
FOR_ADMINS = ("/v1/partitions/", ACCESS)


class Login(msgspec.Struct, forbid_unknown_fields=True):
    """A request to sign in, with either a link or a key."""

    link: str = ""
    key: str = ""


class Me(msgspec.Struct, frozen=True):
    """What the page must know first."""

    name: str
    may_act: bool
    is_admin: bool
    cluster: str
    picture: Picture | None  # None: the nodes were not asked yet
    provider: str  # where people can sign in; empty: only by a link


class NotSignedIn(msgspec.Struct, frozen=True):
    """What the page may know before somebody has signed in."""

    provider: str


class ConsoleServer:
    def __init__(
        self,
        nodes: NodeClient,
        signer: Signer,
        name: str,
        url: str = "",
        file: Path | None = None,
        provider: SignInProvider | None = None,
        webhook: str = "",
        ring: KeyRing = NO_KEYS,
    ) -> None:
        """``url``: the address at which browsers reach the console behind a proxy. ``file``: where it keeps its
        data; None: only in memory. ``provider``: where people may sign in; None: only by links and keys.
        ``webhook``: the URL that is told when something needs a person; empty: none. ``ring`` encrypts the file."""
        self._provider = provider
        self._provider_name = provider.name if provider is not None else ""
        self._nodes = nodes
        self._signer = signer
        self._name = name
        self._url = urlsplit(url)
        # Cookies are shared by all ports of a host. So two consoles on one machine need two names.
        self._cookie = "oncekeeper-" + hashlib.blake2b(name.encode(), digest_size=4).hexdigest()
        self._store = Store(file, ring)
        self._links = OneTimeLinks(signer, self._store)
        self._keys = KeyHolders(nodes, self._store)
        self._snoozes = Snoozes(self._store)
        self._watcher = Watcher(nodes, self._snoozes)
        self._store_routes = StoreRoutes(nodes, self._store)
        self._webhook = Webhook(webhook, self._watcher, self._store, url) if webhook else None
        self._running: list[asyncio.Task[None]] = []
        self._html = (STATIC / "index.html").read_bytes()

    def app(self) -> web.Application:
        app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=[self._guard])
        add_static_routes(app)
        app.router.add_get("/", self._page)
        if self._provider is not None:
            app.router.add_get(BEGIN, self._begin_sign_in)
            app.router.add_get(FINISH, self._finish_sign_in)
        app.router.add_post("/v1/login", self._login)
        app.router.add_post("/v1/logout", self._logout)
        app.router.add_get("/v1/me", self._me)
        app.router.add_get("/v1/stream", self._stream)
        for path in READS:
            app.router.add_get(path, self._read)
        for path in ACTS:
            app.router.add_post(path, self._act)
        app.router.add_post("/v1/needs", self._snoozes.post)
        app.router.add_get(ACCESS, self._read)
        for end in ("", REMOVE):
            app.router.add_post(f"{ACCESS}/{{name}}{end}", self._keys.post)
        self._store_routes.add_routes(app)
        ScheduleChanges(self._nodes, self._store).add_routes(app)
        app.on_startup.append(self._start)
        app.on_cleanup.append(self._stop)
        return app

    async def _start(self, app: web.Application) -> None:
        self._running.append(asyncio.create_task(self._watcher.run()))
        if self._webhook is not None:
            self._running.append(asyncio.create_task(self._webhook.run()))
        self._store_routes.jobs.resume()

    async def _stop(self, app: web.Application) -> None:
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        await self._store_routes.jobs.close()
        self._store.close()
        await self._nodes.close()

    # --- signing in -----------------------------------------------------------------------------------------

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        try:
            self._check_origin(request)
            if request.path.startswith("/v1/") and request.path != "/v1/login":
                request[PERSON] = await self._person(request)
            response = await handler(request)
        except RequestRefused as error:
            response = reply({"error": str(error), "field": error.field}, error.status)
        except web.HTTPException as error:
            response = reply(
                {"error": f"{cut(request.path, 200)}: {error.reason}", "field": None}, error.status
            )
        if not response.prepared:
            _protect(response)
        return response

    def _check_origin(self, request: web.Request) -> None:
        host = urlsplit(f"//{request.headers.get('Host', '')}").hostname or ""
        if host != self._url.hostname and not is_loopback(host):
            raise RequestRefused(
                400, f"Host: {quoted(host)} is not a name of this console (--url names it)", "Host"
            )
        if request.headers.get("Sec-Fetch-Site", "same-origin") not in ("same-origin", "none") and (
            request.path.startswith("/v1/")
        ):
            raise RequestRefused(403, "another web page has sent this request", "Sec-Fetch-Site")
        if request.method == "POST" and "X-Oncekeeper" not in request.headers:
            # Browsers let no other page send this header.
            raise RequestRefused(403, "X-Oncekeeper: this header is missing", "X-Oncekeeper")

    async def _signed_in(self, request: web.Request) -> Person | None:
        session = request.cookies.get(self._cookie, "")
        person = self._signer.person_of(session) if await self._is_issued(SESSION, session) else None
        return person if person is not None and await self._keys.may_stay(person) else None

    async def _is_issued(self, kind: str, signed: str) -> bool:
        try:
            return await self._signer.is_issued(kind, signed)
        except LogUnusable as error:
            raise _database_away(error) from None

    async def _person(self, request: web.Request) -> Person:
        person = await self._signed_in(request)
        if person is None:
            raise RequestRefused(401, "You are not signed in.")
        if request.method != "GET" and not person.may_act and request.path != "/v1/logout":
            raise RequestRefused(403, f"{person.name} has read-only access")
        if request.path.startswith(FOR_ADMINS) and not person.is_admin:
            raise RequestRefused(403, "Only an admin may do this.")
        return person

    async def _login(self, request: web.Request) -> web.Response:
        given = await decode(request, Login)
        try:
            person = await (self._keys.holder(given.key) if given.key else self._enter(given.link))
        except NotStored as error:
            why = f"the console cannot store that it was used: {error}"
            raise RequestRefused(
                503, f"This link does not work now, because {why}. You can use a key."
            ) from None
        if person is None:
            raise RequestRefused(401, "This link has expired, or was already used.")
        response = reply(self._me_of(person))
        await self._let_in(response, person, "with a key" if given.key else "with a link")
        return response

    async def _enter(self, link: str) -> Person | None:
        return self._links.enter(link) if await self._is_issued(LINK, link) else None

    async def _let_in(self, response: web.Response, person: Person, how: str) -> None:
        try:
            session = await asyncio.to_thread(self._signer.session, person)
        except LogUnusable as error:
            raise _database_away(error) from None
        self._set_cookie(response, self._cookie, session, SESSION_S, "Strict")
        self._store.add_activity(Activity(wall_ms(), person.name, SIGN_IN, how, 0, ""))

    def _set_cookie(
        self, response: web.Response, name: str, value: str, lives_s: int, same_site: str
    ) -> None:
        response.set_cookie(
            name,
            value,
            max_age=lives_s,
            httponly=True,
            samesite=same_site,
            secure=self._url.scheme == "https",
            path=self._url.path or "/",
        )

    async def _begin_sign_in(self, request: web.Request) -> web.Response:
        assert self._provider is not None
        # Without --url, the Host header is a name of this machine: _check_origin lets no other in.
        here = self._url.geturl() or f"http://{request.host}/"
        try:
            url, state, begun = await self._provider.begin(here.rstrip("/") + FINISH)
        except SignInFailed as error:
            return _refusal(error)
        response = web.Response(status=303, headers={"Location": url})
        # "Lax", because the browser comes back from another site.
        self._set_cookie(response, self._begun_in(state), begun, LIVES_S, "Lax")
        return response

    def _begun_in(self, state: str) -> str:
        """Returns the name of the cookie of one sign-in. A person may begin one in each of several tabs."""
        return self._cookie + BEGUN + hashlib.blake2b(state.encode(), digest_size=4).hexdigest()

    async def _finish_sign_in(self, request: web.Request) -> web.Response:
        assert self._provider is not None
        where = f"at {self._provider.name}"
        cookie = self._begun_in(request.query.get("state", ""))
        try:
            person = await self._provider.finish(request.query, request.cookies.get(cookie, ""))
        except SignInFailed as error:
            if error.name:
                self._store.add_activity(Activity(wall_ms(), error.name, SIGN_IN, where, 0, str(error)))
            response = _refusal(error)
        else:
            response = web.Response(status=303, headers={"Location": "./"})
            await self._let_in(response, person, where)
        response.del_cookie(cookie, path=self._url.path or "/")
        return response

    async def _logout(self, request: web.Request) -> web.Response:
        response = reply({})
        response.del_cookie(self._cookie, path=self._url.path or "/")
        return response

    async def _me(self, request: web.Request) -> web.Response:
        return reply(self._me_of(request[PERSON]))

    def _me_of(self, person: Person) -> Me:
        picture = self._watcher.picture
        return Me(person.name, person.may_act, person.is_admin, self._name, picture, self._provider_name)

    async def _page(self, request: web.Request) -> web.Response:
        """Serves the page. For a person who is signed in, the page contains the answer of /v1/me, so it can show
        its numbers without another request."""
        try:
            person = await self._signed_in(request)
        except RequestRefused:  # the page asks again, and says why
            person = None
        known = self._me_of(person) if person else NotSignedIn(self._provider_name)
        # Escape "<", so that no text of a task can close the element that holds the answer.
        first = msgspec.json.encode(known).replace(b"<", b"\\u003c")
        response = web.Response(
            body=self._html.replace(FIRST, first, 1), content_type="text/html", charset="utf-8"
        )
        response.enable_compression()
        return response

    # --- requests about the cluster --------------------------------------------------------------------------

    async def _read(self, request: web.Request) -> web.Response:
        return pass_on(await self._nodes.ask("GET", request.rel_url.raw_path_qs))

    async def _act(self, request: web.Request) -> web.Response:
        if request.path == SUBMIT:
            request = request.clone(client_max_size=SUBMIT_BYTES_MAX)
        body: dict[str, Any] = await decode(request, dict[str, msgspec.Raw])
        name = request[PERSON].name
        if request.path == SUBMIT:
            body["submitted_by"] = f"{name}, in the console"
        else:
            body["by"] = name
        if request.path == SUBMIT or request.path.endswith("/fire"):
            # Get the id first, so that repeating the request at another node cannot submit a second task.
            ids = await self._nodes.ask("POST", "/v1/ids", b'{"count": 1}')
            if ids.status != 200:
                return pass_on(ids)
            body["id"] = str(msgspec.json.decode(ids.body)["start"])
        answer = await self._nodes.ask("POST", request.rel_url.raw_path, msgspec.json.encode(body))
        if answer.status in (200, 409, 504):  # in all other cases, nothing can have happened
            self._store.add_activity(_activity_of(name, request.path, body, answer))
        return pass_on(answer)

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        """Server-sent events: ``points`` once, and then each new ``picture``."""
        response = web.StreamResponse(headers={"X-Accel-Buffering": "no"})
        response.content_type = "text/event-stream"
        _protect(response)
        await response.prepare(request)
        seen = None
        # The stream also ends if the page is closed, or if the nodes cannot tell whether the person still has
        # access. In the second case the browser connects again.
        with suppress(ConnectionError, RequestRefused), self._watcher.watched():
            points = _event("points", list(self._watcher.points))
            await response.write(f"retry: {RETRY_MS}\n".encode() + points)
            while await self._signed_in(request):
                try:
                    seen = await asyncio.wait_for(self._watcher.newer(seen), ALIVE_S)
                    await response.write(_event("picture", seen))
                except TimeoutError:
                    await response.write(b": alive\n\n")
        return response


def _event(name: str, content: Any) -> bytes:
    return b"event: %s\ndata: %s\n\n" % (name.encode(), msgspec.json.encode(content))


def _activity_of(name: str, path: str, body: dict[str, Any], answer: Answer) -> Activity:
    """Returns what a person did, for the list of all acts.

    ``path``: /v1/KIND, /v1/KIND/ACT or /v1/KIND/NAME/ACT."""
    _, _, kind, *names = path.split("/")
    act = names[-1] if names else "submit"
    ids = msgspec.json.decode(body["ids"], type=list[str]) if "ids" in body else None
    count = 1 if ids is None else len(ids)
    target = kind if count > 1 else kind.removesuffix("s")
    if len(names) == 2:
        target += f" {names[0]}"
    elif ids and count == 1:
        target += f" {ids[0]}"
    for field in ("handler", "partition"):
        if field in body:
            target += f" {msgspec.json.decode(body[field])}"
    outcome = "" if answer.status == 200 else error_of(answer)
    return Activity(
        wall_ms(), name, act, target, count if kind in ("tasks", "suspects", "late-effects") else 0, outcome
    )


def _database_away(error: LogUnusable) -> RequestRefused:
    logging.getLogger("oncekeeper.console").error("a sign-in cannot be checked: %s", error)
    return RequestRefused(503, "Your access cannot be checked at the moment: the database is away.")


def _refusal(error: SignInFailed) -> web.Response:
    """Returns the error as a whole HTML page, because the browser has navigated here, and no script of ours could
    show it."""
    text = (
        '<!doctype html><html lang="en"><meta charset="utf-8"><title>Oncekeeper</title>'
        '<meta name="viewport" content="width=device-width"><link rel="stylesheet" href="console.css">'
        '<main class="signed-out"><svg class="mark" viewBox="0 0 20 20" aria-hidden="true">'
        '<path d="M10 2a8 8 0 1 0 8 8"/><circle cx="10" cy="10" r="2.6"/></svg>'
        f"<h1>Oncekeeper</h1><p>{html.escape(str(error))}</p>"
        '<p><a class="act" href="./">Back to the console</a></p></main></html>'
    )
    return web.Response(text=text, status=403, content_type="text/html")


def _protect(response: web.StreamResponse) -> None:
    response.headers["Content-Security-Policy"] = POLICY
    response.headers["X-Content-Type-Options"] = "nosniff"
    response.headers["Referrer-Policy"] = "no-referrer"
    response.headers["Cross-Origin-Opener-Policy"] = "same-origin"
    response.headers.setdefault("Cache-Control", "no-store")
