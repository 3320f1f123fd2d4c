"""Opening a log on Kafka: what is there is as it must be, or the error names it and says what is wrong."""

from __future__ import annotations

import re
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ConfigResource,
    OffsetSpec,
    ResourcePatternType,
    ResourceType,
)

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.kafka.names import parse_url
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.kafka.topic_rules import Topic, risks_of
from oncekeeper.log.port import Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.cluster.certs import make_all
from oncekeeper.node.cluster.files import CertFiles
from tests.support.kafka_broker import (
    NEVER_KILLED,
    admin,
    create_topic,
    delete_topics,
    produce,
    started,
    stored,
    topics,
)

ANSWERED_WITHIN_S = 30.0  # on a busy machine; what librdkafka would take by itself is minutes


def url(kafka: Kafka, prefix: str, listener: str = "PLAIN") -> str:
    return f"kafka://{kafka.bootstrap(listener)}/{prefix}"


def task(number: int = 1, queue: str = "default") -> TaskBatch:
    return TaskBatch(queue=queue, handler="h", ids=Ids(((number, 1),)), bodies=(b"{}",))


# --- topics -----------------------------------------------------------------------------------------------------


def test_topics_are_made_as_the_log_needs_them(kafka: Kafka, prefix: str) -> None:
    open_kafka(url(kafka, prefix), create=True, partitions=3, cluster_id="a" * 32).close()
    assert topics(kafka.bootstrap(), prefix) == [
        f"{prefix}.cluster",
        f"{prefix}.dead",
        f"{prefix}.delay",
        f"{prefix}.q.default",
        f"{prefix}.suspect",
    ]
    found = {}
    for name in ("q.default", "dead"):
        resource = ConfigResource(ConfigResource.Type.TOPIC, f"{prefix}.{name}")
        client = admin(kafka.bootstrap())  # a client that is let go of lets go of its answers
        config = client.describe_configs([resource])[resource].result(30)
        found[name] = config["cleanup.policy"].value, config["retention.ms"].value
    assert found["q.default"] == ("delete", "-1"), "Kafka deletes no task by itself"
    assert found["dead"][0] == "compact"
    log = open_kafka(url(kafka, prefix), cluster_id="a" * 32)
    assert log.partitions == 3
    log.close()


def test_a_log_that_is_not_there_is_not_made_unasked(kafka: Kafka, prefix: str) -> None:
    with pytest.raises(
        LogUnusable, match=rf"topic {prefix}\.q\.default: does not exist; `oncekeeper cluster up`"
    ):
        open_kafka(url(kafka, prefix))
    assert topics(kafka.bootstrap(), prefix) == []


@pytest.mark.parametrize("lost", ["delay", "dead", "suspect"])
def test_a_topic_that_was_deleted_with_what_it_held_is_not_made_anew_in_silence(
    kafka: Kafka, prefix: str, lost: str
) -> None:
    open_kafka(url(kafka, prefix), create=True, partitions=1).close()
    delete_topics(kafka.bootstrap(), f"{prefix}.{lost}")
    with pytest.raises(LogUnusable, match=rf"topic {prefix}\.{lost}: it was deleted"):
        open_kafka(url(kafka, prefix), create=True)
    assert f"{prefix}.{lost}" not in topics(kafka.bootstrap(), prefix)


def test_a_second_cluster_is_refused_and_the_first_is_not_disturbed(kafka: Kafka, prefix: str) -> None:
    open_kafka(url(kafka, prefix), create=True, partitions=1, cluster_id="a" * 32).close()
    for _ in range(2):
        with pytest.raises(LogUnusable, match=f"belongs to cluster {'a' * 32}, not to {'b' * 32}"):
            open_kafka(url(kafka, prefix), create=True, cluster_id="b" * 32)
    open_kafka(url(kafka, prefix), cluster_id="a" * 32).close()
    # Two that came at once both wrote: the first counts, and what compaction would leave is made the first's.
    produce(kafka.bootstrap(), f"{prefix}.cluster", [], partition=0)
    producer = Producer({"bootstrap.servers": kafka.bootstrap()})
    producer.produce(f"{prefix}.cluster", b"b" * 32, key=b"cluster_id", partition=0)
    assert producer.flush(30) == 0
    with pytest.raises(LogUnusable, match="belongs to cluster aaa"):
        open_kafka(url(kafka, prefix), create=True, cluster_id="b" * 32)
    assert stored(kafka.bootstrap(), f"{prefix}.cluster")[-1].value() == b"a" * 32


