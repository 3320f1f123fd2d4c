"""Gathers the metrics of this node, for Prometheus and for programs.

Every node reports only its own metrics. Numbers of the ledger are the same on all nodes: take their maximum.
Numbers of partitions come from the partition's owner: add them up.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from contextlib import suppress
from typing import Any

from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import LogUnusable
from oncekeeper.host.systems import rss_bytes
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import LocalStatus, NodeApi
from oncekeeper.node.cluster.cores import usable_memory_bytes
from oncekeeper.node.pools.events import KILLED_FOR, HandlerStats, Histogram
from oncekeeper.node.telemetry.metrics import Found
from oncekeeper.node.telemetry.notes import blocked_partitions
from oncekeeper.node.telemetry.stall import CAUSES
from oncekeeper.node.views.cluster.disks import disks, stored_bytes
from oncekeeper.node.views.cluster.workers import worker_rows
from oncekeeper.node.views.counts.oldest import oldest_waiting
from oncekeeper.node.views.counts.open_tasks import backlogs, positions_of, total
from oncekeeper.node.views.task.served_queues import unserved_queues

ENDINGS = ("done", "retry", "dead", "doubt")
"""These series exist from the start for each handler. Otherwise Prometheus would not count the first such attempt
as an increase."""
STATES = ("executed", "claimed", "suspect", "held", "dead", "cancelled", "retrying")
HELD_LOOKED_AT = 1000
LOG_S = 4.0
"""Prometheus gives a scrape up after ten seconds."""


async def gather(node: NodeApi, asks_log: bool = True) -> Found:
    """Leaves out what only the log knows if that does not answer. The other metrics are needed even more then."""
    status = node.local_status()
    now_ms = wall_ms()
    backlog: Found = {}
    oldest: dict[str, int] = {}
    stored = await stored_bytes(node, has_log=False)
    if asks_log:
        with suppress(LogUnusable, TimeoutError):
            async with asyncio.timeout(LOG_S):
                backlog = await _backlog(node, status)
                oldest = await oldest_waiting(node, now_ms)
                stored = await stored_bytes(node, has_log=True)
    found = await disks(node)
    return {
        **_of_tasks(node, status),
        **backlog,
        "oldest_waiting_timestamp_seconds": {
            node.counts.queue(name): ms / 1000 for name, ms in oldest.items()
        },
        **_of_ledger(node, now_ms),
        **_of_node(node, status),
        **_of_remote_workers(node, status),
        "stored_bytes": stored,
        "disk_free_bytes": {use: free for use, (free, _) in found.items()},
        "disk_size_bytes": {use: size for use, (_, size) in found.items()},
    }


async def _backlog(node: NodeApi, status: LocalStatus) -> Found:
    """Returns the counts of tasks in this node's partitions."""
    at = await node.with_log(positions_of)
    found, _ = await backlogs(node, {view.partition: view for view in status.partitions}, at)
    whole = total(found)
    return {
        "tasks_appended_total": sum(at.ends.values()),
        "tasks_waiting": whole.waiting - whole.paused - whole.dependent,
        "tasks_paused": whole.paused,
        "tasks_dependent": whole.dependent,
        "tasks_delayed": whole.delayed,
    }


def _of_tasks(node: NodeApi, status: LocalStatus) -> Found:
    counts = node.counts
    handlers = node.handlers
    flow = node.flow().queues
    none_yet = {
        (counts.queue(info.queue), name, ending): 0 for name, info in handlers.items() for ending in ENDINGS
    }
    stats = {name: node.handler_stats.get(name) or HandlerStats() for name in handlers}
    queues = {info.queue for info in handlers.values()} | set(node.ledger.queues)
    merging = (name for name, info in handlers.items() if (rule := parse_rule(info.per)) and rule.merges)
    unserved = unserved_queues(node, set(status.unserved))
    if node.identity.diskless:  # an autoscaler stops the containers of a queue without tasks
        unserved = [name for name in unserved if name in status.unserved]
    return {
        "attempts_total": none_yet | counts.attempts,
        "tasks_merged_total": dict.fromkeys(merging, 0) | counts.merged,
        "killed_at_ttr_total": {name: each.killed for name, each in stats.items()},
        "task_duration_seconds": {name: each.durations for name, each in stats.items()},
        "task_lateness_seconds": counts.lateness,
        "task_wait_seconds": {counts.queue(name): Histogram() for name in sorted(queues)} | counts.waits,
        "tasks_running": status.running,
        "tasks_stuck": dict.fromkeys(CAUSES, 0) | {each.cause: max(1, each.tasks) for each in status.stalls},
        "queue_waiting": {counts.queue(name): waiting for name, (waiting, _) in flow.items()},
        "queue_running": {counts.queue(name): running for name, (_, running) in flow.items()},
        "queue_paused": {counts.queue(name): int(node.ledger.paused(name)) for name in sorted(queues)},
        "queue_unserved": {
            counts.queue(name): int(name in unserved) for name in sorted(queues.union(unserved))
        },
    }


