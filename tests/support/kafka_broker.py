"""Real Kafka brokers for tests: one that a session shares, private ones to be killed, one behind a proxy.

A test folder gets the fixtures by importing them in its ``conftest.py``::

    from tests.support.kafka_broker import kafka, prefix, private_kafka

(each folder that does has a broker of its own).

Every broker is attached: it dies with the test process, however that ends. Tests share the broker, so each names
its topics and groups by its own ``prefix``. With ``ONCE_TEST_KAFKA=4.0.0``, or ``oldest``, all are that Kafka.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import struct
import tempfile
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import pytest
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    OffsetSpec,
)
from confluent_kafka.cimpl import NewTopic

from oncekeeper.chaos.harness.toxiproxy import Proxy, Toxiproxy
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Broker, Kafka
from oncekeeper.chaos.local_kafka.broker import started as started_brokers
from oncekeeper.chaos.local_kafka.fetch import OLDEST
from oncekeeper.chaos.local_kafka.layout import PLAIN
from tests.support.programs import tool

VERSION_VARIABLE = "ONCE_TEST_KAFKA"
_NOT_YET = (
    KafkaError.UNKNOWN_TOPIC_OR_PART,
    KafkaError.UNKNOWN_LEADER_EPOCH,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError._NOENT,  # no partition of the topic has a leader
)
_NO_COORDINATOR = (
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
)
ANSWER_S = 60.0  # for what takes a moment, on a machine that is busy with other things
NEVER_KILLED = {"broker.session.timeout.ms": "60000"}
"""Settings for a broker that no test kills. Otherwise it counts as dead when it stands still for three seconds: its
partitions lose their leader, and no topic can be made."""


class Private(Protocol):
    def __call__(self, brokers: int = 1, **options: Any) -> Kafka: ...


# --- fixtures -------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def kafka() -> Iterator[Kafka]:
    """The broker of this test session. Nobody may kill it."""
    with _directory() as directory:
        made = started(directory, settings=NEVER_KILLED)
        try:
            yield made
        finally:
            made.kill()


@pytest.fixture
def prefix(kafka: Kafka) -> Iterator[str]:
    """What the test's topics and groups start with; the topics are deleted after it."""
    made = unique_prefix()
    yield made
    delete_topics(kafka.bootstrap(), made)


@pytest.fixture(scope="session")
def session_mortal_kafka() -> Iterator[Kafka]:
    with _directory() as directory:
        made = started(directory / "kafka", settings={"log.cleaner.backoff.ms": "100"})  # it compacts at once
        yield made
        made.kill()


@pytest.fixture
def mortal_kafka(session_mortal_kafka: Kafka) -> Kafka:
    """The broker that tests may kill. It runs when a test begins, and each test has its own names there."""
    session_mortal_kafka.start()
    return session_mortal_kafka


@pytest.fixture
def private_kafka() -> Iterator[Private]:
    """``private_kafka(brokers=3, settings={…})`` starts brokers of this test alone (``started`` says more)."""
    with contextlib.ExitStack() as stack:

        def make(brokers: int = 1, **options: Any) -> Kafka:
            directory = stack.enter_context(_directory())
            made = started(directory, brokers=brokers, **options)
            stack.callback(made.kill)
            return made

        yield make


# --- starting -------------------------------------------------------------------------------------


def started(directory: Path, **options: Any) -> Kafka:
    """Starts brokers of the version that is being tested, unless ``options`` name one."""
    return started_brokers(directory, **{"version": tested_version(), **options})


def tested_version() -> str:
    """The version that the run was asked to test; empty for the Kafka at hand."""
    named = os.environ.get(VERSION_VARIABLE, "")
    return OLDEST if named == "oldest" else named


def unique_prefix() -> str:
    return f"t-{uuid.uuid4().hex[:12]}"


@dataclass(frozen=True)
class ProxiedKafka:
    kafka: Kafka
    proxy: Proxy
    toxiproxy: Toxiproxy

    @property
    def broker(self) -> Broker:
        return self.kafka.brokers[1]

    @property
    def bootstrap(self) -> str:
        """By way of the proxy, also after the client has asked where the broker is."""
        return self.proxy.listen

    @property
    def direct(self) -> str:
        return self.kafka.bootstrap(PLAIN)