def test_topics_of_a_newer_format_are_refused_and_not_written_to(kafka: Kafka, prefix: str) -> None:
    open_kafka(url(kafka, prefix), create=True, partitions=1).close()
    producer = Producer({"bootstrap.servers": kafka.bootstrap()})

    def write(number: bytes) -> None:
        producer.produce(f"{prefix}.cluster", number, key=b"format", partition=0)
        assert producer.flush(30) == 0

    write(b"2")
    for create in (True, False):  # a node, and a program that submits
        with pytest.raises(LogUnusable, match=rf"topic {prefix}\.cluster: format=2 is newer than format=1"):
            open_kafka(url(kafka, prefix), create=create, cluster_id="a" * 32)
    assert [each.key() for each in stored(kafka.bootstrap(), f"{prefix}.cluster")] == [b"format"]
    write(b"1")  # the newer release has taken the way back
    open_kafka(url(kafka, prefix), create=True, cluster_id="a" * 32).close()


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ({"cleanup_policy": "compact"}, "cleanup.policy=compact must be 'delete'"),
        ({"cleanup_policy": "compact,delete"}, "cleanup.policy=compact,delete must be 'delete'"),
        (
            {"retention_ms": "3600000"},
            "retention.ms=3600000 must be -1 (nodes delete what is done), or 604800000",
        ),
        ({"retention_bytes": "1000000"}, "retention.bytes=1000000 must be -1"),
        ({"partitions": 2}, "partitions=2 must be 3 at least"),
    ],
)
def test_a_task_topic_that_would_lose_tasks_is_refused_by_its_setting(
    kafka: Kafka, prefix: str, config: dict[str, str], said: str
) -> None:
    name = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), name, **{"partitions": 3, **config})
    with pytest.raises(LogUnusable, match=re.escape(f"topic {name}: {said}")):
        open_kafka(url(kafka, prefix), create=True, partitions=3)


def test_a_task_topic_with_kafkas_own_retention_will_do(kafka: Kafka, prefix: str) -> None:
    create_topic(kafka.bootstrap(), f"{prefix}.q.default", 5)
    log = open_kafka(url(kafka, prefix), create=True, partitions=3)
    assert log.partitions == 5
    log.close()


def test_a_queue_that_allows_larger_messages_than_any_task_is_not_refused(kafka: Kafka, prefix: str) -> None:
    open_kafka(url(kafka, prefix), create=True, partitions=1).close()
    delete_topics(kafka.bootstrap(), f"{prefix}.q.default")
    create_topic(kafka.bootstrap(), f"{prefix}.q.default", max_message_bytes=str(8 << 20))
    open_kafka(url(kafka, prefix), create=True).close()


def test_a_topic_is_made_without_the_wished_settings_that_the_brokers_refuse(
    kafka: Kafka, prefix: str
) -> None:
    asking = Admin(parse_url(url(kafka, prefix)), KafkaSettings())
    asking.create(prefix, 1, 1, {"cleanup.policy": "compact"}, {"not.here": "1", "delete.retention.ms": "7"})
    config = asking.describe_new([prefix])[prefix].config
    assert (config["cleanup.policy"], config["delete.retention.ms"]) == ("compact", "7")
    with pytest.raises(LogUnusable, match=r"not\.here"):
        asking.create(f"{prefix}.other", 1, 1, {"not.here": "1"}, {})
    assert topics(kafka.bootstrap(), prefix) == [prefix]


def test_a_setting_that_became_unsafe_after_the_start_is_told_once(kafka: Kafka, prefix: str) -> None:
    with closing(open_kafka(url(kafka, prefix), create=True, partitions=1)) as log:
        assert log.risks() == []
        for queue in "ab":
            create_topic(kafka.bootstrap(), f"{prefix}.q.{queue}", retention_bytes="5")
        why = "retention.bytes=5 must be -1: Kafka deletes what exceeds it, executed or not"
        assert log.risks() == [f"topic {prefix}.q.a and 1 more: {why}"]


