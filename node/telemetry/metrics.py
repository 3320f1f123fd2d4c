"""The list of all metrics, and their forms for Prometheus and as JSON."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import accumulate
from typing import Any, NamedTuple

from oncekeeper.node.pools.events import Histogram

PREFIX = "oncekeeper_"


class Metric(NamedTuple):
    kind: str
    labels: str  # with blanks between them
    about: str


METRICS = {
    name: Metric(kind, labels or "", about)
    for kind, name, labels, about in re.findall(
        r"(\w+) +(\w+)(?:{([\w ]+)})? +(.+)",
        """
counter   attempts_total{queue handler ending}      attempts to run tasks; dead letters that never ran have no queue
gauge     build_info{version}                       always 1
gauge     cannot_work{lacks}                        1 if the node has no log, or no workers
gauge     certificate_expiry_timestamp_seconds      when the node's certificate expires; absent without TLS
counter   cpu_seconds_total                         processor time of the node, without workers or shared writer
gauge     disk_free_bytes{use}                      free space for the node's directory, and for the log
gauge     disk_size_bytes{use}                      size of that file system
gauge     diskless                                  1 in a container without a disk, 0 on a Raft node
counter   fenced_total                              how often the node lost its lease, and stopped starting tasks
counter   history_dropped_rows_total                rows of the history that were deleted before PostgreSQL had them
gauge     history_unshipped_timestamp_seconds       since when history waits for PostgreSQL; absent if none waits
gauge     history_waiting_rows                      rows of the history that are not in PostgreSQL yet
histogram http_request_seconds{route}               how long the HTTP API took to answer
counter   http_requests_total{route status}         answers of the HTTP API
histogram journal_sync_seconds                      syncs of the Raft journal; each claim waits for one
counter   killed_at_ttr_total{handler}              tasks whose worker was killed at their time limit
gauge     late_effects                              tasks that may have taken effect twice (the same on all nodes)
gauge     lease_remaining_seconds                   time left until the node stops work without a new heartbeat
gauge     ledger_bytes                              about how much memory executed keys and failed tasks need
gauge     ledger_keys                               keys of executed tasks that the ledger remembers
gauge     ledger_keys_kept_seconds                  for how long it remembers them now; follows `keys_keep_ms`
gauge     ledger_tasks{state}                       tasks by state (the same on all nodes)
histogram loop_lag_seconds                          how late the node's event loop wakes a timer, once a second
gauge     memory_bytes                              memory of the node, without its workers
gauge     memory_limit_bytes                        memory of the node's machine, or the limit of its container
gauge     oldest_held_timestamp_seconds             since when a task in doubt waits for a person; else absent
gauge     oldest_waiting_timestamp_seconds{queue}   since when the oldest waiting task is due; absent if none waits
gauge     partitions_blocked                        partitions that wait for `oncekeeper queue skip`
histogram proposal_seconds                          how long the ledger took to answer a proposal
gauge     queue_paused{queue}                       1 if a person has paused the queue (the same on all nodes)
gauge     queue_running{queue}                      tasks that the node has claimed and that run
gauge     queue_unserved{queue}                     1 if no live node takes tasks of the queue
gauge     queue_waiting{queue}                      tasks that the node has read and that wait for their turn
gauge     raft_applied_index                        the newest entry that the node's ledger has applied
gauge     raft_has_quorum                           1 if the node knows a leader; in a container: has its database
gauge     raft_is_leader                            1 on the leader
counter   raft_leader_changes_total                 leaders that the node has seen
gauge     raft_term                                 the term of Raft
gauge     raft_votes                                1 if the node votes, 0 if it observes or is a container
counter   refused_connections_total{reason}         Raft connections that the node refused
gauge     remote_worker_slots{state release code}   tasks that those workers can run at once
gauge     remote_worker_tasks{state release code}   tasks that those workers hold
gauge     remote_workers{state release code}        remote workers of this node; the leader adds those out of reach
counter   rulings_total{source verdict}             resolved tasks in doubt (the same on all nodes)
counter   schedule_fired_total{schedule}            firings of schedules (the same on all nodes)
counter   schedule_missed_total{schedule}           firings that `catch_up` left out (the same on all nodes)
counter   schedule_skipped_total{schedule}          firings that `overlap` left out (the same on all nodes)
gauge     schedule_held_seconds{schedule}           how long one task has held it back (the same on all nodes)
gauge     start_time_seconds                        when the node started
gauge     stored_bytes{store}                       size of the `log` (not Kafka), `history` and `postgres_history`
counter   suspects_total{reason}                    tasks put in doubt (the same on all nodes)
gauge     takes_work                                1 if the node takes tasks
histogram task_duration_seconds{handler}            how long tasks ran; short ones count with their batch's mean
histogram task_lateness_seconds                     the same as task_wait_seconds, of delayed tasks only
histogram task_wait_seconds{queue}                  how long due tasks waited for their first attempt
counter   tasks_appended_total                      tasks that were written to the log (the same on all nodes)
gauge     tasks_delayed                             tasks whose time has not come, in the node's partitions
gauge     tasks_dependent                           tasks that wait for other tasks, in the node's partitions
counter   tasks_merged_total{handler}               merged tasks that have ended (the same on all nodes)
gauge     tasks_paused                              tasks whose queue a person has paused, in the node's partitions
gauge     tasks_running                             tasks that the node has claimed
gauge     tasks_stuck{cause}                        lower bound of the tasks that cannot move without a person
gauge     tasks_waiting                             tasks that could run now, in the node's partitions
gauge     troubles{part}                            1 if a container's `/v1/health` lists a trouble of this part
counter   worker_kills_total{reason}                worker processes that were killed, or that died (crashed)
counter   worker_restarts_total                     worker processes that were replaced
gauge     workers{kind}                             worker processes
gauge     workers_busy                              worker processes that have tasks
""",
    )
}
"""All metrics: kind, name without ``oncekeeper_``, labels, and what it counts."""

Value = int | float | Histogram
Found = Mapping[str, Value | Mapping[Any, Value]]
"""The values by the name of their metric. A metric with labels has a mapping from a label, or a tuple of labels,
to a value."""


def prometheus_text(found: Found) -> str:
    lines: list[str] = []
    for name, series in found.items():
        kind, names, about = METRICS[name]
        full = PREFIX + name
        lines.append(f"# HELP {full} {about}\n# TYPE {full} {kind}")
        for values, value in series.items() if isinstance(series, Mapping) else (((), series),):
            if isinstance(value, Histogram):
                lines += _histogram(full, names, values, value)
            else:
                lines.append(f"{full}{_labels(names, values)} {value}")
    return "\n".join(lines) + "\n"


def _histogram(name: str, names: str, values: Any, value: Histogram) -> Iterator[str]:
    totals = [*accumulate(value.counts)]
    numbers = (*totals, value.sum_s, totals[-1])
    return map("%s %s".__mod__, zip(_histogram_lines(name, names, values), numbers, strict=True))


@lru_cache(maxsize=2000)
def _histogram_lines(name: str, names: str, values: Any) -> list[str]:
    """Returns all lines without their numbers."""
    labels = _labels(names, values)
    start = f"{name}_bucket{labels[:-1]}," if labels else f"{name}_bucket{{"
    buckets = [f'{start}le="{limit}"}}' for limit in (*Histogram.LIMITS_S, "+Inf")]
    return [*buckets, f"{name}_sum{labels}", f"{name}_count{labels}"]


@lru_cache(maxsize=20_000)
def _labels(names: str, values: str | tuple[str, ...]) -> str:
    given = (values,) if isinstance(values, str) else values
    pairs = [f'{name}="{_escaped(value)}"' for name, value in zip(names.split(), given, strict=True)]
    return f"{{{','.join(pairs)}}}" if pairs else ""


def _escaped(value: str) -> str:
    return value.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')


def as_json(found: Found) -> dict[str, Any]:
    """The same as plain values: a number, or for each series its labels and its ``value``."""
    return {name: _plain(METRICS[name].labels.split(), series) for name, series in found.items()}


def _plain(names: list[str], series: Value | Mapping[Any, Value]) -> Any:
    if isinstance(series, Histogram):
        return {"count": sum(series.counts), "sum": series.sum_s}
    if not isinstance(series, Mapping):
        return series
    return [
        {**dict(zip(names, (key,) if isinstance(key, str) else key, strict=True)), "value": _plain([], value)}
        for key, value in series.items()
    ]
