"""Finds tasks by their ids in the topics of the queues, the newest first.

A producer usually repeats a task soon after the first submit, and a task usually starts soon after it. So a search
reads the last records of all partitions before that moment, then a larger window before those, and so on.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter

from attrs import define
from confluent_kafka import Message

from oncekeeper.dedup.ids import Ids, id_text
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.fingerprints import arguments_of, has_own_number
from oncekeeper.log.kafka.admin import Admin, Place
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.queue_partitions import QueuePartitions
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.records import items
from oncekeeper.log.port import EndedTask, Fetched
from oncekeeper.message.envelope import TaskBatch

SEARCH_S = 10.0
FIRST_WINDOW = 1_000  # records of each partition
_GROWTH = 4
ENDED_S = 3.0  # a person or a program waits for this search
ENDED_WINDOW = 100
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
        for records in self._backwards(self._admin.ends(self._partitions.places()), FIRST_WINDOW):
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

    def ended_task(self, task: EndedTask) -> TaskBatch | None:
        """See ``TaskLog.ended_task``. It gives up after ENDED_S."""
        until_s = time.monotonic() + ENDED_S
        name = f'"{id_text(task.id)}"'.encode()
        is_keyed = isinstance(task.id, bytes)
        copies: list[tuple[int, TaskBatch]] = []
        for records in self._backwards(self._ends_at(task), ENDED_WINDOW):
            # Another producer's record may have a key, and no id.
            named = (
                each
                for each in records
                if name in (value := each.value() or b"") or (is_keyed and b'"id":"k' not in value)
            )
            for item in (each for each in self._tasks(named) if list(each.batch.ids) == [task.id]):
                is_ours = task.arguments is None and not is_keyed and has_own_number(item.batch)
                if is_ours or task.arguments == arguments_of(item.batch, item.batch.bodies[0]):
                    return item.batch
                copies.append((item.stored_ms, item.batch))
            if time.monotonic() > until_s:
                return None  # an older copy may be the one that ran
        return min(copies, key=itemgetter(0))[1] if copies and task.arguments is None else None

    def _ends_at(self, task: EndedTask) -> dict[Place, int]:
        """The ends are a little later than the task, because timestamps come from the producers' clocks."""
        places = [
            each for each in self._partitions.places() if task.queue in ("", self._names.queue(each[0]))
        ]
        ends = self._admin.ends(places)
        later = self._admin.since(places, task.stored_by_ms)
        return {
            place: end if later[place] < 0 else min(end, later[place] + ENDED_WINDOW)
            for place, end in ends.items()
        }

    def _backwards(self, ends: dict[Place, int], window: int) -> Iterator[list[Message]]:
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
            topic = record.topic() or ""
            partition = record.partition() or 0
            number = self._names.number(topic, partition)
            queue = self._names.queue(topic)
            for item in items(number, topic, partition, [record], queue, self._ring, keep_locked=True):
                if isinstance(item, Fetched):
                    yield item