@pytest.mark.parametrize(
    ("replication", "name", "value", "is_risk"),
    [
        (2, "unclean.leader.election.enable", "true", True),
        (1, "unclean.leader.election.enable", "true", False),
        (3, "unclean.leader.election.enable", "false", False),
        (3, "min.insync.replicas", "1", True),
        (3, "min.insync.replicas", "2", False),
    ],
)
def test_settings_that_lose_tasks_when_brokers_fail_are_risks(
    replication: int, name: str, value: str, is_risk: bool
) -> None:
    risks = risks_of(Topic("t", "id", 1, replication, {name: value}, None), is_queue=True)
    assert [f"{name}={value}" in risk for risk in risks] == [True] * is_risk


def test_queues_whose_names_kafka_cannot_tell_apart_both_work(kafka: Kafka, prefix: str) -> None:
    for first in (1, 3):
        with closing(open_kafka(url(kafka, prefix), create=True, partitions=1)) as log:
            log.append([task(first, "a.b"), task(first + 1, "a_b")])
    with closing(open_kafka(url(kafka, prefix))) as log:
        assert {log.queue_of(number): end for number, end in log.ends().items()} == {
            "default": 0,
            "a.b": 2,
            "a_b": 2,
        }
    assert topics(kafka.bootstrap(), f"{prefix}.qe") == [f"{prefix}.qe.a-5fb"]


def test_a_topic_of_parked_tasks_that_would_forget_is_refused(kafka: Kafka, prefix: str) -> None:
    create_topic(kafka.bootstrap(), f"{prefix}.dead", cleanup_policy="delete")
    with pytest.raises(LogUnusable, match=rf"topic {prefix}\.dead: cleanup\.policy=delete must be 'compact'"):
        open_kafka(url(kafka, prefix), create=True)


def test_more_replicas_than_there_are_brokers_is_an_error_that_says_so(kafka: Kafka, prefix: str) -> None:
    with pytest.raises(LogUnusable, match="replication=3"):
        open_kafka(url(kafka, prefix), create=True, replication=3)
    open_kafka(url(kafka, prefix), create=True, replication=1).close()
    with pytest.raises(LogUnusable, match="replication=1 must be 2 at least"):
        open_kafka(url(kafka, prefix), replication=2)


