"""Retries, cancels, closes or resolves all tasks that a search finds. A *job* collects their ids, then sends them
in pieces. Of tasks in doubt it keeps "ID FENCE", so that it resolves only the claims that the person was shown.

The node carries out a piece with one ledger command, and repeating it is safe. So a job that was interrupted,
because no node answered or because the console restarted, continues with the same piece. If only
the answer was lost, the tasks of this piece are refused the second time, because the first request has already
changed them. The job reports that.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import urlencode

import msgspec
from msgspec.json import encode

from oncekeeper.console.node_client import Answer, NodeClient, error_of
from oncekeeper.console.store import Activity, BulkJob, FoundTask, Store
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.times import wall_ms
from oncekeeper.node.views.attention.needs import DoubtCause
from oncekeeper.worker.causes import masked

PIECE = 1000  # tasks of one request
TASKS_MAX = 1_000_000
SHOWN_MAX = 10
FOLLOWED_MAX = 10_000  # tasks whose states are counted after the action
AGAIN_S = 1.0
LOST = "An answer was lost, so this may have happened before: "
PIECES_A_SECOND = 4  # if a rate is given
KEEP_MS = 7 * 24 * 3600 * 1000

_log = logging.getLogger("oncekeeper.console")


class Refusal(msgspec.Struct):
    id: str
    error: str


class BulkOutcome(msgspec.Struct):
    """What a node answers to a bulk action."""

    done: int
    refused: list[Refusal]


class FoundTasks(msgspec.Struct):
    tasks: list[FoundTask]
    next: str | None
    unreachable: list[str]


class FoundDoubts(msgspec.Struct):
    causes: list[DoubtCause]
    ids: list[str]
    fences: list[int]
    example: str
    unreachable: list[str]


class TaskOutcome(msgspec.Struct):
    id: str
    outcome: str


class TaskOutcomes(msgspec.Struct):
    """What a node answers to a resolution, also if it has resolved no task."""

    outcomes: list[TaskOutcome]


class Failed(Exception):
    """A node has refused a request, and would refuse it again."""


class Stopped(Exception):
    """A person has stopped the job while no node answered."""


class BulkJobs:
    def __init__(self, nodes: NodeClient, store: Store) -> None:
        self._nodes = nodes
        self._store = store
        self._jobs = {job.id: job for job in store.jobs()}
        self._running: dict[int, asyncio.Task[None]] = {}
        self._interrupted: set[int] = set()  # jobs whose last piece may be done but not recorded

    def resume(self) -> None:
        """Goes on with what was running when the console ended."""
        for job in self._jobs.values():
            if job.state == "running":
                self._interrupted.add(job.id)
                self._begin(job, self._act)
            elif job.state == "looking":
                self._end(
                    job,
                    "failed",
                    "The console was stopped while it searched for the tasks. Nothing was done.",
                )

    async def close(self) -> None:
        """Leaves running jobs as they are, for the next console."""
        for running in self._running.values():
            running.cancel()
        await asyncio.gather(*self._running.values(), return_exceptions=True)

    def get(self, number: int) -> BulkJob | None:
        return self._jobs.get(number)

    def newest(self, limit: int) -> list[BulkJob]:
        return [self._jobs[number] for number in sorted(self._jobs, reverse=True)[:limit]]

    def search(self, job: BulkJob) -> None:
        """Begins a job: looks for its tasks. Nothing is done to them before ``start``."""
        for old in [one for one in self._jobs.values() if job.made_ms - one.made_ms > KEEP_MS]:
            if old.state not in ("looking", "running"):
                self._store.drop_job(old.id)
                del self._jobs[old.id]
        self._store.add_job(job)
        self._jobs[job.id] = job
        self._begin(job, self._search_doubts if job.act == "resolve" else self._search)

    def start(self, job: BulkJob, by: str, rate: int, reason: str = "") -> bool:
        """Starts a job that is ready or stopped; otherwise returns False. ``by``: the person who starts it."""
        if job.state not in ("ready", "stopped"):
            return False
        job.by = by
        job.rate = rate
        job.state = "running"
        job.reason = reason or job.reason
        self._store.put_job(job)
        left = job.matches - job.handled
        self._store.add_activity(Activity(wall_ms(), by, job.act, job.title or job.line, left, "", job.id))
        self._begin(job, self._act)
        return True

    def stop(self, job: BulkJob) -> bool:
        """Stops a job after its present piece. ``start`` continues it."""
        if job.state not in ("looking", "running"):
            return False
        if job.state == "looking":
            self._running[job.id].cancel()
            self._end(job, "failed", "It was stopped while it searched for the tasks. Nothing was done.")
        else:
            job.state = "stopped"
            self._store.put_job(job)
        return True

    async def states(self, job: BulkJob) -> dict[str, int]:
        """Counts the present states of the tasks that the job has handled, up to FOLLOWED_MAX of them."""
        ids = [each.partition(" ")[0] for each in self._store.ids(job.id)[: min(job.handled, FOLLOWED_MAX)]]
        counts: Counter[str] = Counter()
        for at in range(0, len(ids), PIECE):
            answer = await self._nodes.ask("POST", "/v1/tasks/states", encode({"ids": ids[at : at + PIECE]}))
            if answer.status != 200:
                return {}
            counts.update(msgspec.json.decode(answer.body, type=dict[str, dict[str, int]])["states"])
        return dict(counts)

    # --- the work -----------------------------------------------------------------------------------------------

    def _begin(self, job: BulkJob, work: Callable[[BulkJob], Awaitable[None]]) -> None:
        before = self._running.get(job.id)

        async def run() -> None:
            if before is not None:
                await asyncio.wait([before])  # a stopped run of this job must finish its piece first
            try:
                await work(job)
            except Stopped:
                return
            except Failed as error:
                self._end(job, "failed", str(error))
            except Exception:  # noqa: BLE001 - a bug must not leave a job that seems to run
                _log.exception("job %d has failed", job.id)
                self._end(job, "failed", "The console has an internal error. See its log.")

        self._running[job.id] = asyncio.create_task(run())

    def _end(self, job: BulkJob, state: Any, trouble: str = "") -> None:
        job.state = state
        job.trouble = trouble
        job.ended_ms = wall_ms()
        self._store.put_job(job)

    async def _search(self, job: BulkJob) -> None:
        ids: dict[str, None] = {}
        handlers: Counter[str] = Counter()
        after: str | None = ""
        while after is not None and len(ids) < TASKS_MAX:
            query = urlencode({**job.find, "limit": PIECE, **({"after": after} if after else {})})
            found = _read(await self._patiently(job, "GET", f"/v1/tasks?{query}"), FoundTasks)
            for row in found.tasks:
                if row.id not in ids:
                    ids[row.id] = None
                    handlers[row.handler or ""] += 1
                    if len(job.first) < SHOWN_MAX:
                        job.first.append(row)
            job.missing = sorted({*job.missing, *found.unreachable})
            job.matches = len(ids)
            job.handlers = dict(handlers.most_common())
            after = found.next
        job.more = after is not None
        job.state = "ready"
        self._store.put_job(job, list(ids))

    async def _search_doubts(self, job: BulkJob) -> None:
        path = f"/v1/suspects/causes?{urlencode({'cause': job.find['cause']})}"
        found = _read(await self._patiently(job, "GET", path), FoundDoubts)
        for cause in found.causes:
            job.title = cause.title
            job.handlers = cause.handlers
            job.more = cause.count > len(found.ids)
            only = next(iter(cause.handlers)) if len(cause.handlers) == 1 else None
            job.first = [FoundTask(cause.task, only, found.example)]
        job.matches = len(found.ids)
        job.missing = found.unreachable
        job.state = "ready"
        self._store.put_job(
            job, [f"{each} {fence}" for each, fence in zip(found.ids, found.fences, strict=True)]
        )

    async def _act(self, job: BulkJob) -> None:
        ids = self._store.ids(job.id)
        piece = max(1, min(PIECE, job.rate // PIECES_A_SECOND)) if job.rate else PIECE
        while job.handled < len(ids) and job.state == "running":
            began = time.monotonic()
            await self._piece(job, ids[job.handled : job.handled + piece])
            if job.rate:
                await asyncio.sleep(max(0.0, piece / job.rate - (time.monotonic() - began)))
        if job.state == "running":
            self._end(job, "done")

    async def _piece(self, job: BulkJob, ids: list[str]) -> None:
        answer, outcome = await (self._resolve if job.act == "resolve" else self._change)(job, ids)
        lost = LOST if answer.is_second or job.id in self._interrupted else ""
        self._interrupted.discard(job.id)
        job.handled += len(ids)
        job.done += outcome.done
        for one in outcome.refused:
            reason = lost + masked(one.error)
            job.refused[reason] = job.refused.get(reason, 0) + 1
            job.examples.setdefault(reason, one.id)
        self._store.put_job(job)

    async def _change(self, job: BulkJob, ids: list[str]) -> tuple[Answer, BulkOutcome]:
        body = encode({"ids": ids, "by": job.by, **({"reason": job.reason} if job.act == "close" else {})})
        answer = await self._patiently(job, "POST", f"/v1/tasks/{job.act}", body)
        return answer, _read(answer, BulkOutcome)

    async def _resolve(self, job: BulkJob, claims: list[str]) -> tuple[Answer, BulkOutcome]:
        fences = {task: int(fence) for task, fence in map(str.split, claims)}
        verdict = {"verdict": job.verdict, "by": job.by, "reason": job.reason}
        body = encode({"ids": list(fences), "fences": list(fences.values()), **verdict})
        answer = await self._patiently(job, "POST", "/v1/suspects/rule", body)
        outcomes = _read(answer, TaskOutcomes, good=(200, 409)).outcomes
        refused = [Refusal(each.id, each.outcome) for each in outcomes if each.outcome != "ruled"]
        return answer, BulkOutcome(len(outcomes) - len(refused), refused)

    async def _patiently(self, job: BulkJob, method: str, path: str, body: bytes | None = None) -> Answer:
        """Asks again until a node answers, or the job is stopped. Meanwhile ``job.trouble`` says what is wrong."""
        is_unknown = False
        while True:
            answer = await self._nodes.ask(method, path, body)
            if answer.status not in (503, 504):
                job.trouble = ""
                return msgspec.structs.replace(answer, is_second=answer.is_second or is_unknown)
            is_unknown |= answer.status == 504
            if job.state == "stopped":
                raise Stopped
            job.trouble = f"{error_of(answer)}. It goes on when a node answers."
            await asyncio.sleep(AGAIN_S)


def _read[T](answer: Answer, kind: type[T], good: tuple[int, ...] = (200,)) -> T:
    if answer.status not in good:
        raise Failed(error_of(answer))
    try:
        return msgspec.json.decode(answer.body, type=kind)
    except UNDECODABLE as error:
        raise Failed(f"a node of another release answered: {error}") from error
