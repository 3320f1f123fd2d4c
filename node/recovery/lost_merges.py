"""Finds the dependents that could start early after a recovery, because the ledger has lost a merge.

A position passes a merged task at once, and only the ledger knows that the task ends with its *lead*. So a recovery
takes such a task for executed, like all that were passed. It cannot tell better: the task may as well have run
itself. That does no harm, unless a dependent waits for the task while a possible lead has not ended. A person
must then decide when the dependent starts.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from functools import partial

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId, id_text
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.log.children import children_of
from oncekeeper.log.delay_port import WaitRow, WaitsFor, enqueued
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.pages import ParkedCursor, PartitionCursor, StoreCursor, pages
from oncekeeper.log.port import PAGE_BYTES, ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import parents_in
from oncekeeper.message.value_keys import value_keys
from oncekeeper.message.wire import encode_task
from oncekeeper.node.coordinator.base.flow_walk import FlowTasks
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.raft.ledger.commands import Outcome
from oncekeeper.raft.ledger.ledger import Ledger

PAGE = 1000
ENDED = frozenset((Outcome.EXECUTED, Outcome.CANCELLED, Outcome.MERGED))


@define(eq=False)
class LostMerges:
    _ledger: Ledger
    _log: RetryingLog
    _passed: list[tuple[Ids, bytes]] = field(factory=list, init=False)  # with the keys of their values

    def note_passed(self, batch: TaskBatch) -> None:
        """A position has passed these tasks, and they have not ended in the ledger."""
        if keys := _merging_keys(batch):
            self._passed.append((batch.ids, b"".join(keys)))

    async def dependents(self, committed: Mapping[int, int], now_ms: int) -> AsyncIterator[list[ParkedTask]]:
        """Yields the dependents to park, those with the same reason together."""
        if not self._passed or not (leads := await self._possible_leads(committed)):
            return
        reasons: dict[Ids, str] = {}
        async for batch in self._waiting(committed):
            if batch.after not in reasons:
                reasons[batch.after] = await self._reason(batch.after, leads)
            if reason := reasons[batch.after]:
                tasks = [
                    ParkedTask("suspect", task_id, encode_task(batch.part(at, 1)), reason, now_ms)
                    for at, task_id in enumerate(batch.ids)
                    if not self._is_parked(task_id)
                ]
                if tasks:
                    yield tasks

    def _is_parked(self, task_id: TaskId) -> bool:
        known = self._ledger.describe(task_id)
        return known.state == "dead" or bool(known.held_by)

    async def _possible_leads(self, committed: Mapping[int, int]) -> dict[TaskId, TaskId]:
        """Returns the passed tasks that are gone, each with a task of its value that has not ended."""
        unended: dict[bytes, TaskId] = {}
        found: set[TaskId] = set()
        for source in (self._parked(), self._waiting(committed)):
            async for batch in source:
                if keys := _merging_keys(batch):
                    unended.update(zip(keys, batch.ids, strict=True))
                    found.update(batch.ids)
        return {
            task_id: lead
            for ids, keys in self._passed
            for at, task_id in enumerate(ids)
            if (lead := unended.get(keys[at * KEY_BYTES : (at + 1) * KEY_BYTES])) and task_id not in found
        }

    async def _reason(self, after: Ids, leads: Mapping[TaskId, TaskId]) -> str:
        """Returns why a dependent of these tasks must wait for a person; empty if it need not."""
        flows, ids = FlowTasks(parents_in(after)), after
        while ids:
            for task_id in self._unexecuted(ids):
                if lead := leads.get(self._ledger.describe(task_id).into or task_id):
                    return (
                        f"it waits for task {id_text(task_id)}, which may have been merged into task "
                        f"{id_text(lead)} before the recovery: let it run when that task has done its work"
                    )
            if ids := flows.take():
                children = await self._log.run(partial(children_of, ids))
                flows.add(each.ids for each in children.listed)
        return ""

    def _unexecuted(self, ids: Ids) -> Iterator[TaskId]:
        for part, _, outcome in cut(ids, [(span.count, span.outcome) for span in self._ledger.classify(ids)]):
            if outcome is not Outcome.EXECUTED:
                yield from part

    # --- the tasks that have not ended ------------------------------------------------------------------------

    async def _waiting(self, committed: Mapping[int, int]) -> AsyncIterator[TaskBatch]:
        partitions = (PartitionCursor(*start, 10 * PAGE, PAGE_BYTES) for start in committed.items())
        async for entries in pages(
            self._log.run, *partitions, StoreCursor(PAGE, committed, with_bodies=True)
        ):
            for item, row in entries:
                for batch in self._unended(_as_due(row, item.batch)):
                    yield batch

    async def _parked(self) -> AsyncIterator[TaskBatch]:
        async for tasks in pages(self._log.run, ParkedCursor(PAGE)):
            for message in parked_messages(tasks):
                for batch in self._unended(message):
                    yield batch

    def _unended(self, batch: TaskBatch) -> Iterator[TaskBatch]:
        at = 0
        for span in self._ledger.classify(batch.ids) if batch.per or batch.after else ():
            if span.outcome not in ENDED:
                yield batch.part(at, span.count)
            at += span.count


def _merging_keys(batch: TaskBatch) -> list[bytes]:
    rule = parse_rule(batch.per)
    return value_keys(rule, batch.handler, batch.bodies) if rule is not None and rule.merges else []


def _as_due(row: WaitRow | None, batch: TaskBatch) -> TaskBatch:
    """The row says when a delayed task is due, because somebody may have rescheduled it."""
    if row is None or not batch.due_ms:
        return batch
    return enqueued(batch) if row.reason is not WaitsFor.TIME else replace(batch, due_ms=row.due_ms)
