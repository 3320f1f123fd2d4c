"""Results and histories on Kafka: their partitions, and the node's index with which a worker reads only little."""

from __future__ import annotations

import random
import sys
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from confluent_kafka.admin import NewPartitions

from oncekeeper import Client
from oncekeeper.chaos.bench.history import is_indexed
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka import kept_topic
from oncekeeper.log.kafka.index_keeper import IndexKeeper
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.kafka.names import parse_url
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.record_index import index_file
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.port import TaskResult
from oncekeeper.log.run_port import HistoryRecord, PageWrite, SummaryCursor
from oncekeeper.message.times import wall_ms
from oncekeeper.runs.history import page_id, summary_id
from tests.support.cli_shop import oncekeeper
from tests.support.kafka_broker import (
    ANSWER_S,
    admin,
    create_topic,
    delete_topics,
    lose_tail,
    stored,
    unique_prefix,
)
from tests.support.programs import run_program
from tests.support.real_kafka import KafkaCluster
from tests.support.releases import LAST, check_out


class Machine(ExitStack):
    """A node's indexes, which move only when the test says so, and the logs of its workers."""

    def __init__(self, servers: str, prefix: str, folder: Path) -> None:
        super().__init__()
        self.servers = servers
        self.prefix = prefix
        self.folder = folder
        self.url = f"kafka://{servers}/{prefix}"
        self.log = self.enter_context(
            closing(open_kafka(self.url, create=True, partitions=4, index_dir=folder))
        )

    def worker(self) -> KafkaLog:
        return self.enter_context(closing(open_kafka(self.url, index_dir=self.folder)))

    def index(self) -> None:
        keeper = IndexKeeper(parse_url(self.url), KafkaSettings(None), self.folder)
        keeper.turn()
        keeper.release()

    def partitions_of(self, topic: str) -> set[int]:
        return {each.partition() for each in stored(self.servers, f"{self.prefix}.{topic}")}


@pytest.fixture
def machine(kafka, prefix, tmp_path):
    with Machine(kafka.bootstrap(), prefix, tmp_path) as made:
        yield made


@pytest.fixture
def fetched(monkeypatch) -> Counter[str]:
    """Counts the records that this process gets from the broker, by the last part of their topic's name."""
    counts = Counter[str]()
    fetch = Reader._fetch

    def counting(reader, until):
        records = fetch(reader, until)
        counts.update(each.topic().rpartition(".")[2] for each in records if each.error() is None)
        return records

    monkeypatch.setattr(Reader, "_fetch", counting)
    return counts


def results(numbers, text: bytes = b"1") -> list[TaskResult]:
    return [TaskResult(number, "shop.a", text) for number in numbers]


def first_page(run: object, text: bytes = b"page", at_ms: int = 5) -> PageWrite:
    page = HistoryRecord(page_id(str(run), "", 0), text, at_ms)
    return PageWrite(page, HistoryRecord(summary_id(str(run)), text, at_ms, 1))


def test_a_new_worker_reads_only_what_came_after_the_index_of_its_node(machine, fetched) -> None:
    machine.log.keep_results(results(range(1, 2_001)))
    machine.log.append_pages([first_page(run) for run in range(500)])
    machine.index()
    machine.log.keep_results(results([7], b"2"))
    assert machine.partitions_of("result") == machine.partitions_of("run") == {0, 1, 2, 3}
    fetched.clear()

    worker = machine.worker()
    assert worker.kept_results(ids_of([6, 7, 9_999])) == [*results([6]), *results([7], b"2")]
    assert worker.append_pages([first_page(3, b"rival"), first_page("new")])[0] == [False, True]
    assert (fetched["result"], fetched["run"] <= 6) == (2, True)


