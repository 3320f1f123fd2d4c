"""Lets a release store one of each thing in a server: ``python -m tests.support.old_services COMMIT kafka``, or
``postgresql``. Also puts that into the server of a test, and lets today's code go on with it.

The archive in tests/data is made once for each release, and never changed. It has the data directory, the server's
content (``postgresql.sql`` or ``kafka.json``), and ``told.json``: what the release said before it stopped."""

from __future__ import annotations

import json
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
from confluent_kafka import Consumer, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import ConfigResource  # type: ignore[attr-defined]

from oncekeeper.chaos.harness.waiting import eventually
from tests.support import old_rules, old_runs
from tests.support.cli_shop import oncekeeper, show_task
from tests.support.kafka_broker import (
    ANSWER_S,
    admin,
    commit_positions,
    create_topic,
    produce,
    started,
    stored,
    topics,
)
from tests.support.old_data import differences, give_free_ports, set_clock
from tests.support.places import up_and_down
from tests.support.postgres import running_postgres
from tests.support.programs import ROOT, tool
from tests.support.releases import FIRST, Installation, build_wheel, has_rules, has_runs

APP = """
import os
from pathlib import Path

from sqlalchemy import create_engine, text

from oncekeeper import App, checks

engine = create_engine(os.environ.get("SHOP_DATABASE", "sqlite:///shop.db"))
app = App("shop", outbox=engine)


@app.task(on_doubt="hold", keep_result=True)
def send(to: str) -> str:
    with Path("effects.txt").open("a") as effects:
        print(to, file=effects)
    return f"sent to {to}"


@app.task(on_doubt=checks.sql(engine))
def charge(order: int) -> None:
    with engine.begin() as transaction:
        transaction.execute(text("INSERT INTO charges VALUES (:order)"), {"order": order})


@app.task(on_doubt="hold", retries=0)
def fail() -> None:
    if not Path("mended").exists():
        raise ValueError("not mended")
    send("dead")


@app.task(on_doubt="hold")
def crash() -> None:
    if not Path("mended").exists():
        os._exit(1)
    send("suspect")
"""
REPLY = """

@app.task(on_doubt="hold")
def reply() -> None:
    from oncekeeper import current_task

    (result,) = current_task().after.results()
    send(result.replace(" ", "-"))
"""
SUBMIT = """
import json, shop
from shop import *
with engine.begin() as transaction:
    transaction.execute(text("CREATE TABLE charges (number integer)"))
tasks = {"executed": send.options(key="ann").submit("ann"), "charged": charge.submit(0)}
for each in (*tasks.values(), *charge.submit_many([(order,) for order in range(1, 10)])):
    each.result(timeout=60)
tasks |= {
    "paused": send.options(queue="paused").submit("paused"),
    "delayed": send.options(delay="300d").submit("delayed"),
    "cancelled": send.options(delay="300d").submit("nobody"),
    "dead": fail.submit(),
}
if hasattr(shop, "reply"):
    tasks["after"] = reply.options(after=tasks["executed"], delay="300d").submit()
print(json.dumps({name: str(handle.id) for name, handle in tasks.items()}))
"""
WHILE_DOWN = """
from shop import *
send.options(key="waiting").submit("waiting")
if engine.dialect.name == "postgresql":
    with engine.begin() as transaction:
        first = send.submit_in(transaction, "outbox")
        send.options(after=first).submit_in(transaction, "outbox-after")
"""
COMPARED = ("id", "state", "handler", "queue", "body", "due", "attempts")
WITHOUT_ID = b'{"handler": "shop.send", "body": {"to": "%b"}}'


def archive(release: str, server: str) -> Path:
    return ROOT / "tests" / "data" / f"written-by-{release}-in-{server}.tar.xz"


def prefix_of(release: str) -> str:
    """The ids of records without one are made of their topic's name, so a test must use the same."""
    return f"of-{release}"


# --- the release writes ---------------------------------------------------------------------------------------


