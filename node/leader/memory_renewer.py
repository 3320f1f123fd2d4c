"""Renews the records that waiting tasks will need, before they expire. Only the Raft leader does this.

The ledger and the log forget after weeks, but a task may wait for a year: for its time, for other tasks, for its
queue, or for a person. When it goes on, it needs

- from the ledger: how the tasks before it have ended (``after``). An id that it does not know proves nothing,
  so the task would wait for ever;
- from the log: their results;
- if it is the guard of a workflow's run: the same of the step that it guards (oncekeeper/runs/draft.py);
- if it waits for flows: the ends of all their tasks, and the lists of these (oncekeeper/log/children.py). Without a
  list it would start too early;
- from the log, if it has run before: the records of what its handler has submitted
  (oncekeeper/submits/owned_records.py). Without them these tasks would be lost, or submitted twice.

A task that has ended may still stand in the log or the store, because its partition is not read during a pause. The
ledger must remember its own end, too, or it would start when it is read.

So the leader goes through all tasks that wait, four times a day, and renews what is getting old. It only repeats
what is known. If its replica is behind, or a pass is given up, a later pass does the rest in time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial

from attrs import define, field

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import Ids, TaskId, ids_of, united
from oncekeeper.errors import LogUnusable
from oncekeeper.log.children import children_of, link_ids, list_id, mark_ids
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.pages import ParkedCursor, PartitionCursor, StoreCursor, pages
from oncekeeper.log.port import (
    LOADED_AT_ONCE,
    TaskLog,
    TaskResult,
    UnknownAppend,
    Unsent,
)
from oncekeeper.message.envelope import TaskBatch, ids_in
from oncekeeper.message.flows import parents_in
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.coordinator.base.flow_walk import FlowTasks
from oncekeeper.node.leader.key_keeper import results_kept_ms
from oncekeeper.node.ports import LogPart
from oncekeeper.node.views.runs.loading import find_history
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Command, Renew
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.versions import NEW_COMMANDS
from oncekeeper.runs.draft import GUARD_MS
from oncekeeper.runs.names import TURN, run_in
from oncekeeper.runs.step_records import step_record_ids
from oncekeeper.submits.owned_records import record_ids

_log = logging.getLogger("oncekeeper.node")

FIRST_MS = 600_000
"""The time from the start of the node, or from a pass that was not complete, to the next pass."""
PASS_MS = 6 * 3_600_000
AFTER_LEAP_MS = 4_000  # by then this node leads, unless another one has started with it
STEP_MS = 500
PAGE_ROWS = 256
PAGE_BYTES = 4 << 20
IDS_AT_ONCE = 1_000
SEEN_MAX = 10_000
IN_LOG_MS = 86_400_000
"""Tasks that have waited in the log for less than this are an ordinary backlog, and are not read."""
_FAILURES = (LogUnusable, Unsent, UnknownAppend, Unavailable, OutcomeUnknown)


@define(eq=False, slots=False)
class MemoryRenewer:
    _ledger: Ledger
    _log: LogPart
    _propose: Callable[[tuple[Command, ...]], Awaitable[object]]
    _is_leader: Callable[[], bool]
    _wall_ms: Callable[[], int]
    _step_ms: int = STEP_MS

    _seen: set[Ids] = field(factory=set, init=False)
    """The ``after`` of tasks in this pass. Many tasks may wait for the same large group."""
    _failure: Exception | None = field(default=None, init=False)

    _is_overdue: bool = field(default=False, init=False)
    """Whether a pass became due while no node ran."""

    def clock_has_leapt(self, from_ms: int) -> None:
        """Call it before ``run``. Containers that run only for minutes would otherwise never make a pass."""
        self._is_overdue = self._ledger.now_ms // PASS_MS != from_ms // PASS_MS

    async def run(self) -> None:
        wait_ms = AFTER_LEAP_MS if self._is_overdue else FIRST_MS
        while True:
            await asyncio.sleep(wait_ms / 1000)
            wait_ms = PASS_MS if self._is_leader() and await self.renew_all() else FIRST_MS

    async def renew_all(self) -> bool:
        """Makes one pass. Returns whether it was complete."""
        self._seen = set()
        self._failure = None
        sources = self._in_store(), self._in_log(), self._parked("suspect"), self._parked("dead")
        for source in sources:
            try:
                async for batches, has_run in source:
                    if not self._is_leader():
                        return False
                    await self._renew(batches, has_run)
                    await asyncio.sleep(self._step_ms / 1000)
            except _FAILURES as error:  # the other places may still be readable
                self._failure = error
        if self._failure is not None:
            _log.warning("what waiting tasks need was not all renewed: %s; trying again later", self._failure)
        return self._failure is None

    # --- the tasks that wait, page by page; and whether all of them have run before -----------------------------

    async def _in_store(self) -> AsyncIterator[tuple[list[TaskBatch], bool]]:
        partitions = await self._log.query(lambda log: sorted(log.delays.counts()))
        cursors = (StoreCursor(PAGE_ROWS, [each], any_order_from_ms=0) for each in partitions)
        async for entries in pages(self._log.query, *cursors):
            yield [item.batch for item, _ in entries], False

    async def _in_log(self) -> AsyncIterator[tuple[list[TaskBatch], bool]]:
        before_ms = self._wall_ms() - IN_LOG_MS
        ahead_ms = self._wall_ms() + IN_LOG_MS  # a later time is from a wrong clock, and tells no age
        committed, ends = await self._log.query(lambda log: (log.committed(), log.ends()))
        for partition, end in sorted(ends.items()):
            cursor = PartitionCursor(partition, committed.get(partition, 0), 16 * PAGE_ROWS, PAGE_BYTES, end)
            async for entries in pages(self._log.query, cursor):
                if old := [item.batch for item, _ in entries if not before_ms <= item.stored_ms <= ahead_ms]:
                    yield old, False
                if len(old) < len(entries):
                    break

    async def _parked(self, kind: str) -> AsyncIterator[tuple[list[TaskBatch], bool]]:
        async for tasks in pages(self._log.query, ParkedCursor(PAGE_ROWS, (kind,))):
            yield list(parked_messages(tasks)), True

    # --- what they need ---------------------------------------------------------------------------------------

    async def _renew(self, batches: Sequence[TaskBatch], has_run: bool) -> None:
        for ids in () if has_run else _parts(united(ids_in(batches))):
            await self._renew_ends(ids)
        if len(self._seen) > SEEN_MAX:
            self._seen.clear()
        guarded = await self._guarded_steps(batches)
        awaited = [*(batch.after for batch in batches), *guarded]
        before = [after for after in dict.fromkeys(awaited) if after not in self._seen]
        self._seen.update(before)
        all_before = united(Ids(
            tuple(run for ids in before for run in ids.runs), tuple(key for ids in before for key in ids.keys)
        ))  # fmt: skip
        for ids in _parts(all_before):
            await self._renew_ends(ids)
            # Renew only the results of executed tasks, because another attempt may replace any other result
            # meanwhile.
            spans = [(span.count, span.outcome is Outcome.EXECUTED) for span in self._ledger.classify(ids)]
            for part, _, is_executed in cut(ids, spans):
                if is_executed:
                    await self._write(partial(self._renew_results, part))
        steps = [*guarded, *(batch.after for batch in batches if batch.handler.endswith(TURN))]
        if ended := [step for ids in steps for step in ids if self._has_ended(step)]:
            await self._write(partial(self._renew_results, step_record_ids(ended)))
        for after in filter(parents_in, before):
            await self._renew_flow(after)
        started = [each for batch in batches for each in self._started(batch.ids, has_run)]
        if started:
            await self._write(partial(self._renew_records, started))

    def _has_ended(self, task_id: TaskId) -> bool:
        return self._ledger.describe(task_id).state in ("executed", "dead")

    async def _guarded_steps(self, batches: Sequence[TaskBatch]) -> list[Ids]:
        """A guard is due within seconds, so only one in a queue that stands still matters."""
        steps = []
        for batch in batches:
            is_guard = batch.handler.endswith(TURN) and batch.due_ms - batch.submitted_ms == GUARD_MS
            if is_guard and batch.due_ms < self._wall_ms() - IN_LOG_MS:
                history = await find_history(self, run_in("", batch.submitted_by))
                if history is not None and history.entrusted is not None:
                    steps.append(ids_of([history.id_of(history.entrusted)]))
        return steps

    async def with_log[T](self, work: Callable[[TaskLog], T]) -> T:
        return await self._log.query(work)

    async def _renew_ends(self, ids: Ids) -> None:
        if self._ledger.version >= NEW_COMMANDS[Renew] and self._ledger.is_fading(ids):
            await self._propose((Renew(ids),))

    async def _renew_flow(self, after: Ids) -> None:
        """Goes through the flow, also below the tasks that have not ended: they may end much later."""
        tasks = FlowTasks(parents_in(after))
        while ids := tasks.take():
            await self._renew_ends(ids)
            children = await self._log.query(partial(children_of, ids))
            await self._write(partial(self._renew_lists, [*ids], children.leads))
            tasks.add(each.ids for each in children.listed)

    def _renew_lists(self, tasks: list[TaskId], leads: Mapping[TaskId, TaskId], log: TaskLog) -> None:
        ids = dict.fromkeys((*tasks, *leads.values()))
        records = ids_of((*map(list_id, ids), *link_ids(leads)))
        if old := log.kept_lists(records, self._old_before_ms()):
            log.keep_lists(old)
        if log.takes_marks():  # a mark may be all that tells of children without a list
            self._renew_results(ids_of(mark_ids(ids)), log)

    def _old_before_ms(self) -> int:
        """Results are deleted by the wall clock, which also runs while the cluster is down. So we renew early."""
        return self._wall_ms() - results_kept_ms(self._ledger) // 5

    def _started(self, ids: Ids, has_run: bool) -> Iterator[tuple[TaskId, int]]:
        """Yields the tasks that have run and may go on, each with the fence of its lost claim, or 0."""
        for task_id in ids if has_run else self._ledger.retried(ids):
            standing = self._ledger.describe(task_id)
            yield task_id, standing.fence if standing.state == "suspect" else 0

    async def _write(self, work: Callable[[TaskLog], None]) -> None:
        try:
            await self._log.run(work)
        except _FAILURES as error:  # the ledger's part of the pass goes on
            self._failure = error

    def _renew_results(self, ids: Ids, log: TaskLog) -> None:
        old: list[TaskResult] = []
        size = 0
        for some in _parts(ids, LOADED_AT_ONCE):
            found = log.old_results(some, self._old_before_ms())
            old += found
            size += sum(len(each.text) for each in found)
            if size > PAGE_BYTES:
                log.keep_results(old)
                old = []
                size = 0
        if old:
            log.keep_results(old)

    def _renew_records(self, tasks: Sequence[tuple[TaskId, int]], log: TaskLog) -> None:
        if log.takes_marks():
            for ids in _parts(record_ids(log, tasks)):
                self._renew_results(ids, log)


def _parts(ids: Ids, most: int = IDS_AT_ONCE) -> Iterator[Ids]:
    count = len(ids)
    return (ids.part(at, min(most, count - at)) for at in range(0, count, most))
