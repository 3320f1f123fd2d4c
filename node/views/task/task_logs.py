"""Collects from all nodes what a task has printed and logged."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import Faults, ask_all, faults_of
from oncekeeper.node.history.model import EventKind, OutputLine, TaskOutput
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.shared_history import read_shared
from oncekeeper.node.views.task.texts import when


class LogLine(msgspec.Struct):
    at: str | None
    level: str
    text: str
    logger: Annotated[str, Meta(description="empty: it was printed")]
    exception: str


class AttemptLogs(msgspec.Struct):
    attempt: int
    fence: int
    node: str
    lines: list[LogLine]


class LogsAnswer(msgspec.Struct):
    attempts: list[AttemptLogs]
    unreachable: tuple[str, ...] = ()
    faults: Faults = {}


async def task_logs(node: NodeApi, task_id: TaskId, local: bool) -> LogsAnswer:
    """``local``: asks no other node."""
    ours = await _own_logs(node, id_text(task_id))
    if local:
        return LogsAnswer(ours)
    answers, silent = await ask_all(node, f"/v1/tasks/{id_text(task_id)}/logs?local=1", LogsAnswer)
    ours += [attempt for answer in answers.values() for attempt in answer.attempts]
    kept = await read_shared(node, lambda history: history.outputs(id_text(task_id)), silent)
    told = {each.fence for each in ours}
    ours += _by_attempt((name, output) for name, output in kept if output.fence not in told)
    if ours and node.ledger.codes:
        ours = await _by_holder(node, task_id, ours)
    return LogsAnswer(sorted(ours, key=lambda each: each.fence), tuple(sorted(silent)), faults_of(silent))


async def _by_holder(node: NodeApi, task_id: TaskId, found: list[AttemptLogs]) -> list[AttemptLogs]:
    """A remote worker sends its lines to the node that follows the task, and that may change. Joins the lines of
    each attempt, and names the worker."""
    standing = node.ledger.describe(task_id)
    inquiry = Inquiry(node)
    attempts, events = await asyncio.gather(inquiry.attempts([task_id]), inquiry.events([task_id]))
    holders = {each.fence: each.node for each in events[task_id] if each.kind is EventKind.SUSPECTED}
    holders |= {each.fence: each.node for each in attempts[task_id]}
    if standing.node:
        holders[standing.fence] = standing.node
    joined: dict[int, AttemptLogs] = {}
    for each in sorted(found, key=lambda one: one.lines[0].at or "" if one.lines else ""):
        empty = AttemptLogs(each.attempt, each.fence, holders.get(each.fence, each.node), [])
        joined.setdefault(each.fence, empty).lines += each.lines
    return list(joined.values())


async def _own_logs(node: NodeApi, task: str) -> list[AttemptLogs]:
    recent = node.printed(task)
    outputs = await asyncio.to_thread(node.records.outputs, task)
    kept = {output.fence for output in outputs}
    outputs += [output for output in recent if output.fence not in kept]  # the rest is in the history
    return _by_attempt((node.identity.node, output) for output in outputs)


def _by_attempt(outputs: Iterable[tuple[str, TaskOutput]]) -> list[AttemptLogs]:
    found: dict[int, AttemptLogs] = {}
    for name, output in outputs:
        empty = AttemptLogs(output.attempt, output.fence, name, [])
        found.setdefault(output.fence, empty).lines += map(_log_line, output.lines)
    return list(found.values())


def _log_line(line: OutputLine) -> LogLine:
    level = logging.getLevelName(line.level).lower()
    return LogLine(when(line.at_ms), level, line.text, line.logger, line.exception)
