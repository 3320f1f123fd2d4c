"""The procedures of docs/operate/kafka.md, word for word, on a host of its own, with Kafka's own tools."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.chaos.local_kafka.fetch import PLUGIN, VERSION, get_jars
from oncekeeper.chaos.local_kafka.layout import write_plan
from oncekeeper.node.cluster.certs import make_all
from oncekeeper.node.cluster.files import CertFiles
from tests.support.hosts import Hosts
from tests.support.procedures import listing, procedure
from tests.support.programs import GO_BUILD
from tests.support.terminal import ON_HOSTS, Terminal

pytestmark = ON_HOSTS

PAGE = "operate/kafka.md"
SUBMITTING = "Submitting from any language"
SERVER = "--bootstrap-server localhost:9092"
TOOLS = {
    "kafka-topics.sh": "TopicCommand",
    "kafka-console-producer.sh": "ConsoleProducer",
    "kafka-console-consumer.sh": "consumer.ConsoleConsumer",
    "kafka-consumer-groups.sh": "consumer.group.ConsumerGroupCommand",
}
"""Kafka's scripts are not in its jars. Each only starts this class."""
LOSE_FIRST_OF_TWO = """
import json
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient

settings, stored = {"bootstrap.servers": "localhost:9092"}, []
producer, admin = Producer(settings), AdminClient(settings)
for name in ("lost", "behind the loss"):
    task = json.dumps({"handler": "letters.send", "body": {"to": name}})
    producer.produce("letters.q.default", task, partition=3, on_delivery=lambda _, it: stored.append(it.offset()))
    producer.flush()
for answer in admin.delete_records([TopicPartition("letters.q.default", 3, stored[1])]).values():
    answer.result()
"""


@pytest.fixture(scope="module")
def profile(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("tools")
    jar = f"-Dartifact=org.apache.kafka:kafka-tools:{VERSION}"
    copy = PLUGIN.removesuffix("-dependencies")
    subprocess.run(["mvn", "-q", "-B", copy, jar, f"-DoutputDirectory={folder}"], cwd=folder, check=True)
    java = "java -Dorg.slf4j.simpleLogger.defaultLogLevel=error"
    lines = [f'{script}() {{ {java} org.apache.kafka.tools.{main} "$@"; }}' for script, main in TOOLS.items()]
    return "\n".join([f"export CLASSPATH='{get_jars(print, VERSION)}/*:{folder}/*'", *lines, ""])


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    with Hosts(tmp_path) as hosts:
        yield Terminal(hosts)


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory, profile: str) -> Iterator[Terminal]:
    """A broker and three nodes, as "Start" makes them. Its last command, the demo, is in test_kafka_trials.py."""
    with Hosts(tmp_path_factory.mktemp("running")) as hosts:
        terminal = Terminal(hosts)
        terminal.profile += profile
        broker, nodes = procedure(PAGE, "Start")
        assert terminal.run(broker).splitlines().count(listing(PAGE, "Start").splitlines()[1]) == 1
        terminal.run(nodes)
        terminal.send()
        terminal.wait_idle()
        yield terminal


def test_the_console_producer_and_java_submit_tasks(running: Terminal) -> None:
    (producer,) = procedure(PAGE, SUBMITTING)
    typed = "\n".join(re.findall(r"^>(.*)", listing(PAGE, SUBMITTING), re.M))
    running.run(f"echo {shlex.quote(typed)} | {producer}")
    (running.folder / "Submit.java").write_text(listing(PAGE, SUBMITTING, 1))
    for _ in range(2):
        assert "stored in partition" in running.run("java Submit.java")
    running.expected += ["ann", "bob", "cleo"]
    running.each_letter_was_sent_once()


@pytest.mark.skipif(not shutil.which("go"), reason="there is no Go")
def test_go_submits_a_task(running: Terminal) -> None:
    (source := running.folder / "go").mkdir()
    (source / "main.go").write_text(listing(PAGE, SUBMITTING, 2))
    subprocess.run(f"go mod init submit && go mod tidy && {GO_BUILD}", shell=True, cwd=source, check=True)
    for _ in range(2):
        assert "stored in partition" in running.run("go/submit")
    running.expected.append("dan")
    running.each_letter_was_sent_once()


def test_kafkas_tools_show_the_group_and_a_dead_letter(running: Terminal) -> None:
    (producer,) = procedure(PAGE, SUBMITTING)
    running.run(f"""echo '{{"handler": "letters.send", "body": {{"to": 7}}}}' | {producer}""")
    groups, consumer = procedure(PAGE, "Inspect tasks with Kafka's tools")
    assert set(re.findall(r"^letters +letters\.q\.default +(\d+)", running.run(groups), re.M)) == {
        str(partition) for partition in range(12)
    }
    shown = listing(PAGE, "Inspect tasks with Kafka's tools").splitlines()[-1].removesuffix("…")
    line = next(each for each in running.start(consumer).stdout or () if "reason:" in each)
    changing = re.compile(r"(?<=at_ms:)\d+|(?<=id:k)\w+")
    assert changing.sub("", line).startswith(changing.sub("", shown)), line
    running.each_letter_was_sent_once()


