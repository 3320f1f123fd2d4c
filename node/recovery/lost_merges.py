"""Keeps dependents from starting early after a recovery, although the ledger has lost a merge.

A position passes a merged task at once, and only the ledger knows that the task ends with its *lead*. So a recovery
takes such a task for executed, like all that were passed. It cannot tell better: the task may as well have run
itself. That does no harm, unless a possible lead has not ended, or has submitted tasks that have not.

The ledger is told of these leads, and each dependent of the task then waits for them, too, whenever it is submitted
(raft/ledger/lost_leads.py). The dependents that exist already wait for a person if a lead has not ended, because
that lead may itself be waiting for them. That includes the leads which an earlier recovery has noted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from functools import partial
from itertools import islice

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.executed import ExecutedSet
from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId, id_text, ids_of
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
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import NoteLostMerges
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.lost_leads import LostMerge

PAGE = 1000
NOTE_IDS = 10_000  # about so many in one command
ENDED = frozenset((Outcome.EXECUTED, Outcome.CANCELLED, Outcome.MERGED))


@define(eq=False)
class LostMerges:
    _ledger: Ledger
    _log: RetryingLog
    _found: ExecutedSet
    """The tasks that still wait somewhere in the log. It must be complete before ``find`` is called."""
    _passed: list[tuple[Ids, bytes]] = field(factory=list, init=False)  # with the keys of their values
    _gone: dict[bytes, list[TaskId]] = field(factory=dict, init=False)
    """The passed tasks that wait nowhere, by their value."""
    _ended: set[TaskId] = field(factory=set, init=False)
    """The same tasks as one set. They have ended in the lost time, although the ledger does not know that yet."""
    _leads: dict[bytes, list[TaskId]] = field(factory=dict, init=False)
    """The tasks of the same values that have not ended."""
    _blocked: set[TaskId] = field(factory=set, init=False)
    """Those of them whose ``after`` is not executed."""
    _has_held_dependents: bool = field(default=False, init=False)

    def note_passed(self, batch: TaskBatch) -> None:
        """A position has passed these tasks, and they have not ended in the ledger."""
        if keys := _merging_keys(batch):
            self._passed.append((batch.ids, b"".join(keys)))

    async def find(self, committed: Mapping[int, int]) -> None:
        """Finds the tasks that may have been merged, and the tasks of their values that have not ended."""
        found: set[TaskId] = set()
        for source in (self._parked(), self._waiting(committed)) if self._passed else ():
            async for batch in source:
                if not (keys := _merging_keys(batch)):
                    continue
                found.update(batch.ids)
                for key, task_id in zip(keys, batch.ids, strict=True):
                    self._leads.setdefault(key, []).append(task_id)
                if any(self._unexecuted(batch.after)):
                    self._blocked.update(batch.ids)
        for ids, joined_keys in self._passed:
            for at, task_id in enumerate(ids):
                if task_id not in found:
                    key = joined_keys[at * KEY_BYTES : (at + 1) * KEY_BYTES]
                    self._gone.setdefault(key, []).append(task_id)
                    self._ended.add(task_id)

    # --- the dependents that exist ------------------------------------------------------------------------------

    async def dependents(self, committed: Mapping[int, int], now_ms: int) -> AsyncIterator[list[ParkedTask]]:
        """Yields the dependents to park, those with the same reason together."""
        leads = {
            task_id: unended[-1]
            for key, unended in self._leads.items()
            for task_id in self._gone.get(key, ())
        }
        if not (leads or self._ledger.values.lost_leads):
            return
        reasons: dict[Ids, str] = {}
        async for batch in self._waiting(committed):
            if batch.after not in reasons:
                reasons[batch.after] = await self._reason(batch.after, leads)
            if reason := reasons[batch.after]:
                self._has_held_dependents = True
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

    async def _reason(self, after: Ids, leads: Mapping[TaskId, TaskId]) -> str:
        """Returns why a dependent of these tasks must wait for a person; empty if it need not."""
        parents = parents_in(after)
        # A dependent in doubt no longer waits for the leads that an earlier recovery has noted, unless it waits for
        # a flow (node/coordinator/waiting/dependents.py).
        if not parents and (reason := self._earlier_reason(after, leads)):
            return reason
        flows = FlowTasks(parents)
        ids = after
        while ids:
            for task_id in self._unexecuted(ids):
                if lead := leads.get(self._ledger.describe(task_id).into or task_id):
                    return _reason_text(task_id, lead)
            if ids := flows.take():
                children = await self._log.run(partial(children_of, ids))
                flows.add(each.ids for each in children.listed)
        return ""

    def _earlier_reason(self, after: Ids, leads: Mapping[TaskId, TaskId]) -> str:
        """Like ``_reason``, for the merges that an earlier recovery has lost."""
        lost_leads = self._ledger.values.lost_leads
        for noted in self._unexecuted(lost_leads.of(after)):
            lead = self._ledger.describe(noted).into or noted
            # A lead that was not found need not have ended: it may not be due yet, or the log may have lost it.
            has_ended = lead in self._ended or self._ledger.describe(lead).state == "executed"
            if lead in leads or not has_ended:
                task_id = next(each for each in after if noted in lost_leads.of(ids_of([each])))
                return _reason_text(task_id, leads.get(lead, lead))
        return ""

    def _unexecuted(self, ids: Ids) -> Iterator[TaskId]:
        for part, _, outcome in cut(ids, [(span.count, span.outcome) for span in self._ledger.classify(ids)]):
            if outcome is not Outcome.EXECUTED:
                yield from part

    # --- the notes for the ledger -------------------------------------------------------------------------------

    async def notes(self) -> AsyncIterator[NoteLostMerges]:
        """Yields commands that fit into one entry each. Call it after ``dependents``."""
        parents = await self._with_unfinished_flows()
        merges: list[LostMerge] = []
        size = 0
        for key, gone in self._gone.items():
            leads = [*self._leads.get(key, ()), *filter(parents.__contains__, gone)]
            if self._has_held_dependents:  # a lead that waits for one of these would never start
                leads = [each for each in leads if each not in self._blocked]
            for at in range(0, max(len(gone), len(leads)), PAGE) if leads else ():
                merges.append(LostMerge(key, ids_of(gone[at : at + PAGE]), ids_of(leads[at : at + PAGE])))
                size += len(merges[-1].ids) + len(merges[-1].leads)
                if size >= NOTE_IDS:
                    yield NoteLostMerges(tuple(merges))
                    merges = []
                    size = 0
        if merges:
            yield NoteLostMerges(tuple(merges))

    async def _with_unfinished_flows(self) -> set[TaskId]:
        """Returns the possible leads that have ended, and whose flows have not. The leader copies the links to
        such a lead to the log only some seconds after its end."""
        candidates = (task_id for gone in self._gone.values() if len(gone) > 1 for task_id in gone)
        parents: set[TaskId] = set()
        while some := [*islice(candidates, PAGE)]:
            children = await self._log.run(partial(children_of, some))
            for parent in {each.parent for each in children.listed}.intersection(some):
                if await self._has_unfinished_flow(parent):
                    parents.add(parent)
        return parents

    async def _has_unfinished_flow(self, parent: TaskId) -> bool:
        flows = FlowTasks(ids_of([parent]))
        while ids := flows.take():
            if any(is_found for _, is_found in self._found.spans(ids_of(self._unexecuted(ids)))):
                return True
            children = await self._log.run(partial(children_of, ids))
            flows.add(each.ids for each in children.listed)
        return False

    # --- the tasks that have not ended ------------------------------------------------------------------------

    async def _waiting(self, committed: Mapping[int, int]) -> AsyncIterator[TaskBatch]:
        partitions = (PartitionCursor(*start, 10 * PAGE, PAGE_BYTES) for start in committed.items())
        async for entries in pages(
            self._log.run, *partitions, StoreCursor(PAGE, committed, with_bodies=True, any_order_from_ms=0)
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


def _reason_text(merged: TaskId, lead: TaskId) -> str:
    return (
        f"it waits for task {id_text(merged)}, which may have been merged into task "
        f"{id_text(lead)} before the recovery: let it run when that task has done its work"
    )


def _merging_keys(batch: TaskBatch) -> list[bytes]:
    rule = parse_rule(batch.per)
    return value_keys(rule, batch.handler, batch.bodies) if rule is not None and rule.merges else []


def _as_due(row: WaitRow | None, batch: TaskBatch) -> TaskBatch:
    """The row says when a delayed task is due, because somebody may have rescheduled it."""
    if row is None or not batch.due_ms:
        return batch
    return enqueued(batch) if row.reason is not WaitsFor.TIME else replace(batch, due_ms=row.due_ms)
