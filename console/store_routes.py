"""Requests that the console answers from its own file: bulk actions, saved searches, notes and the activity log."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.console.bulk import BulkJobs
from oncekeeper.console.node_client import NodeClient
from oncekeeper.console.requests import PERSON, RequestRefused, decode, reply
from oncekeeper.console.store import Activity, BulkJob, Note, Store, View
from oncekeeper.message.times import wall_ms
from oncekeeper.text.cutting import cut

JOBS_SHOWN = 50
ACTS_SHOWN = 200
SIGN_INS_SHOWN = 20  # and as many that were refused
VIEWS_MAX = 100
FIND = frozenset({"state", "handler", "queue", "text", "key", "error", "cause", "since", "until"})
"""The parameters that a job's search may have: those of GET /v1/tasks, except the ones for paging."""
STATES = {"retry": ("dead",), "close": ("dead",), "cancel": ("waiting", "delayed"), "resolve": ("suspect",)}
"""The states that a job may search for. The nodes would refuse the action for tasks in other states. Cancelled
tasks could be retried, but a search finds only the newest of them."""

Line = Annotated[str, Meta(max_length=1000)]


class NewJob(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    act: Literal["retry", "cancel", "close", "resolve"]
    title: Line = ""
    line: Line
    find: dict[str, str]


class Start(msgspec.Struct, forbid_unknown_fields=True):
    rate: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    reason: Annotated[str, Meta(max_length=500)] = ""
    verdict: Literal["", "executed", "not_executed"] = ""


class NewView(msgspec.Struct, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=60)]
    line: Line = ""


class NewNote(msgspec.Struct, forbid_unknown_fields=True):
    cause: Annotated[str, Meta(min_length=1, max_length=100)]
    title: Line = ""  # of the cause, for the activity log
    text: Annotated[str, Meta(max_length=500)] = ""


class JobAnswer(msgspec.Struct):
    job: BulkJob
    states: dict[str, int]  # what became of the tasks


class StoreRoutes:
    def __init__(self, nodes: NodeClient, store: Store) -> None:
        self.jobs = BulkJobs(nodes, store)
        self._store = store

    def add_routes(self, app: web.Application) -> None:
        app.router.add_post("/v1/bulk", self._post_job)
        app.router.add_get("/v1/bulk/{id:[0-9]{1,9}}", self._get_job)
        app.router.add_post("/v1/bulk/{id:[0-9]{1,9}}/start", self._start)
        app.router.add_post("/v1/bulk/{id:[0-9]{1,9}}/stop", self._stop)
        app.router.add_get("/v1/views", self._get_views)
        app.router.add_post("/v1/views", self._post_view)
        app.router.add_get("/v1/notes", self._get_notes)
        app.router.add_post("/v1/notes", self._post_note)
        app.router.add_get("/v1/activity", self._get_activity)

    async def _post_job(self, request: web.Request) -> web.Response:
        asked = await decode(request, NewJob)
        if unknown := asked.find.keys() - FIND:
            raise RequestRefused(
                400, f"find: takes {', '.join(sorted(FIND))}, not {cut(min(unknown), 40)}", "find"
            )
        if asked.find.get("state") not in STATES[asked.act]:
            raise RequestRefused(400, f"find.state: must be {' or '.join(STATES[asked.act])}", "find")
        if asked.act == "resolve" and (asked.find.keys() != {"state", "cause"} or not asked.find["cause"]):
            raise RequestRefused(400, "find: must name one cause of tasks in doubt, and nothing else", "find")
        job = BulkJob(**msgspec.structs.asdict(asked), by=request[PERSON].name, made_ms=wall_ms())
        self.jobs.search(job)
        return reply(JobAnswer(job, {}))

    async def _get_job(self, request: web.Request) -> web.Response:
        job = msgspec.structs.replace(self._job(request))  # a copy: the job changes while we ask the nodes
        return reply(JobAnswer(job, await self.jobs.states(job)))

    async def _start(self, request: web.Request) -> web.Response:
        job = self._job(request)
        asked = await decode(request, Start)
        if job.act == "resolve" and job.state == "ready":
            if not (asked.verdict and asked.reason.strip()):
                raise RequestRefused(400, "Say whether the tasks took effect, and how you know.", "verdict")
            job.verdict = asked.verdict
        if not self.jobs.start(job, request[PERSON].name, asked.rate, asked.reason):
            raise RequestRefused(409, f"It cannot start: it is {job.state}.")
        return reply(JobAnswer(job, {}))

    async def _stop(self, request: web.Request) -> web.Response:
        job = self._job(request)
        if not self.jobs.stop(job):
            raise RequestRefused(409, f"There is nothing to stop: it is {job.state}.")
        return reply(JobAnswer(job, {}))

    def _job(self, request: web.Request) -> BulkJob:
        job = self.jobs.get(int(request.match_info["id"]))
        if job is None:
            raise RequestRefused(404, "There is no such bulk action. They are kept for a week.")
        return job

    async def _get_views(self, request: web.Request) -> web.Response:
        return reply({"views": self._store.views()})

    async def _post_view(self, request: web.Request) -> web.Response:
        asked = await decode(request, NewView)
        if asked.line:
            names = {view.name for view in self._store.views()}
            if asked.name in names:
                raise RequestRefused(409, f"A saved search “{asked.name}” already exists.", "name")
            if len(names) >= VIEWS_MAX:
                raise RequestRefused(409, f"There are {VIEWS_MAX} saved searches. Delete one first.")
        self._store.put_view(View(asked.name, asked.line, request[PERSON].name))
        return await self._get_views(request)

    async def _get_notes(self, request: web.Request) -> web.Response:
        return reply({"notes": self._store.notes()})

    async def _post_note(self, request: web.Request) -> web.Response:
        asked = await decode(request, NewNote)
        name = request[PERSON].name
        text = " ".join(asked.text.split())
        self._store.put_note(asked.cause, Note(text, name, wall_ms()))
        what = "note" if text else "delete note"
        self._store.add_activity(Activity(wall_ms(), name, what, asked.title or asked.cause, 0, ""))
        return await self._get_notes(request)

    async def _get_activity(self, request: web.Request) -> web.Response:
        return reply(
            {"jobs": self.jobs.newest(JOBS_SHOWN), "acts": self._store.acts(ACTS_SHOWN, SIGN_INS_SHOWN)}
        )