@contextlib.contextmanager
def proxied(directory: Path, **options: Any) -> Iterator[ProxiedKafka]:
    """``proxy.add``, ``proxy.enable`` and ``proxy.heal`` as chaos/harness/toxiproxy.py has them."""
    directory.mkdir(parents=True, exist_ok=True)
    with closing(Toxiproxy(Path(tool("get-toxiproxy")), directory / "toxiproxy.log")) as toxiproxy:
        kafka = Kafka.create(
            directory / "kafka", version=tested_version(), listeners={"PROXIED": "PLAINTEXT"}, **options
        )
        ports = kafka.brokers[1].plan.ports
        proxy = toxiproxy.proxy("kafka", f"127.0.0.1:{ports['PROXIED']}")
        # The broker tells clients to which address they must connect. Those of the proxy must stay on it.
        addresses = {name: f"127.0.0.1:{port}" for name, port in ports.items()} | {"PROXIED": proxy.listen}
        kafka.plan.settings["advertised.listeners"] = ",".join(
            f"{name}://{address}" for name, address in addresses.items()
        )
        kafka.start()
        try:
            yield ProxiedKafka(kafka, proxy, toxiproxy)
        finally:
            kafka.kill()


@contextlib.contextmanager
def _directory() -> Iterator[Path]:
    # Not pytest's: those are kept for three sessions, and a broker's data can be large.
    made = Path(tempfile.mkdtemp(prefix="oncekeeper-kafka-"))
    try:
        yield made
    finally:
        shutil.rmtree(made, ignore_errors=True)


# --- plain clients --------------------------------------------------------------------------------


def admin(bootstrap: str, **settings: Any) -> AdminClient:
    return AdminClient({"bootstrap.servers": bootstrap, **_dotted(settings)})


def create_topic(bootstrap: str, name: str, partitions: int = 1, **config: str) -> None:
    """Creates a topic, and waits until the brokers answer questions about it.

    ``config`` has underscores for dots: ``cleanup_policy="compact"``. The topic is replicated as the brokers'
    default says."""
    # Keep the client until the answer is here. If it is collected, the answer is lost.
    client = admin(bootstrap)
    client.create_topics([NewTopic(name, partitions, config=_dotted(config))])[name].result(ANSWER_S)
    ends = {TopicPartition(name, partition): OffsetSpec.latest() for partition in range(partitions)}  # type: ignore[no-untyped-call]
    deadline = time.monotonic() + ANSWER_S
    while True:
        try:
            for answer in client.list_offsets(ends).values():
                answer.result(ANSWER_S)
            return
        except KafkaException as error:
            # The controller has made the topic, and a broker learns of it a moment later.
            if error.args[0].code() not in _NOT_YET or time.monotonic() > deadline:
                raise
            time.sleep(0.02)


def topics(bootstrap: str, starting_with: str = "") -> list[str]:
    found = admin(bootstrap).list_topics(timeout=ANSWER_S).topics
    return sorted(name for name in found if name.startswith(starting_with))


def delete_topics(bootstrap: str, starting_with: str) -> None:
    """Deletes topics, and waits until the broker has learned of it. The controller answers before that."""
    if names := topics(bootstrap, starting_with):
        client = admin(bootstrap)
        for each in client.delete_topics(names).values():
            each.result(ANSWER_S)
        eventually(
            f"{names} are gone", lambda: client.list_topics(timeout=ANSWER_S).topics.keys().isdisjoint(names)
        )


def limit_messages(bootstrap: str, topic: str, size: int) -> None:
    """Sets max.message.bytes, and waits until the broker obeys it."""
    configure_topic(bootstrap, topic, "max.message.bytes", str(size))
    # A broker shows a setting before it obeys it. But it has finished one change when it shows the next.
    configure_topic(bootstrap, topic, "file.delete.delay.ms", str(size))


def configure_topic(bootstrap: str, topic: str, name: str, value: str) -> None:
    client = admin(bootstrap)
    entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
    change = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=[entry])
    client.incremental_alter_configs([change])[change].result(ANSWER_S)

    def is_shown() -> bool:
        (found,) = client.describe_configs([ConfigResource(ConfigResource.Type.TOPIC, topic)]).values()
        return bool(found.result(ANSWER_S)[name].value == value)

    eventually(f"the broker shows {name}={value}", is_shown)


