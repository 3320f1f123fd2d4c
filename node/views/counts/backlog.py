"""Counts for each queue what needs a container, now or later. The SQL view ``queue_backlog`` shows it
(oncekeeper/diskless/backlog_tables.py).

An autoscaler that is told 0 stops all containers, so a task that is not counted would wait unseen. If something
cannot be counted, the report therefore asks for one container. Tasks that only a person can move are left out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Set
from dataclasses import dataclass
from math import inf

import msgspec

from oncekeeper.errors import InvalidSchedule
from oncekeeper.log.delay_port import (
    WHEN_RESUMED_MS,
    WaitRow,
    WaitsFor,
    fetch_heads,
    when_admitted,
    when_resumed,
)
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.pages import EVER_MS, Entry, ParkedCursor, decoded, pages
from oncekeeper.log.port import TaskLog
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import LocalStatus, NodeApi, PartitionStatus
from oncekeeper.node.fan_out import ask_all
from oncekeeper.node.views.counts.census import ROWS_AT_ONCE, Budget, Census, take_census
from oncekeeper.node.views.counts.open_tasks import counted_max, positions_of, stored_of_paused
from oncekeeper.node.views.counts.queues import list_queues
from oncekeeper.node.views.task.served_queues import known_queues
from oncekeeper.node.views.task.state import Circumstances, Reason, ShownState, ledger_left_ms, statuses
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.schedules import parse

BUDGET = Budget(entries=20_000, bytes=32 << 20, seconds=1.0)
LATER_ROWS_MAX = 1_000
"""Of the rows that are not due, only so many are read. A container is asked for when the next one is due."""
TIMES_MAX = 100
"""A queue has at most so many due times in a report. Later tasks count from the last of them on."""


class TaskGroup(msgspec.Struct):
    queue: str
    tasks: int = 0  # that wait for a container from ``due_ms`` on
    running: int = 0
    since_ms: int = 0  # since when the oldest of them could run (epoch)
    due_ms: int = 0  # epoch; 0: they are due


class BacklogReport(msgspec.Struct):
    groups: list[TaskGroup]
    paused: list[str]
    ends: dict[int, int]
    """By partition: the offset from which on the tasks of the log are not counted here."""
    wake_ms: int | None
    """From this time on (epoch), a container is needed for work that ``groups`` lacks."""
    is_estimated: bool

    def needing_container(self, now_ms: int) -> int:
        """Returns how many of the counted tasks run, or could."""
        may_start = (each for each in self.groups if each.due_ms <= now_ms and each.queue not in self.paused)
        return sum(each.tasks for each in may_start) + sum(each.running for each in self.groups)


async def count_backlog(node: NodeApi, *, has_leader: bool) -> BacklogReport:
    """Raises LogUnusable. A leader puts resolved tasks back into the log; without one, they are looked for."""
    ledger = node.ledger
    now_ms = wall_ms()
    at = await node.with_log(positions_of)
    starts = {number: at.committed.get(number, 0) for number in at.ends}
    reads_log = sum(at.ends.values()) - sum(starts.values()) <= counted_max(node)
    lines = dict(_standing_lines(ledger, now_ms))
    rows = _MovableRows({*lines, *map(when_resumed, ledger.paused_queues())}, now_ms, _Horizon())
    # Without a leader no task runs that counting could delay, and a report that is cut short starts a container.
    budget = BUDGET if has_leader else BUDGET._replace(seconds=inf)
    census = await take_census(node, starts if reads_log else {}, budget, rows=rows, with_times=True)
    groups = _groups_in(census, now_ms)
    ends = census.ends
    is_estimated = not (reads_log and census.is_whole)
    if is_estimated:
        views = await _partition_views(node)
        ends = {number: view.frontier for number, view in views.items()}  # the SQL view estimates the rest
        groups += await _uncounted(node, groups, sum(view.waiting for view in views.values()), now_ms)
    if not has_leader and ledger.counts().retrying:
        groups += await _freed(node, census, now_ms)
    groups += _of_schedules(ledger)
    groups += map(TaskGroup, sorted(known_queues(node).difference(each.queue for each in groups)))
    counts = ledger.counts()
    # Only a worker can ask a check, or see the rows of an outbox.
    needs_worker = counts.suspect > counts.held or any(info.has_outbox for info in node.handlers.values())
    times = [rows.horizon.due_ms, *lines.values(), now_ms if needs_worker or not census.is_whole else EVER_MS]
    wake_ms = min(times) if min(times) < EVER_MS else None
    return BacklogReport(groups, sorted(ledger.paused_queues()), ends, wake_ms, is_estimated)


def _standing_lines(ledger: Ledger, now_ms: int) -> Iterator[tuple[int, int]]:
    """Yields the number of each value whose first task holds back the others, and when that task is due. It is
    never due if it waits for a person."""
    for permit in ledger.values.permits.values():
        if permit.rule.takes_turns and permit.was_claimed and not permit.is_running:
            first = ledger.describe(permit.id)
            if first.state == "dead" or first.held_by:
                yield when_admitted(permit.key), EVER_MS
            elif first.state == "waiting" and (left_ms := ledger_left_ms(ledger, first.due_ms, now_ms)) > 0:
                yield when_admitted(permit.key), now_ms + left_ms


@dataclass
class _Horizon:
    later_rows: int = 0
    due_ms: int = EVER_MS
    """Rows from this time on were not read."""


@dataclass(frozen=True)
class _MovableRows:
    """A PageCursor over the store. It leaps over the rows whose numbers are ``standing``, however many they are."""

    standing: Set[int]
    now_ms: int
    horizon: _Horizon
    after: WaitRow | None = None

    def read(self, log: TaskLog) -> tuple[list[Entry], _MovableRows | None]:
        partitions = log.delays.counts()
        page = log.delays.due(partitions, EVER_MS, self.after, ROWS_AT_ONCE) if partitions else []
        movable = [row for row in page if row.line not in self.standing]
        found = decoded(fetch_heads(log.delays, movable))
        if len(page) < ROWS_AT_ONCE:
            return found, None
        after = page[-1]
        self.horizon.later_rows += sum(row.due_ms > self.now_ms for row in page)
        if after.line in self.standing:
            after = WaitRow(after.line + 2, -1, 0)
        elif after.reason is WaitsFor.TIME and self.horizon.later_rows >= LATER_ROWS_MAX:
            self.horizon.due_ms = after.due_ms
            after = WaitRow(WHEN_RESUMED_MS, -1, 0)
        return found, _MovableRows(self.standing, self.now_ms, self.horizon, after)


def _groups_in(census: Census, now_ms: int) -> list[TaskGroup]:
    due: dict[str, TaskGroup] = {}
    later: dict[str, list[TaskGroup]] = {}
    for (group, at_ms), count in sorted(census.times.items(), key=lambda each: each[0][1]):
        present = due.setdefault(group.queue, TaskGroup(group.queue, since_ms=now_ms))
        if group.state is ShownState.RUNNING:
            present.running += count
        elif group.state is ShownState.DELAYED:
            times = later.setdefault(group.queue, [])
            if not times or (times[-1].due_ms < at_ms and len(times) < TIMES_MAX):
                times.append(TaskGroup(group.queue, due_ms=at_ms))
            times[-1].tasks += count
        elif group.reason is Reason.NONE:
            present.tasks += count
            present.since_ms = min(present.since_ms, at_ms or now_ms)
    return [*due.values(), *(each for times in later.values() for each in times)]


async def _partition_views(node: NodeApi) -> dict[int, PartitionStatus]:
    others, _ = await ask_all(node, "/v1/status?local=1", LocalStatus)
    reports = node.local_status(), *others.values()
    return {view.partition: view for report in reports for view in report.partitions}


async def _uncounted(
    node: NodeApi, counted: list[TaskGroup], read_tasks: int, now_ms: int
) -> list[TaskGroup]:
    """Returns what the containers have read, or have left in the store, beyond the ``counted`` tasks.

    Of the ``read_tasks`` that wait, they keep only some in memory. The others are taken to have the same queues."""
    waiting = Counter[str]()
    running = Counter[str]()
    for each in counted:
        waiting[each.queue] += 0 if each.due_ms else each.tasks
        running[each.queue] += each.running
    rows = {row.queue: row for row in (await list_queues(node, counts=False)).queues}
    at = await node.with_log(
        positions_of
    )  # last, because tasks move from the log through memory to the store
    weight = max(1.0, read_tasks / max(1, sum(row.waiting for row in rows.values())))
    groups = []
    for queue in sorted(rows.keys() | waiting.keys()):
        group = TaskGroup(queue, since_ms=now_ms)
        if not node.ledger.paused(queue):
            group.tasks = sum([await stored_of_paused(node, at, number, queue) for number in at.untimed])
        if row := rows.get(queue):
            group.tasks += round(row.waiting * weight)
            group.running = max(0, row.running - running[queue])
            group.since_ms -= row.oldest_ms_ago or 0
        group.tasks = max(0, group.tasks - waiting[queue])
        groups.append(group)
    return groups


async def _freed(node: NodeApi, census: Census, now_ms: int) -> list[TaskGroup]:
    """Returns the parked tasks that may run again. A dead letter that was retried is among the last."""
    ledger = node.ledger
    dead = await node.with_log(lambda log: log.parked_before("dead", EVER_MS, ROWS_AT_ONCE))
    parked = [task for _, task in dead if ledger.describe(task.id).state == "waiting"]
    async for page in pages(node.with_log, ParkedCursor(ROWS_AT_ONCE, ("suspect",))):
        parked += (task for task in page if ledger.describe(task.id).state == "waiting")
    unseen = {task.id: task for task in parked if not census.seen.get(task.id)}
    tasks = Counter[tuple[str, int]]()
    for batch in parked_messages(unseen.values()):
        for ids, status in statuses(ledger, batch.ids, Circumstances(batch.queue), now_ms):
            tasks[batch.queue, status.due_ms] += len(ids)
    return [
        TaskGroup(queue, count, since_ms=now_ms, due_ms=due_ms) for (queue, due_ms), count in tasks.items()
    ]


def _of_schedules(ledger: Ledger) -> Iterator[TaskGroup]:
    for firing in ledger.firings.values():
        yield TaskGroup(firing.timetable.queue, 1, since_ms=firing.at_ms)
    for schedule in ledger.schedules.values():
        timetable = schedule.timetable
        try:
            due_ms = (
                None if schedule.paused else parse(timetable.when, timetable.zone).after(schedule.last_ms)
            )
        except InvalidSchedule:
            continue  # it cannot fire, and the leader says so
        if due_ms is not None:
            yield TaskGroup(timetable.queue, 1, due_ms=due_ms)
