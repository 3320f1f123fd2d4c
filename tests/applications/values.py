"""Says what is wrong between the tasks of one value: order, exclusion, unique and debounce.

It looks only at what programs and handlers have written down, and imports nothing of the product."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations

from tests.applications.facts import Facts, Task
from tests.applications.plan import DEBOUNCE_S, DEBOUNCE_S_MAX, Application, Job, Step


@dataclass(frozen=True)
class _Member:
    job: Job
    n: int
    step: Step
    owner: Job | None
    seen: Task
    state: str

    def __str__(self) -> str:
        return f"{self.job.name}[{self.n}]"

    @property
    def joins_at_once(self) -> bool:
        """Whether it gets its turn by its submit, and not by a time, other tasks, or a person."""
        is_moved = any(act["act"] in ("retry", "reschedule") for act in self.seen.acts)
        return not (self.job.delay_s or self.job.after or is_moved)


def wrong(app: Application, facts: Facts, has_losses: bool) -> Iterator[str]:
    lines: defaultdict[tuple[str, int], list[_Member]] = defaultdict(list)
    for member in _members(app.steps, None, facts):
        job = member.job
        lines["" if job.rule.kind == "ordered" else job.name, job.value(member.n)].append(member)
    for line in lines.values():
        rule = line[0].job.rule
        if rule.kind in ("ordered", "unfinished", "debounce"):
            yield from _exclusion(line)
        if rule.kind == "ordered":
            yield from _order(line)
        if rule.merges:
            yield from _one_run(app, line)
        if rule.kind in ("waiting", "debounce") and not (has_losses and line[0].job.on_doubt == "skip"):
            yield from _none_swallowed(line)
        if rule.kind == "debounce":
            yield from _not_early(line)


def _members(steps: list[Step], owner: Job | None, facts: Facts) -> Iterator[_Member]:
    """Yields the tasks with a rule. Each function's tasks come in the order of its submits."""
    for step in steps:
        for job in step.jobs:
            for n in range(job.count if job.rule else 0):
                states = {facts.states.get(ids[n]) for ids in facts.ids[job.name].values()}
                state = "executed" if "executed" in states else ""
                yield _Member(job, n, step, owner, facts.tasks[job.name, n], state)
            yield from _members(job.steps, job, facts)


def _exclusion(line: list[_Member]) -> Iterator[str]:
    for one, other in combinations(line, 2):
        if any(a.began < b.last and b.began < a.last for a in one.seen.runs for b in other.seen.runs):
            yield f"{one} and {other} ran at the same time"


def _is_stored_before(one: _Member, later: _Member) -> bool:
    """``later`` comes later in the plan. A row of the outbox reaches the log some time after its commit, and a
    handler's tasks are stored with its transaction, or when it ends."""
    if one.step is later.step:
        return True
    if one.owner is None:
        return one.step.way != "outbox" or (later.owner is None and later.step.way == "outbox")
    ways = {one.step.way, later.step.way}
    return one.owner is later.owner and one.step.place == later.step.place and not ways & {"now", "outbox"}


def _order(line: list[_Member]) -> Iterator[str]:
    for one, later in combinations([each for each in line if each.seen.runs], 2):
        if one.joins_at_once and _is_stored_before(one, later):
            if later.seen.runs[0].began < one.seen.runs[-1].began:
                yield f"{later} has overtaken {one}"
            elif _holds_at(one, later.seen.runs[0].began):
                yield f"{later} started behind the dead letter {one}"


def _holds_at(member: _Member, at: float) -> bool:
    """Whether it is a dead letter that holds its value back, and nobody has dealt with it by then."""
    is_dead = member.seen.runs[-1].how == "gave up" and member.state != "executed"
    return (
        is_dead and member.job.rule.if_dead == "wait" and all(act["asked"] > at for act in member.seen.acts)
    )


def _one_run(app: Application, line: list[_Member]) -> Iterator[str]:
    """Tasks that were all stored while none could start are merged into one."""
    job, step = line[0].job, line[0].step
    is_held = app.is_early or (app.pauses_queue and job.queue)
    if (
        is_held
        and line[0].owner is None
        and step.way != "outbox"
        and all(each.joins_at_once for each in line)
    ):
        ran = [str(each) for each in line if each.seen.runs]
        if len(ran) > 1 and not job.expires_s:
            yield f"{' and '.join(ran)} have waited together, and were not merged"


def _none_swallowed(line: list[_Member]) -> Iterator[str]:
    for member in line:
        if member.state == "executed" and not member.seen.runs:
            leads = [each for each in line if each.seen.runs and each.seen.runs[0].began > member.seen.asked]
            if not leads:
                yield f"{member} was swallowed: no run began after its submit"
            elif member.job.rule.kind == "debounce" and member.joins_at_once and leads[-1].n < member.n:
                yield f"{member} was replaced by the older {leads[-1]}"


def _not_early(line: list[_Member]) -> Iterator[str]:
    for member in line:
        due = min(member.seen.asked + DEBOUNCE_S, line[0].seen.asked + DEBOUNCE_S_MAX)
        if member.seen.runs and member.seen.runs[0].began < due - 0.002:
            yield f"{member} started {due - member.seen.runs[0].began:.2f} s before its debounce was over"
