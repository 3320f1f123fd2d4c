"""Finds the tasks that will not move without a person. Each node checks its own partitions, at intervals.

The rule is the same for every cause, also for one that nobody has thought of: **tasks are stuck if they are due,
have not moved for ``stall_ms``, and no scan in that time found them waiting for something that ends by itself, or
that a person has ordered.** These good reasons to wait are:

    a time              a delay, a retry, the window of a rate, the time that evidence may take
    a task that runs    it has the worker, the slot under a limit, or the claim; its time limit will stop it, or it
                        is reported itself if it has none (node/pools/run_times.py), or waits for its items
    a person's order    the queue is paused, or no node serves it; people are told of both separately

So a backlog is not stuck, however long it is. Tasks without any remote worker are stuck, too, but only after
``stall_ms``: an autoscaler may be starting the first one.

Tasks that wait for the same thing are a group. The watch keeps one task of each group as a sample. The
group has moved if the sample has left it. So the watch adds no cost to running a task, and a scan passes once
over the slices in memory. Of the tasks that are not in memory, it reads only the first ones, and only where the
log has not moved.

Tasks that wait for other tasks are in blocked.py, those that wait behind a task of their value in held_values.py,
and those that no node will read in missing_tasks.py. The watch only reads: a bug here cannot run or lose a task.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec
from attrs import define, field

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import WaitRow, fetch_heads
from oncekeeper.log.port import Fetched, TaskLog
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.coordinator.base.partition_view import PartitionView
from oncekeeper.node.coordinator.base.pasts import by_past, divided
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.coordinator.suspects import away_until_ms
from oncekeeper.node.coordinator.waiting.former_turns import former_holder
from oncekeeper.node.coordinator.waiting.value_line import slices_of
from oncekeeper.node.pools.events import AtWork, Frozen
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.telemetry.stall import OF_VALUES, Stall, by_cause
from oncekeeper.node.views.attention.blocked import BlockedTasks
from oncekeeper.node.views.attention.held_values import HeldValues
from oncekeeper.node.views.attention.missing_tasks import MissingTasks
from oncekeeper.node.views.task.limits_of_task import limit_in_the_way
from oncekeeper.raft.ledger.value_table import VALUES_SINCE
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.text.words import span_text
from oncekeeper.worker.messages import ttr_text

_log = logging.getLogger("oncekeeper.node")

SCANS = 12
"""How many scans there are in ``stall_ms``."""
OUTBOX_S = 5.0
DUE_ROWS = 100
IN_LINE_MAX = 200
"""Of the slices of one handler that wait for their values, a scan checks this many."""
LINES_AT_ONCE = 256  # then the event loop does other work
BYTES_MAX = 1 << 20
CROWDED = CoordinatorSettings(node="").ready_max // 4
"""With this many tasks in memory, a node may read no more until they have run."""
SEARCH_DETAIL = "It waits until its node has searched all partitions for earlier tasks of its value."

_ENDS_BY_ITSELF = frozenset(
    {
        SliceState.TIMED,
        SliceState.LENT,
        SliceState.HELD,
        SliceState.BLOCKED,
        SliceState.PASSED,
    }
)
_CAUSES = {
    SliceState.READY: "start",
    SliceState.RUNNING: "worker",
    SliceState.ELSEWHERE: "elsewhere",
    SliceState.IN_DOUBT: "unsure",
}
"""The cause of a stall in each state. In all other states it is "step"."""
_CAUSES_IF_PULLED = {"start": "program", "worker": "program", "unsure": "pulled_check"}

_NEEDS_A_WORKER = frozenset({SliceState.READY, SliceState.ELSEWHERE, SliceState.IN_DOUBT})

_Stream = tuple[str, str]
"""A queue and a handler."""


class _Group(NamedTuple):
    name: Hashable
    sample: Hashable
    stall: Stall
    """What people are told if it does not move."""


@define(eq=False, slots=False)
class StallWatch:
    _node: LedgerAndLog
    _coordinator: Coordinator
    _counts: NodeCounts
    _at_work: Callable[[], AtWork]
    _stall_ms: int
    _look_at_outbox: Callable[[float], Awaitable[OutboxLook | None]] | None = None
    _lacks_worker: Callable[[str, str], str] = lambda queue, handler: ""
    """As ``NodeApi.lacks_worker``."""
    _shows_values: Callable[[], bool] = lambda: False
    """As in ``HeldValues``."""
    _unowned: Callable[[], Mapping[int, str]] = dict
    """Returns the partitions that no node reads, each with its queue."""

    _stalls: tuple[Stall, ...] = field(default=(), init=False)
    """What the last scan has found."""
    _standing: dict[Hashable, tuple[Hashable, int]] = field(factory=dict, init=False)
    """For each group: its sample, and since when that task has been the sample."""
    _stuck_groups: dict[Hashable, Stall] = field(factory=dict, init=False)
    _attempts: Counter[_Stream] = field(factory=Counter, init=False)
    _firsts_before: frozenset[tuple[int, int] | WaitRow] = field(default=frozenset(), init=False)
    """Where the first tasks in the log were at the last scan."""
    _blocked: BlockedTasks = field(factory=BlockedTasks, init=False)
    _paused_values: set[bytes] = field(factory=set, init=False)
    """The keys of the values whose first task was in a paused queue at the last scan."""
    _awaiting_search: set[tuple[int, int]] = field(factory=set, init=False)
    """The partition and offset of each slice from ``_in_lines`` whose line waits for a search of all partitions."""
    _doubted: dict[str, list[Ids]] = field(factory=dict, init=False)
    """The tasks in doubt that the last scan has found standing, by cause."""
    _held: HeldValues = field(init=False)
    _missing: MissingTasks = field(init=False)
    rest_scans = 0
    """While no task is known to wait, so many scans in a row are left out. That saves queries."""

    def __attrs_post_init__(self) -> None:
        self._held = HeldValues(
            self._node, self._stall_ms, self._shows_values, self._coordinator.awaits_former_turn
        )
        self._missing = MissingTasks(self._node, self._stall_ms // SCANS)

    @property
    def stalls(self) -> tuple[Stall, ...]:
        return tuple(stall for stall in self._stalls if not self._is_over(stall.cause))

    def _is_over(self, cause: str) -> bool:
        """Whether the ledger shows that this cause has ended since the last scan, as after a person's decision."""
        if doubted := self._doubted.get(cause):
            return not any(map(self._has_doubt, doubted))
        return self._held.is_over(cause)

    def _has_doubt(self, ids: Ids) -> bool:
        return any(suspect is not None for _, suspect in self._node.ledger.suspicions(ids))

    async def run(self, now_ms: Callable[[], int], wall_ms: Callable[[], int]) -> None:
        for turn in itertools.count():
            await asyncio.sleep(self._stall_ms / SCANS / 1000)
            has_found = self._standing or self._firsts_before or self._blocked.has_pages_left
            if turn % (1 + self.rest_scans) and not (has_found or self._node.ledger.values.permits):
                continue
            alarm = asyncio.get_running_loop().call_later(self._stall_ms / 1000, self._scan_hangs)
            try:
                await self.scan(now_ms(), wall_ms())
            except Exception:  # noqa: BLE001 - it is logged; the node works without this scan, and there is a next
                _log.exception("the scan for tasks that are stuck has failed")
            finally:
                alarm.cancel()

    def _scan_hangs(self) -> None:
        """A scan that waits for the log would otherwise leave its last result, which may say that all is well."""
        stall = Stall("log", 0, detail="It does not answer a node's question.", for_ms=self._stall_ms)
        self._stalls = tuple(by_cause((*self._stalls, stall)))

    async def scan(self, now_ms: int, wall_ms: int) -> None:
        """``now_ms``: by the clock that the coordinator has (``Clock.lease_ms``)."""
        outbox = await self._look_at_outbox(OUTBOX_S) if self._look_at_outbox is not None else None
        groups = list(_of_outbox(outbox)) if outbox is not None else []
        for partition, queue in self._unowned().items():
            stall = Stall("no_owner", 0, queues=(queue,), detail=f"One belongs to the queue {queue}.")
            groups.append(_Group(("no_owner", partition), None, stall))
        views = self._coordinator.partition_views()
        try:
            firsts = await self._node.with_log(lambda log: self._first_tasks(log, views, wall_ms))
            await self._blocked.scan(self._node, [view.partition for view in views], self._coordinator.flows)
            held = await self._held.scan()
            missing = await self._missing.scan(wall_ms)
        except LogUnusable as error:  # then all else waits for the log, too
            groups.append(_Group("log", None, Stall("log", 0, detail=str(error))))
        else:
            groups += (_Group(key, None, stall) for key, stall in self._blocked.stalls.items())
            groups += (_Group(stall.cause, stall.task, stall) for stall in held)
            in_lines = await self._in_lines(firsts)
            if self._coordinator.session:
                groups += self._of_tasks(firsts, in_lines, now_ms)
                groups += (_Group(stall.cause, None, stall) for stall in missing)
        self._stalls = tuple(self._stuck(groups, now_ms))

    def stall_of(self, task_id: TaskId) -> Stall | None:
        """Returns the stall that a task belongs to, if it is in memory here, missing, or named as an example."""
        if not self._stuck_groups:
            return None
        if cause := self._missing.causes.get(task_id):
            return self._stuck_groups.get(cause)
        at_work = self._at_work()
        for handler, ids in at_work.overdue.items():
            if task_id in ids and (stall := self._stuck_groups.get(("overdue", handler))):
                return stall
        for process in at_work.frozen:
            if task_id in process.tasks and (stall := self._stuck_groups.get(_frozen_name(process))):
                return stall
        piece = next((piece for piece in self._coordinator.in_hand() if piece.holds(task_id)), None)
        stalls = (stall for stall in self._stuck_groups.values() if stall.cause not in _NOT_OF_EXAMPLE)
        named = (stall for stall in stalls if stall.task == id_text(task_id))
        stall = next(named, None) or (self._stuck_groups.get(_name_of(piece)) if piece is not None else None)
        if stall is not None and stall.cause in self._doubted and not self._has_doubt(ids_of([task_id])):
            return None  # it was resolved after the last scan
        return stall

    def _stuck(self, groups: Iterable[_Group], now_ms: int) -> Iterable[Stall]:
        before = self._standing
        self._standing = {}
        self._stuck_groups = {}
        for name, sample, stall in groups:
            known = before.get(name)
            _, since_ms = self._standing[name] = known if known and known[0] == sample else (sample, now_ms)
            if stall.cause in _AT_ONCE or now_ms - since_ms >= self._stall_ms:
                self._stuck_groups[name] = msgspec.structs.replace(stall, for_ms=now_ms - since_ms)
        return by_cause(self._stuck_groups.values())

    # --- tasks in memory --------------------------------------------------------------------------------------

    async def _in_lines(self, firsts: Sequence[TaskSlice]) -> list[TaskSlice]:
        """Returns some slices of each handler that wait in lines, and one within each of ``firsts``."""
        lines = self._coordinator.value_lines()
        found = []
        counts = Counter[_Stream]()
        by_partition: dict[int, list[TaskSlice]] = {}
        for first in firsts:
            by_partition.setdefault(first.partition, []).append(first)
        paused = self._node.ledger.paused_queues()
        self._paused_values = set()
        self._awaiting_search = set()
        for at, line in enumerate(lines, 1):
            if paused and (head := line.head()) is not None and head.piece.batch.queue in paused:
                self._paused_values.add(line.key)
            near = by_partition.get(line.partition, [])
            for piece in slices_of(line.present()):
                counts[name := (piece.batch.queue, piece.batch.handler)] += 1
                if counts[name] <= IN_LINE_MAX or (near and _overlaps(piece, near)):
                    found.append(piece)
                    if self._coordinator.awaits_search(line) and line.key not in self._paused_values:
                        self._awaiting_search.add((piece.partition, piece.offset))
                    near[:] = [first for first in near if not _overlaps(first, (piece,))]
            if not at % LINES_AT_ONCE:
                await asyncio.sleep(0)
        return [piece for piece in found if piece.state is SliceState.IN_LINE]

    def _of_tasks(
        self, firsts: Sequence[TaskSlice], in_lines: Sequence[TaskSlice], now_ms: int
    ) -> Iterator[_Group]:
        pieces = list(dict.fromkeys((*self._coordinator.outside_of_lines(), *in_lines)))
        alike: dict[tuple[str, str, SliceState], list[TaskSlice]] = {}
        for piece in pieces:
            alike.setdefault(_name_of(piece), []).append(piece)
        at_work = self._at_work()
        moved = self._moved()
        self._doubted = {}
        for handler, ids in at_work.overdue.items():
            yield _Group(
                ("overdue", handler), ids[0], Stall("overdue", len(ids), (handler,), (), id_text(ids[0]))
            )
        yield from _of_run_times(at_work)
        yield from self._of_lost(pieces)
        for (queue, handler, state), some in alike.items():
            if state is SliceState.IN_LINE:
                # Newer tasks may need no search. That they run is no excuse for those that wait for one.
                has_moved = (self._counts.queue(queue), handler) in moved
                some = [
                    piece
                    for piece in some[:IN_LINE_MAX]
                    if self._awaits_search(piece) or (not has_moved and self._could_get_permit(piece))
                ]
                is_well = not some or self._is_stopped(queue)
            elif state in _NEEDS_A_WORKER and self._lacks_worker(queue, handler):
                is_well = state is not SliceState.IN_DOUBT and self._is_stopped(queue)
            elif state is SliceState.IN_DOUBT:
                some = [piece for piece in some if self._awaits_late_check(piece, at_work)]
                is_well = not some
            elif state is SliceState.RUNNING:
                is_well = handler in at_work.handlers or handler in at_work.overdue
            elif state is SliceState.READY:
                is_well = (self._counts.queue(queue), handler) in moved or self._may_wait(some[0], now_ms)
            else:
                is_well = state in _ENDS_BY_ITSELF or self._is_stopped(queue)
            if not is_well:
                group = self._group((queue, handler, state), some, state)
                if state is SliceState.IN_DOUBT:
                    self._doubted.setdefault(group.stall.cause, []).extend(piece.ids for piece in some)
                yield group
        yield from self._of_log(firsts, pieces)

    def _awaits_search(self, piece: TaskSlice) -> bool:
        return (piece.partition, piece.offset) in self._awaiting_search

    def _awaits_late_check(self, piece: TaskSlice, at_work: AtWork) -> bool:
        """Whether the time for evidence is over, and the handler's check has not decided all of these tasks. Not
        while programs have pulled tasks of the handler: they fetch the check when they have room."""
        info = self._coordinator.lanes.info(piece)
        ledger = self._node.ledger
        if (
            info is None
            or info.on_doubt != "check"
            or (info.kind == "pulled" and info.name in at_work.handlers)
        ):
            return False
        return any(
            ledger.now_ms > max(suspect.since_ms + info.absent_ms, away_until_ms(part, suspect, past, info))
            for some, suspect in divided(piece, ledger.suspicions(piece.ids))
            if suspect is not None
            for part, past in by_past(ledger, some)
        )

    def _of_lost(self, pieces: Sequence[TaskSlice]) -> Iterator[_Group]:
        """Yields a group for a task that its line waits for, and that no part of the coordinator has."""
        for partition, offset in self._coordinator.absent_from_lines():
            if not any(each.partition == partition and offset in each.offsets for each in pieces):
                detail = (
                    f"It has lost track of the task at offset {offset} of partition {partition}, which holds "
                    "back the later tasks of its value. Restart the node."
                )
                yield _Group(("lost", partition), offset, Stall("step", 1, detail=detail))

    def _moved(self) -> set[_Stream]:
        """Returns each pair of queue and handler that has had a task end on this node since the last scan."""
        attempts = Counter[_Stream]()
        for (queue, handler, _), count in self._counts.attempts.items():
            attempts[queue, handler] += count
        before = self._attempts
        self._attempts = attempts
        return set(attempts - before)

    def _may_wait(self, piece: TaskSlice, now_ms: int) -> bool:
        """Whether a task that could be claimed waits for a limit or for a worker, or shall not start."""
        queue = piece.batch.queue
        handler = piece.batch.handler
        ledger = self._node.ledger
        if self._is_stopped(queue) or limit_in_the_way(ledger, queue, handler):
            return True
        if self._coordinator.has_busy_worker(queue, handler):
            return True
        lane = self._coordinator.lanes.of(piece)
        if not lane.by_queue or handler not in self._coordinator.lanes.handlers:
            return bool(lane.by_queue)
        reserved = sum(limit.reserved for limit in ledger.limits.by_scope.values())
        return lane.room(handler, False, now_ms, reserved) <= 0

    def _could_get_permit(self, piece: TaskSlice) -> bool:
        """Whether the task's value has a free permit and no paused first task, and no task of its handler and queue
        waits with a permit."""
        values = self._node.ledger.values
        handler = piece.batch.handler
        rule = self._coordinator.lanes.rule_of(piece)
        if rule is None or values.unclaimed_in(piece.partition, handler, piece.batch.queue):
            return False
        if former_holder(values, self._coordinator.lanes.handlers, handler, piece.bodies[0]) is not None:
            return False  # a task has the value's turn under the rule from before a deploy
        (key,) = value_keys(rule, handler, piece.bodies[:1])
        return key not in self._paused_values and bool(values.free(key, rule))

    def _is_stopped(self, queue: str) -> bool:
        return self._node.ledger.paused(queue) or queue in self._coordinator.unserved_queues

    def _group(self, name: Hashable, pieces: Sequence[TaskSlice], state: SliceState) -> _Group:
        known = self._standing.get(name, (None,))[0]
        piece = next((each for each in pieces if (each.partition, each.offset) == known), pieces[0])
        batch = piece.batch
        cause = _CAUSES.get(state, "step")
        info = self._coordinator.lanes.info(piece)
        if info is not None and info.kind == "pulled":
            cause = _CAUSES_IF_PULLED.get(cause, cause)
        tasks = sum(each.count for each in pieces)
        first = id_text(next(iter(piece.ids)))
        detail = f"It {state.value}." if cause == "step" else ""
        if state is SliceState.IN_LINE and self._awaits_search(piece):
            detail = SEARCH_DETAIL
        if state is SliceState.IN_LINE and self._node.ledger.version < VALUES_SINCE:
            detail = "Rules for values need a finished upgrade: `oncekeeper cluster upgrade --finish`"
        if state in _NEEDS_A_WORKER and (lack := self._lacks_worker(batch.queue, batch.handler)):
            cause = "no_check" if state is SliceState.IN_DOUBT else "no_worker"
            detail = lack
        stall = Stall(cause, tasks, (batch.handler,), (batch.queue,), first, detail)
        return _Group(name, (piece.partition, piece.offset), stall)

    # --- tasks in the log -------------------------------------------------------------------------------------

    def _first_tasks(self, log: TaskLog, views: Sequence[PartitionView], wall_ms: int) -> list[TaskSlice]:
        """Returns the tasks that are still the first ones, as at the last scan: of each partition the first that is
        not settled and the first that is not read, and the first that are due in the store.

        Runs in the log's thread."""
        ends = log.ends()
        delays = log.delays
        positions = {(view.partition, view.position) for view in views if view.waiting}
        positions |= {
            (view.partition, view.frontier) for view in views if ends.get(view.partition, 0) > view.frontier
        }
        numbers = [view.partition for view in views]
        rows = delays.due(numbers, wall_ms, None, DUE_ROWS) if numbers else []
        before = self._firsts_before
        self._firsts_before = frozenset((*positions, *rows))
        found = [
            item for position in sorted(positions & before) for item in log.read(*position, 1, BYTES_MAX)[:1]
        ]
        found += (item for _, item in fetch_heads(delays, [row for row in rows if row in before]))
        return [
            TaskSlice(item.partition, 0, item.base, item.batch.without_bodies(), 0, len(item.batch))
            for item in found
            if isinstance(item, Fetched)
        ]

    def _of_log(self, firsts: Sequence[TaskSlice], pieces: Sequence[TaskSlice]) -> Iterator[_Group]:
        """Yields groups for tasks that stay in the log without a good reason. They may stay while tasks of the
        same queue and handler wait in memory, or while the memory is full. ``_of_tasks`` judges the tasks in
        memory."""
        if not firsts:
            return
        ledger = self._node.ledger
        streams = Counter[_Stream]()
        by_partition = dict[int, list[TaskSlice]]()
        for piece in pieces:
            by_partition.setdefault(piece.partition, []).append(piece)
            if piece.state in (SliceState.READY, SliceState.STORING, SliceState.FORWARDING):
                streams[piece.batch.queue, piece.batch.handler] += piece.count
        if sum(count for stream, count in streams.items() if not ledger.limits.of(*stream)) >= CROWDED:
            return
        for first in firsts:
            stream = first.batch.queue, first.batch.handler
            if stream in streams or self._is_stopped(stream[0]) or limit_in_the_way(ledger, *stream):
                continue
            if not _overlaps(first, by_partition.get(first.partition, ())):
                yield self._group((first.partition, first.offset), [first], SliceState.READY)


