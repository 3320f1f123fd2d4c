"""Says what a handler's author expects of a run that has raised. It imports nothing of the product.

A task runs again only on evidence that the run had no effect, or on its author's word. The author has given that
word with ``Retry``, ``retry_on`` and ``on_doubt="rerun"``, and by a handler that is not strict, has no check, and
whose ``doubt_on`` does not name the error.
"""

from __future__ import annotations

from tests.applications.facts import Facts, Run, Task
from tests.applications.plan import REFUSALS, Job

AROUND_S = 1  # a task runs for a moment before the first line of its handler, and after the last


def _is_doubted(job: Job, run: Run) -> bool:
    """Whether ``doubt_on`` names the error. Of a request, a handler sees only the last answer."""
    if job.doubt_on == "no_answer":
        return run.error == "request" and run.answer not in REFUSALS
    return bool(job.doubt_on) and run.error == job.doubt_on


def _is_declared_safe(job: Job, run: Run) -> bool:
    """Whether the author has said that the run had no effect, and is to be tried again."""
    if run.error == "Retry" or job.worker == "pulled":  # its program answers "failed"
        return True
    return bool(job.retry_on) and job.retry_on in (run.error, "Exception") and not _is_doubted(job, run)


def needs_evidence(job: Job, run: Run) -> bool:
    """Whether nobody has said if this run took effect."""
    if run.how == "raised":
        return not _is_declared_safe(job, run)
    return run.how in ("", "crashed", "doubted")


def leaves_doubt(job: Job, run: Run) -> bool:
    """Whether the run has raised an error after which its task may be in doubt."""
    if run.how != "raised" or _is_declared_safe(job, run):
        return False
    if job.on_doubt == "check":
        return None in run.looks
    if job.on_doubt == "sql":
        return job.writes_without_mark and bool(run.parts)
    is_named = run.error == "Declined"
    return _is_doubted(job, run) or (job.is_strict and job.on_doubt == "hold" and not is_named)


def is_final(job: Job, run: Run) -> bool:
    """Whether the run makes its task a dead letter, if it had no effect."""
    if run.how != "raised" or _is_declared_safe(job, run):
        return run.how == "gave up"
    if not job.has_check and leaves_doubt(job, run):
        return False
    if job.is_strict and job.on_doubt == "skip":
        return True
    # With retry_on, only the errors that it names are retried.
    return run.error == "Declined" or job.retry_on == "Busy"


def may_be_repeated(job: Job, run: Run, task: Task) -> bool:
    """Whether the run may count as failed although it took effect."""
    if job.on_doubt == "check":
        # On a slow machine, the partner may take longer than the author has promised with ``absent_after``.
        return job.partner is not None and task.effects.get(run.token, 0) > run.last + job.absent_s
    return run.how == "raised" and not job.has_check and not leaves_doubt(job, run)


def shares_thread_writes(job: Job, run: Run, facts: Facts) -> bool:
    """Whether a thread that some handler had started may have written during this run. Nothing tells for whom
    such a thread writes, so the marks of strict tasks cannot prove that they had no effect."""
    if job.on_doubt != "sql" or not job.is_strict:
        return False
    since = run.began - AROUND_S
    until = (run.last if run.how else facts.alive[run.pid]) + AROUND_S
    others = (each for each in facts.with_own_threads if each.pid == run.pid and each is not run)
    return any(each.began <= until and (since <= each.last or not each.how) for each in others)


def check_cannot_tell(job: Job, task: Task, facts: Facts) -> bool:
    """Whether a handler with a check may need a person."""
    if job.on_doubt == "check":
        return job.check_flaw == "never tells" or task.is_completed_by_hand
    if any(shares_thread_writes(job, run, facts) for run in task.runs):
        return True
    return job.writes_without_mark and bool(task.effects)
