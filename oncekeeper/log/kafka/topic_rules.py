"""Rules for topics (no I/O): the settings with which we create them, and checks of existing ones."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.names import PARTITIONS_MAX
from oncekeeper.log.port import RESULTS_KEPT_MS
from oncekeeper.message.envelope import BODY_BYTES_MAX

DAY_MS = 24 * 3600 * 1000
DELAY_BYTES = 1024
DEFAULT_BYTES = 1_048_588  # Kafka's default for max.message.bytes
QUEUE_BYTES = BODY_BYTES_MAX + (1 << 20)
"""The max.message.bytes that lets a queue's topic take every task."""
PARKED_BYTES = QUEUE_BYTES + (1 << 20)
"""The same for the topics of parked and delayed tasks, and of results."""
SEEN_MS = 60_000  # how often an index of a compacted topic notes that it is up to date
RETENTION_MS_MIN = 7 * DAY_MS  # Kafka's default


@dataclass(frozen=True)
class Demands:
    """What a log demands of its topics; None: any value is accepted."""

    partitions: int | None = None
    replication: int | None = None


@dataclass(frozen=True)
class Topic:
    name: str
    id: str
    partitions: int
    replication: int
    config: Mapping[str, str]
    may: frozenset[str] | None
    """The operations that the broker allows us; None if it does not tell."""

    @property
    def message_bytes_max(self) -> int:
        return int(self.config.get("max.message.bytes", DEFAULT_BYTES))


def task_topic_config() -> dict[str, str]:
    """Settings for the topic of a queue. Kafka must delete nothing by itself; nodes delete old tasks that are
    committed."""
    return {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}


def compacted_topic_config() -> dict[str, str]:
    """Settings for a compacted topic. Its messages may be larger than those of a queue's topic, because they also
    say why a task is there."""
    return {"cleanup.policy": "compact", "max.message.bytes": str(2 << 20)}


def result_topic_config() -> dict[str, str]:
    """Settings for the topic of kept results. Kafka deletes them when they are old."""
    kept = {"cleanup.policy": "compact,delete", "retention.ms": str(RESULTS_KEPT_MS), "retention.bytes": "-1"}
    return compacted_topic_config() | kept


PENDING_WISHES = dict.fromkeys(("segment.ms", "delete.retention.ms"), "600000") | {
    "segment.bytes": str(100 << 20)
}
"""With these, Kafka soon compacts the topic of pending writes, which a new leader reads from its start."""


def wished_config(
    needed: Mapping[str, str], replication: int, queue_bytes: int = QUEUE_BYTES
) -> dict[str, str]:
    """Returns the settings that a topic gets besides the ``needed`` ones, if the brokers allow them. Otherwise the
    topic inherits the brokers' settings, and ``risks_of`` reports unsafe ones.

    With three copies, at least two must have a record before it counts as stored, and only one of these may become
    the leader. With this ``delete.retention.ms``, a node that was down for less than half of that time need not
    read a compacted topic again. ``queue_bytes``: the max.message.bytes, if it is a queue's topic.
    """
    wished = {"min.insync.replicas": str(max(1, replication - 1)), "unclean.leader.election.enable": "false"}
    if "compact" in needed["cleanup.policy"]:
        wished["delete.retention.ms"] = str(14 * DAY_MS)
        wished["max.message.bytes"] = str(PARKED_BYTES)
    elif queue_bytes > DEFAULT_BYTES:
        wished["max.message.bytes"] = str(queue_bytes)
    return wished


def risks_of(topic: Topic, is_queue: bool) -> Iterator[str]:
    """Yields what a person should change. None of it stops the work, so the topic is not refused for it."""
    if topic.replication > 1 and topic.config.get("unclean.leader.election.enable") == "true":
        yield "unclean.leader.election.enable=true loses acknowledged tasks when brokers fail: set it to false"
    if topic.replication > 2 and topic.config.get("min.insync.replicas") == "1":
        yield "with min.insync.replicas=1 a task may be acknowledged when only one broker has it: set it to 2"
    if is_queue and topic.may is not None and "DELETE" not in topic.may:
        yield "without the right DELETE the nodes cannot delete old tasks: grant it"