_AT_ONCE = frozenset({"cancelled", "circle", "dead", "refused", "ttr", "unlisted"}) | OF_VALUES
"""These causes are reported at once, because waiting cannot end them."""
_NOT_OF_EXAMPLE = OF_VALUES | {"ttr"}
"""The task that these stalls name is not stuck: it holds back others, has ended, or is tried again."""


def _name_of(piece: TaskSlice) -> tuple[str, str, SliceState]:
    """Returns the name of the group for tasks in memory. CLAIMING counts as READY, because a node that asks for a
    claim again and again makes no progress."""
    state = SliceState.READY if piece.state is SliceState.CLAIMING else piece.state
    return piece.batch.queue, piece.batch.handler, state


def _overlaps(piece: TaskSlice, of_its_partition: Iterable[TaskSlice]) -> bool:
    return any(each.offset < piece.end and piece.offset < each.end for each in of_its_partition)


def _frozen_name(process: Frozen) -> Hashable:
    return "frozen", process.worker, process.pid


def _of_process(process: Frozen) -> Stall:
    name = f"{process.pid} of worker {process.worker}" if process.worker else str(process.pid)
    if not process.suspects:
        task = id_text(next(iter(process.tasks)))
        return Stall("unresponsive", len(process.tasks), (), (), task, f"It is process {name}")
    handlers = tuple(sorted({handler for handler, _ in process.suspects}))
    task = id_text(process.suspects[0][1])
    which = f"task {task}" if len(process.suspects) == 1 else f"one of {len(process.suspects):,} tasks"
    detail = f"Process {name} stands still, because {process.how}: {which} of {', '.join(handlers)}"
    return Stall("frozen", len(process.tasks), handlers, (), task, detail)