def write(shop: Installation, release: str, server: str, stack: ExitStack) -> None:
    app = APP + REPLY if release != FIRST else re.sub(", outbox=engine|, keep_result=True", "", APP)
    if has_rules(release):
        app += old_rules.APP
        shop.environment |= old_rules.NODES_SERVE
    if has_runs(release):
        app += old_runs.APP
        shop.environment |= old_runs.SETTINGS
    (shop.project / "shop.py").write_text(app)
    if server == "kafka":
        kafka = started(shop.project.with_name("kafka"))
        stack.callback(kafka.kill)
        log = ["--log", f"kafka://{kafka.bootstrap()}/{prefix_of(release)}"]
    else:
        url = shop.environment["SHOP_DATABASE"] = url_of(stack.enter_context(running_postgres()))
        log = ["--log", url, "--history", url]

    def send_without_id(to: bytes) -> None:
        if server == "kafka":
            produce(kafka.bootstrap(), f"{prefix_of(release)}.q.default", [WITHOUT_ID % to], 0)

    def send_to_steps(message: bytes) -> None:
        produce(kafka.bootstrap(), f"{prefix_of(release)}.q.steps", [message], 0)

    # Without TLS, because certificates end.
    shop.says("cluster", "up", "--app=shop:app", "--nodes=1", "--partitions=2", "--detach", "--no-tls", *log)
    try:
        shop.says("queue", "pause", "paused")
        send_without_id(b"without-id")
        eventually("it has run", (shop.project / "effects.txt").exists if server == "kafka" else lambda: True)
        tasks = json.loads(shop.run(shop.python, "-c", SUBMIT))
        eventually(
            "they are delayed", lambda: shop.ask("status")["tasks"]["delayed"] == 2 + ("after" in tasks)
        )
        shop.says("task", "cancel", tasks["cancelled"])
        eventually("one is dead", lambda: shop.ask("status")["tasks"]["dead"] == 1)
        tasks["suspect"] = shop.run(shop.python, "-c", "import shop; print(shop.crash.submit().id)").strip()
        eventually("one is in doubt", lambda: shop.ask("status")["tasks"]["suspect"] == 1)
        time.sleep(10)  # The node parks the suspect, commits its positions, and copies its history.
        told = {"tasks": {name: _shown(shop, each) for name, each in tasks.items()}}
        told["counts"] = shop.ask("status")["tasks"]
        if has_rules(release):
            told["rules"] = old_rules.write(shop)
        if has_runs(release):
            told["runs"] = old_runs.write(shop, send_to_steps if server == "kafka" else None)
    finally:
        shop.says("cluster", "down")
    shop.run(shop.python, "-c", WHILE_DOWN)
    send_without_id(b"waiting-without-id")
    if server == "kafka":
        content = _kafka_content(kafka.bootstrap(), prefix_of(release))
        (shop.project / "kafka.json").write_text(json.dumps(content, indent=1))
    else:
        (shop.project / "postgresql.sql").write_text(dump(url))
    (shop.project / "told.json").write_text(json.dumps(told | {"written_s": int(time.time())}, indent=1))
    shutil.rmtree(shop.project / "__pycache__", ignore_errors=True)


def _shown(shop: Installation, task_id: str) -> Any:
    try:
        return shop.ask("task", "show", task_id)
    except AssertionError as error:  # The first release does not find every task that waits in Kafka.
        if f"no task {task_id} is known" not in str(error):
            raise
        return {"id": task_id}


def url_of(port: int) -> str:
    return f"postgresql://postgres@127.0.0.1:{port}/postgres"


def dump(url: str) -> str:
    programs = tool("get-postgres")
    text = subprocess.check_output([f"{programs}/pg_dump", "--inserts", "--no-owner", url], text=True)
    return re.sub(r"(?m)^(\\(un)?restrict|SET transaction_timeout) .*\n", "", text)  # not SQL of each version


