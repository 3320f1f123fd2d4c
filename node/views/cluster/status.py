"""Counts the tasks of the cluster by state, from what each node reports of its own partitions.

The answer says "idle" only if it is true. This is why:

- Let T be the moment at which the ends of the log's partitions are read. All reports are older. The report of a
  partition says: at its moment t, every task below the *frontier* was settled, or in doubt. Ends only grow. So
  if the frontier is equal to the end at T, nothing was appended between t and T. If this is true for all
  partitions, all tasks in the log were settled at T. A task may submit another one and then settle, but the
  append of the other one moves an end. Tasks that were submitted before the request are below the ends, so none
  is missed.
- A person may resolve a task in doubt, or retry a dead letter, and then a task runs again without an append. The
  ``fresh`` at the start makes sure that our ledger has all such changes that were acknowledged before the
  request. There the task counts as "retrying" or "claimed", even if it is still parked. So the ledger's counts
  must be zero, too, and each report must be at least as new as the ledger was then.
- A delayed task is in the log's store, below its partition's position. The store's counts are read before the
  ends. If the task was enqueued in between, it has moved an end. If it was stored before a report,
  it is counted until it has ended.
- A task in an outbox is not in the log yet. Each node looks into its outbox after it has made its report, so it
  sees what its tasks have put there. A row is deleted only after its task was appended, so a row that is gone by
  then has moved an end.

This proof uses the estimates of node/views/counts/open_tasks.py, which count no task too few. The numbers in the
answer are exact where that is cheap. If the log cannot be reached, the answer has only what the nodes report, with
a note, and never says "idle".
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from oncekeeper.dedup.ids import id_text
from oncekeeper.errors import LogUnusable
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import LocalStatus, NodeApi, PartitionStatus, fresh
from oncekeeper.node.fan_out import Faults, MissingAnswer, ask_all, faults_of
from oncekeeper.node.telemetry.lost_commits import LostCommits
from oncekeeper.node.telemetry.stall import Stall, by_cause
from oncekeeper.node.views.attention.absent_holders import absent_holders
from oncekeeper.node.views.attention.late_effects import late_effects
from oncekeeper.node.views.attention.needs import AbsentHolder, HeldSchedule, LateEffects
from oncekeeper.node.views.cluster.clocks import clock_notes
from oncekeeper.node.views.cluster.disks import status_with_disks
from oncekeeper.node.views.cluster.node_rows import NodeRow, node_row
from oncekeeper.node.views.cluster.workers import WorkersSummary, has_remote_workers, summary_of, worker_rows
from oncekeeper.node.views.counts.backlog import count_backlog
from oncekeeper.node.views.counts.open_tasks import (
    COUNTED_MAX,
    OpenTasks,
    Positions,
    backlogs,
    estimate,
    positions_of,
    total,
)
from oncekeeper.node.views.task.lost_tasks import count_not_due, has_gone_back
from oncekeeper.node.views.task.served_queues import unserved_queues
from oncekeeper.node.views.task.texts import StateName

OUTBOX_S = 0.8
"""How long a report waits for the outbox. Another node waits FAN_OUT_MS for the report."""


class Merged(msgspec.Struct, frozen=True):
    owners: dict[int, LocalStatus]
    views: dict[int, PartitionStatus]
    contested: set[int]  # partitions that two nodes report, because they are moving from one to the other


def merge(reports: list[LocalStatus]) -> Merged:
    merged = Merged({}, {}, set())
    for report in sorted(reports, key=lambda each: each.applied_index):
        for view in report.partitions:
            if view.partition in merged.views:
                merged.contested.add(view.partition)
            merged.owners[view.partition] = report
            merged.views[view.partition] = view
    return merged


class PartitionRow(msgspec.Struct, kw_only=True):
    partition: int
    owner: str | None
    position: int
    committed: int
    frontier: int
    end: int
    waiting: int
    delayed: int
    running: int
    suspect: int


class StatusAnswer(msgspec.Struct, kw_only=True):
    tasks: dict[StateName, int]
    held: int
    idle: bool
    fresh: bool
    applied_index: int
    nodes: list[NodeRow]
    voters: list[str]
    """A majority of them must work together. The other nodes are observers."""
    partitions: list[PartitionRow]
    unreachable: list[str]
    paused_queues: list[str]
    unserved_queues: list[str]
    """Their tasks wait, because every live node was told to serve other queues."""
    outbox: int | None
    """At least this many tasks are still in an outbox; null if it cannot be read. Busy nodes do not look."""
    stuck: list[Stall]
    """The tasks that will not move without a person, by cause."""
    paused: int = 0
    """Those of the waiting tasks that wait only for their queue to be resumed."""
    dependent: int = 0
    """Those of the waiting tasks that wait for other tasks."""
    merged: int = 0
    """Tasks that never run, because another one stands for them (`unique`, `debounce`). `tasks` leaves them out.
    If that task fails, they count as cancelled instead."""
    diskless: bool = False
    """Whether the nodes are containers whose ledger is in PostgreSQL. Then none votes."""
    estimated: bool = False
    """Whether there were too many tasks to count the waiting, delayed and running ones exactly."""
    faults: Faults = {}
    remote_workers: WorkersSummary | None = None
    """Null if the cluster has never had any, and needs none."""
    held_schedules: list[HeldSchedule] = []
    """They leave out firings, because their last task has not ended."""
    absent: list[AbsentHolder] = []
    """Nodes and remote workers that are out of reach, and whose tasks may still run."""
    late_effects: LateEffects | None = None
    """The tasks that may have taken effect twice. Null if there are none."""
    no_container: bool = False
    """Whether no container has answered, so that all this comes from the database alone."""
    needing_container: int = 0
    """With `no_container`: at least so many tasks and schedules wait for one."""
    lost_times: list[LostCommits] = []
    """When the containers' database may have lost commits. Each is listed until a day after its recovery."""


