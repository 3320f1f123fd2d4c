"""Measures the start of workers on Kafka: first on a new log, and then with many finished runs and their results.

A node starts its workers, so each round starts the node again. The runs are copies of a real one. They are written
straight to the topics, because a million real ones would take hours.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from oncekeeper import Client
from oncekeeper.chaos.bench import history_app
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median, rounded
from oncekeeper.chaos.bench.nodes import new_cluster, running_nodes
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import keyed_id
from oncekeeper.log.kafka.log import KafkaLog
from oncekeeper.log.kafka.record_index import CopiedSpan, RecordIndex, index_file
from oncekeeper.log.plugins import LogAddress, open_place
from oncekeeper.log.port import ParkedTask
from oncekeeper.log.run_port import SummaryCursor
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.runs.history import page_id, summary_id
from oncekeeper.runs.pages import summary_in

APP = f"{history_app.__name__}:app"
RUNS_AT_ONCE = 10_000
WAIT_S = 120.0
INDEX_S_MAX = 3_600.0


def _first_run() -> object:
    return history_app.one_step.submit(1).result(timeout=WAIT_S)


def _first_result() -> object:
    return history_app.take.options(after=history_app.give.submit(1)).submit().result(timeout=WAIT_S)


FIRSTS = {"a workflow has finished its step": _first_run, "a task has got a result": _first_result}


def history(plan: BenchPlan, report: Callable[[str], None]) -> Iterator[BenchRow]:
    cluster = new_cluster(plan.home / "history", {"log": plan.log}, 1, 1)
    for first in FIRSTS.values():  # creates the topics, and fills Python's cache of modules
        _start(cluster, first)
    new = _starts(plan, cluster)
    report(f"{plan.waiting:,} runs")
    node_dir = cluster.node_dir(cluster.here[0])
    address = LogAddress(url=plan.log, directory=cluster.dir, cluster_id=cluster.cluster_id)
    with closing(cast(KafkaLog, open_place(address))) as log:
        with running_nodes(cluster, is_kafka=False, app=APP):
            _fill(log, plan.waiting)
            eventually("the node has indexed the runs", lambda: is_indexed(log, node_dir), INDEX_S_MAX, 1.0)
        size_mb = sum(file.stat().st_size for file in node_dir.glob("r*s-*.db*")) / 1e6
    aged = _starts(plan, cluster)
    for what in FIRSTS:
        for at, since in enumerate(("a node starts", "its workers are ready")):
            before_s, after_s = ([each[at] for each in some[what]] for some in (new, aged))
            yield BenchRow(
                f"{since} → {what}",
                f"{median(before_s):.2f} s; with {plan.waiting:,} runs and results {median(after_s):.2f} s",
                {"new_s": rounded(before_s), "aged_s": rounded(after_s), "runs": plan.waiting},
            )
    yield BenchRow("the node's indexes of them", f"{size_mb:,.0f} MB", {"mb": round(size_mb, 1)})


def _starts(plan: BenchPlan, cluster: ClusterDirectory) -> dict[str, list[tuple[float, float]]]:
    return {what: [_start(cluster, first) for _ in range(plan.rounds)] for what, first in FIRSTS.items()}


def _start(cluster: ClusterDirectory, first: Callable[[], object]) -> tuple[float, float]:
    """Returns the seconds until ``first`` has returned: since the node's start, and since it took tasks."""
    began_s = time.monotonic()
    with running_nodes(cluster, is_kafka=False, app=APP), Client(cluster.dir) as client:
        history_app.app.use(client)
        history_app.nothing.submit().result(timeout=WAIT_S)
        ready_s = time.monotonic()
        first()
        return time.monotonic() - began_s, time.monotonic() - ready_s


def _fill(log: KafkaLog, count: int) -> None:
    """Adds copies of a finished run, each with the result of its step."""
    (summary,) = log.summaries(SummaryCursor(), 1, newest_first=True)
    opened = (told := summary_in(summary.text)).opened
    pages = [log.run_records([page_id(opened.run, opened.birth, number)])[0] for number in range(told.pages)]
    old_name = f'"{opened.run}"'.encode()
    now_ms = wall_ms()
    for first in range(0, count, RUNS_AT_ONCE):
        runs = [f"k{number:032x}" for number in range(first, min(count, first + RUNS_AT_ONCE))]
        records = []
        for run in runs:
            ids = [*(page_id(run, opened.birth, number) for number in range(told.pages)), summary_id(run)]
            for record_id, record in zip(ids, (*pages, summary), strict=True):
                text = record.text.replace(old_name, f'"{run}"'.encode())
                records.append(replace(record, id=record_id, text=text).as_parked)
        log._run_topic().add(records)
        log._kept().add(
            [ParkedTask("result", keyed_id("default", run), b"1", "history.give", now_ms) for run in runs]
        )


def is_indexed(log: KafkaLog, node_dir: Path) -> bool:
    for topic in (log._topics.of_results(), log._topics.of_runs()):
        try:
            with closing(RecordIndex.to_read(topic, index_file(node_dir, topic.name))) as index:
                spans = index.spans(wall_ms())
        except sqlite3.OperationalError:  # the node has not made it yet
            return False
        ends = log._admin.ends((topic.name, partition) for partition in range(topic.partitions))
        if any(spans.get(partition, CopiedSpan()).next < end for (_, partition), end in ends.items()):
            return False
    return True