def test_a_new_queue_gets_its_topic_when_it_is_first_used(kafka: Kafka, prefix: str) -> None:
    log = open_kafka(url(kafka, prefix), create=True, partitions=3)
    (appended,) = log.append([task(queue="mail:eu")])
    assert f"{prefix}.qe.mail-3aeu" in topics(kafka.bootstrap(), prefix)
    assert set(log.ends()) == {0, 1, 2} | {appended.partition // 4096 * 4096 + n for n in range(3)}
    (fetched,) = log.read(appended.partition, 0, 10, 1000)
    assert fetched.batch.queue == "mail:eu"  # type: ignore[union-attr]
    other = open_kafka(url(kafka, prefix))
    assert other.read(appended.partition, 0, 10, 1000) == [fetched], "one that never met the queue finds it"
    for each in (log, other):
        each.close()


@pytest.mark.parametrize("name", ["compression.typo", "client.typo", "compression.codec", "batch.size"])
def test_a_setting_that_librdkafka_does_not_take_is_named(kafka: Kafka, prefix: str, name: str) -> None:
    def open_and_append() -> None:
        log = open_kafka(url(kafka, prefix), create=True, partitions=1, settings={name: "x"})
        log.append([task()])

    with pytest.raises((LogUnusable, Unsent), match=re.escape(name)):
        open_and_append()


# --- brokers ----------------------------------------------------------------------------------------------------


def soon(url: str, **options: object) -> str:
    """What the error says; it came within a few seconds."""
    start = time.monotonic()
    with pytest.raises(LogUnusable) as caught:
        open_kafka(url, create=True, **options)  # type: ignore[arg-type]
    assert time.monotonic() - start < ANSWERED_WITHIN_S
    return str(caught.value)


@pytest.fixture
def soon_tired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("oncekeeper.log.kafka.admin.CONNECT_S", 1.0)


@pytest.mark.usefixtures("soon_tired")
def test_no_broker_is_told_as_what_it_is() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # and never listens
        port = taken.getsockname()[1]
        said = soon(f"kafka://127.0.0.1:{port}/x")
    assert f"kafka://127.0.0.1:{port}/x: no broker answers within 1 s" in said
    assert "Connection refused" in said


@pytest.mark.usefixtures("soon_tired")
def test_a_name_that_does_not_exist_is_told_as_what_it_is() -> None:
    assert "resolve 'no.such.host.invalid:9092'" in soon("kafka://no.such.host.invalid:9092")


@pytest.mark.usefixtures("soon_tired")
def test_a_server_that_is_no_broker_or_says_nothing_is_told_as_no_answer() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        said = soon(f"kafka://127.0.0.1:{server.getsockname()[1]}")
    assert "no broker answers within 1 s" in said


def test_a_broker_below_2_4_is_refused() -> None:
    # librdkafka's simulated broker knows few requests, and none that came with 2.4 for administrators.
    simulated = Producer({"test.mock.num.brokers": 1, "bootstrap.servers": "x"})
    bootstrap = next(iter(simulated.list_topics(timeout=30).brokers.values()))
    assert "the broker is older than Kafka 2.4" in soon(f"kafka://{bootstrap.host}:{bootstrap.port}")


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Kafka, Path]]:
    directory = tmp_path_factory.mktemp("guarded")
    files = CertFiles(directory)
    make_all(files, "c" * 32, {"n1": ()})
    broker = directory / "broker.pem"
    broker.write_text(files.key("n1").read_text("ascii") + files.certificate("n1").read_text("ascii"))
    # Who comes in at PLAIN may do everything; others may do what no ACL restricts.
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
        "super.users": "User:ANONYMOUS",
        "sasl.enabled.mechanisms": "PLAIN",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(broker),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(files.authority),
    }
    jaas = (
        "org.apache.kafka.common.security.plain.PlainLoginModule required"
        ' user_shop="hunter2" user_guest="hunter3";'
    )
    settings |= {f"listener.name.{name}.plain.sasl.jaas.config": jaas for name in ("sasl", "sasl_tls")}
    listeners = {"SASL": "SASL_PLAINTEXT", "TLS": "SSL", "SASL_TLS": "SASL_SSL"}
    kafka = started(directory / "kafka", listeners=listeners, settings=settings | NEVER_KILLED)
    yield kafka, files.authority
    kafka.kill()


def login(user: str, password: str, protocol: str = "SASL_PLAINTEXT") -> dict[str, str]:
    return {
        "security.protocol": protocol,
        "sasl.mechanisms": "PLAIN",
        "sasl.username": user,
        "sasl.password": password,
    }


@pytest.mark.nightly
def test_sasl_and_tls_pass_through(guarded: tuple[Kafka, Path]) -> None:
    kafka, authority = guarded
    settings = login("shop", "hunter2", "SASL_SSL") | {"ssl.ca.location": str(authority)}
    log = open_kafka(url(kafka, "tls", "SASL_TLS"), create=True, partitions=2, settings=settings)
    (appended,) = log.append([task()])
    assert log.read(appended.partition, 0, 10, 1000)[0].base == 0
    assert "hunter2" not in repr(settings) or "hunter2" not in repr(log)
    log.close()


@pytest.mark.nightly  # it needs a broker of its own; tests above show how other refusals are told
def test_wrong_credentials_are_told_at_once_and_not_repeated(guarded: tuple[Kafka, Path]) -> None:
    kafka, _ = guarded
    said = soon(url(kafka, "x", "SASL"), settings=login("shop", "hunter9"))
    assert "the broker refuses these credentials" in said
    assert "Authentication failed" in said
    assert "hunter9" not in said


@pytest.mark.nightly  # it needs a broker of its own; tests above show how other refusals are told
def test_a_certificate_that_is_not_trusted_is_told_as_what_it_is(guarded: tuple[Kafka, Path]) -> None:
    kafka, _ = guarded
    assert "SSL" in soon(url(kafka, "x", "TLS"), settings={"security.protocol": "ssl"})