@pytest.mark.parametrize(
    "seed",
    [
        1,
        pytest.param(2, marks=pytest.mark.nightly),
        *(pytest.param(seed, marks=[pytest.mark.nightly, pytest.mark.search]) for seed in range(3, 6)),
    ],
)
def test_each_answer_is_the_same_wherever_the_index_ends(machine, monkeypatch, seed) -> None:
    monkeypatch.setattr(kept_topic, "TAIL_OFFSETS", 2)
    monkeypatch.setattr(kept_topic, "DROPPED_AT_ONCE", 3)
    draw = random.Random(seed)
    logs = [machine.log, machine.worker()]
    kept: dict[int, TaskResult] = {}
    runs: dict[int, PageWrite] = {}
    for step in range(24):
        log = draw.choice(logs)
        some = draw.sample(range(1, 13), 4)
        match draw.choice(["results", "results", "pages", "pages", "drop runs", "drop results"]):
            case "results":
                log.keep_results(new := results(some, b"%d" % step))
                kept |= {each.id: each for each in new}
            case "pages":
                writes = {run: first_page(run, b"%d" % step, step // 4) for run in some}
                assert log.append_pages([*writes.values()])[0] == [run not in runs for run in some]
                runs = writes | runs
            case "drop runs":
                dropped = [runs.pop(run) for run in some if run in runs]
                log.drop_run_records([record.id for each in dropped for record in (each.page, each.summary)])
            case "drop results":
                log.drop_results(wall_ms() + 1)
                kept.clear()
        if draw.random() < 0.3:
            machine.index()
        log = draw.choice(logs)
        assert log.kept_results(Ids(((1, 12),))) == [kept[each] for each in sorted(kept)]
        summaries = sorted((each.summary for each in runs.values()), key=lambda each: (-each.at_ms, each.id))
        assert log.summaries(SummaryCursor(), 3, newest_first=True) == summaries[:3]


def test_a_damaged_index_changes_no_answer_and_is_built_anew(machine, fetched) -> None:
    machine.log.keep_results(results(range(1, 101)))
    machine.index()
    file = index_file(machine.folder, "result")
    file.write_bytes(file.read_bytes()[:4096].ljust(file.stat().st_size, b"?"))
    assert machine.log.kept_results(ids_of([5])) == results([5])
    machine.index()
    fetched.clear()
    assert (machine.worker().kept_results(ids_of([5])), fetched["result"]) == (results([5]), 0)


@pytest.mark.nightly
def test_the_index_of_a_deleted_topic_is_not_used(machine) -> None:
    machine.log.keep_results(results([4]))
    machine.index()
    delete_topics(machine.servers, f"{machine.prefix}.result")
    worker = machine.worker()
    worker.keep_results(results([8]))
    assert worker.kept_results(ids_of([4, 8])) == results([8])
    machine.index()
    assert worker.kept_results(ids_of([4, 8])) == results([8])


@pytest.mark.nightly
def test_records_that_the_broker_has_lost_are_gone_and_those_in_their_places_are_found(
    mortal_kafka, tmp_path
) -> None:
    prefix = unique_prefix()
    asked = ids_of([4, 8, 12, 16])
    with Machine(mortal_kafka.bootstrap(), prefix, tmp_path) as machine:
        for number in (4, 8):
            machine.log.keep_results(results([number]))
        machine.index()
        assert machine.log.kept_results(asked) == results([4, 8])
        lose_tail(mortal_kafka, f"{prefix}.result", {0: 1})
        machine.worker().keep_results(results([12, 16]))
        for _ in range(3):  # with the wrong index, an empty one, and the new one
            assert (
                machine.log.kept_results(asked)
                == machine.worker().kept_results(asked)
                == results([4, 12, 16])
            )
            machine.index()


@pytest.mark.nightly
def test_more_partitions_move_no_record_and_fewer_are_refused(machine) -> None:
    topic = f"{machine.prefix}.result"
    client = admin(machine.servers)
    machine.log.keep_results(results(range(1, 9)))
    client.create_partitions([NewPartitions(topic, 7)])[topic].result(ANSWER_S)
    assert machine.worker().kept_results(Ids(((5, 2),))) == results([5, 6])
    delete_topics(machine.servers, topic)
    create_topic(machine.servers, topic, 1)
    with pytest.raises(LogUnusable, match="partitions=1 must be 4 at least, as it was before"):
        machine.worker().kept_results(ids_of([5]))


RELEASE_WRITES = """
import os, sys
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.port import TaskResult
from oncekeeper.log.run_port import HistoryRecord, PageWrite
from oncekeeper.runs.history import page_id

log = open_kafka(sys.argv[1])
log.keep_results([TaskResult(number, "shop.a", b"1") for number in range(1, 5)])
writes = [PageWrite(HistoryRecord(page_id(run, "", 0), b"old%d" % os.getpid(), 5)) for run in "abcdef"]
assert not hasattr(log, "drop_results"), "this must be the code of the release"
print(log.append_pages(writes)[0].count(True), len(log.kept_results(Ids(((1, 8),)))))
log.close()
"""


@pytest.mark.nightly
@pytest.mark.parametrize("is_first", [True, False])
def test_the_last_release_and_this_one_share_results_and_histories(machine, tmp_path, is_first) -> None:
    release = check_out(LAST, tmp_path / "release")
    machine.log.put_generation(Generation(ledger_version=7))

    def release_writes() -> str:
        return run_program([sys.executable, "-c", RELEASE_WRITES, machine.url], cwd=release).stdout.strip()

    if is_first:
        assert release_writes() == "6 4"
        machine.log.put_generation(Generation(ledger_version=8))
    machine.log.keep_results(results(range(5, 9)))
    machine.log.drop_run_records([page_id("f", "", 0)])
    are_stored, _ = machine.log.append_pages([first_page(run) for run in "defg"])
    assert are_stored == [not is_first, not is_first, True, True]
    machine.index()
    assert release_writes() == ("0 8" if is_first else "3 8")
    worker = machine.worker()
    assert worker.kept_results(Ids(((1, 8),))) == results(range(1, 9))
    pages = worker.run_records([page_id(run, "", 0) for run in "af"])
    assert [each.text.rstrip(b"0123456789") for each in pages] == [b"old", b"page"]
    assert machine.partitions_of("result") == machine.partitions_of("run") == {0}


COUNTING_APP = """
from oncekeeper import App, current_task
from oncekeeper.log.kafka.reader import Reader

app, fetched, fetch = App("shop"), [], Reader._fetch

def counting(reader, until):
    records = fetch(reader, until)
    fetched.extend(each for each in records if each.topic().endswith(".result"))
    return records

Reader._fetch = counting

@app.task(keep_result=True)
def give() -> int:
    return 7

@app.task
def take() -> list[int]:
    return [*current_task().after.results(give), len(fetched)]
"""


@pytest.mark.nightly
def test_a_real_worker_uses_the_index_of_its_node(kafka, prefix, tmp_path, monkeypatch) -> None:
    (tmp_path / "counting_shop.py").write_text(COUNTING_APP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with KafkaCluster(
        tmp_path, kafka.bootstrap(), prefix=prefix, nodes=1, app="counting_shop:app"
    ) as cluster:
        cluster.up()
        with closing(cluster.open_log()) as log, Client(cluster.cluster.dir) as client:
            log.keep_results(results(range(10**9, 10**9 + 6_000)))
            log.drop_run_records([b"makes the topic."])
            eventually("the node has its indexes", lambda: is_indexed(log, cluster.cluster.node_dir("n1")))
            taken = client.submit("shop.take", {}, after=client.submit("shop.give", {}))
            result, records = taken.result(timeout=ANSWER_S)
        assert (result, records < 10) == (7, True)
        assert len({each.partition() for each in stored(cluster.direct, f"{prefix}.result")}) == 6


@pytest.mark.nightly
def test_the_bench_measures_starts_with_and_without_history(kafka, prefix, tmp_path) -> None:
    small = ("--tasks", "200", "--rounds", "1", "--dir", str(tmp_path))
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    *starts, size = oncekeeper(tmp_path, "bench", "--only", "history", "--log", url, *small)["rows"]
    assert [(len(row["samples"]["new_s"]), len(row["samples"]["aged_s"])) for row in starts] == [(1, 1)] * 4
    assert size["samples"]["mb"] > 0.5
