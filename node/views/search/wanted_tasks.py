"""What a search for tasks asks for, and what it finds (node/views/search/search.py)."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.fan_out import Faults
from oncekeeper.node.views.task.state import TaskStatus
from oncekeeper.node.views.task.texts import when
from oncekeeper.text.words import state_name

PART_OF = {"retrying": "delayed", "paused": "waiting"}
"""States that people see, each with the state that its tasks have."""


class WantedTasks(msgspec.Struct, frozen=True, kw_only=True):
    """The fields mean the same as the parameters of ``GET /v1/tasks``. Times are milliseconds of the epoch."""

    state: str = ""
    queue: str = ""
    handler: str = ""
    text: str = ""
    key: str = ""
    error: str = ""
    cause: str = ""
    since: int = 0
    until: int = 0
    due_before: int = 0
    limit: int
    after: str = ""
    uncopied: bool = False
    arguments: bool = False
    shown_as: str = ""
    """A key of PART_OF: only those tasks in ``state`` that people see under this name."""

    def fits(self, queue: str, handler: str) -> bool:
        return (not self.queue or queue == self.queue) and (not self.handler or handler == self.handler)

    def fits_time(self, at_ms: int) -> bool:
        return at_ms >= self.since and (not self.until or at_ms < self.until)

    def fits_error(self, *texts: str) -> bool:
        return not self.error or any(self.error.casefold() in text.casefold() for text in texts)

    def fits_status(self, status: TaskStatus) -> bool:
        is_due = not self.due_before or status.due_ms <= self.due_before
        label = status.label
        return is_due and self.state in ("", status.state, label) and self.shown_as in ("", label)


class TaskRow(msgspec.Struct):
    """One task. Fields that its source does not know are null."""

    id: str
    state: str
    queue: str | None = None
    handler: str | None = None
    attempt: int | None = None
    node: str | None = None
    due: str | None = None
    submitted: str | None = None
    started: str | None = None
    ended: str | None = None
    error: str | None = None
    state_name: Annotated[str, Meta(description='for people, such as "retrying" or "in doubt"')] = ""
    key: Annotated[str | None, Meta(description="with `text`, `key` or `arguments`")] | UnsetType = UNSET
    arguments: (
        Annotated[str | None, Meta(description="likewise: the beginning of their JSON")] | UnsetType
    ) = UNSET


def task_row(task_id: TaskId, status: TaskStatus) -> TaskRow:
    return TaskRow(
        id_text(task_id), status.state, due=when(status.due_ms), state_name=state_name(status.label)
    )


class Searched(msgspec.Struct):
    """How far a search by `text` or `key` has looked, with all its pages so far."""

    back_to: Annotated[
        str | None, Meta(description="if there is a `next`: older tasks were not looked at yet")
    ]
    summary: Annotated[str, Meta(description="for people")]


class TasksAnswer(msgspec.Struct):
    tasks: list[TaskRow]
    next: str | None
    unreachable: list[str]
    faults: Faults = {}
    searched: Searched | UnsetType = UNSET
    stale: Annotated[bool, Meta(description="this node's ledger may be behind")] = False


Found = tuple[list[TaskRow], str | None]
"""The rows of a page, and where the next page begins (None: there is none)."""
