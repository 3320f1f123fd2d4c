"""Finds the task that stands for a submit of a ``unique`` task, so that the submitter gets its id.

A submit need not be stored if a task of its value is *open* (raft/ledger/values.py) at some moment after the submit
began: that is when the ledger would merge the two. So the ledger is read behind a barrier. An old replica could
show a task as open whose run has begun, and the submit would be swallowed.
"""

from __future__ import annotations

import asyncio
import time

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.worker.messages import HandlerInfo

WAIT_S = 2.0
"""How long a submit waits for the ledger to decide about its stored task."""
BEHIND_S = 30.0
"""If that was not enough, the nodes are behind with the log. For this long, the handler's submits do not wait."""
_LOOK_S_MIN = 0.002
_LOOK_S_MAX = 0.02


def is_unique(info: HandlerInfo | None) -> bool:
    rule = parse_rule(info.per) if info is not None and info.per else None
    return rule is not None and bool(rule.unique)


def open_task(ledger: Ledger, info: HandlerInfo, body: bytes) -> TaskId | None:
    """Returns the task that stands for a new task of a unique handler, if that need not be stored."""
    if info.expires_ms:
        return None  # the ledger must see the new task, so that the open one does not expire before it would
    rule = parse_rule(info.per)
    assert rule is not None
    permit = ledger.values.open_permit(value_keys(rule, info.name, [body])[0])
    if permit is None or permit.rule != rule:
        return None
    # Only the ledger knows whether a task of a paused queue can stand for the new one.
    return None if ledger.paused(ledger.values.queues.get(permit.id, "")) else permit.id


class FirstTasks:
    """Call its methods only for handlers for which ``is_unique`` is true."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._behind_until: dict[str, float] = {}  # by handler

    async def before_storing(self, info: HandlerInfo, body: bytes) -> TaskId | None:
        """Returns the task that stands for a new one; None if the new one must be stored."""
        # Without an open task here, save the barrier. If we are wrong, ``after_storing`` finds that task.
        if open_task(self._node.ledger, info, body) is None or not await fresh(self._node):
            return None
        return open_task(self._node.ledger, info, body)

    async def after_storing(self, info: HandlerInfo, task_id: TaskId) -> TaskId | None:
        """Returns the task into which this one was merged; None if it was not, or not in time."""
        until = time.monotonic() + WAIT_S
        pause_s = _LOOK_S_MIN
        while self._is_undecided(task_id) and self._is_worth_waiting(info):
            if time.monotonic() > until:
                self._behind_until[info.name] = time.monotonic() + BEHIND_S
                break
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 1.25, _LOOK_S_MAX)
        found = self._node.ledger.describe(task_id)
        return found.into if found.state == "merged" else None

    def _is_undecided(self, task_id: TaskId) -> bool:
        ledger = self._node.ledger
        has_permit = task_id in ledger.values.permits
        return not has_permit and ledger.describe(task_id).state in ("new", "unallocated")

    def _is_worth_waiting(self, info: HandlerInfo) -> bool:
        is_behind = time.monotonic() < self._behind_until.get(info.name, float("-inf"))
        return not is_behind and info.queue not in self._node.ledger.paused_queues()
