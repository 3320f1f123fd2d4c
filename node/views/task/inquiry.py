"""Asks the ledger and the histories of all nodes for one answer, and notes why that answer may be incomplete."""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.node.fan_out import MissingAnswer
from oncekeeper.node.history.model import Attempt, RecordedEvent
from oncekeeper.node.views.task.attempts import attempts_and_silent
from oncekeeper.node.views.task.decisions import (
    DecisionsAnswer,
    WantedDecisions,
    decisions_and_silent,
    events_and_silent,
)


class Inquiry:
    def __init__(self, node: NodeApi) -> None:
        self.node = node
        self.silent: dict[str, MissingAnswer] = {}
        """For each node that has once given no good answer, the reason."""
        self.is_stale = False
        """Whether this node's ledger may be behind."""

    async def catch_up(self) -> None:
        """Waits for the newest state of the ledger. Each page of a list needs that, because the page before it may
        have come from another node."""
        self.is_stale = self.is_stale or not await fresh(self.node)

    async def attempts(self, ids: Sequence[TaskId]) -> dict[TaskId, list[Attempt]]:
        found, silent = await attempts_and_silent(self.node, ids)
        self.silent |= silent
        return found

    async def events(self, ids: Sequence[TaskId]) -> dict[TaskId, list[RecordedEvent]]:
        found, silent = await events_and_silent(self.node, ids)
        self.silent |= silent
        return found

    async def decisions(self, wanted: WantedDecisions) -> DecisionsAnswer:
        found, silent = await decisions_and_silent(self.node, wanted)
        self.silent |= silent
        return found