def _kafka_content(bootstrap: str, prefix: str) -> dict[str, Any]:
    """Returns each topic with its own settings, its records, and the group's positions. Bytes are Latin-1."""
    content = {}
    client = admin(bootstrap)
    for name in topics(bootstrap, prefix):
        (answer,) = client.describe_configs([ConfigResource("topic", name)]).values()
        config = {each.name: each.value for each in answer.result(ANSWER_S).values() if each.source == 1}
        places = [TopicPartition(name, each) for each in client.list_topics(name).topics[name].partitions]
        with Consumer({"bootstrap.servers": bootstrap, "group.id": prefix}) as consumer:
            positions = [each for each in consumer.committed(places, ANSWER_S) if each.offset >= 0]
        content[name] = {
            "id": _topic_id(bootstrap, name),
            "partitions": len(places),
            "config": config,
            "positions": [
                (each.partition, each.offset, each.metadata, each.leader_epoch) for each in positions
            ],
            "records": [
                {
                    "partition": each.partition(),
                    "offset": each.offset(),
                    "timestamp": each.timestamp()[1],
                    "key": _text(each.key()),
                    "value": _text(each.value()),
                    "headers": [(key, _text(value)) for key, value in each.headers() or ()],
                }
                for each in stored(bootstrap, name)
            ],
        }
    return content


def _topic_id(bootstrap: str, name: str) -> str:
    client = admin(bootstrap)
    return str(client.describe_topics(TopicCollection([name]))[name].result(ANSWER_S).topic_id)


def _text(value: Any) -> str | None:
    return None if value is None else str(value, "latin-1")


def _bytes(text: str | None) -> bytes | None:
    return None if text is None else text.encode("latin-1")


# --- today's code goes on -------------------------------------------------------------------------------------


def put_into_postgres(folder: Path, release: str, port: int, monkeypatch: pytest.MonkeyPatch) -> str:
    """Unpacks the archive into the folder, and into the server's database. Returns the URL."""
    shutil.unpack_archive(archive(release, "postgresql"), folder)
    with psycopg.connect(url_of(port)) as connection:
        connection.execute((folder / "postgresql.sql").read_bytes())
    _change_cluster(folder, r"postgresql://postgres@127\.0\.0\.1:\d+/postgres", url_of(port))
    monkeypatch.setenv("SHOP_DATABASE", url_of(port))
    return url_of(port)


def put_into_kafka(folder: Path, release: str, bootstrap: str) -> None:
    """Unpacks the archive into the folder, and into new topics. Each record gets the offset that it had."""
    shutil.unpack_archive(archive(release, "kafka"), folder)
    _change_cluster(folder, r"kafka://127\.0\.0\.1:\d+", f"kafka://{bootstrap}")
    content = json.loads((folder / "kafka.json").read_text())
    # The broker has another clock than the records.
    timeless = {"retention.ms": "-1", "message.timestamp.after.max.ms": str(2**63 - 1)}
    for name, topic in content.items():
        create_topic(bootstrap, name, topic["partitions"], **topic["config"] | timeless)
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    producer.list_topics(timeout=ANSWER_S)
    offsets: dict[tuple[str, int], list[int | None]] = {}
    for name, topic in content.items():
        for each in topic["records"]:
            found = offsets.setdefault((name, each["partition"]), [])
            producer.produce(
                name,
                _bytes(each["value"]),
                _bytes(each["key"]),
                each["partition"],
                on_delivery=lambda _, record, at=each["offset"], to=found: to.append(record.offset() == at),
                timestamp=each["timestamp"],
                headers=[(key, _bytes(value)) for key, value in each["headers"]],
            )
    assert producer.flush(ANSWER_S) == 0
    assert all(map(all, offsets.values()))
    positions = [
        TopicPartition(name, partition, offset, metadata or "", -1 if epoch is None else epoch)
        for name, topic in content.items()
        for partition, offset, metadata, epoch in topic["positions"]
    ]
    commit_positions(bootstrap, prefix_of(release), positions)
    # The index knows its topic by an id, which the broker chooses.
    delay = f"{prefix_of(release)}.delay"
    with closing(sqlite3.connect(folder / "oncekeeper-data/nodes/n1/delays.db")) as index, index:
        change = "UPDATE meta SET value = replace(value, ?, ?) WHERE name = 'generation'"
        index.execute(change, (content[delay]["id"], _topic_id(bootstrap, delay)))


