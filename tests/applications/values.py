"""Says what is wrong between the tasks of one value: order, exclusion, unique and debounce.

It looks only at what programs and handlers have written down, and imports nothing of the product."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations, pairwise, permutations
from typing import Any

from tests.applications.facts import ENDED, Facts, Run, Task
from tests.applications.plan import DEBOUNCE_S, DEBOUNCE_S_MAX, Application, Job, Step, jobs_before


@dataclass(frozen=True, eq=False)
class _Member:
    job: Job
    n: int
    step: Step
    owner: Job | None
    seen: Task
    state: str  # empty if it has not ended
    submitted_by: float
    ended_by: float

    def __str__(self) -> str:
        return f"{self.job.name}[{self.n}]"

    def acts(self, act: str) -> list[dict[str, Any]]:
        return [each for each in self.seen.acts if each["act"] == act and each["answer"] != "refused"]

    def rejoined_by(self, run: Run) -> float:
        """If a person's retry has put it into the line again for this run: when that was answered. Otherwise 0."""
        keeps_turn = (self.job.rule.kind, self.job.rule.if_dead) == ("ordered", "wait") and not (
            self.acts("cancel") or self.job.if_fails == "cancel"
        )
        retries = [each for each in self.acts("retry") if each["asked"] < run.began and not keeps_turn]
        return max((each["at"] if each["answer"] == "done" else math.inf for each in retries), default=0)

    @property
    def due_by(self) -> float:
        times = [self.submitted_by + self.job.delay_s if self.job.delay_s else 0]
        for act in self.acts("reschedule"):
            times = [act["at"] + act["delay"], *times * (act["answer"] != "done")]
        return max(times)


def wrong(app: Application, facts: Facts, has_losses: bool) -> Iterator[str]:
    lines: defaultdict[tuple[str, int], list[_Member]] = defaultdict(list)
    members = list(_members(app.steps, None, facts))
    for member in (each for each in members if each.job.rule):
        job = member.job
        lines["" if job.rule.kind == "ordered" else job.name, job.value(member.n)].append(member)
    for line in lines.values():
        rule = line[0].job.rule
        if rule.kind in ("ordered", "unfinished", "debounce"):
            yield from _exclusion(line)
        if rule.kind in ("ordered", "debounce"):
            yield from _order(line, members)
        if rule.merges:
            yield from _one_run(app, line)
        if rule.merges and not (has_losses and line[0].job.on_doubt == "skip"):
            yield from _none_swallowed(line)
        if rule.kind == "debounce":
            yield from _not_early(line)


def _members(steps: list[Step], owner: Job | None, facts: Facts) -> Iterator[_Member]:
    """Yields all tasks. Each function's tasks come in the order of its submits."""
    for step in steps:
        for job in step.jobs:
            for n in range(job.count):
                ids = [each for some in facts.ids[job.name].values() for each in some[n : n + 1]]
                ended = next((each for end in ENDED for each in ids if facts.states.get(each) == end), "")
                times = facts.submitted_at.get(job.name, math.inf), facts.seen_at.get(ended, math.inf)
                yield _Member(
                    job, n, step, owner, facts.tasks[job.name, n], facts.states.get(ended, ""), *times
                )
            yield from _members(job.steps, job, facts)


def _exclusion(line: list[_Member]) -> Iterator[str]:
    for one, other in combinations(line, 2):
        if any(a.began < b.last and b.began < a.last for a in one.seen.runs for b in other.seen.runs):
            yield f"{one} and {other} ran at the same time"


def _is_submitted_first(one: _Member, other: _Member, is_written_first: bool) -> bool:
    """A row of the outbox may be passed by a direct submit, and what a handler holds back by ``submit_now``."""
    if one.step.way == "outbox":
        is_held_by_owner = one.owner is not None and one.owner is other.owner and other.step.way != "now"
        is_later_row = other.step.way == "outbox" and one.owner in (None, other.owner)
        return is_written_first and (is_later_row or is_held_by_owner)
    if is_written_first and one.owner in (None, other.owner):
        return one.owner is None or one.step.way == "now" or other.step.way != "now"
    is_direct = one.step.way == ("plain" if one.owner is None else "now")
    return is_direct and one.submitted_by < other.seen.asked


