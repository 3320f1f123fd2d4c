"""Creates or checks the topics of a log when it is opened, and the topic of a queue when the queue is first used.

The topic ``PREFIX.cluster`` has the id of the cluster to which the log belongs. If two clusters open a new log at
the same time, both write their id, and the first record counts. The cluster that finds another id before its own
writes that id again. Otherwise compaction would keep only the last record, which is the wrong one.

All topics of a log have one format. From format 2 on, ``PREFIX.cluster`` has a record with its number. Format 1 has
none: a node that wrote it late could replace a higher number, because Kafka has no compare-and-set.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping

from confluent_kafka import Message

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin, Collides, Forbidden, SettingsRefused
from oncekeeper.log.kafka.names import PARTITIONS_MAX, QUEUE_DEFAULT, Names
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.sender import Sender
from oncekeeper.log.kafka.topic_rules import (
    PENDING_WISHES,
    Demands,
    Topic,
    check_compacted_topic,
    check_delay_topic,
    check_run_topic,
    check_task_topic,
    compacted_topic_config,
    result_topic_config,
    risks_of,
    task_topic_config,
    wished_config,
)
from oncekeeper.log.port import LogMissing
from oncekeeper.message.formats import too_new

PARTITIONS_DEFAULT = 12
REPLICATION_DEFAULT = 3  # fewer if there are fewer brokers
FORMAT = 1
_FORMAT_KEY = b"format"
_KEY = b"cluster_id"
_ASK_AGAIN_S = 10.0  # how often a process asks for a topic that it may not create
_NO_RESULTS = (
    "it is missing, and after the upgrade to release 0.4.0 handlers cannot submit without it: create it, or grant "
    "the right CREATE"
)
_NOT_KNOWN = "topic {}: was created, and is not known yet: try again"


class Topics:
    def __init__(self, admin: Admin, names: Names, demands: Demands) -> None:
        if demands.partitions is not None and not 1 <= demands.partitions <= PARTITIONS_MAX:
            raise LogUnusable(f"partitions={demands.partitions} must be from 1 to {PARTITIONS_MAX}")
        self._admin = admin
        self._names = names
        self._demands = demands
        self._known: dict[str, Topic] = {}
        self._of_queue: dict[str, Topic] = {}
        self._no_pending_until = 0.0
        self.may_spread: Callable[[], bool] = lambda: False
        """Whether all nodes know that results and histories may have several partitions (spreading.py)."""
        self.counts: dict[str, int] = {}
        """The number of partitions of each queue's topic when we last looked. It can only grow."""

    @property
    def default(self) -> Topic:
        return self._known[self._names.default]

    @property
    def parked(self) -> dict[str, Topic]:
        """The topics of parked tasks, by kind ("dead" or "suspect")."""
        return {"dead": self._known[self._names.dead], "suspect": self._known[self._names.suspect]}

    @property
    def delay(self) -> Topic:
        return self._known[self._names.delay]

    @property
    def cluster(self) -> Topic:
        return self._known[self._names.cluster]

    def open(self, create: bool) -> None:
        """Creates or checks all topics. Raises LogUnusable if one is missing or has wrong settings."""
        names = self._names
        # Create the cluster's own topic last, and ask for it first. So if it exists, all others have existed, and a
        # missing one was deleted. This holds also while another process creates them.
        wanted = (names.default, names.dead, names.suspect, names.delay, names.cluster)
        found = self._admin.describe(reversed(wanted))
        if missing := [name for name in wanted if name not in found]:
            if not create:
                raise LogMissing(
                    f"topic {missing[0]}: does not exist; `oncekeeper cluster up` makes the topics of a log"
                )
            lost = [name for name in missing if name != names.default]
            if lost and names.cluster in found:
                raise LogUnusable(
                    f"topic {lost[0]}: it was deleted, and what waited in it is lost with it. An empty one would "
                    "hide that, so make it yourself if you accept the loss (docs/operate/kafka.md)"
                )
            self._make(missing, found)
            found |= self._admin.describe_new(missing)
        for name in wanted:
            if name not in found:
                raise LogUnusable(_NOT_KNOWN.format(name))
            if name == names.default:
                check_task_topic(found[name], self._demands)
            elif name == names.delay:
                check_delay_topic(found[name], found[names.default], self._demands)
            else:
                check_compacted_topic(found[name], self._demands)
        self._known |= found
        self._of_queue[QUEUE_DEFAULT] = self.default
        self.counts[names.default] = self.default.partitions

    def _make(self, missing: list[str], there: Mapping[str, Topic]) -> None:
        replication = self._demands.replication or min(REPLICATION_DEFAULT, self._admin.brokers())
        tasks = there.get(self._names.default)
        wanted = tasks.partitions if tasks else self._demands.partitions or PARTITIONS_DEFAULT
        for name in missing:
            partitions = wanted if name in (self._names.default, self._names.delay) else 1
            config = task_topic_config() if name == self._names.default else compacted_topic_config()
            self._admin.create(name, partitions, replication, config, wished_config(config, replication))

    def of_queue(self, queue: str) -> Topic:
        """Returns the topic of a queue. Creates it if there is none, with the settings of the default queue's
        topic."""
        topic = self._of_queue.get(queue)
        if topic is None:
            topic = self._made_for(queue)
            # Any number of partitions is accepted, because somebody else may have created the topic.
            check_task_topic(topic, Demands(None, self._demands.replication))
            self._names.number(topic.name, 0)
            self._of_queue[queue] = topic
        return topic

    def _made_for(self, queue: str) -> Topic:
        name = self._names.topic(queue)
        spare = ""
        if {".", "_"} & set(queue):
            with contextlib.suppress(LogUnusable):  # it would be too long, so there is no such topic
                spare = self._names.topic(queue, spare=True)
        # Look for the spare topic first: the topic with which the usual one collided may have been deleted since.
        if not spare or spare not in self._admin.topics():
            try:
                return self._made(name, self.default.partitions, task_topic_config())
            except Collides:
                if not spare:
                    raise
        return self._made(spare, self.default.partitions, task_topic_config())

    def of_results(self) -> Topic:
        """Returns the topic of kept results. Creates it if there is none."""
        name = self._names.result
        if name not in self._known:
            self._known[name] = self._made(name, self._spread_over(), result_topic_config())
        return self._known[name]

    def of_runs(self) -> Topic:
        """Returns the topic of the histories of workflows. Creates it if there is none."""
        name = self._names.run
        if name not in self._known:
            topic = self._made(name, self._spread_over(), compacted_topic_config())
            check_run_topic(topic)
            self._known[name] = topic
        return self._known[name]

    def of_pending(self) -> list[Topic]:
        """Returns the topics that may have pending writes, first the one for new ones. Creates that if we may."""
        name = self._names.pending
        if name not in self._known and time.monotonic() >= self._no_pending_until:
            try:
                topic = self._made(name, 1, compacted_topic_config(), PENDING_WISHES)
            except Forbidden, SettingsRefused:
                self._no_pending_until = time.monotonic() + _ASK_AGAIN_S
            else:
                check_compacted_topic(topic, Demands())
                self._known[name] = topic
        return [self._known[each] for each in (name, self._names.suspect) if each in self._known]

    def _spread_over(self) -> int:
        return self.default.partitions if self.may_spread() else 1

    @property
    def has_runs(self) -> bool:
        return self._names.run in self._known or self._names.run in self._admin.topics()

    def _made(
        self, name: str, partitions: int, config: Mapping[str, str], wishes: Mapping[str, str] = {}
    ) -> Topic:
        found = self._admin.describe([name])
        if name not in found:
            replication = self.default.replication
            # A queue must not take larger tasks than the topics of delayed and parked tasks. These were made
            # together with the default queue's topic, so use its limit.
            wished = wished_config(config, replication, self.default.message_bytes_max)
            self._admin.create(name, partitions, replication, config, {**wished, **wishes})
            found = self._admin.describe_new([name])
        if name not in found:
            raise LogUnusable(_NOT_KNOWN.format(name))
        return found[name]

    def describe_again(self, names: Iterable[str]) -> list[Topic]:
        """Returns these topics as they are now, because people may have changed their settings."""
        found = self._admin.describe(names)
        self._known |= {name: topic for name, topic in found.items() if name in self._known}
        self._of_queue = {queue: found.get(topic.name, topic) for queue, topic in self._of_queue.items()}
        return list(found.values())

    def forget(self, name: str) -> None:
        """Forgets a queue's topic, so that the next use looks for it again."""
        if name != self._names.default:
            self._of_queue.pop(self._names.queue(name), None)

    def risks(self) -> list[str]:
        """Looks at all topics anew, because people may have changed them. Returns what people should change, each
        cause once."""
        names = self._names
        queues = sorted(self.of_queues())
        others = [names.dead, names.suspect, names.delay, names.cluster]
        others += sorted({names.result, names.run, names.pending} & self._admin.topics().keys())
        found = self._admin.describe([*queues, *others])
        causes: dict[str, list[str]] = {}
        if names.result not in found and not self._admin.may_create(names.result, self.default.replication):
            causes[_NO_RESULTS] = [names.result]
        for name, topic in found.items():
            risks = list(risks_of(topic, is_queue=name in queues))
            try:
                if name in queues:
                    check_task_topic(topic, Demands())
                elif name == names.delay:
                    check_delay_topic(topic, found.get(names.default, self.default), Demands())
                elif name == names.run:
                    check_run_topic(topic)
                elif name != names.result:
                    check_compacted_topic(topic, Demands())
            except LogUnusable as error:
                risks.append(str(error).removeprefix(f"topic {name}: "))
            for risk in risks:
                causes.setdefault(risk, []).append(name)
        return [
            f"topic {first}{f' and {len(more)} more' if more else ''}: {risk}"
            for risk, (first, *more) in causes.items()
        ]

    def of_queues(self) -> dict[str, int]:
        """Returns the topics of all queues that exist now, with their numbers of partitions."""
        found = {
            name: count for name, count in self._admin.topics().items() if self._names.is_queue_topic(name)
        }
        for name in found:
            self._names.number(name, 0)  # so that names knows the queue
        self.counts = found
        return found