def commit_positions(bootstrap: str, group: str, positions: list[TopicPartition]) -> None:
    """Commits for a group without members. A new broker loads its groups only when it is first asked for one."""

    def is_committed() -> bool:
        try:
            consumer.commit(offsets=positions, asynchronous=False)
        except KafkaException as error:
            if error.args[0].code() not in _NO_COORDINATOR:
                raise
            return False
        return True

    with Consumer({"bootstrap.servers": bootstrap, "group.id": group}) as consumer:
        eventually(f"the positions of {group} are committed", is_committed)


def lose_tail(kafka: Kafka, topic: str, offsets: Mapping[int, int]) -> None:
    """What a power cut does to a single broker: of each of these partitions the last batches, from the one with the
    given offset on, are gone when it is back."""
    kafka.kill()
    cut_tail(kafka, topic, offsets)
    kafka.start()


def cut_tail(kafka: Kafka, topic: str, offsets: Mapping[int, int]) -> None:
    """Shortens the files of a broker that does not run."""
    for partition, offset in offsets.items():
        file = _first_file(kafka, topic, partition)
        at = next(at for first, at in _batches(file) if first >= offset)
        with file.open("r+b") as opened:
            opened.truncate(at)


def batch_firsts(kafka: Kafka, topic: str, partition: int) -> list[int]:
    """Returns the first offset of each batch that the broker has stored."""
    return [first for first, _ in _batches(_first_file(kafka, topic, partition))]


def _first_file(kafka: Kafka, topic: str, partition: int) -> Path:
    return kafka.brokers[1].data / f"{topic}-{partition}" / f"{0:020}.log"


def _batches(file: Path) -> Iterator[tuple[int, int]]:
    """Yields the first offset of each batch, and where the batch begins in the file."""
    data = file.read_bytes()
    at = 0
    while at < len(data):
        first, size = struct.unpack_from(">qi", data, at)
        yield first, at
        at += 12 + size


def produce(
    bootstrap: str, topic: str, values: Iterable[bytes], partition: int = -1, **settings: Any
) -> list[Message]:
    """Store every value, each acknowledged by all replicas in sync; AssertionError if one was not."""
    delivered: list[Message] = []
    failed: list[str] = []

    def note(error: object, message: Message) -> None:
        if error is None:
            delivered.append(message)
        else:
            failed.append(str(error))

    given = {"enable.idempotence": True, "linger.ms": 2, "message.timeout.ms": int(ANSWER_S * 1000)}
    producer = Producer({"bootstrap.servers": bootstrap, **given, **_dotted(settings)})
    for value in values:
        while True:
            try:
                producer.produce(topic, value, partition=partition, on_delivery=note)
            except BufferError:
                producer.poll(0.1)
            else:
                break
    left = producer.flush(ANSWER_S + 5)
    assert not failed, failed[:3]
    assert left == 0, f"{left} are not acknowledged"
    return delivered


def stored(bootstrap: str, topic: str, **settings: Any) -> list[Message]:
    """All that a topic holds at this moment, in the order of partitions and offsets."""
    given = {"group.id": unique_prefix(), "enable.auto.commit": False, "enable.partition.eof": True,
             "fetch.wait.max.ms": 50}  # fmt: skip
    with closing(Consumer({"bootstrap.servers": bootstrap, **given, **_dotted(settings)})) as consumer:
        unread = set(consumer.list_topics(topic, timeout=ANSWER_S).topics[topic].partitions)
        consumer.assign([TopicPartition(topic, each, OFFSET_BEGINNING) for each in unread])
        found: list[Message] = []
        deadline = time.monotonic() + ANSWER_S
        while unread:
            got = consumer.consume(1000, 0.05)  # it waits for all of the thousand, or the time
            if got:
                deadline = time.monotonic() + ANSWER_S
            assert time.monotonic() < deadline, f"{topic} says nothing; {sorted(unread)} are not at their end"
            for message in got:
                error = message.error()
                if error is None:
                    found.append(message)
                elif error.code() == KafkaError._PARTITION_EOF:
                    unread.discard(message.partition())
                else:
                    raise KafkaException(error)
        return sorted(found, key=lambda message: (message.partition() or 0, message.offset() or 0))


def _dotted(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name.replace("_", "."): value for name, value in settings.items()}