def test_rewinding_runs_no_task_again_and_a_partition_goes_on_after_its_loss_was_accepted(
    running: Terminal,
) -> None:
    down, rewind, up = procedure(PAGE, "Rewind the consumer group")
    running.run(down)
    offsets = re.findall(r"letters +letters\.q\.default +\d+ +(\d+)", running.run(rewind))
    assert offsets == ["0"] * 12
    running.run(up)
    running.each_letter_was_sent_once()

    running.run("oncekeeper cluster down")
    running.run(f"python -c {shlex.quote(LOSE_FIRST_OF_TWO)}")
    running.run("oncekeeper cluster up --detach")
    (skip,) = procedure(PAGE, "Keep retention from deleting tasks")
    eventually("a node names the command", lambda: skip in json.dumps(running.ask("nodes")))
    assert "behind the loss" not in running.sent()
    running.run(skip)
    running.expected.append("behind the loss")
    running.each_letter_was_sent_once()


def test_delayed_tasks_come_back_from_an_index_after_their_topic_was_deleted(running: Terminal) -> None:
    def delay(name: str, flags: str = "") -> str:
        body = shlex.quote(json.dumps({"to": name}))
        (task,) = running.ask(f"submit letters.send --body {body} --delay 1h {flags}")["ids"]
        return str(task)

    def waiting() -> dict[str, tuple[str, str]]:
        rows = running.ask("task list --state delayed")["tasks"]
        return {row["id"]: (row["queue"], row["due"]) for row in rows}

    def have_left_both_queues() -> bool:
        """The list also has tasks that are still in their queue's topic, and those would survive the deletion."""
        rows = running.ask("status")["partitions"]
        return len(rows) == 2 * 12 and all(row["committed"] == row["end"] for row in rows)

    names = {"plain": "", "keyed": "--key k", "moved": "", "of another queue": "--queue mail"}
    ids = {name: delay(name, flags) for name, flags in names.items()}
    cancelled = delay("cancelled")
    eventually("all tasks are in the topic", lambda: have_left_both_queues() and len(waiting()) == 5)
    running.run(f"oncekeeper task reschedule {ids['moved']} --delay 2h")
    running.run(f"oncekeeper task cancel {cancelled}")
    eventually("one task is cancelled", lambda: waiting().keys() == set(ids.values()))
    before = waiting()
    running.run("oncekeeper cluster down")
    running.run(f"kafka-topics.sh {SERVER} --delete --topic letters.delay")
    for node in running.ask("cluster up --detach")["nodes"]:
        assert (node["takes_work"], "letters.delay: it was deleted" in str(node["notes"])) == (False, True)

    (create,) = procedure(PAGE, "Recreate a deleted topic")
    (submit,) = procedure(PAGE, "Recreate a deleted topic", 1)
    running.run(create)
    home = running.folder / "oncekeeper-data/nodes/n1"
    eventually("the log names the old index", lambda: "delays.db.lost-" in (home / "node.log").read_text())
    (name,) = set(re.findall(r"delays\.db\.lost-\d+", (home / "node.log").read_text()))
    eventually(
        "all nodes take work", lambda: all(node["takes_work"] for node in running.ask("nodes")["nodes"])
    )
    assert waiting() == {}
    for _ in range(2):  # an operator may not know whether the first try has worked
        running.run(re.sub(r"delays\.db\.lost-\d+", name, submit))
    eventually("the tasks wait again", lambda: waiting().keys() >= before.keys())
    assert waiting() == before
    for task in ids.values():
        running.run(f"oncekeeper task reschedule {task} --delay 1s")
    running.expected += names
    running.each_letter_was_sent_once()


def test_nodes_log_in_over_tls_and_keep_the_password_to_themselves(terminal: Terminal) -> None:
    (etc := terminal.folder / "etc").mkdir()
    make_all(files := CertFiles(etc), "c" * 32, {"k1": ("k1",)})
    (etc / "broker.pem").write_text(files.key("k1").read_text() + files.certificate("k1").read_text())
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_nodes="hunter2";'
    settings = {
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.safe.plain.sasl.jaas.config": login,
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(etc / "broker.pem"),
        "advertised.listeners": "PLAIN://127.0.0.1:9092,SAFE://k1:9093",
    }
    folder = terminal.folder / "oncekeeper-kafka"
    kafka = Kafka.create(folder, port=9092, listeners={"SAFE": "SASL_SSL"}, settings=settings)
    kafka.brokers[1].plan.ports["SAFE"] = 9093
    write_plan(folder, kafka.plan)
    terminal.hosts.name("k1", "127.0.0.1")
    terminal.run("oncekeeper kafka up --detach")

    properties = listing(PAGE, "TLS and SASL").replace("/etc/oncekeeper/kafka-ca.pem", str(files.authority))
    (file := terminal.folder / "kafka.properties").write_text(properties.replace("…", "hunter2"))
    (up,) = procedure(PAGE, "TLS and SASL", 1)
    file.chmod(0o644)
    assert "600" in terminal.run(up, expect=1)
    file.chmod(0o600)
    assert "uthentication" in terminal.run(f"ONCEKEEPER_KAFKA_SASL_PASSWORD=wrong {up}", expect=1)
    terminal.run(up)
    terminal.run("python -c 'import letters; letters.send.submit(\"ann\")'")
    terminal.expected.append("ann")
    terminal.each_letter_was_sent_once()
    assert terminal.run("grep -rl hunter2 oncekeeper-data", expect=1) == ""
