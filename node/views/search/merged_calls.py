"""Finds the calls that were merged into a task of Celery. If that task is revoked, its worker sends them again
(oncekeeper/celery/runner.py)."""

from __future__ import annotations

from functools import partial

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.locating import entries_of
from oncekeeper.log.port import LOADED_AT_ONCE, PAGE_BYTES, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import BARRIER_MS, NodeApi

_Found = tuple[tuple[int, int, int], TaskBatch]
"""A message, behind its time and its place in the log."""


async def merged_calls(
    node: NodeApi, lead: TaskId, queues: frozenset[str], skip: int
) -> tuple[tuple[str, str], ...]:
    """Returns a page of queues and bodies, as ``FindMerged`` says. Raises Unavailable or LogUnusable."""
    await node.barrier(BARRIER_MS)
    task_ids = node.ledger.merged_into(lead)
    found: list[_Found] = []
    for at in range(0, len(task_ids), LOADED_AT_ONCE):
        found += await node.with_log(partial(_messages, task_ids[at : at + LOADED_AT_ONCE]))
    found.sort(key=lambda each: each[0])
    shown = [batch for _, batch in found if not queues or batch.queue in queues]
    calls = [("", b"")] * (len(task_ids) - len(shown)) + [(batch.queue, batch.bodies[0]) for batch in shown]
    page: list[tuple[str, str]] = []
    size = 0
    for queue, body in calls[skip:]:
        page.append((queue, body.decode(errors="replace")))
        size += len(body)
        if size >= PAGE_BYTES:
            break
    return tuple(page)


def _messages(task_ids: list[TaskId], log: TaskLog) -> list[_Found]:
    places = (place for task_id in task_ids for place in entries_of(log, task_id)[:1])
    return [((each.batch.submitted_ms, each.partition, each.offset), each.batch) for each in places]