def _of_remote_workers(node: NodeApi, status: LocalStatus) -> Found:
    """Only one node counts each worker. No label names a worker or its host, because each new one would add series
    to Prometheus."""
    workers, slots, tasks = (Counter[tuple[str, str, str]]() for _ in range(3))
    for row in worker_rows(node):
        if row.gateway == status.node or (row.gateway is None and status.role == "leader"):
            labels = row.state.replace(" ", "_"), row.release, row.code
            workers[labels] += 1
            slots[labels] += row.slots
            tasks[labels] += row.running
    return {"remote_workers": workers, "remote_worker_slots": slots, "remote_worker_tasks": tasks}


def _of_ledger(node: NodeApi, now_ms: int) -> Found:
    ledger = node.ledger
    counts = node.ledger.counts()
    values: dict[str, Any] = {
        "ledger_tasks": {state: getattr(counts, state) for state in STATES}
        | {"executed": counts.executed - counts.spared, "merged": counts.merged + counts.spared},
        "late_effects": sum(len(ids) for ids, _ in ledger.late_effects()),
        "ledger_bytes": ledger.ended_bytes,
        "ledger_keys": ledger.executed_keys,
        "ledger_keys_kept_seconds": ledger.settings.keyed_retention_ms / 1000,
        "suspects_total": node.counts.suspects,
        "rulings_total": node.counts.rulings,
        "schedule_fired_total": {name: known.fired for name, known in sorted(ledger.schedules.items())},
        "schedule_missed_total": {name: known.missed for name, known in sorted(ledger.schedules.items())},
        "schedule_skipped_total": {name: ledger.overlap(name).skipped for name in sorted(ledger.schedules)},
        "schedule_held_seconds": {
            name: (ledger.now_ms - each.held_since_ms) / 1000
            for name, each in ledger.held_schedules().items()
        },
    }
    runs = ledger.suspects(None, HELD_LOOKED_AT) if counts.held else ()
    if since := [run.suspect.since_ms for run in runs if run.suspect.held_by]:
        values["oldest_held_timestamp_seconds"] = (now_ms - ledger.now_ms + min(since)) / 1000
    return values


def _of_node(node: NodeApi, status: LocalStatus) -> Found:
    counts = node.counts
    workers = dict(status.workers)
    values: dict[str, Any] = {
        "build_info": {node.identity.version: 1},
        "start_time_seconds": node.identity.started_ms / 1000,
        "cpu_seconds_total": time.process_time(),
        "memory_bytes": rss_bytes(os.getpid()),
        "memory_limit_bytes": usable_memory_bytes(),
        "cannot_work": {lacks: int(status.lacks == lacks) for lacks in ("log", "workers")},
        "diskless": int(node.identity.diskless),
        "takes_work": int(status.takes_work),
        "troubles": {},  # only a container has them (node/diskless/health.py)
        "raft_is_leader": int(status.role == "leader"),
        "raft_votes": int(status.role != "observer"),
        "raft_has_quorum": int(status.leader is not None),
        "raft_term": status.term,
        "raft_applied_index": status.applied_index,
        "raft_leader_changes_total": counts.leader_changes,
        "lease_remaining_seconds": max(0, status.lease_left_ms) / 1000,
        "fenced_total": counts.fenced,
        "proposal_seconds": counts.proposals,
        "journal_sync_seconds": counts.syncs,
        "loop_lag_seconds": counts.loop_lags,
        "partitions_blocked": len(blocked_partitions(status.notes)),
        "workers_busy": workers.pop("busy", 0),
        "worker_restarts_total": workers.pop("restarts", 0),
        "workers": workers,
        "refused_connections_total": status.refused,
        "worker_kills_total": dict.fromkeys(KILLED_FOR, 0) | counts.worker_kills,
        "history_waiting_rows": node.records.uncopied,
        "history_dropped_rows_total": node.records.dropped,
        "http_requests_total": counts.requests,
        "http_request_seconds": counts.request_times,
    }
    if node.records.uncopied_since_ms:
        values["history_unshipped_timestamp_seconds"] = node.records.uncopied_since_ms / 1000
    if counts.certificate_ends_s:
        values["certificate_expiry_timestamp_seconds"] = counts.certificate_ends_s
    return values
