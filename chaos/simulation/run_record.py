"""Records what happened in a simulated run, and which rules were violated."""

from __future__ import annotations

import traceback
from dataclasses import dataclass

from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.simulation.machines.loop import Scheduler
from oncekeeper.dedup.ids import TaskId


@dataclass(frozen=True)
class Violation:
    invariant: int
    what: str
    ids: tuple[TaskId, ...] = ()


class RunRecord:
    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.history = History()
        """The history that the checks read after the run."""
        self.events: list[tuple[int, str, str, TaskId | None, str]] = []
        """The events for people, in order: (t_ns, process, kind, id, text)."""
        self.violations: list[Violation] = []
        self.reached: set[str] = set()
        """The situations that occurred at least once in this run. The report shows for each how many seeds reached
        it."""

    @property
    def t_ns(self) -> int:
        return int(self.scheduler.now * 1e9)

    def note(self, process: str, kind: str, task_id: TaskId | None = None, text: str = "") -> None:
        self.events.append((self.t_ns, process, kind, task_id, text))

    def violated(self, invariant: int, what: str, *ids: TaskId) -> None:
        """Records the violation and ends the run."""
        self.violations.append(Violation(invariant, what, ids))
        self.note("witness", "VIOLATION", ids[0] if ids else None, f"invariant {invariant}: {what}")
        self.scheduler.clear()


def error_text(error: BaseException) -> str:
    """Returns the error's type and text, and the line that raised it."""
    last = traceback.extract_tb(error.__traceback__)[-1:]
    where = f" at {last[0].filename.rsplit('/', 1)[-1]}:{last[0].lineno}" if last else ""
    return f"{type(error).__name__}: {error}{where}"
