"""All who use the cluster from outside: the programs that submit, a program that pulls tasks, and a person."""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import Any

from oncekeeper import Client, GiveUp, Handle, InDoubt
from oncekeeper.errors import ClusterUnreachable, Refused, SubmitFailed, UnknownSubmit, UnknownTask
from tests.applications.cluster import Cluster, NoAnswer
from tests.applications.facts import BY_HAND, ENDED, Facts
from tests.applications.model import Wait
from tests.applications.partner import Partner
from tests.applications.plan import Job
from tests.applications.witness import Witness, pulled

AGAIN_S = 0.25
PAUSED_S = 3  # long enough for the nodes to put the tasks of a paused queue aside


class Over(Exception):
    """The run is over, and a program still waits."""


def turns(over: threading.Event) -> Iterator[None]:
    """Yields again and again, with pauses. Raises Over."""
    yield
    while not over.wait(AGAIN_S):
        yield
    raise Over


class User:
    """What the program of an application calls. It writes down each answer of the cluster."""

    def __init__(
        self, cluster: Cluster, witness: Witness, over: threading.Event, goes_on: threading.Event
    ) -> None:
        """``goes_on``: no queue is resumed before this is set."""
        self._cluster = cluster
        self._witness = witness
        self._over = over
        self._goes_on = goes_on
        self._jobs: dict[str, str] = {}

    def submitted(self, job: str, by: str, handles: Iterable[Handle[Any]]) -> list[Handle[Any]]:
        found = self._witness.submitted(job, by, handles)
        self._jobs[found[0].id] = job
        return found

    def cancel(self, handle: Handle[Any], running: bool = False) -> None:
        self._act("cancel", handle, lambda: handle.cancel(running=running), "stopping" if running else "done")

    def retry(self, handle: Handle[Any]) -> None:
        self._act("retry", handle, handle.retry)

    def close(self, handle: Handle[Any]) -> None:
        self._act("close", handle, lambda: handle.close("rightly dead"))

    def reschedule(self, handle: Handle[Any], delay: float) -> None:
        self._act("reschedule", handle, lambda: handle.reschedule(delay=delay), delay=delay)

    @contextmanager
    def paused(self, queue: str) -> Iterator[None]:
        def tell(order: str) -> None:
            for _ in turns(self._over):
                with suppress(NoAnswer):
                    self._cluster.request("POST", f"/v1/queues/{queue}/{order}", {})
                    return

        tell("pause")
        yield
        self._over.wait(PAUSED_S)
        next(_ for _ in turns(self._over) if self._goes_on.is_set())
        tell("resume")

    def wait_for_start(self, handle: Handle[Any]) -> None:
        for _ in turns(self._over):
            if self._witness.find("waits", self._jobs[handle.id], 0) or self._has_ended(handle):
                return

    def wait_for_end(self, handle: Handle[Any]) -> None:
        next(_ for _ in turns(self._over) if self._has_ended(handle))

    def _has_ended(self, handle: Handle[Any]) -> bool:
        with suppress(ClusterUnreachable, UnknownTask):
            return handle.status() in ENDED
        return False

    def _act(
        self, act: str, handle: Handle[Any], call: Callable[[], object], success: str = "done", **more: object
    ) -> None:
        """Asks until there is an answer. After a request that was lost, a refusal proves nothing."""
        asked = time.time()
        refused = "refused"
        for _ in turns(self._over):
            try:
                call()
                answer = success
            except UnknownTask:  # its row of the outbox has not been moved yet
                continue
            except ClusterUnreachable as error:
                refused = "unknown" if error.maybe else refused
                continue
            except Refused:
                answer = refused
            self._witness.write("act", self._jobs[handle.id], 0, act=act, answer=answer, asked=asked, **more)
            return


def repeat_failed_submits(client: Client | type[Client], over: threading.Event, repeated: list[str]) -> None:
    """Lets a client, or all of this process, send the same ids again, as the errors advise. It may take longer to
    replace a dead broker than a submit waits. ``repeated`` gets the errors."""
    put = client._put

    def put_again(*arguments: Any, **named: Any) -> int | None:
        for _ in turns(over):
            try:
                return put(*arguments, **named)
            except (ClusterUnreachable, SubmitFailed, UnknownSubmit) as error:
                repeated.append(str(error))
        raise Over

    setattr(client, "_put", put_again)  # noqa: B010 - mypy lets nobody assign to a method