async def own_report(node: NodeApi) -> LocalStatus:
    status = await status_with_disks(node)
    if status.running or (found := await node.look_at_outbox(OUTBOX_S)) is None:
        return status
    return msgspec.structs.replace(
        status, outbox=None if found.is_unknown else sum(rows.count for rows in found.rows)
    )


async def _reports(node: NodeApi) -> tuple[list[LocalStatus], dict[str, MissingAnswer]]:
    """Returns the reports of all nodes that answer, our own first, and why the others do not."""
    asked_ms = wall_ms()
    answers, silent = await ask_all(node, "/v1/status?local=1", LocalStatus)
    reports = [await own_report(node), *answers.values()]
    wrong = clock_notes({report.node: report.clock_ms for report in reports}, asked_ms, wall_ms())
    for at, report in enumerate(reports):
        if note := wrong.get(report.node):
            reports[at] = msgspec.structs.replace(report, notes=(*report.notes, note))
    return reports, silent


async def cluster_status(node: NodeApi) -> StatusAnswer:
    is_fresh = await fresh(node)
    stands_in = node.identity.stands_in
    need_index = node.ledger.applied_index
    reports, silent = await _reports(node)
    in_outbox = [report.outbox for report in reports]
    merged = merge(reports)
    # Read the positions after the reports: the proof above needs this order.
    try:
        at = await node.with_log(positions_of)
    except LogUnusable as error:
        # Show what the nodes report, and say what is wrong. A person may be asking just because of that.
        trouble = f"the task log cannot be asked: {error}"
        reports[0] = msgspec.structs.replace(reports[0], notes=(*reports[0].notes, trouble))
        ends = {number: view.frontier for number, view in merged.views.items()}
        at = Positions(ends, {number: view.position for number, view in merged.views.items()})
        has_log = False
    else:
        has_log = True
    # If no node reports a partition, nothing above its committed position has been read.
    unread = {p: PartitionStatus(p, at.committed.get(p, 0), at.committed.get(p, 0)) for p in sorted(at.ends)}
    views = {p: merged.views.get(p, view) for p, view in unread.items()}
    found = {p: estimate(view, at) for p, view in views.items()}
    is_estimated = True
    counts = node.ledger.counts()
    quiet = (
        is_fresh
        and has_log
        and not merged.contested
        and (stands_in or all(p in merged.views for p in at.ends))
        and all(owner.applied_index >= need_index for owner in merged.owners.values())
        and not any(total(found))
        and not counts.retrying
        and not counts.claimed
        and all(rows == 0 for rows in in_outbox)
        and not any(report.running for report in reports)
    )
    if has_log:
        found, is_estimated = await backlogs(node, views, at)
        counts = node.ledger.counts()
    partitions = [_partition(view, at, found[p], merged) for p, view in views.items()]
    waiting_queues = {at.queues[p] for p, tasks in found.items() if tasks.waiting and p in at.queues}
    whole = total(found)
    # These tasks may run again, but no partition has them yet: they are parked,
    # and will be appended to the log again.
    parked = max(0, counts.retrying - whole.waiting - whole.delayed)
    running = whole.running
    lost_delayed = 0
    if has_gone_back(node.ledger):
        # The log may lack tasks that run or are not due. Only the ledger counts those.
        running = max(running, counts.claimed)
        if parked and counts.retrying + counts.suspect <= COUNTED_MAX:
            lost_delayed = min(parked, max(0, count_not_due(node.ledger) - whole.delayed))
    needing_container = 0
    if stands_in and has_log:
        backlog = await count_backlog(node, has_leader=False)
        needing_container = backlog.needing_container(wall_ms()) + counts.suspect - counts.held
        if backlog.is_estimated:
            needing_container = max(needing_container, whole.waiting - whole.paused - whole.dependent)
    lost_times = []
    if node.identity.diskless and has_log:
        with suppress(LogUnusable):  # the nodes' notes tell of that
            lost_times = await node.lost_times()
    ledger_ms = node.ledger.time_at(wall_ms())
    return StatusAnswer(
        tasks={
            "waiting": whole.waiting + parked - lost_delayed, "delayed": whole.delayed + lost_delayed,
            "running": running, "suspect": counts.suspect, "executed": counts.executed - counts.spared,
            "dead": counts.dead, "cancelled": counts.cancelled,
        },
        held=counts.held, idle=quiet, fresh=is_fresh, applied_index=need_index,
        nodes=[] if stands_in else [node_row(report) for report in sorted(reports, key=lambda each: each.node)],
        no_container=stands_in, needing_container=needing_container, lost_times=lost_times,
        voters=[] if node.identity.diskless else sorted(node.members[1].voters), diskless=node.identity.diskless,
        partitions=partitions, unreachable=sorted(silent),
        paused_queues=sorted(name for name, one in node.ledger.queues.items() if one.paused),
        unserved_queues=unserved_queues(node, waiting_queues.union(*(report.unserved for report in reports))),
        outbox=max(filter(None, in_outbox), default=None if None in in_outbox else 0),
        stuck=by_cause(stall for report in reports for stall in report.stalls),
        paused=whole.paused, dependent=whole.dependent, estimated=is_estimated, faults=faults_of(silent),
        merged=counts.merged + counts.spared,
        remote_workers=summary_of(worker_rows(node, reports)) if has_remote_workers(node) else None,
        absent=absent_holders(node.ledger), late_effects=late_effects(node.ledger),
        held_schedules=[
            HeldSchedule(name, id_text(each.task), each.in_a_row, ledger_ms - each.held_since_ms)
            for name, each in node.ledger.held_schedules().items()
        ],
    )  # fmt: skip


def _partition(view: PartitionStatus, at: Positions, backlog: OpenTasks, merged: Merged) -> PartitionRow:
    number = view.partition
    owner = merged.owners.get(view.partition)
    return PartitionRow(
        partition=number, owner=owner.node if owner else None, position=view.position,
        committed=at.committed.get(number, 0), frontier=view.frontier, end=at.ends[number], waiting=backlog.waiting,
        delayed=backlog.delayed, running=backlog.running, suspect=view.suspect,
    )  # fmt: skip
