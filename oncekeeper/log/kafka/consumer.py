"""Settings and errors of a client that is a member of a consumer group, for both group protocols."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message

from oncekeeper.log.kafka.buffers import MustRejoin
from oncekeeper.log.kafka.versions import telling_versions

NEW = "consumer"
CLASSIC = "classic"
NO_NEW_GROUPS = f"kafka_protocol={NEW!r} needs Kafka 4.0 or newer, and a broker is older: set it to 'auto'"
_GENERATION = struct.Struct("=7si")  # how the client's description of its membership begins
_CLASSIC = {"partition.assignment.strategy": "cooperative-sticky", "session.timeout.ms": "6000"}
# The protocol "consumer" refuses these settings.
_BROKERS = ("partition.assignment.strategy", "session.timeout.ms", "heartbeat.interval.ms")
_OURS = {
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "auto.offset.reset": "error",  # otherwise the client would silently skip deleted tasks
    "enable.partition.eof": True,  # tells where a partition ends, also if it ends with markers of transactions
    # The client fetches only while it holds fewer records. With more, each append would cause a fetch of its own.
    "queued.min.messages": 4,
    "queued.max.messages.kbytes": 16_384,
    "fetch.queue.backoff.ms": 5,  # how long a client waits after its queue was full; the default is a second
    "fetch.wait.max.ms": 100,  # a partition that continues after a pause may have to wait for this request
    "reconnect.backoff.max.ms": 1_000,
}


def member_settings(settings: Mapping[str, Any], group: str, protocol: str) -> dict[str, Any]:
    """Returns the user's settings, changed as members of this group need them."""
    found = telling_versions({**settings, **_OURS, "group.id": group, "group.protocol": protocol})
    if protocol == CLASSIC:
        return found | {name: value for name, value in _CLASSIC.items() if name not in settings}
    return {name: value for name, value in found.items() if name not in _BROKERS}


def has_joined(consumer: Consumer) -> bool:
    """Whether the broker has accepted this consumer as a member, with or without partitions.

    Only the member's generation shows that. With the new protocol the client makes up its member id by itself, and
    calls no callback for a member that gets no partition."""
    described: Any = consumer.consumer_group_metadata()
    mark, generation = _GENERATION.unpack_from(described)
    # If we do not know the format, assume that the consumer has joined, to avoid a false alarm.
    return bool(generation > 0 or mark != b"CGMDv2:")


def by_partition(records: list[Message]) -> dict[tuple[str, int], list[Message]]:
    """Returns the records by topic and partition. Raises KafkaException or MustRejoin for an error among them."""
    found: dict[tuple[str, int], list[Message]] = {}
    for record in records:
        topic = record.topic()
        partition = record.partition()
        if topic is None or partition is None:
            error = record.error()
            raise KafkaException(error) if error is not None else MustRejoin("a record of no partition")
        found.setdefault((topic, partition), []).append(record)
    return found


def is_unsupported(error: Exception | KafkaError) -> bool:
    """Whether the broker does not support the request, such as the new group protocol."""
    if isinstance(error, KafkaException):
        error = error.args[0]
    if not isinstance(error, KafkaError):
        return False
    if error.code() == KafkaError._FATAL:
        # For a fatal error the client gives the cause only as a text.
        return "API version not supported" in error.str()
    return error.code() in (KafkaError._UNSUPPORTED_FEATURE, KafkaError.UNSUPPORTED_VERSION)
