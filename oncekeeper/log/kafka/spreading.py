"""Decides over how many partitions the results and the histories of a log are spread.

All records of an id must be in one partition, because their order decides which of them counts. So the number may
never change, even if a person adds partitions. It is recorded in ``PREFIX.cluster`` before the topic gets its first
record. Two processes may propose different numbers at the same time, and the first proposal counts. Each has a key
of its own, so that compaction keeps it.

Releases up to 0.3.0 record no number, and use only partition 0. So a topic that they have used, or still may use,
stays with that one partition.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable

from attrs import define

from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.sender import Sender
from oncekeeper.log.kafka.topic_rules import Topic
from oncekeeper.log.kafka.topics import Topics, cluster_records
from oncekeeper.log.port import UnknownAppend, Unsent

SPREAD_SINCE = 8
"""From this version of the ledger on, all nodes look for an id in its own partition."""
_NUMBER = re.compile(rb"[1-9][0-9]{0,3}")


def partition_of(record_id: TaskId, partitions: int) -> int:
    """This is a part of the topics' format. An id of bytes ends with a digest."""
    return (record_id if isinstance(record_id, int) else int.from_bytes(record_id[-4:], "big")) % partitions


@define(eq=False)
class Spreading:
    _topics: Topics
    _admin: Admin
    _reader: Callable[[], Reader]

    def partitions(self, topic: Topic, sender: Sender) -> int:
        """Returns how many partitions of the topic are used. Raises LogUnusable."""
        # Look at the topic first: a writer that spreads has recorded its number before it has written.
        is_used = any(self._admin.ends((topic.name, number) for number in range(topic.partitions)).values())
        count = self._recorded(topic)
        if not count and is_used:
            return 1
        if not count:
            self._propose(topic, topic.partitions if self._topics.may_spread() else 1, sender)
            count = self._recorded(topic)
        if not count:
            raise LogUnusable(f"topic {self._topics.cluster.name}: a record that was just written is missing")
        if count > topic.partitions:
            raise LogUnusable(
                f"topic {topic.name}: partitions={topic.partitions} must be {count} at least, as it was before"
            )
        return count

    def _recorded(self, topic: Topic) -> int:
        """Returns 0 if nobody has proposed a number."""
        for record in cluster_records(self._admin, self._reader(), self._topics.cluster.name):
            if (record.key() or b"").startswith(self._key(topic)):
                if not _NUMBER.fullmatch(value := record.value() or b""):
                    raise LogUnusable(f"topic {record.topic()}: its record {record.key()!r} is damaged")
                return int(value)
        return 0

    def _propose(self, topic: Topic, count: int, sender: Sender) -> None:
        cluster = self._topics.cluster
        key = self._key(topic) + os.urandom(8).hex().encode()
        record = {"topic": cluster.name, "partition": 0, "key": key, "value": b"%d" % count}
        try:
            sender.send_each([record], cluster.message_bytes_max)
        except (Unsent, UnknownAppend) as error:
            raise LogUnusable(str(error)) from error

    @staticmethod
    def _key(topic: Topic) -> bytes:
        """Has no prefix, so that it stays valid if the topics are copied under another one."""
        return f"spread/{topic.name.rpartition('.')[2]}/".encode()
