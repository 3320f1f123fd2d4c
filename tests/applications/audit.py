"""Says which tasks a cluster has at a quiet point, and what is true of each. It imports nothing of the product.

The witness's lines say which tasks exist and how their runs ended, and the plan says for what the others wait. The
state of a single id is the ledger's, which the model checks against the effects. No count and no list is used.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tests.applications.facts import Facts, Run
from tests.applications.model import Verdict
from tests.applications.plan import Application, Job

ERRORS = {"raised": "ValueError", "doubted": "InDoubt"}
"""By how a run has ended: a word of its error."""
UNWRITTEN_S = 8.0
"""If a node is killed so soon after the end of a run, its history may lack that run."""


@dataclass(frozen=True)
class Audited:
    id: str
    state: str
    queue: str
    handler: str
    waits_for: str = ""
    """Of a waiting task: "queue", "tasks", or "failed" if one of those tasks is dead or cancelled."""
    errors: tuple[str, ...] = ()
    """For each run, its word of ERRORS; empty if it had none."""
    is_recorded: bool = True
    """Whether the histories surely have all its runs, with their errors, and no other attempts."""
    is_forgettable: bool = False
    """Whether the only record of its end may have been lost with a node."""


def audit(
    apps: Sequence[Application],
    verdicts: Sequence[Verdict],
    facts: Facts,
    paused: set[str],
    exists: Callable[[str], bool],
) -> Iterator[Audited]:
    """``exists`` is asked about tasks that may or may not be stored, because their owner is in doubt."""
    for app, verdict in zip(apps, verdicts, strict=True):
        waits, sure = {wait.id: wait for wait in verdict.waits}, set(verdict.ids)
        for job in app.jobs():
            queue = job.queue or "default"
            for task_id, n in _ids(job, facts).items():
                if task_id not in sure and not exists(task_id):
                    continue
                state, wait, waits_for = facts.states.get(task_id, "waiting"), waits.get(task_id), ""
                if state == "waiting" and wait is not None and wait.reason == "time":
                    state = "delayed"
                elif state == "waiting" and wait is not None and wait.reason == "tasks":
                    has_failed = any(facts.states.get(each) in ("dead", "cancelled") for each in wait.before)
                    waits_for = "failed" if has_failed and job.if_fails == "wait" else "tasks"
                elif state == "waiting" and queue in paused:
                    waits_for = "queue"
                runs = [run for run in facts.tasks[job.name, n].runs if run.id == task_id]
                is_forgettable = any(_is_near_kill(run, facts) for run in runs)
                is_plain = job.worker != "pulled" and not (facts.kills or facts.dead or facts.has_lapses)
                # After a commit with checks.sql, the task is executed whatever the handler raises.
                is_recorded = is_plain and not (job.on_doubt == "sql" and job.mishap_is_late)
                errors = tuple(ERRORS.get(run.how, "") for run in runs)
                yield Audited(
                    task_id, state, queue, f"drawn.{job.name}", waits_for, errors, is_recorded, is_forgettable
                )


def _ids(job: Job, facts: Facts) -> Mapping[str, int]:
    submits = (ids for by, ids in facts.ids[job.name].items() if by not in ("undone", "rolled back"))
    found = {task_id: n for ids in submits for n, task_id in enumerate(ids)}
    return found | {run.id: n for n in range(job.count) for run in facts.tasks[job.name, n].runs}


def _is_near_kill(run: Run, facts: Facts) -> bool:
    return any(run.began - 1 < at < run.last + UNWRITTEN_S for at in facts.kills)