def pull(cluster: Cluster, node: str, module: ModuleType, jobs: list[str], over: threading.Event) -> None:
    """Runs the pulled tasks of one node, each in a thread, as docs/guides/other-languages.md describes it."""
    request = str(uuid.uuid4())
    while not over.is_set():
        body = {
            "handlers": [f"drawn.{job}" for job in jobs],
            "request": request,
            "tasks_max": 20,
            "wait_ms": 1000,
        }
        pid = cluster.pids[node]
        try:
            tasks = cluster.request("POST", "/v1/pull", body, node)["tasks"]
        except NoAnswer, Refused:  # a node that starts does not know the handlers yet
            over.wait(AGAIN_S)
            continue
        request = str(uuid.uuid4())
        for task in tasks:
            arguments = cluster, node, pid, module, task, over
            threading.Thread(target=_run_pulled, args=arguments, daemon=True).start()


_working: set[tuple[str, int]] = set()


def _run_pulled(
    cluster: Cluster, node: str, pid: int, module: ModuleType, task: dict[str, Any], over: threading.Event
) -> None:
    job = task["handler"].partition(".")[2]
    n = task["arguments"]["n"]
    if task["mode"] == "check":
        ended = (
            "doubt"
            if (job, n) in _working
            else "done"
            if module.outside.look_for_effect(job, n)
            else "failed"
        )
    else:
        pulled.set((task["task"], cluster.holders[node], pid))
        _working.add((job, n))
        try:
            getattr(module, job)(**task["arguments"])
            ended = "done"
        except (GiveUp, InDoubt, ValueError) as error:
            ended = {GiveUp: "refused", InDoubt: "doubt"}.get(type(error), "failed")
        _working.discard((job, n))
    body = {"answers": [{"task": task["task"], "fence": task["fence"], "ended": ended}]}
    with suppress(Over):
        for _ in turns(over):
            with suppress(NoAnswer):
                late = cluster.request("POST", "/v1/pull/answers", body, node)["late"]
                if not late or late[0]["outcome"] != "running":
                    return


def rule_on_held(
    cluster: Cluster,
    witness: Witness,
    partner: Partner,
    jobs: Mapping[str, Job],
    facts: Facts,
    look: Callable[[], None],
) -> None:
    """Does what a careful person does: looks for the effect of each task that is held, and tells the cluster. The
    person waits until the partner has dealt with its requests, and completes an effect that is half done.

    ``look`` brings the facts up to date."""
    held = [row for row in cluster.request("GET", "/v1/suspects?limit=1000")["suspects"] if row["held"]]
    if held:
        look()
    for row in held:
        job = (row["handler"] or "").partition(".")[2]
        n = _number_of(cluster, row["id"], facts.ids[job]) if job in jobs else None
        if n is None or (job, n) in _working or partner.is_busy(job, n):
            continue
        if jobs[job].partner:
            done = set(partner.books(job, n))
        else:
            done = {part for run in facts.tasks[job, n].runs for part in run.parts}
        for part in set(range(jobs[job].parts)) - done if done else ():
            if jobs[job].partner:
                partner.book(job, n, BY_HAND, part)
            else:
                witness.write("effect", job, n, token=BY_HAND, part=part)
        verdict = "executed" if done else "not_executed"
        witness.write("act", job, n, act="rule", answer=verdict, asked=time.time(), reason=row["reason"])
        with suppress(Refused):  # a late answer has decided meanwhile
            body = {"ids": [row["id"]], "fences": [row["fence"]], "verdict": verdict}
            cluster.request("POST", "/v1/suspects/rule", body)


def _number_of(cluster: Cluster, task_id: str, submits: Mapping[str, list[str]]) -> int | None:
    """Returns which task of its job this is; None if the cluster cannot tell yet. If its submitter has died before
    it wrote the id down, the person reads the task's arguments."""
    for ids in submits.values():
        if task_id in ids:
            return ids.index(task_id)
    arguments = cluster.request("GET", f"/v1/tasks/{task_id}")["body"]
    return int(arguments["n"]) if arguments else None


def close_holders(cluster: Cluster, witness: Witness, facts: Facts, ids: set[str]) -> None:
    """Closes dead letters that hold back their values."""
    for (job, n), task in list(facts.tasks.items()):
        for task_id in ids & {run.id for run in task.runs}:
            asked = time.time()
            answer = _answer(cluster, f"/v1/tasks/{task_id}/close", {"reason": "it holds others"})
            witness.write("act", job, n, act="close", answer=answer, asked=asked, by="attention")
            if answer == "done":
                facts.states.pop(task_id, None)  # where the ledger forgets, nobody asks again about an end


def _answer(cluster: Cluster, path: str, body: object) -> str:
    try:
        cluster.request("POST", path, body)
    except Refused:
        return "refused"
    except NoAnswer:
        return "unknown"
    return "done"


def cancel_stuck(cluster: Cluster, witness: Witness, waits: list[Wait]) -> None:
    """Does what ``attention`` advises for tasks that will never start."""
    for wait in waits:
        asked = time.time()
        answer = _answer(cluster, f"/v1/tasks/{wait.id}/cancel", {})
        witness.write("act", wait.job, wait.n, act="cancel", answer=answer, asked=asked, by="attention")
