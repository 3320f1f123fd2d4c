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
from oncekeeper.log.items import NotFinished
from oncekeeper.log.kafka.admin import Admin, Place
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.queue_partitions import QueuePartitions
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.records import items
from oncekeeper.log.port import Fetched

BEHIND_MAX = 2_000
"""With more new records than this, it pays to ask first which of them the committed positions have passed."""
STALE_S = 60.0
"""After so long, the records behind the last look may be deleted."""


@define(eq=False)
class ScatteredKeys:
    """``starts`` returns for each partition of a topic the offset below which all tasks are passed."""

    _names: Names
    _partitions: QueuePartitions
    _admin: Admin
    _reader: Callable[[], Reader]
    _starts: Callable[[str], dict[Place, int]]
    _ring: KeyRing

    _read_to: dict[Place, int] = field(factory=dict, init=False)
    _read_s: dict[str, float] = field(factory=dict, init=False)
    """When each queue was read last."""
    _goals: dict[str, dict[Place, int]] = field(factory=dict, init=False)
    """For each queue whose look has paused, the ends at its start. Newer ends might never be reached."""

    def are_in(self, queue: str) -> bool:
        """See ``TaskLog.has_scattered_keys``."""
        ends = self._goals.pop(queue, None) or self._begin(queue)
        try:
            if self._finds_one(ends):
                return True
        except NotFinished:
            self._goals[queue] = ends
            raise
        except Passed as error:
            for place in ends:
                del self._read_to[place]
            raise LogUnusable(f"old tasks were deleted during a search: {error}") from error
        self._read_to |= ends
        self._read_s[queue] = time.monotonic()
        return False

    def _begin(self, queue: str) -> dict[Place, int]:
        """Returns the ends up to which a new look reads."""
        places = [place for place in self._partitions.places() if self._names.queue(place[0]) == queue]
        ends = self._admin.ends(places)
        new = [end - self._read_to[place] for place, end in ends.items() if place in self._read_to]
        if len(new) < len(ends) or sum(new) > BEHIND_MAX or min(new, default=0) < 0 or self._is_stale(queue):
            self._skip_passed(ends)
        return ends

    def _is_stale(self, queue: str) -> bool:
        return time.monotonic() > self._read_s.get(queue, 0) + STALE_S

    def _skip_passed(self, ends: dict[Place, int]) -> None:
        if not ends:
            return
        passed = self._starts(next(iter(ends))[0])
        for place, end in ends.items():
            read_to = self._read_to.get(place, 0)
            # A topic that was created again has lower ends.
            self._read_to[place] = min(end, max(passed.get(place, 0), read_to if read_to <= end else 0))

    def _finds_one(self, ends: dict[Place, int]) -> bool:
        return any(
            self._is_scattered(record)
            for records in self._reader().scan_a_step(self._read_to, ends, waits=True)
            for record in records
            if _may_be_scattered(record.value())
        )

    def _is_scattered(self, record: Message) -> bool:
        topic = record.topic() or ""
        partition = record.partition() or 0
        number = self._names.number(topic, partition)
        queue = self._names.queue(topic)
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
