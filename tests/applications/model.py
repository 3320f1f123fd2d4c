"""Says what an application must have done, as the docs promise it. It imports nothing of the product.

Kills, cancels and ``expires`` race with tasks, so a plan has several right outcomes. The model walks through it
in the order of the submits. For each task it decides, from what became of the tasks before it:

1. whether it exists (``_origin``),
2. whether it may start, and when (``_judge_start``),
3. which runs and effects it may have had (``_judge_runs``),
4. how it must end, or for what it may wait (``_judge_end``).

values.py judges what holds between the tasks of one value.

It forgives a second effect or a lost one only if the author has allowed that: for an error (raising.py), or with
``on_doubt`` if the run *was in doubt*. It was if it said so, if its error left that open, or if its process
died while it ran or just afterwards.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import combinations, pairwise

from tests.applications import raising, values
from tests.applications.facts import ENDED, Facts, Run, Task
from tests.applications.plan import DAY_S, HARMLESS, Application, Job, Step

# If a process lives so long after a handler's end, the worker has written that end down. After a return it first
# stores tasks and the result.
NOTED_S = {"returned": 4.0, "raised": 1.0, "gave up": 1.0}
# A remote worker's journal does not outlive it. So an end counts only when a node has settled it, which takes
# longer if a node was down.
SETTLED_S = 4.0
SETTLED_AFTER_KILL_S = 30.0
# After a broker's kill, its partitions take no writes until they have new leaders, and clients have found these.
LEADERLESS_S = 15.0


@dataclass(frozen=True)
class Wait:
    """A task that has not ended."""

    job: str
    n: int
    id: str
    reason: str  # time, limit, tasks, value; or "nothing": it should have ended
    before: tuple[str, ...] = ()  # the ids of the tasks for which it waits


@dataclass
class Verdict:
    wrong: list[str] = field(default_factory=list)
    waits: list[Wait] = field(default_factory=list)
    ids: list[str] = field(default_factory=list)
    """Of all tasks that exist."""
    may_strike: bool = False
    """Whether a task that kills a process may still start without a person."""

    @property
    def is_settled(self) -> bool:
        return all(wait.reason != "nothing" for wait in self.waits)


@dataclass(frozen=True)
class _Known:
    """A task that was submitted. If the submit was undone, its state is "undone"."""

    job: Job
    n: int
    name: str
    id: str
    state: str
    seen: Task

    def did(self, act: str, *answers: str) -> list[float]:
        """Returns when people asked for this, and got one of these answers."""
        return [each["asked"] for each in self.seen.acts if each["act"] == act and each["answer"] in answers]

    def answered(self, act: str, answer: str) -> list[float]:
        """Returns when people got this answer."""
        return [each["at"] for each in self.seen.acts if (each["act"], each["answer"]) == (act, answer)]

    def stays_cancelled(self, cancels: tuple[str, ...], retries: tuple[str, ...]) -> bool:
        """Whether a cancel had one of these answers, and no retry after it had one of those."""
        return max(self.did("cancel", *cancels), default=0) > max(self.did("retry", *retries), default=0)

    @property
    def revivals(self) -> list[float]:
        return self.did("retry", "done", "unknown")


def judge(app: Application, facts: Facts) -> Verdict:
    return _Model(app, facts).verdict


class _Model:
    def __init__(self, app: Application, facts: Facts) -> None:
        self.app = app
        self.facts = facts
        self.verdict = Verdict()
        self.known: dict[str, list[_Known]] = {}
        self.jobs = {run.token: job for job in app.jobs() for task in self._tasks(job) for run in task.runs}
        """The job of each run, by its token."""
        self.has_losses = bool(facts.dead or facts.kills or facts.has_lapses)
        """Then a task may have been in doubt without a line of its own, because it had hardly started."""
        if facts.finished.get(app.seed):
            self.verdict.wrong.append(f"the program failed: {facts.finished[app.seed]}")
            return
        self._judge_steps(app.steps, None, facts.began[app.seed])
        self.verdict.wrong += values.wrong(app, facts, self.has_losses)
        self.verdict.waits = [self._behind_value(wait) for wait in self.verdict.waits]
        self.verdict.may_strike = self._may_strike()
        for job in app.jobs():
            for value in {job.value(n) for n in range(job.count)}:
                self._judge_limits(job.name, self._tasks(job, value), job.concurrency, job.rate)
        ordered = [job for job in app.jobs() if job.rule and job.rule.kind == "ordered"]
        for value in {job.value(n) for job in ordered for n in range(job.count)}:
            line = [task for job in ordered for task in self._tasks(job, value)]
            self._judge_limits("the order", line, 0, ordered[0].rate)
        in_queue = [task for job in app.jobs() if job.queue for task in self._tasks(job)]
        self._judge_limits(f"queue {app.queue}", in_queue, app.queue_concurrency, app.queue_rate)

    def _tasks(self, job: Job, value: int | None = None) -> list[Task]:
        return [self.facts.tasks[job.name, n] for n in range(job.count) if value in (None, job.value(n))]

    def _may_strike(self) -> bool:
        def is_held(task: _Known) -> bool:
            job = task.job
            needs_person = job.on_doubt == "hold" or job.act == "stop" or job.writes_without_mark
            return task.state == "suspect" and (
                needs_person or job.check_flaw == "never tells" or job.parts > 1
            )

        def is_over(job: Job) -> bool:
            return any(task.state in ENDED or is_held(task) for task in self.known[job.name])

        moving = [
            task
            for wait in self.verdict.waits
            for task in self.known[wait.job]
            if (task.id, wait.reason) == (wait.id, "nothing")
            and not (is_held(task) or (self.app.pauses_queue and task.job.queue))
        ]
        killers = [job for job in self.app.jobs() if job.mishap not in HARMLESS or job.act == "stop"]
        return bool(moving) and not all(map(is_over, killers))

    def _is_in_doubt(self, run: Run) -> bool:
        if run.how in ("doubted", "crashed", "stopped", "was cut"):
            return True
        job = self.jobs[run.token]
        if raising.leaves_doubt(job, run):
            return True
        if run.how == "raised" and raising.shares_thread_writes(job, run, self.facts):
            return True
        since = self._can_be_noted_from(run)
        if (lost := self.facts.lost_workers.get(run.on)) is not None:
            was_down = any(run.last - SETTLED_AFTER_KILL_S < at < lost for at in self.facts.kills)
            if lost < since + (SETTLED_AFTER_KILL_S if was_down else SETTLED_S):
                return True
        noted_s = NOTED_S.get(run.how, math.inf)
        return run.pid in self.facts.dead and self.facts.lived_s(run.pid, since) < noted_s

    def _can_be_noted_from(self, run: Run) -> float:
        """A run that has returned ends only when its result and the tasks that it has submitted are in the log.
        One that has raised ends only when its check's "no" counts."""
        job = self.jobs[run.token]
        since = run.last
        if run.how == "raised" and raising.needs_evidence(job, run) and run.looks[:1] == [False]:
            since += job.absent_s
        if run.how == "returned" and (job.keeps_result or job.steps or job.is_chain):
            for killed in self.facts.broker_kills:
                if killed < since + NOTED_S["returned"]:
                    since = max(since, killed + LEADERLESS_S)
        return since

    def _may_count_as_failed(self, task: Task, run: Run) -> bool:
        """Whether the author has allowed that the effect of this run is overlooked, and so perhaps repeated."""
        job = self.jobs[run.token]
        return raising.may_be_repeated(job, run, task) or (job.on_doubt == "rerun" and self._is_in_doubt(run))

    # --- which tasks exist --------------------------------------------------------------------------------------

    def _judge_steps(self, steps: list[Step], owner: Job | None, since: float) -> None:
        for step in steps:
            for job in step.jobs:
                by = self._origin(job, step, owner)
                ids = self.facts.ids[job.name].get("undone" if step.is_undone else by or "", [])
                self.known[job.name] = []
                for n, seen in enumerate(self._tasks(job)):
                    name = job.name if job.count == 1 else f"{job.name}[{n}]"
                    for run in seen.runs:
                        if run.by != by:
                            self.verdict.wrong.append(
                                f"{name} ran, but the submit by {run.by!r} does not count"
                            )
                    if task_id := ids[n] if n < len(ids) else seen.runs[0].id if by and seen.runs else "":
                        state = self.facts.states.get(task_id, "waiting") if by else "undone"
                        self.known[job.name].append(_Known(job, n, name, task_id, state, seen))
                for task in self.known[job.name] if by else ():
                    self.verdict.ids.append(task.id)
                    self.verdict.wrong += [f"{task.name} {text}" for text in self._judge_task(task, since)]
                self._judge_steps(
                    job.steps, job, min((run.began for run in self._tasks(job)[0].runs), default=0)
                )

    def _origin(self, job: Job, step: Step, owner: Job | None) -> str | None:
        """Returns the argument ``by`` of the one submit of this job that counts; None if there is none."""
        if step.is_undone:
            return None
        if owner is None:
            return "program"
        (seen,) = self._tasks(owner)
        if step.way == "now":
            return "any run" if seen.runs else None
        runs = [run for run in seen.runs if run.token in seen.effects]
        if owner.on_doubt in ("rerun", "skip"):  # nobody looks for the effect, so only a return counts
            runs = [run for run in runs if run.how == "returned"]
        if not runs:
            return None
        run = runs[-1]
        # If that run has counted as failed, a person may have found its effect when a later one was in doubt.
        is_overlooked = raising.may_be_repeated(owner, run, seen)
        run = seen.runs[-1] if is_overlooked else run
        is_executed = any(task.state == "executed" for task in self.known[owner.name])
        is_open = (
            not is_executed
            or is_overlooked
            or (owner.on_doubt == "skip" and self._is_in_doubt(run))
            or (step.place == "after" and owner.on_doubt == "sql" and self._is_in_doubt(run))
        )
        if is_open:  # the tasks may or may not be stored; if one of the step has run, all are
            has_run = any(each.runs for other in step.jobs for each in self._tasks(other))
            return run.token if has_run else None
        return run.token

    # --- one task -----------------------------------------------------------------------------------------------

    def _judge_task(self, task: _Known, since: float) -> Iterator[str]:
        before = [each for job in task.job.after for each in self.known[job.name]]
        if task.job.with_children:
            before += [each for parent in before for each in self._below(parent, task.job.if_fails)]
        if task.seen.runs:
            yield from self._judge_start(task, before, since)
            yield from self._judge_runs(task)
            yield from self._judge_results(task)
        yield from self._judge_person(task)
        yield from self._judge_end(task, before, since)

    def _below(self, parent: _Known, if_fails: str) -> Iterator[_Known]:
        """Yields the other tasks of a task's flow. They count when that task has ended."""
        if parent.state in ENDED and not parent.revivals if if_fails == "run" else parent.state == "executed":
            jobs = [job for step in parent.job.steps for job in step.jobs]
            for child in (each for job in jobs for each in self.known[job.name] if each.state != "undone"):
                yield from (child, *self._below(child, if_fails))

    def _due(self, task: _Known, since: float, now: float = math.inf) -> tuple[float, float]:
        """Returns the earliest time at which the task may be due, and the latest, as people knew it ``now``."""
        times = [since + task.job.delay_s]
        for act in task.seen.acts:
            if act["act"] == "reschedule" and act["answer"] != "refused":
                is_sure = act["answer"] == "done" and act["at"] < now
                times = [act["asked"] + act["delay"], *([] if is_sure else times)]
        return min(times), max(times)

    def _is_far_off(self, task: _Known, since: float) -> bool:
        is_sure, may_be = (due > since + DAY_S / 2 for due in self._due(task, since))
        return is_sure or (may_be and self.facts.is_delayed.get(task.id, True))

    def _has_expired(self, task: _Known) -> bool:
        """Whether it surely expired before any node ran."""
        is_of_program = any(task.job in step.jobs for step in self.app.steps)
        return self.app.is_early and is_of_program and 0 < task.job.expires_s < 1 and not task.job.delay_s

    def _judge_start(self, task: _Known, before: list[_Known], since: float) -> Iterator[str]:
        began = task.seen.runs[0].began
        early_s = max(self._due(task, since, run.began)[0] - run.began for run in task.seen.runs)
        if early_s > 0.002:
            yield f"started {early_s:.1f} s before it was due"
        if self._has_expired(task):
            yield "started although it had expired"
        for at in task.answered("cancel", "done"):
            until = min((later for later in task.revivals if later >= at), default=math.inf)
            if any(at < run.began < until for run in task.seen.runs):
                yield "started after it was cancelled"
        for other in before:
            if task.job.if_fails == "run" and other.revivals:
                continue  # it had failed for a while
            has_ended = other.state in (ENDED if task.job.if_fails == "run" else ["executed"])
            if not has_ended or any(run.began > began for run in other.seen.runs):
                yield f"started too early: {other.name}, which comes before it, is {other.state}"

    def _judge_runs(self, task: _Known) -> Iterator[str]:
        job = task.job
        runs = task.seen.runs
        effects = task.seen.effects
        for run in runs:
            # checks.sql refuses the commit of a run after the one that took effect.
            if run.how == "failed" and not (effects and run.error.startswith("AlreadyExecuted")):
                yield f"failed with {run.error}"
            if run.error == "request" and not run.answer:
                yield "has a request that failed before it was sent"
            # Stripe's SDK has idempotency keys for its own retries.
            is_sdks_repeat = job.partner and job.partner.own_retries and job.partner.client != "stripe"
            if len(set(run.parts)) < len(run.parts) and not is_sdks_repeat:
                yield "took effect twice in one run"
        if unknown := effects.keys() - {run.token for run in runs}:
            yield f"has an effect that was {', '.join(unknown)}"
        if len({run.id for run in runs}) > 1:
            yield "exists twice, under two ids"
        twice = [
            (run.token, later.token)
            for run, later in combinations([run for run in runs if run.token in effects], 2)
            if not self._may_count_as_failed(task.seen, run)
        ]
        if twice:
            yield "took effect twice"
        for run, following in pairwise(runs):
            in_doubt = self._is_in_doubt(run)
            is_revived = any(at < following.began for at in task.revivals)
            if following.began < run.last:
                yield "ran twice at the same time"
            if (run.token, following.token) in twice:
                pass  # that says more than why it ran again
            elif run.how == "returned" and not in_doubt:
                yield "ran again after it had returned"
            elif raising.is_final(job, run) and not in_doubt and not is_revived:
                yield "ran again after it had given up"
            elif any(run.began < at < following.began for at in task.did("rule", "not_executed")):
                pass  # a person has allowed it
            elif run.how == "stopped" or any(
                at < following.began for at in task.answered("cancel", "stopping")
            ):
                yield "ran again after it was stopped"
            elif job.on_doubt in ("hold", "skip") and (
                run.how in ("", "crashed", "doubted") or raising.leaves_doubt(job, run)
            ):
                yield f"ran again in spite of on_doubt={job.on_doubt!r}"
            elif job.on_doubt == "check" and raising.needs_evidence(job, run) and False not in run.looks:
                yield "ran again although its check had not said that it had no effect"
        failures = sum(run.how == "raised" and not self._is_in_doubt(run) for run in runs)
        if failures > (job.retries + 1) * (1 + len(task.revivals)):
            yield f"failed {failures} times, with retries={job.retries}"

    def _judge_results(self, task: _Known) -> Iterator[str]:
        for run in task.seen.runs:
            for name, results in run.results.items():
                before = self.known[name]
                tokens = {token for other in before for token in other.seen.effects}
                if strange := set(filter(None, results)) - tokens:
                    yield f"got results of {name} that are of no effect: {sorted(strange)}"
                sure = [other for other in before if self._has_result(other)]
                if lost := [other.name for other in sure if not other.seen.effects.keys() & set(results)]:
                    yield f"got no result of {', '.join(lost)}: {results}"

    def _has_result(self, task: _Known) -> bool:
        if task.state != "executed" or not task.seen.effects or task.revivals:
            return False
        if task.did("rule", "executed"):  # a person gives no result
            return False
        run = next(run for run in reversed(task.seen.runs) if run.token in task.seen.effects)
        return task.job.on_doubt in ("rerun", "check") or (
            run.how == "returned" and not self._is_in_doubt(run)
        )

    def _crasher(self, task: _Known, run: Run) -> tuple[str, int]:
        """Returns the neighbour whose crash has ended this run, and which of its crashes that was.

        An earlier crash does not count if the node lost its session before it had reported that crash."""
        for at, crash in enumerate(self.facts.crashes):
            if crash.pid == run.pid and crash.job != task.job.name and not run.how:
                return crash.job, 1 + sum(
                    other.id == crash.id and self.facts.suspected.get(other) not in ("lapsed", "replaced")
                    for other in self.facts.crashes[:at]
                )
        return "", 0

    def _judge_person(self, task: _Known) -> Iterator[str]:
        if not task.did("rule", "executed", "not_executed"):
            return
        job = task.job
        is_expected = job.on_doubt == "hold" or (job.on_doubt, job.act) == ("skip", "stop")
        if not is_expected and not raising.check_cannot_tell(job, task.seen, self.facts):
            yield f"needed a person, with on_doubt={job.on_doubt!r}"
        if not self.has_losses and not any(map(self._is_in_doubt, task.seen.runs)):
            yield "needed a person, although nothing was in doubt"
        for neighbour, number in (self._crasher(task, run) for run in task.seen.runs):
            if number > 1:
                yield f"needed a person because of crash {number} of its neighbour {neighbour}"

    def _judge_end(self, task: _Known, before: list[_Known], since: float) -> Iterator[str]:
        job = task.job
        runs = task.seen.runs
        effects = task.seen.effects
        failed = [other for other in before if other.state in ("dead", "cancelled")]
        is_cancelled = task.stays_cancelled(("done", "stopping"), ("done", "unknown"))
        if task.state == "executed":
            may_be_lost = any(map(self._is_in_doubt, runs)) or self.has_losses
            if not runs and any(other.state == "executed" for other in self._leads(task)):
                pass
            elif not effects and not (job.on_doubt == "skip" and may_be_lost):
                yield "counts as executed, but has no effect"
            elif not effects and (
                task.did("cancel", "stopping") or any(run.how == "stopped" for run in runs)
            ):
                yield "counts as executed, but was stopped before its effect"
            elif 0 < len({part for run in runs for part in run.parts}) < job.parts and not (
                task.seen.is_completed_by_hand or (job.on_doubt == "skip" and may_be_lost)
            ):
                yield "counts as executed, but a part of its effect is missing"
        elif task.state in ENDED:
            if self._has_counted_effect(task):
                yield f"took effect, but is {task.state}"
            if task.state == "dead" and task.did("close", "done"):
                yield "was closed, and is still a dead letter"
            elif not runs and any(other.state in ("dead", "cancelled") for other in self._leads(task)):
                pass
            elif task.state == "dead" or task.did("close", "done"):
                yield from self._judge_death(task)
            elif not (
                task.stays_cancelled(("done", "stopping", "unknown"), ("done",))
                or task.did("close", "unknown")
                or 0 < job.expires_s < 60
                or (job.if_fails == "cancel" and (failed or any(other.revivals for other in before)))
            ):
                yield "is cancelled, and nobody cancelled it"
        else:
            reason = "nothing"
            awaited = self._awaited(job, before, failed)
            if is_cancelled or self._has_counted_effect(task):
                pass
            elif self._is_far_off(task, since):
                reason = "time"
            elif awaited:
                reason = "tasks"
            elif job.rate and job.rate[1] == DAY_S and not (failed and job.if_fails == "cancel"):
                # The one start of the day may have been granted to a node that died.
                has_started = any(each.runs for each in self._tasks(job, job.value(task.n)))
                reason = "limit" if (has_started or self.has_losses) and task.state == "waiting" else reason
            ids = tuple(other.id for other in (awaited if reason == "tasks" else before))
            self.verdict.waits.append(Wait(job.name, task.n, task.id, reason, ids))

    def _has_counted_effect(self, task: _Known) -> bool:
        runs = (run for run in task.seen.runs if run.token in task.seen.effects)
        return not all(self._may_count_as_failed(task.seen, run) for run in runs)

    def _awaited(self, job: Job, before: list[_Known], failed: list[_Known]) -> list[_Known]:
        if failed and job.if_fails == "cancel":
            return []
        return [
            other for other in before if other.state not in (ENDED if job.if_fails == "run" else ["executed"])
        ]

    def _judge_death(self, task: _Known) -> Iterator[str]:
        runs = task.seen.runs
        if runs and raising.is_final(task.job, runs[-1]):
            if any(at > runs[-1].last for at in task.did("retry", "done")):
                yield "did not run after a person's retry"
            return
        own = [run for run in runs if not self._crasher(task, run)[0]]
        # A lost claim counts as an attempt, too. But only a task that has failed is given up for that.
        has_failed = bool(runs) and runs[-1].how in ("raised", "was cut")
        if len(own) <= task.job.retries and not (has_failed and self.has_losses):
            yield f"is a dead letter after {len(own)} attempts of its own, with retries={task.job.retries}"

    # --- values -------------------------------------------------------------------------------------------------

    def _leads(self, task: _Known) -> list[_Known]:
        """Returns the tasks into which this one may have been merged."""
        job = task.job
        others = self.known[job.name] if job.rule and job.rule.merges else []
        return [
            other
            for other in others
            if other.seen.runs or (other.state == "dead" and self.has_losses)
            if job.value(other.n) == job.value(task.n)
        ]

    def _behind_value(self, wait: Wait) -> Wait:
        """An ordered task may wait behind a dead letter."""
        jobs = {job.name: job for job in self.app.jobs() if job.rule and job.rule.kind == "ordered"}
        if wait.job not in jobs or wait.reason != "nothing":
            return wait
        value = jobs[wait.job].value(wait.n)
        line = [task for name, job in jobs.items() for task in self.known[name] if job.value(task.n) == value]
        dead = tuple(task.id for task in line if task.state == "dead" and task.job.rule.if_dead == "wait")
        return replace(wait, reason="value", before=dead) if dead else wait

    # --- limits -------------------------------------------------------------------------------------------------

    def _counted_until(self, run: Run) -> float:
        """A program may go on with a pulled task when its node has died. Limits do not count that task."""
        pulled = (task for job in self.app.jobs() if job.worker == "pulled" for task in self._tasks(job))
        if run.pid in self.facts.dead and any(run in task.runs for task in pulled):
            return min(run.last, self.facts.alive[run.pid])
        return run.last

    def _judge_limits(
        self, name: str, tasks: list[Task], concurrency: int, rate: tuple[int, int] | None
    ) -> None:
        runs = [run for task in tasks for run in task.runs]
        spans = [(run.began, self._counted_until(run)) for run in runs]
        at_once = max((sum(began <= run.began < until for began, until in spans) for run in runs), default=0)
        if concurrency and at_once > concurrency:
            self.verdict.wrong.append(f"{name} ran {at_once} tasks at once, with concurrency={concurrency}")
        # A handler's first line may come late. So this counts from the program's begin, and not between starts.
        for number, began in enumerate(sorted(run.began for run in runs)):
            if rate and began < self.facts.began[self.app.seed] + number // rate[0] * rate[1]:
                self.verdict.wrong.append(f"{name} started more than {rate[0]} tasks in {rate[1]} s")
