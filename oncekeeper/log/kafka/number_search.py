"""Finds tasks by their numbers in the topics of the queues, the newest first.

A producer usually repeats a task soon after the first submit. So the search reads the last records of all
partitions, then a larger window before those, and so on.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Iterator

from attrs import define
from confluent_kafka import Message

from oncekeeper.dedup.ids import Ids
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.fingerprints import has_own_number
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.queue_partitions import QueuePartitions
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.records import items
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import TaskBatch

SEARCH_S = 10.0
FIRST_WINDOW = 1_000  # records of each partition
_GROWTH = 4
_numbers_in = re.compile(rb'"id"\s*:\s*"0*(\d{1,19})"').findall


@define(eq=False)
class NumberSearch:
    _names: Names
    _partitions: QueuePartitions
    _admin: Admin
    _reader: Callable[[], Reader]
    _ring: KeyRing

    def unbound_tasks(self, numbers: Ids, unknown_until_ms: int) -> list[TaskBatch]:
        """See ``TaskLog.unbound_tasks``. It gives up after SEARCH_S."""
        missing = set(numbers)
        found = []
        until_s = time.monotonic() + SEARCH_S
        for records in self._backwards():
            named = (
                each for each in records if not missing.isdisjoint(map(int, _numbers_in(each.value() or b"")))
            )
            for task in self._tasks(named):
                if has_own_number(task.batch):
                    found.append(task.batch)
                    missing.difference_update(task.batch.ids)
                elif 0 < task.stored_ms <= unknown_until_ms:
                    found.append(
                        task.batch
                    )  # the search goes on, because an older record may be the one that ran
            if not missing or time.monotonic() > until_s:
                break
        return found

    def _backwards(self) -> Iterator[list[Message]]:
        places = self._partitions.places()
        ends = self._admin.ends(places)
        window = FIRST_WINDOW
        while True:
            lows = self._admin.lows(ends)
            starts = {
                place: max(lows[place], end - window) for place, end in ends.items() if end > lows[place]
            }
            if not starts:
                return
            try:
                yield from self._reader().scan(starts, ends)
            except Passed as error:
                raise LogUnusable(f"old tasks were deleted during a search: {error}") from error
            ends = starts
            window *= _GROWTH

    def _tasks(self, records: Iterable[Message]) -> Iterator[Fetched]:
        for record in records:
            topic, partition = record.topic() or "", record.partition() or 0
            number, queue = self._names.number(topic, partition), self._names.queue(topic)
            for item in items(number, topic, partition, [record], queue, self._ring, keep_locked=True):
                if isinstance(item, Fetched):
                    yield item
