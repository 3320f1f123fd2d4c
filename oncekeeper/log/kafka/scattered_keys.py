"""Notices whether a topic has keys that may stand outside of their usual partitions.

If it has none, the owner of a key's partition sees all submits of that key. Then it needs no index of the other
partitions (unpassed_keys.py), which costs much more than this look does.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from attrs import define, field
from confluent_kafka import Message

from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.fingerprints import may_be_anywhere
from oncekeeper.log.kafka.admin import Admin, Place
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.queue_partitions import QueuePartitions
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.records import items
from oncekeeper.log.port import Fetched

LOOK_S = 2.0
"""How long one look may read. Tasks wait for it, and the next look goes on from there."""


@define(eq=False)
class ScatteredKeys:
    _names: Names
    _partitions: QueuePartitions
    _admin: Admin
    _reader: Callable[[], Reader]
    _ring: KeyRing

    _read_to: dict[Place, int] = field(factory=dict, init=False)

    def are_in(self, queue: str) -> bool:
        """See ``TaskLog.has_scattered_keys``."""
        places = [place for place in self._partitions.places() if self._names.queue(place[0]) == queue]
        standing, lows = self._partitions.standing(places), self._admin.lows(places)
        ends = self._admin.ends(places)
        starts = {}
        for place in places:
            read_to = self._read_to.get(place, 0)
            # A topic that was created again has lower ends.
            start = max(standing.get(place, 0), lows[place], read_to if read_to <= ends[place] else 0)
            if start < ends[place]:
                starts[place] = start
        try:
            return bool(starts) and self._finds_one(starts, ends)
        except Passed as error:
            raise LogUnusable(f"old tasks were deleted during a search: {error}") from error

    def _finds_one(self, starts: dict[Place, int], ends: dict[Place, int]) -> bool:
        until_s = time.monotonic() + LOOK_S
        for records in self._reader().scan(starts, ends):
            if any(self._is_scattered(record) for record in records if _may_be_scattered(record.value())):
                return True
            topic = next(iter(starts))[0]
            for partition, last in {record.partition(): record for record in records}.items():
                self._read_to[topic, partition or 0] = (last.offset() or 0) + 1
            if time.monotonic() > until_s:
                break
        return False

    def _is_scattered(self, record: Message) -> bool:
        topic, partition = record.topic() or "", record.partition() or 0
        number, queue = self._names.number(topic, partition), self._names.queue(topic)
        (item,) = items(number, topic, partition, [record], queue, self._ring, keep_locked=True)
        # Only the tasks that move a workflow on have a colon in their names, and no others may have their keys.
        return isinstance(item, Fetched) and may_be_anywhere(item.batch) and ":" not in item.batch.handler


def _may_be_scattered(value: bytes | None) -> bool:
    """Rules out most records without decoding them. Encryption hides only keys that Oncekeeper has written."""
    if value is None:
        return False
    if b'"submitted_by":"' in value and b'"submitted":"' in value:
        return b"\\tper=" in value and b'"id":"k' in value
    return b'"key"' in value