def cluster_records(admin: Admin, reader: Reader, topic: str) -> Iterator[Message]:
    place = (topic, 0)
    offset = admin.lows([place])[place]
    end = admin.ends([place])[place]
    while offset < end:
        records, offset = reader.read(topic, 0, offset, 1000, 1 << 20)
        yield from records
        if not records:
            break


def owner(admin: Admin, reader: Reader, topic: str) -> tuple[str, bool]:
    """Returns the id of the cluster to which the log belongs, and whether all records say the same. Raises
    LogUnusable if the topics have a newer format."""
    records = list(cluster_records(admin, reader, topic))
    found = _values(records, _KEY)
    formats = ["", *_values(records, _FORMAT_KEY)]
    last = formats[-1] or "1"  # a tombstone has taken the number away
    if why := too_new(int(last), FORMAT) if last.isdecimal() else "its record 'format' is no whole number":
        raise LogUnusable(f"topic {topic}: {why}")
    return (found[0] if found else ""), len(set(found)) <= 1


def _values(records: Iterable[Message], key: bytes) -> list[str]:
    return [(record.value() or b"").decode(errors="replace") for record in records if record.key() == key]


def claim(admin: Admin, reader: Reader, sender: Sender, topic: Topic, cluster_id: str, create: bool) -> None:
    """Claims the log for this cluster. Raises LogUnusable if it belongs to another one."""
    standing, agreed = owner(admin, reader, topic.name)
    if not standing and create:
        _write(sender, topic, cluster_id)
        standing, agreed = owner(admin, reader, topic.name)
    if not agreed:
        _write(sender, topic, standing)
    if standing and standing != cluster_id:
        raise LogUnusable(
            f"topic {topic.name}: the log belongs to cluster {standing}, not to {cluster_id}: "
            "give another prefix (kafka://HOST:PORT/PREFIX)"
        )


def _write(sender: Sender, topic: Topic, cluster_id: str) -> None:
    record = {"topic": topic.name, "partition": 0, "key": _KEY, "value": cluster_id.encode()}
    sender.send_each([record], topic.message_bytes_max)
