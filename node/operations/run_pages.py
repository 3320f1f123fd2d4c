"""Lets a node append a page to the history of a run."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from functools import partial
from typing import Protocol

from oncekeeper.dedup.ids import KEY_BYTES, Ids
from oncekeeper.log.port import Appended, TaskLog
from oncekeeper.log.run_port import PageWrite, runs_of
from oncekeeper.node.views.runs.loading import LogAtHand, read_on
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory


class PageWriter(LogAtHand, Protocol):
    def wake(self, partitions: Collection[int]) -> None: ...


def draft_of(history: RunHistory, now_ms: int) -> Draft:
    return Draft(history, now_ms, lambda: Ids((), (os.urandom(KEY_BYTES),)))


async def append_to(
    node: PageWriter, history: RunHistory, now_ms: int, change: Callable[[Draft], None]
) -> RunHistory:
    """Appends what ``change`` adds, and returns the history with that. If a worker was first, calls it again."""
    while True:
        draft = draft_of(history.copy(), now_ms)
        change(draft)
        if (write := draft.write()) is None:
            return draft.history
        (is_stored,), appended = await node.with_log(partial(_append, write))
        if is_stored:
            draft.stored()
            node.wake({each.partition for each in appended})
            return draft.history
        history = await read_on(node, history)  # to read all of a busy run again would lose each race


def _append(write: PageWrite, log: TaskLog) -> tuple[list[bool], list[Appended]]:
    return runs_of(log).append_pages([write])
