"""What must hold for the tasks of a fault. Pure: all times are given, in nanoseconds.

A fault that keeps all commits and all containers excuses nothing. Any other fault says in its ``LostTime`` what no
system could have prevented. Nothing excuses a second effect.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

S = 1_000_000_000
TICK_MS = 5000
"""The interval of the application's schedule."""
END_STORED_NS = 15 * S
"""An effect of this age is known to the database, also on a busy machine."""
CLOCKS_NS = 5 * S
"""A database can tell only roughly when it was restored."""


@dataclass
class WatchedTask:
    number: int
    handler: str
    asked_ns: int
    """When its submit began."""
    answered_ns: int | None
    """When its submit returned. None: the submit raised, so the task may or may not exist."""
    due_ns: int
    starts_ns: list[int] = field(default_factory=list)
    effects_ns: list[int] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.handler}({self.number})"


@dataclass(frozen=True)
class LostTime:
    """The cluster cannot know what ran between these two times."""

    kept_ns: int
    """The database has all commits up to this time."""
    back_ns: int
    """Since this time, the database keeps its commits again."""
    loses_submits: bool
    """Whether acknowledged commits of the time in between are gone."""
    reached_ns: int
    """Since this time, clients reach it. A pooler lets them wait until it tries its next login, and until then
    nothing tells them that the former database has stopped."""


def can_have_run_unseen(task: WatchedTask, lost: LostTime | None) -> bool:
    """Returns whether the task may be in doubt. It may if it could start in the lost time, or if it ran in a
    container that the fault has ended."""
    if lost is None or any(each < lost.kept_ns - END_STORED_NS for each in task.effects_ns):
        return False
    could_start = task.asked_ns < lost.back_ns and task.due_ns < lost.reached_ns + CLOCKS_NS
    return could_start or bool(task.starts_ns)


def may_stay_undone(task: WatchedTask, lost: LostTime | None) -> bool:
    """Returns whether the task may never take effect."""
    if task.answered_ns is None:
        return True
    if lost is None:
        return False
    if task.handler == "push" and can_have_run_unseen(task, lost):
        return True  # on_doubt="skip"
    if task.handler == "receipt":
        # It is stored with the end of its order, and so is lost with that end.
        return lost.kept_ns - END_STORED_NS < task.asked_ns < lost.back_ns + END_STORED_NS
    return lost.loses_submits and lost.kept_ns < task.answered_ns and task.asked_ns < lost.back_ns


def faults_of_effects(task: WatchedTask) -> list[str]:
    wrong = []
    if len(task.effects_ns) > 1:
        wrong.append(f"{task} took effect {len(task.effects_ns)} times")
    if any(each < task.due_ns for each in task.starts_ns):
        wrong.append(f"{task} started before it was due")
    return wrong


def missing_firings(tasks: Iterable[WatchedTask]) -> list[str]:
    """The schedule makes up for each missed time, so no fault excuses a gap."""
    times = {task.number for task in tasks if task.handler == "tick" and task.effects_ns}
    if not times:
        return ["the schedule has never fired"]
    return [f"tick({at}) has no effect" for at in range(min(times), max(times), TICK_MS) if at not in times]
