"""Puts together the graph of a task: the tasks that are linked to it by ``after``, or because one has submitted
another. It begins at the task, and follows the links in both directions until it has BOXES_MAX boxes.

Each task is in one box only. The tasks of one handler that one step finds share a box, if they are many.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, run_texts
from oncekeeper.errors import LogUnusable
from oncekeeper.log.locating import message_of
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import NodeApi
from oncekeeper.node.telemetry.stall import OF_OUTBOX
from oncekeeper.node.views.graph.related_tasks import FoundRelations, Related, RelatedTasks, related_of
from oncekeeper.node.views.task.current_states import statuses_of_group
from oncekeeper.node.views.task.dependencies import Dependencies
from oncekeeper.node.views.task.histories import whole_history
from oncekeeper.node.views.task.id_sets import ByIds, IdSet
from oncekeeper.node.views.task.lookup import gather
from oncekeeper.node.views.task.state import ShownState, ledger_state
from oncekeeper.node.views.task.task_facts import Facts
from oncekeeper.submits.parent import hides_parent

BOXES_MAX = 60
SINGLES_MAX = 4
"""Up to so many tasks of a group get a box each."""
SAMPLES = 6
"""Of so many tasks in a group without relations the node looks up the handler."""
NAMED_MAX = 10


class Box(msgspec.Struct, kw_only=True):
    """One task, or a group."""

    ids: Annotated[list[str], Meta(description=f"its first {NAMED_MAX} ids, or ranges such as 100-199")]
    count: int
    handlers: Annotated[list[str], Meta(description="of a large group from samples; empty: unknown")]
    states: Annotated[
        dict[str, int], Meta(description="why the tasks of a large group wait is taken from samples")
    ]
    examples: Annotated[dict[str, str], Meta(description="of a group: one of its tasks in each state")]


class GraphLine(msgspec.Struct, frozen=True, order=True):
    """Tasks of the box at position `target` come after tasks of `source`, or were submitted by them."""

    source: int
    target: int
    kind: Literal["after", "submitted"]


class GraphAnswer(msgspec.Struct):
    boxes: Annotated[list[Box], Meta(description="the first one is the task itself")]
    lines: list[GraphLine]
    gaps: Annotated[list[str], Meta(description="why tasks may be missing; empty: none is")]
    reading: Annotated[bool, Meta(description="ask again, and the node reads more of the log")]


async def graph_of(node: NodeApi, index: RelatedTasks, task_id: TaskId) -> GraphAnswer:
    """Raises ApiError 404."""
    facts = await gather(node, task_id)
    ended_ms = max((each.ended_ms for each in facts.attempts), default=0)
    times_ms = {_first_ms(facts), ended_ms, facts.claimed_ms} - {0} or {facts.now_ms}
    try:
        scan = await index.search(node, node.identity.cluster_id, sorted(times_ms))
        gaps = list(_gaps_of_search(scan))
    except LogUnusable as error:
        scan = FoundRelations()
        gaps = [f"The log could not be read: {error}"]
    graph = await asyncio.to_thread(_Graph, node, index, scan)
    await graph.grow(facts)
    boxes = [await graph.box(tasks, handlers) for tasks, handlers in graph.boxes]
    boxes[0].states = {facts.label: 1}
    gaps += [*graph.gaps(), *_gaps_of_task(node, facts, scan)]
    return GraphAnswer(boxes, await asyncio.to_thread(graph.edges), gaps, scan.goes_on)


class _Graph:
    def __init__(self, node: NodeApi, index: RelatedTasks, scan: FoundRelations) -> None:
        self._node = node
        self._index = index
        self._relations = scan
        self._own = ByIds[Related]()
        self._after = ByIds[Related]()
        self._parent = ByIds[Related]()
        for each in scan.related:
            self._learn(each)
        self.boxes: list[tuple[IdSet, list[str]]] = []
        self._placed = IdSet(())
        self._is_cut = False
        self._gone: set[TaskId] = set()  # tasks of which it is unknown what comes before them
        self._silent: set[str] = set()
        self._dependencies = Dependencies(node)

    def _learn(self, related: Related) -> None:
        self._own.add(related.ids, related)
        self._after.add(related.after, related)
        if related.parent is not None:
            self._parent.add(ids_of([related.parent]), related)

    async def grow(self, facts: Facts) -> None:
        root = ids_of([facts.id])
        if facts.batch is not None:
            self._learn(related_of(facts.batch, self._node.identity.cluster_id))
        await self._add_named(root)
        for tasks, _ in self.boxes:  # the list grows meanwhile
            before, later = await asyncio.to_thread(self._next_to, tasks)
            await self._add_named(before)
            await asyncio.to_thread(self._add_related, later)
            if self._is_cut:
                return

    def _next_to(self, tasks: IdSet) -> tuple[Ids, list[Related]]:
        own = self._own.of(tasks)
        parents = ids_of(dict.fromkeys(each.parent for each in own if each.parent is not None))
        before = IdSet([parents, *{each.after: None for each in own}])
        return before.ids, [*self._parent.of(tasks), *self._after.of(tasks)]

    def _add_related(self, found: Iterable[Related], among: IdSet | None = None) -> None:
        by_handler: dict[str, list[Ids]] = {}
        for each in found:
            by_handler.setdefault(each.handler, []).append(each.ids)
        for handler, parts in by_handler.items():
            ids = IdSet(parts).ids
            self._add(ids if among is None else among.common(ids), [handler] if handler else [])

    async def _add_named(self, ids: Ids) -> None:
        """Adds tasks that another one names. The search has not found those that have no relations of their own."""
        wanted = IdSet([self._placed.others(ids)])
        await asyncio.to_thread(lambda: self._add_related(self._own.of(wanted), wanted))
        rest = self._placed.others(wanted.ids)
        if not rest or self._is_cut:
            return
        count = len(rest)
        positions = (
            range(count) if count <= SAMPLES else (at * (count - 1) // (SAMPLES - 1) for at in range(SAMPLES))
        )
        samples = [await self._single(next(iter(rest.part(at, 1)))) for at in positions]
        for each in samples:
            self._learn(each)
        if count <= SAMPLES:
            self._add_related(samples)
        else:
            self._add(rest, sorted({each.handler for each in samples} - {""}))

    def _add(self, ids: Ids, handlers: list[str]) -> None:
        ids = self._placed.others(ids)
        parts = [ids_of([each]) for each in ids] if len(ids) <= SINGLES_MAX else [ids]
        room = BOXES_MAX - len(self.boxes)
        self._is_cut |= len(parts) > room
        if parts := parts[:room]:
            self.boxes += [(IdSet([part]), handlers) for part in parts]
            self._placed = IdSet([self._placed.ids, *parts])

    async def _single(self, task_id: TaskId) -> Related:
        """Looks for the message of a task. Without a message, only the history knows the handler."""
        if (known := self._index.singles.get(task_id)) is not None:
            return known
        has_ended = ledger_state(self._node.ledger, task_id) == ShownState.EXECUTED
        # After a search of the whole log, a task that it has not found has no relations.
        is_whole = self._relations.offsets_read == self._relations.offsets and not self._relations.has_holes
        batch, is_sure = await self._node.with_log(partial(_message, task_id, has_ended, is_whole))
        if batch is not None:
            found = related_of(batch, self._node.identity.cluster_id)
        else:
            history, silent = await whole_history(self._node, task_id)
            attempts = history.attempts
            found = Related(attempts[-1].handler if attempts else "", ids=ids_of([task_id]))
            self._silent.update(() if attempts else silent)
            if (
                not is_sure
                and ledger_state(self._node.ledger, task_id, ShownState.UNKNOWN) != ShownState.UNKNOWN
            ):
                self._gone.add(task_id)
        if found.handler and task_id not in self._gone:
            self._index.singles[task_id] = found
        return found

    def edges(self) -> list[GraphLine]:
        found: set[GraphLine] = set()
        for target, (tasks, _) in enumerate(self.boxes):
            own = self._own.of(tasks)
            parents = IdSet(ids_of([each.parent]) for each in own if each.parent is not None)
            after = IdSet({each.after for each in own})
            for source, (others, _) in enumerate(self.boxes):
                if source != target and _meet(parents, others):
                    found.add(GraphLine(source, target, "submitted"))
                if source != target and _meet(after, others):
                    found.add(GraphLine(source, target, "after"))
        return sorted(found)

    async def box(self, tasks: IdSet, handlers: list[str]) -> Box:
        first = Ids(tasks.ids.runs[:NAMED_MAX], tasks.ids.keys[:NAMED_MAX])
        box = Box(
            ids=run_texts(first)[:NAMED_MAX], count=tasks.size, handlers=handlers, states={}, examples={}
        )
        like = next((each.as_message() for each in self._own.of(tasks) if each.queue), None)
        for part, status in await statuses_of_group(self._node, tasks.ids, like, self._dependencies):
            box.states[status.label] = box.states.get(status.label, 0) + len(part)
            if tasks.size > 1:
                box.examples.setdefault(status.label, id_text(next(iter(part))))
        return box

    def gaps(self) -> Iterator[str]:
        if self._is_cut:
            yield f"Only the nearest {BOXES_MAX} tasks and groups are shown. Open one at the edge to see more."
        if self._gone:
            named = ", ".join(sorted(map(id_text, self._gone))[:3])
            yield f"The message of task {named} was not found, so it is unknown what came before."
        if self._silent:
            yield f"Names of handlers are missing, because {', '.join(sorted(self._silent))} gave no answer."


def _meet(one: IdSet, other: IdSet) -> bool:
    small, large = sorted((one, other), key=lambda each: len(each.ids.runs) + len(each.ids.keys))
    return bool(large.common(small.ids))


def _message(task_id: TaskId, has_ended: bool, is_whole: bool, log: TaskLog) -> tuple[TaskBatch | None, bool]:
    """Returns the message of a task if it finds one, and whether it is certain what comes before the task."""
    batch = message_of(task_id, log, scan=not has_ended)
    if batch is None and log.look_up(task_id) is None:
        if is_whole and has_ended:
            return None, True
        batch = log.find_passed([task_id]).get(task_id)
    return batch, batch is not None


def _first_ms(facts: Facts) -> int:
    """Returns the earliest time that is known of a task; 0 if none is."""
    return facts.submitted_ms or min((each.claimed_ms for each in facts.attempts), default=0)


def _gaps_of_search(scan: FoundRelations) -> Iterator[str]:
    if scan.offsets_read < scan.offsets:
        so_far = " so far" if scan.goes_on else ""
        yield (
            f"Only {scan.offsets_read:,} of the log's {scan.offsets:,} tasks were searched{so_far}: those that "
            "were stored nearest in time to this one."
        )


def _gaps_of_task(node: NodeApi, facts: Facts, scan: FoundRelations) -> Iterator[str]:
    if scan.has_holes and _first_ms(facts) <= facts.now_ms - node.identity.log_keep_ms:
        yield "The log has deleted tasks of that time (log_keep_ms), so some may be missing."
    spans = [(each.claimed_ms, each.ended_ms or facts.now_ms) for each in facts.attempts if each.claimed_ms]
    if facts.state != ShownState.WAITING and (
        not spans or facts.state == ShownState.RUNNING or facts.unreachable
    ):
        spans.append((facts.claimed_ms or facts.submitted_ms, facts.now_ms))
    if any(start // 1000 <= each <= end // 1000 + 1 for each in scan.hidden_s for start, end in spans):
        yield "It may have submitted more tasks: workers of an older release do not record that."
    if hides_parent(facts.submitted_by):
        yield "Another task may have submitted it: workers of an older release do not record that."
    if facts.state in (ShownState.RUNNING, ShownState.IN_DOUBT):
        yield "It may have submitted tasks that are stored only when it is executed."
    if facts.is_pulled:
        yield "Another program runs this task, and what that submits is not linked to it."
    if any(stall.cause in OF_OUTBOX for stall in node.local_status().stalls):
        yield "Tasks that are stuck in the outbox are not shown."
    if facts.stale:
        yield "This node has no contact with a majority, so the states may be old."