def _may_still_wait(one: _Member, other: _Member, line: list[_Member], members: list[_Member]) -> bool:
    """Whether ``one`` may have been waiting for its time or for other tasks when the other one got its turn."""
    if one.job.then:
        return True  # nobody outside sees when it joins its queue
    began = other.seen.runs[0].began
    parents, shared = ([each for each in members if each.job in jobs_before(of.job)] for of in (one, other))
    ran = [each for each in line if each.seen.runs and each.seen.runs[-1].last < began]
    turn = max(
        [
            other.seen.asked + other.job.delay_s * (not other.acts("reschedule")),
            *(each.seen.runs[-1].last for each in ran),
            *(run.last for each in shared if each.job in other.job.after for run in each.seen.runs[:1]),
        ]
    )
    return (one.job is not other.job and one.due_by + 0.002 > turn) or not all(
        each.ended_by < turn or each in ran or (each in shared and not each.acts("retry")) for each in parents
    )


def _order(line: list[_Member], members: list[_Member]) -> Iterator[str]:
    """Of two tasks, the one that was submitted first starts first, unless it is still waiting for its time or for
    other tasks when the other one gets its turn. It keeps its turn through its attempts."""
    for one, other in permutations([each for each in line if each.seen.runs], 2):
        began = other.seen.runs[0].began
        if run := next((run for run in one.seen.runs if run.began > began), None):
            is_first = _is_submitted_first(one, other, line.index(one) < line.index(other))
            if rejoined := one.rejoined_by(run):
                is_first = rejoined < other.seen.asked
            if is_first and not _may_still_wait(one, other, line, members):
                yield f"{other} has overtaken {one}"
        elif one.job.rule.kind == "ordered" and _holds_at(one, began):
            yield f"{other} started behind the dead letter {one}"
        for run, following in pairwise(one.seen.runs):
            if run.began < began < following.began and not one.rejoined_by(following):
                yield f"{other} started between two attempts of {one}"


def _holds_at(member: _Member, at: float) -> bool:
    """Whether it is a dead letter that holds its value back, and nobody has dealt with it by then."""
    is_dead = member.seen.runs[-1].how == "gave up" and member.state != "executed"
    return (
        is_dead and member.job.rule.if_dead == "wait" and all(act["asked"] > at for act in member.seen.acts)
    )


def _one_run(app: Application, line: list[_Member]) -> Iterator[str]:
    """Tasks that were all stored while none could start are merged into one."""
    job = line[0].job
    step = line[0].step
    is_held = app.is_early or (app.pauses_queue and job.queue)
    if (
        is_held
        and line[0].owner is None
        and step.way != "outbox"
        and not (job.delay_s or job.after or job.is_chain)
    ):
        ran = [str(each) for each in line if each.seen.runs]
        if len(ran) > 1 and not job.expires_s:
            yield f"{' and '.join(ran)} have waited together, and were not merged"


def _none_swallowed(line: list[_Member]) -> Iterator[str]:
    """A task that has ended without a run, and for no reason of its own, was merged into one that ended alike."""
    job = line[0].job
    may_be_cancelled = (
        0 < job.expires_s < 60 or job.if_fails == "cancel" or any(each.acts("cancel") for each in line)
    )
    for member in line:
        if member.seen.runs or member.state not in ("executed", *["cancelled"] * (not may_be_cancelled)):
            continue
        leads = [each for each in line if _may_stand_for(each, member)]
        if job.is_chain:
            yield f"{member} was merged into the task that submitted it"
        elif not leads:
            yield f"{member} was swallowed: no run began after its submit"
        elif job.rule.kind == "debounce" and not job.then and leads[-1].n < member.n:
            yield f"{member} was replaced by the older {leads[-1]}"


def _may_stand_for(lead: _Member, member: _Member) -> bool:
    if not lead.seen.runs or (member.state, lead.state) == ("cancelled", "executed"):
        return lead.state == "dead"  # its claims were lost
    until = lead.ended_by if lead.job.rule.kind == "unfinished" else lead.seen.runs[0].began
    return until > member.seen.asked


def _not_early(line: list[_Member]) -> Iterator[str]:
    for member in line:
        due = min(member.seen.asked + DEBOUNCE_S, line[0].seen.asked + DEBOUNCE_S_MAX)
        if member.seen.runs and member.seen.runs[0].began < due - 0.002:
            yield f"{member} started {due - member.seen.runs[0].began:.2f} s before its debounce was over"
