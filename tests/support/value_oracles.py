"""Says which promises for values were broken. It knows only what programs and handlers have written down.

Each function takes the tasks of one value, and yields what is wrong."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field


@dataclass
class Run:
    began: float
    last: float
    """The time of its last line. A run that was killed has only its first."""
    has_effect: bool = False


@dataclass
class Task:
    name: str
    handler: str
    value: str
    program: str
    number: int
    """Counts the tasks of its program."""
    asked: float
    stored: float
    """When the submit was acknowledged. Infinite for the outbox, whose rows reach the log later."""
    is_sure: bool = True
    """False if the program never learned whether the task was stored."""
    mishap: str = ""
    runs: list[Run] = field(default_factory=list)

    @property
    def effects(self) -> list[Run]:
        return [run for run in self.runs if run.has_effect]


def _runs(tasks: Sequence[Task]) -> list[tuple[Run, Task]]:
    return sorted(((run, task) for task in tasks for run in task.runs), key=lambda pair: pair[0].began)


def at_most_once(tasks: Sequence[Task]) -> Iterator[str]:
    return (f"{task.name} took effect {len(task.effects)} times" for task in tasks if len(task.effects) > 1)


def at_least_once(tasks: Sequence[Task]) -> Iterator[str]:
    return (f"{task.name} has no effect" for task in tasks if task.is_sure and not task.effects)


def at_once(tasks: Sequence[Task], most: int) -> Iterator[str]:
    running: list[tuple[Run, Task]] = []
    for run, task in _runs(tasks):
        running = [pair for pair in running if pair[0].last > run.began]
        if len(running) >= most:
            yield f"{task.name} started while {', '.join(other.name for _, other in running)} ran"
        running.append((run, task))


def in_order(tasks: Sequence[Task]) -> Iterator[str]:
    """No attempt follows one of a later task: one of the same program, or one that was submitted after this task
    was acknowledged. Nothing comes between the attempts of a task either."""
    newest: Task | None = None
    previous: Task | None = None
    last_of: dict[str, Task] = {}
    for run, task in _runs(tasks):
        own = last_of.get(task.program, task)
        if task.is_sure and own.number > task.number:
            yield f"{task.name} started after {own.name}"
        elif task.is_sure and newest and newest.asked > task.stored:
            yield f"{task.name} started after {newest.name}"
        elif previous and previous is not task and run is not task.runs[0]:
            yield f"{previous.name} started between two attempts of {task.name}"
        newest = task if newest is None or task.asked > newest.asked else newest
        last_of[task.program] = task
        previous = task


def within_rate(tasks: Sequence[Task], starts: int, window_s: float, late_s: float) -> Iterator[str]:
    """``late_s``: how long after its start a handler may write its first line. No start is before the first submit,
    however late the lines are."""
    times = [run.began for run, _ in _runs(tasks)]
    first = min(task.asked for task in tasks)
    for number, began in enumerate(times[starts:], starts):
        if began < max(first + number // starts * window_s, times[number - starts] + window_s - late_s):
            yield f"start {number} came {began - times[number - starts]:.2f} s after start {number - starts}"


def none_swallowed(tasks: Sequence[Task], *, by_running: bool = False) -> Iterator[str]:
    """For each submit, a run has begun after it, and has taken effect. ``by_running``: such a run need only have
    been unfinished, and the cluster may learn of its end much later. So only its existence can be checked."""
    latest = max((run.began for task in tasks for run in task.effects), default=-math.inf)
    for task in tasks:
        if task.is_sure and (latest == -math.inf if by_running else latest < task.asked):
            yield f"{task.name} was swallowed"


def debounced(tasks: Sequence[Task], wait_s: float, wait_s_max: float) -> Iterator[str]:
    """A task that has not run was replaced by a newer one, and none has started early."""
    ran = [task for task in tasks if task.effects]
    for task in tasks:
        newer = (
            other.number >= task.number if other.program == task.program else other.stored >= task.asked
            for other in ran
        )
        if task.is_sure and not any(newer):
            yield f"{task.name} was replaced by older arguments"
    first = min(task.asked for task in tasks)
    for run, task in _runs(tasks):
        if run.began < min(task.asked + wait_s, first + wait_s_max) - 0.002:
            yield f"{task.name} started {run.began - task.asked:.2f} s after its submit"