def permit(kafka: Kafka, topic: str, *operations: AclOperation) -> None:
    """These, and nothing else."""
    acls = [
        AclBinding(
            ResourceType.TOPIC,
            topic,
            ResourcePatternType.LITERAL,
            "User:guest",
            "*",
            operation,
            AclPermissionType.ALLOW,
        )
        for operation in operations
    ]
    client = admin(kafka.bootstrap())
    for future in client.create_acls(acls).values():
        future.result(30)
    # The controller has answered, and the broker learns of it a moment later.
    of_topic = AclBindingFilter(
        ResourceType.TOPIC,
        topic,
        ResourcePatternType.LITERAL,
        None,
        None,
        AclOperation.ANY,
        AclPermissionType.ANY,
    )
    eventually("the broker knows them", lambda: set(acls) <= set(client.describe_acls(of_topic).result(30)))


@pytest.mark.nightly  # it needs a broker of its own; tests above show how other refusals are told
def test_a_topic_without_permission_is_named_with_what_is_lacking(guarded: tuple[Kafka, Path]) -> None:
    kafka, _ = guarded
    open_kafka(url(kafka, "acl"), create=True, partitions=1).close()
    permit(kafka, "acl.q.default", AclOperation.READ)
    said = soon(url(kafka, "acl", "SASL"), settings=login("guest", "hunter3"))
    assert "topic acl.q.default: no permission to WRITE (allowed are:" in said
    permit(kafka, "acl.q.default", AclOperation.WRITE)
    permit(kafka, "acl.dead", AclOperation.CREATE)
    said = soon(url(kafka, "acl", "SASL"), settings=login("guest", "hunter3"))
    assert "topic acl.dead: no permission: " in said


@pytest.mark.nightly  # it needs a broker of its own; tests above show how other refusals are told
def test_a_permission_that_is_withdrawn_later_makes_a_clear_unsent(guarded: tuple[Kafka, Path]) -> None:
    kafka, _ = guarded
    open_kafka(url(kafka, "late"), create=True, partitions=1).close()
    log = open_kafka(url(kafka, "late", "SASL"), settings=login("guest", "hunter3"))
    log.append([task(1)])
    permit(kafka, "late.q.default", AclOperation.READ)
    with pytest.raises(Unsent, match="Topic authorization failed"):
        log.append([task(2)])
    log.close()
    assert len(stored(kafka.bootstrap(), "late.q.default")) == 1


def test_handles_may_be_opened_at_once(kafka: Kafka, prefix: str) -> None:
    failures: list[BaseException] = []

    def open_one() -> None:
        try:
            open_kafka(url(kafka, prefix), create=True, partitions=2, cluster_id="a" * 32).close()
        except BaseException as error:  # noqa: BLE001 - shown below
            failures.append(error)

    threads = [threading.Thread(target=open_one) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []


def test_a_log_that_another_process_is_making_has_not_lost_its_topics(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    describe = Admin._describe

    def is_overtaken(asking: Admin, name: str, within_s: float) -> Topic:
        """The other process makes all topics right after this one heard that one is missing."""
        try:
            return describe(asking, name, within_s)
        except KafkaException:
            if name != f"{prefix}.q.default":
                monkeypatch.undo()
                open_kafka(url(kafka, prefix), create=True, partitions=1).close()
            raise

    monkeypatch.setattr(Admin, "_describe", is_overtaken)
    open_kafka(url(kafka, prefix), create=True, partitions=1).close()
    assert Admin._describe is describe, "it was overtaken"


def test_a_client_that_was_once_told_of_no_leaders_asks_again(kafka: Kafka, prefix: str) -> None:
    """The client remembers such an answer for minutes. A node that got it while brokers restarted stood still."""
    asking = Admin(parse_url(url(kafka, prefix)), KafkaSettings())
    asking.connect()
    topic = f"{prefix}.late"
    asked = asking._client.list_offsets({TopicPartition(topic, 0): OffsetSpec.latest()}, request_timeout=30)
    with pytest.raises(KafkaException, match="No leaders found"):
        next(iter(asked.values())).result()
    create_topic(kafka.bootstrap(), topic)

    assert asking.ends([(topic, 0)]) == {(topic, 0): 0}