def _of_run_times(at_work: AtWork) -> Iterator[_Group]:
    for process in at_work.frozen:
        yield _Group(_frozen_name(process), process.turn_ns, _of_process(process))
    for each in at_work.lengthy:
        task = id_text(each.task)
        detail = f"Task {task} has been running for {span_text(each.running_ms)}"
        if each.longest_us is not None:
            detail += (
                f"; the longest one before it on its node or worker took {span_text(each.longest_us / 1000)}"
            )
        # The progress is the sample, because a task that reports more of it does not hang.
        yield _Group(("lengthy", task), each.progress, Stall("lengthy", 1, (each.handler,), (), task, detail))
    for step in at_work.awaited_items:
        task = id_text(step.task)
        stall = Stall("items", 1, (step.handler,), (), task, f"The last error was: {step.trouble}")
        yield _Group(("items", task), step.since_ns, stall)
    for often in at_work.often_stopped:
        limit = ttr_text(often.ttr_ms)
        detail = f"In the last hour, a node stopped {often.handler} {often.times:,} times at {limit}"
        stall = Stall("ttr", often.tasks, (often.handler,), (), id_text(often.task), detail)
        yield _Group(("ttr", often.handler), None, stall)


def _of_outbox(found: OutboxLook) -> Iterator[_Group]:
    if found.is_unknown:
        cause = "unwatched" if found.is_unwatched else "outbox"
        yield _Group(cause, None, Stall(cause, 0, detail=found.trouble))
    for rows in found.rows:
        if rows.refused:
            stall = Stall("refused", rows.count, detail=rows.refused)
        elif rows.is_ours:
            stall = Stall("outbox", rows.count, detail=found.trouble)
        else:
            stall = Stall("stray", rows.count, detail=f"They belong to the application {rows.app!r}.")
        yield _Group((stall.cause, rows.app), None if rows.refused else rows.first, stall)