def _change_cluster(folder: Path, pattern: str, new: str) -> None:
    file = folder / "oncekeeper-data" / "cluster.json"
    file.write_text(re.sub(pattern, new, file.read_text()))
    give_free_ports(folder)


def go_on(folder: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Starts the unpacked cluster, compares its tasks with what the release told, and lets all of them run. Returns
    the effects of both releases, sorted."""
    told = json.loads((folder / "told.json").read_text())
    tasks = told["tasks"]
    clock = set_clock(folder, monkeypatch, told["written_s"] + 60)
    rules = told.get("rules", {})
    for name, value in old_rules.NODES_SERVE.items() if rules else ():
        monkeypatch.setenv(name, value)
    runs = told.get("runs", {})
    for name, value in old_runs.SETTINGS.items() if runs else ():
        monkeypatch.setenv(name, value)
    oncekeeper(folder, "cluster", "restored", "--nothing-ran")
    with up_and_down(folder):
        for name, then in tasks.items():
            wanted = {field: then[field] for field in COMPARED if then.get(field) is not None}
            until_same(folder, then["id"], wanted, name)
        for name, then in old_rules.lasting(rules).items() if rules else ():
            # On Kafka, former releases found no message of a closed dead letter.
            unknown = {field for field in ("queue", "body") if then[field] is None}
            until_same(folder, then["id"], {field: then[field] for field in then.keys() - unknown}, name)

        release_tasks(folder, tasks)
        waited = 3 if (folder / "postgresql.sql").exists() else 2  # submitted while the cluster was down
        executed = sum(told["counts"].values()) - 1 + waited + 1
        ended = dict.fromkeys(told["counts"], 0) | {"executed": executed, "cancelled": 1}
        if rules:
            old_rules.go_on(folder, rules, clock, told["written_s"])
            ended = {state: count + old_rules.ENDED.get(state, 0) for state, count in ended.items()}
        if runs:
            ended = {state: count + runs["added"][state] for state, count in ended.items()}
        eventually(f"the tasks are {ended}", lambda: oncekeeper(folder, "status")["tasks"] == ended)
        if runs:
            old_runs.go_on(folder, runs, clock, told["written_s"])
    return sorted((folder / "effects.txt").read_text().split())


def release_tasks(folder: Path, tasks: dict[str, Any]) -> None:
    """Lets the tasks of ``SUBMIT`` run, and submits a key that the release has executed."""
    (folder / "mended").touch()
    oncekeeper(folder, "submit", "shop.send", "--body", '{"to": "ann"}', "--key", "ann")
    oncekeeper(folder, "submit", "shop.charge", "--body", '{"order": 10}')
    oncekeeper(folder, "queue", "resume", "paused")
    oncekeeper(folder, "task", "retry", tasks["dead"]["id"])
    oncekeeper(folder, "suspect", "rule", tasks["suspect"]["id"], "--not-executed", "--reason", "it crashed")
    for name in tasks.keys() & {"delayed", "after"}:
        oncekeeper(folder, "task", "reschedule", tasks[name]["id"], "--at", tasks["dead"]["submitted"])


def until_same(folder: Path, task_id: str, then: dict[str, Any], name: str) -> None:
    """A node that has just started may not have read the task yet."""
    deadline = time.monotonic() + ANSWER_S
    while found := differences(then, show_task(folder, task_id), name):
        assert time.monotonic() < deadline, found
        time.sleep(0.1)


if __name__ == "__main__":
    commit, kind = sys.argv[1:]
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as servers:
        installation = Installation(Path(scratch))
        installation.install(build_wheel(commit, Path(scratch)))
        write(installation, commit, kind, servers)
        shutil.make_archive(str(archive(commit, kind)).removesuffix(".tar.xz"), "xztar", installation.project)
