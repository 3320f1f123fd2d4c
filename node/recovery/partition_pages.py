"""Reads a partition of the task log for a recovery. No task runs meanwhile, so the pages may be large."""

from __future__ import annotations

from collections.abc import AsyncIterator

from oncekeeper.log.pages import Entry, PartitionCursor, pages
from oncekeeper.node.effects.retrying_log import RetryingLog

PAGE_TASKS = 100_000
PAGE_BYTES = 64 << 20


def partition_pages(
    log: RetryingLog, partition: int, offset: int, end: int = 1 << 62
) -> AsyncIterator[list[Entry]]:
    """Yields the tasks from ``offset`` on, and below ``end``. Each comes with its row in the log's store of waiting
    tasks, if it has one."""
    return pages(log.run, PartitionCursor(partition, offset, PAGE_TASKS, PAGE_BYTES, end, with_rows=True))
