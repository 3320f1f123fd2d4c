"""Results or histories in a compacted topic, to be found by id. Their records have the form of parked tasks
(parked.py). An id has its own partition (spreading.py), in which its records have one order.

Kafka cannot search. So each node has an index of the topic on its disk, which it keeps about a second behind
(index_keeper.py). The node's workers use that file, too. A process reads from the brokers only the *tail*: what
came after the index, in the partitions that it asks about. So its start does not take longer with more history.

A reader never waits for the node, and never writes to the index. If that is missing, damaged, too old or of another
topic, the tail is the whole partition. Each answer has all that was stored before the question.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from attrs import define, field

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.parked import record_of
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.record_index import (
    CopiedSpan,
    IndexedRecord,
    Question,
    RecordIndex,
    is_damage,
    note_damage,
)
from oncekeeper.log.kafka.sender import Sender, nothing_sent
from oncekeeper.log.kafka.spreading import partition_of
from oncekeeper.log.kafka.topic_rules import Topic
from oncekeeper.log.port import ParkedTask
from oncekeeper.log.sealed_parking import open_parked, seal_parked, show_parked
from oncekeeper.message.times import wall_ms

TAIL_OFFSETS = 10_000
"""A tail begins anew when the index has so many of its offsets, too."""
DROPPED_AT_ONCE = 2_000


class Selected(NamedTuple):
    standing: list[IndexedRecord]
    replaced: list[IndexedRecord]
    """Records of the index that the tail has deleted, or has, too."""


@define(eq=False, slots=False)
class KeptTopic:
    """Writes raise Unsent or UnknownAppend, and reads raise LogUnusable. It owns its sender."""

    _kind: str
    _topic: Topic
    _partitions: int
    """How many of the topic's partitions are used."""
    _admin: Admin
    _reader: Callable[[], Reader]
    _sender: Sender
    _ring: KeyRing
    _index_file: Path | None

    _tail: RecordIndex | None = field(default=None, init=False)

    def close(self) -> None:
        self._close_tail()
        self._sender.close()

    def _close_tail(self) -> None:
        if self._tail is not None:
            self._tail.close()
            self._tail = None

    # --- writing ------------------------------------------------------------------------------------------------

    def add(self, tasks: Sequence[ParkedTask]) -> None:
        """Stores records behind the earlier ones of their ids. Records of different ids have no order."""
        self._send(
            record_of(self._topic.name, task, partition_of(task.id, self._partitions))
            for task in seal_parked(self._ring, tasks)
        )

    def drop(self, tasks: Sequence[ParkedTask]) -> None:
        """Deletes these records, and the earlier ones of their ids. Later ones stay."""
        with nothing_sent():
            by_id = self._records_of(ids_of({task.id for task in tasks})) if tasks else {}
        wanted = set(tasks)
        dropped: list[IndexedRecord] = []
        for records in by_id.values():
            ends = [
                at
                for at, each in enumerate(records, 1)
                if show_parked(self._ring, self._task(each)) in wanted
            ]
            dropped += records[: max(ends, default=0)]
        self._erase(dropped)

    def drop_before(self, before_ms: int) -> None:
        """Deletes the records that were stored before this time."""
        clause = "at_ms < ? AND (at_ms, place) > (?, ?) ORDER BY at_ms, place LIMIT ?"
        cursor = -1, -1
        while True:
            with nothing_sent():
                question = clause, (before_ms, *cursor, DROPPED_AT_ONCE)
                found = self._select(range(self._partitions), [question], with_messages=False)
            page = sorted((each.at_ms, each.place) for some in found for each in some)[:DROPPED_AT_ONCE]
            if not page:
                return
            cursor = page[-1]
            self._erase(sorted(each for each in found.standing if (each.at_ms, each.place) <= cursor))

    def _erase(self, records: Sequence[IndexedRecord]) -> None:
        if records:
            self._send(
                {
                    "topic": self._topic.name,
                    "partition": each.partition,
                    "key": f"{self._kind}/{id_text(each.id)}/".encode() + each.digest,
                    "value": None,
                }
                for each in records
            )

    def _erase_in_order(self, records: Sequence[IndexedRecord]) -> None:
        """Deletes a record only after all before it, also if they are in other partitions."""
        for _, some in groupby(records, key=lambda each: each.partition):
            self._erase(list(some))

    def _send(self, records: Iterable[dict[str, Any]]) -> None:
        self._sender.send_each(records, self._topic.message_bytes_max)

    # --- questions ----------------------------------------------------------------------------------------------

    def find(self, ids: Ids, also_older: bool = False) -> list[ParkedTask]:
        """Returns the newest record of each id; with ``also_older`` all its records, the oldest first."""
        return [
            open_parked(self._ring, self._task(each))
            for records in self._records_of(ids).values()
            for each in (records if also_older else records[-1:])
        ]

    def _task(self, record: IndexedRecord) -> ParkedTask:
        return ParkedTask(self._kind, record.id, record.message, record.reason, record.at_ms)

    def _records_of(self, ids: Ids) -> dict[TaskId, list[IndexedRecord]]:
        """Returns the records of each id that has any, the oldest first."""
        questions: list[Question] = [("id BETWEEN ? AND ?", (at, at + count - 1)) for at, count in ids.runs]
        questions += [("id = ?", (key,)) for key in dict.fromkeys(ids.keys)]
        numbers = (each for at, count in ids.runs for each in range(at, at + min(count, self._partitions)))
        samples: list[TaskId] = [*numbers, *ids.keys]
        partitions = {partition_of(each, self._partitions) for each in samples}
        found: dict[TaskId, list[IndexedRecord]] = {}
        standing = {each.place: each for each in self._select(partitions, questions).standing}
        for each in sorted(
            standing.values(), key=lambda each: (isinstance(each.id, bytes), each.id, each.place)
        ):
            found.setdefault(each.id, []).append(each)
        return found

    def _select(
        self, partitions: Collection[int], questions: Sequence[Question], with_messages: bool = True
    ) -> Selected:
        """Asks the index and the tail. A limit in a question applies to each of the two."""
        now_ms = wall_ms()
        # Ask the index before the brokers, so that it cannot be ahead of their answer.
        indexed, older = self._ask_index(questions, with_messages, now_ms)
        try:
            tail = self._tail = self._tail or RecordIndex.to_write(self._topic, None)
            spans = self._read_tail(tail, {each: indexed.get(each) for each in partitions}, now_ms)
            found = Selected(
                [each for each in tail.select(questions, with_messages) if each.partition in spans], []
            )
            for each in older:
                is_below = each.partition in spans and each.offset < spans[each.partition].start
                (found.standing if is_below and not tail.has_key_of(each) else found.replaced).append(each)
        except sqlite3.Error as error:
            self._close_tail()
            raise LogUnusable(f"the copy of topic {self._topic.name}: {error}") from error
        return found

    def _ask_index(
        self, questions: Sequence[Question], with_messages: bool, now_ms: int
    ) -> tuple[dict[int, CopiedSpan], list[IndexedRecord]]:
        if self._index_file is None:
            return {}, []
        try:
            # Open it for each question: the node may replace the file, and a forked child must not inherit it.
            with closing(RecordIndex.to_read(self._topic, self._index_file)) as index, index.transaction():
                return index.spans(now_ms), index.select(questions, with_messages)
        except sqlite3.Error as error:
            if is_damage(error):
                note_damage(self._index_file)
            return {}, []

    def _read_tail(
        self, tail: RecordIndex, indexed: dict[int, CopiedSpan | None], now_ms: int
    ) -> dict[int, CopiedSpan]:
        """Makes the tail of these partitions reach from the index to their ends. Returns its spans."""
        whole = CopiedSpan(seen_ms=now_ms)
        known = tail.spans(now_ms)
        bases = {partition: span or whole for partition, span in indexed.items()}
        spans = {
            partition: span
            if (span := known.get(partition)) is not None and _goes_on(span, base)
            else tail.begin_anew(partition, base)
            for partition, base in bases.items()
        }
        asked = self._admin.ends((self._topic.name, partition) for partition in spans)
        ends = {partition: end for (_, partition), end in asked.items()}
        while lost := {*tail.read_on(spans, ends, self._admin, self._reader())} - {None}:
            for partition in spans.keys() & lost:
                # Try the index once, because the node may have noticed the loss already.
                spans[partition] = tail.begin_anew(partition, bases[partition])
                bases[partition] = whole
        tail.put_spans({partition: span._replace(seen_ms=now_ms) for partition, span in spans.items()})
        return spans


def _goes_on(tail: CopiedSpan, index: CopiedSpan) -> bool:
    """Whether a tail is kept. While the node builds its index, a long tail must not be read again and again."""
    shared = index.next - tail.start
    return tail.start <= index.next <= tail.next and shared <= max(TAIL_OFFSETS, tail.next - index.next)
