"""Finds tasks by id in the topics of the queues. Kafka has no index, so a search reads them."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

from attrs import define, field

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin, Place
from oncekeeper.log.kafka.delays import KafkaDelays
from oncekeeper.log.kafka.names import KafkaAddress, Names
from oncekeeper.log.kafka.queue_partitions import QueuePartitions
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.records import items
from oncekeeper.log.kafka.unpassed_keys import UnpassedKeys
from oncekeeper.log.locating import valid_copy
from oncekeeper.log.partitioning import partition_of_key
from oncekeeper.log.port import (
    Fetched,
    Located,
)
from oncekeeper.message.envelope import TaskBatch

FIND_RECORDS_MAX = 2_000_000
FIND_S = 10.0


@define(eq=False)
class TaskSearch:
    _address: KafkaAddress
    _names: Names
    _partitions: QueuePartitions
    _admin: Admin
    _reader: Callable[[], Reader]
    _delays: Callable[[], KafkaDelays]
    _ring: KeyRing

    _keys: dict[str, UnpassedKeys] = field(factory=dict, init=False)
    """By the name of the topic."""

    def close(self) -> None:
        for keys in self._keys.values():
            keys.close()

    def find(self, task_id: TaskId) -> list[Located]:
        """Returns every place above the committed positions with a task of this id.

        Kafka has no index, so this reads all waiting tasks. It looks for a keyed task first in the partition that
        belongs to the key, and then in all others, because another client may have chosen a different one. Raises
        LogUnusable if it has found nothing after FIND_RECORDS_MAX records or FIND_S seconds.
        """
        here = self._partitions.places()
        standing = self._partitions.standing(here)
        lows = self._admin.lows(here)
        ends = self._admin.ends(here)
        starts = {place: max(standing.get(place, 0), lows[place]) for place in here}
        open_places = {place: at for place, at in starts.items() if at < ends[place]}
        until = time.monotonic() + FIND_S
        if isinstance(task_id, bytes):
            counts = Counter(topic for topic, _ in here)
            likely = {
                place: at
                for place, at in open_places.items()
                if place[1] == partition_of_key(task_id, counts[place[0]])
            }
            if found := self._find(task_id, likely, until):
                return found
        return self._find(task_id, open_places, until)

    def _find(self, task_id: TaskId, places: Mapping[Place, int], until: float) -> list[Located]:
        if not places:
            return []
        found: list[Located] = []
        for some, looked in self._search({task_id}, places):
            found += some
            if looked > FIND_RECORDS_MAX or time.monotonic() > until:
                if found:
                    break
                raise LogUnusable(
                    f"{self._address}: task {id_text(task_id)} is not among the first {looked} tasks that wait, "
                    "and more were not looked at"
                )
        return sorted(found, key=lambda located: (located.partition, located.offset))

    def find_passed(self, ids: Sequence[TaskId]) -> dict[TaskId, TaskBatch]:
        """Searches the newest FIND_RECORDS_MAX records below the committed positions, and those above them, for
        FIND_S seconds."""
        here = self._partitions.places()
        standing = self._partitions.standing(here)
        lows = self._admin.lows(here)
        ends = self._admin.ends(here)
        share = FIND_RECORDS_MAX // max(1, sum(at > lows[place] for place, at in standing.items()))
        starts = {
            place: max(lows[place], standing.get(place, 0) - share)
            for place in here
            if lows[place] < ends[place]
        }
        found: dict[TaskId, TaskBatch] = {}
        if not starts:
            return found
        wanted = set(ids)
        until = time.monotonic() + FIND_S
        for some, _ in self._search(wanted, starts):
            for each in some:
                (task_id,) = each.batch.ids
                found[task_id] = valid_copy([found.get(task_id, each.batch), each.batch])
            # The first submit of a key may stand in any partition.
            is_complete = len(found) == len(wanted) and not any(
                batch.per and batch.keys for batch in found.values()
            )
            if is_complete or time.monotonic() > until:
                break
        return found

    def earlier_submits(self, read: Sequence[Fetched], read_s: float) -> dict[TaskId, TaskBatch]:
        try:
            topic, partition = self._partitions.place(read[0].partition)
        except ValueError:  # the topic does not exist any more
            return {}
        if topic not in self._keys:
            self._keys[topic] = UnpassedKeys(
                topic, self._names, self._admin, self._reader, self.passed, self._ring
            )
        return self._keys[topic].earlier(
            partition, [key for item in read for key in item.batch.ids.keys], read_s
        )

    def passed(self, topic: str) -> dict[Place, int]:
        """Returns the committed positions of a topic, once our index has the tasks that were stored below them."""
        places = [place for place in self._partitions.places() if place[0] == topic]
        standing = self._partitions.standing(places)
        lows = self._admin.lows(places)
        self._delays().catch_up()
        return {place: max(standing.get(place, 0), lows[place]) for place in places}

    def _search(self, ids: set[TaskId], starts: Mapping[Place, int]) -> Iterator[tuple[list[Located], int]]:
        """Reads to the ends. After each round, yields the tasks found in it, and the number of records so far."""
        names_one = re.compile("|".join(f'"{id_text(each)}"' for each in ids).encode()).search
        has_keys = any(isinstance(each, bytes) for each in ids)
        looked = 0
        for records in self._reader().scan(starts):
            found = []
            for record in records:
                value = record.value()
                # Skip most records without decoding them. A number as id is always in the message; the id of a key
                # may be missing.
                if value is None or (not names_one(value) and (not has_keys or b'"id":"k' in value)):
                    continue
                topic = record.topic() or ""
                partition = record.partition() or 0
                number = self._names.number(topic, partition)
                for item in items(number, topic, partition, [record], self._names.queue(topic), self._ring):
                    if isinstance(item, Fetched) and next(iter(item.batch.ids)) in ids:
                        found.append(Located(number, item.base, item.batch))
            looked += len(records)
            yield found, looked