def index_is_too_old(topic: Topic, seen_ms: int, now_ms: int) -> str:
    """Returns why an index that was up to date at ``seen_ms`` cannot be used any more, or an empty text if it can.

    Kafka may have deleted tombstones since then. The index would miss them, and keep their tasks for ever.
    """
    kept_ms = int(topic.config.get("delete.retention.ms", DAY_MS))  # Kafka's default
    # A time far in the future comes from a wrong clock: the index may be of any age.
    if abs(now_ms - seen_ms) < max(kept_ms // 2, SEEN_MS):
        return ""
    if seen_ms > now_ms:
        return f"it was last current {(seen_ms - now_ms) // 1000} s in the future, so a clock was wrong"
    age_s = (now_ms - seen_ms) // 1000
    return f"it was last current {age_s} s ago, and tombstones are kept for {kept_ms // 1000} s"


def check_task_topic(topic: Topic, demands: Demands) -> None:
    """Raises LogUnusable, with the topic, the setting, its value and the right value, if the topic could lose
    tasks."""
    policy = topic.config.get("cleanup.policy", "delete")
    if "compact" in policy:
        raise _wrong(
            topic, f"cleanup.policy={policy}", "'delete': compaction would drop tasks that share a key"
        )
    retention_ms = int(topic.config.get("retention.ms", "-1"))
    if 0 <= retention_ms < RETENTION_MS_MIN:
        raise _wrong(
            topic,
            f"retention.ms={retention_ms}",
            f"-1 (nodes delete what is done), or {RETENTION_MS_MIN} at least: "
            "Kafka deletes what is older, executed or not",
        )
    retention_bytes = int(topic.config.get("retention.bytes", "-1"))
    if retention_bytes >= 0:
        raise _wrong(
            topic, f"retention.bytes={retention_bytes}", "-1: Kafka deletes what exceeds it, executed or not"
        )
    if demands.partitions is not None and topic.partitions < demands.partitions:
        raise _wrong(topic, f"partitions={topic.partitions}", f"{demands.partitions} at least, as configured")
    if topic.partitions > PARTITIONS_MAX:
        raise _wrong(topic, f"partitions={topic.partitions}", f"{PARTITIONS_MAX} at most")
    _check_replicas_and_rights(topic, demands)


def check_compacted_topic(topic: Topic, demands: Demands) -> None:
    _check_compacts(topic, "parked tasks would be lost")
    if topic.partitions != 1:
        raise _wrong(topic, f"partitions={topic.partitions}", "1: its records have one order")
    _check_replicas_and_rights(topic, demands)


def check_run_topic(topic: Topic) -> None:
    _check_compacts(topic, "the histories of open runs would be lost")
    _check_replicas_and_rights(topic, Demands())


def check_delay_topic(topic: Topic, tasks: Topic, demands: Demands) -> None:
    """Like ``check_task_topic``, for the topic of delayed tasks. ``tasks`` is the topic of the default queue."""
    _check_compacts(topic, "what waits for longer than it is kept would be lost")
    # A delayed task's message is longer than the original, because it also has the due time and a header.
    # Tasks above Kafka's default size are accepted only if they fit into this topic
    # (oncekeeper/log/kafka/sizes.py).
    wanted = min(tasks.message_bytes_max, DEFAULT_BYTES) + DELAY_BYTES
    if topic.config and tasks.config and topic.message_bytes_max < wanted:
        raise _wrong(
            topic,
            f"max.message.bytes={topic.message_bytes_max}",
            f"{wanted} at least: what topic {tasks.name} takes must fit in here too",
        )
    _check_replicas_and_rights(topic, demands)


def _check_compacts(topic: Topic, otherwise: str) -> None:
    policy = topic.config.get("cleanup.policy", "delete")
    if topic.config and policy != "compact":
        raise _wrong(topic, f"cleanup.policy={policy}", f"'compact': with 'delete' {otherwise}")


def _check_replicas_and_rights(topic: Topic, demands: Demands) -> None:
    if demands.replication is not None and topic.replication < demands.replication:
        raise _wrong(
            topic, f"replication={topic.replication}", f"{demands.replication} at least, as configured"
        )
    if topic.may is not None and (lacking := sorted({"READ", "WRITE"} - topic.may)):
        raise LogUnusable(
            f"topic {topic.name}: no permission to {' and '.join(lacking)} "
            f"(allowed are: {', '.join(sorted(topic.may)) or 'nothing'})"
        )


def _wrong(topic: Topic, found: str, expected: str) -> LogUnusable:
    return LogUnusable(f"topic {topic.name}: {found} must be {expected}")
