"""Says which tasks a cluster has at a quiet point, and what is true of each. It imports nothing of the product.

The witness's lines say which tasks exist and how their runs ended, and the plan says for what the others wait. The
state of a single id is the ledger's, which the model checks against the effects. No count is used.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tests.applications.facts import ENDED, Facts, Run
from tests.applications.model import Verdict
from tests.applications.plan import DAY_S, Application, Job, jobs_before
from tests.applications.raising import shares_thread_writes

ERRORS = ("ValueError", "InDoubt")
"""The errors for which lists are searched."""


@dataclass(frozen=True)
class Audited:
    id: str
    state: str
    queue: str
    handler: str
    waits_for: str = ""
    """Of a waiting task: "queue", "tasks", or "failed" if one of those tasks is dead or cancelled."""
    errors: tuple[str, ...] = ()
    """For each run, its error if that is one of ERRORS; else empty."""
    is_recorded: bool = True
    """Whether the histories surely have all its runs, with their errors, and no other attempts."""
    is_forgettable: bool = False
    """Whether the only record of its end may have been lost with a node: one was killed after it had begun."""
    is_queue_paused: bool = False
    is_merged: bool = False
    """Then it is cancelled, and its own page shows the state of the task into which it was merged."""
    seen_at: float = math.inf
    """When it was first seen in its state."""

    @property
    def shown_as(self) -> str:
        """The name under which people see a waiting or delayed task, if it has a special one."""
        if self.state == "waiting":
            return "blocked" if self.waits_for == "failed" else "paused" if self.is_queue_paused else ""
        return "retrying" if self.state == "delayed" and self.errors else ""


def audit(
    apps: Sequence[Application],
    verdicts: Sequence[Verdict],
    facts: Facts,
    paused: set[str],
    exists: Callable[[str], bool],
    open_ids: Callable[[str], Mapping[str, str]],
    merged_into: Callable[[str], str | None],
) -> Iterator[Audited]:
    """An owner that is in doubt, or was killed in the middle of its submits, may or may not have stored a task.
    Only then the cluster is asked: ``exists`` about an id, and ``open_ids`` for a handler's tasks that have not
    run, with their states, because the owner may have died before it wrote their ids down. Nor does the plan
    say which tasks were merged: these are shown only if they were cancelled. ``merged_into`` returns the id of
    the task that runs in place of this one, if any."""
    for app, verdict in zip(apps, verdicts, strict=True):
        waits = {wait.id: wait for wait in verdict.waits}
        sure = set(verdict.ids)
        states: dict[str, list[str]] = {}
        unwritten = {job.name for job in _of_killed_owners(app, facts)}
        for job in app.jobs():
            queue = job.queue or "default"
            states[job.name] = []
            before = [state for other in jobs_before(job) for state in states[other.name]]
            strays = open_ids(f"drawn.{job.name}") if job.name in unwritten else {}
            for task_id, n in (dict.fromkeys(strays, 0) | _ids(job, facts)).items():
                if task_id not in sure and not exists(task_id):
                    continue
                state = facts.states.get(task_id) or strays.get(task_id, "waiting")
                waits_for = ""
                if task_id in sure:
                    reason = waits[task_id].reason if task_id in waits else ""
                else:
                    reason = _reason_by_plan(job, before)
                if state == "waiting" and reason == "time":
                    state = "delayed"
                elif state == "waiting" and reason == "tasks":
                    known = [
                        each for other in job.after for each in _walked(other, job.with_children, states)
                    ]
                    has_failed = "dead" in known or "cancelled" in known
                    waits_for = "failed" if has_failed and job.if_fails == "wait" else "tasks"
                elif state == "waiting" and queue in paused:
                    waits_for = "queue"
                states[job.name].append(state)
                runs = [run for run in facts.tasks[job.name, n].runs if run.id == task_id]
                if job.rule and job.rule.merges and not runs and merged_into(task_id):
                    if state in ("dead", "cancelled"):
                        head = task_id, "cancelled", queue, f"drawn.{job.name}"
                        yield Audited(*head, is_merged=True)
                    continue
                is_forgettable = any(run.began < at for run in runs for at in facts.kills)
                is_plain = job.worker != "pulled" and not (facts.kills or facts.dead or facts.has_lapses)
                is_recorded = is_plain and not any(_is_retold(job, run, facts) for run in runs)
                errors = tuple(run.error if run.error in ERRORS else "" for run in runs)
                head = task_id, state, queue, f"drawn.{job.name}"
                seen_at = facts.seen_at.get(task_id, math.inf)
                yield Audited(
                    *head, waits_for, errors, is_recorded, is_forgettable, queue in paused, seen_at=seen_at
                )
            for task_id in _cancelled_duplicates(job, facts, open_ids, merged_into):
                yield Audited(task_id, "cancelled", queue, f"drawn.{job.name}", is_merged=True)


def _cancelled_duplicates(
    job: Job,
    facts: Facts,
    open_ids: Callable[[str], Mapping[str, str]],
    merged_into: Callable[[str], str | None],
) -> Iterator[str]:
    """Yields the cancelled tasks whose ids no submit has returned.

    A duplicate submit of a ``unique`` task returns the id of the first task. If no node had read the first task
    yet, the submit has also stored a task of its own, which was then merged. That task is cancelled when the first
    one dies or is cancelled, and stays so if a person retries the first. So each such submit explains one
    cancelled task that was merged into the id that it returned, and no more."""
    returned = facts.ids[job.name].get("program", [])
    duplicates = Counter(returned) - Counter(set(returned))
    # People act only on the first task of a job.
    is_retried = any(
        act["act"] == "retry" and act["answer"] != "refused" for act in facts.tasks[job.name, 0].acts
    )
    for first in list(duplicates):
        if facts.states.get(first) not in ("dead", "cancelled") and not (is_retried and first == returned[0]):
            del duplicates[first]
    if not duplicates:
        return
    known = _ids(job, facts)
    for task_id, state in open_ids(f"drawn.{job.name}").items():
        if state == "cancelled" and task_id not in known and duplicates[first := merged_into(task_id) or ""]:
            duplicates[first] -= 1
            yield task_id


def _is_retold(job: Job, run: Run, facts: Facts) -> bool:
    """Whether the history has the answer of a check in place of the run's error: it has found the effect, or could
    not tell."""
    is_open = bool(run.parts) or None in run.looks or shares_thread_writes(job, run, facts)
    return job.has_check and run.how != "returned" and is_open


def _of_killed_owners(app: Application, facts: Facts) -> Iterator[Job]:
    for owner in app.jobs():
        if any(not run.how for run in facts.tasks[owner.name, 0].runs):
            yield from (job for step in owner.steps for job in step.jobs)


def _walked(job: Job, with_children: bool, states: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yields the states that a dependent of this job sees. Children count once their parent is executed, though
    those with ``submit_now`` may have failed before."""
    yield from states[job.name]
    if with_children and "executed" in states[job.name]:
        for child in (each for step in job.steps for each in step.jobs):
            yield from _walked(child, with_children, states)


def _reason_by_plan(job: Job, before: Sequence[str]) -> str:
    """``before``: the states of the tasks that it comes after."""
    if job.delay_s > DAY_S / 2:
        return "time"
    ends = ENDED if job.if_fails == "run" else ["executed"]
    return "tasks" if any(state not in ends for state in before) else ""


def _ids(job: Job, facts: Facts) -> dict[str, int]:
    submits = (ids for by, ids in facts.ids[job.name].items() if by not in ("undone", "rolled back"))
    found = {task_id: n for ids in submits for n, task_id in enumerate(ids)}
    return found | {run.id: n for n in range(job.count) for run in facts.tasks[job.name, n].runs}
