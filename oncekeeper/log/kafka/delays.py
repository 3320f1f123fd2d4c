"""Delayed tasks on Kafka. They are stored in a compacted topic, and found by an index on this machine's disk.

    defer    records, confirmed by the brokers; then the position of the queue may pass them
    move     the same records with another time
    drop     tombstones
    enqueue  appended to the queue anew, then tombstones: a crash in between leaves a task twice, and one claim wins

Every write also waits until it is in the index of this process, so that the writer can find it. Reads use an index
that has reached the end of the topic after the call began (oncekeeper/log/kafka/delay_follower.py).

Kafka cannot write to several partitions all or none. If a call fails in the middle, the stored part is valid, and
the caller repeats the call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgspec
from attrs import define

from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import Deferral, LogPosition, WaitRow, enqueued, fetch_page, gathered
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.delay_follower import FollowedReads
from oncekeeper.log.kafka.delay_index import MOVE, PUT
from oncekeeper.log.kafka.delay_records import ended, waiting
from oncekeeper.log.kafka.sender import Sender, nothing_sent
from oncekeeper.log.kafka.topic_rules import Topic
from oncekeeper.log.port import Appended, Fetched, UnknownAppend
from oncekeeper.message.envelope import TaskBatch

WRITE_S = 10.0
READ_S = 3.0  # short, because a person or a program waits for the answer
Records = Iterator[dict[str, Any]]


@define(eq=False, slots=False)
class KafkaDelays(FollowedReads):
    """The WaitStore on Kafka. Only one thread at a time may use it."""

    _append_to: Callable[[Sequence[tuple[int, TaskBatch]]], list[Appended]]
    _admin: Admin
    _topic: Topic
    _sender: Sender

    def close(self) -> None:
        super().close()
        self._sender.close()

    def _be_current(self, decides: bool) -> None:
        self.catch_up(READ_S)

    def catch_up(self, within_s: float = WRITE_S) -> None:
        """Waits until the index has everything that is in the topic now. Raises LogUnusable."""
        places = [(self._topic.name, source) for source in range(self._topic.partitions)]
        ends = self._admin.ends(places)
        self._follower.wait({source: end for (_, source), end in ends.items()}, within_s)

    # --- writing ------------------------------------------------------------------------------------------------

    def _send(self, records: Iterable[dict[str, Any]]) -> None:
        with nothing_sent():
            self._sender.send_each(records, self._topic.message_bytes_max)
        try:
            self.catch_up()
        except LogUnusable as error:
            raise UnknownAppend(f"stored, but not indexed: {error}") from error

    def _waiting(self, kind: str, row: WaitRow, batch: TaskBatch) -> Records:
        sources = self._topic.partitions
        by = self._follower.name
        place = row.partition, row.offset, row.due_ms, row.then
        return waiting(self._topic.name, sources, kind, *place, batch, by, self._follower.ring)

    def _end(self, rows: Iterable[WaitRow]) -> None:
        tombstones: list[dict[str, Any]] = []
        with nothing_sent():
            for row in rows:
                tasks = self.ask(lambda file: file.ids(row))  # noqa: B023  # the lambda is called at once
                tombstones += ended(self._topic.name, self._topic.partitions, row.partition, tasks)
        if tombstones:
            self._send(tombstones)

    def defer(self, tasks: Sequence[Deferral]) -> None:
        if not tasks:
            return
        free: list[tuple[WaitRow, TaskBatch]] = []
        displaced: list[tuple[int, TaskBatch]] = []
        with nothing_sent():
            self.catch_up()
            for task in tasks:
                for row, batch, taken in self._places(task):
                    if not taken:
                        free.append((row, batch))
                    elif [task_id for _, task_id in taken] != list(batch.ids):
                        displaced.append((task.partition, batch))
        if displaced:
            # The queue's topic was deleted and created again, and tasks of the old topic wait at the same offsets.
            # Append the new tasks again, so that they get other offsets.
            self._append_to(displaced)
        while free:
            self._send(record for row, batch in free for record in self._waiting(PUT, row, batch))
            free = [part for row, batch in free for part in self._overruled(row, batch)]

    def _overruled(self, put: WaitRow, batch: TaskBatch) -> Iterator[tuple[WaitRow, TaskBatch]]:
        """Yields the parts that wait for another time in the index, because another process wrote records for them
        first.

        Compaction keeps only the last record of a task, which is ours. So our record must have the time that is in
        the index. Otherwise the next index that is built from the topic would undo a reschedule.
        """
        for row in self._rows_at(LogPosition(put.partition, put.offset, put.count)):
            if (row.due_ms, row.then) != (put.due_ms, put.then):
                yield row, batch.part(row.offset - put.offset, row.count)

    def _places(self, task: Deferral) -> Iterator[tuple[WaitRow, TaskBatch, list[tuple[int, TaskId]]]]:
        """Yields the parts of these tasks, each with the ids that wait there already, usually because the tasks
        were read before a crash."""

        def part(start: int, count: int) -> tuple[WaitRow, TaskBatch]:
            row = WaitRow(task.due_ms, task.partition, start, count, task.then)
            return row, task.batch.part(start - task.offset, count)

        at = task.offset
        end = task.offset + len(task.batch)
        for row in self._rows_at(LogPosition(task.partition, at, end - at)):
            if row.offset > at:
                yield *part(at, row.offset - at), []
            yield *part(row.offset, row.count), self.ask(lambda file: file.ids(row))  # noqa: B023
            at = row.end
        if end > at:
            yield *part(at, end - at), []

    def move(self, places: Sequence[LogPosition], due_ms: int, was_ms: int | None = None) -> int:
        with nothing_sent():
            self.catch_up()
            standing = [row for row in self._standing(places) if was_ms in (None, row.due_ms)]
            found = self.ask(lambda file: file.fetch(standing))
        moved = [
            (msgspec.structs.replace(row, due_ms=due_ms), item.batch)
            for row, item in found
            if isinstance(item, Fetched)
        ]
        if moved:
            self._send(record for row, batch in moved for record in self._waiting(MOVE, row, batch))
        return sum(row.count for row, _ in moved)

    def _standing(self, places: Iterable[LogPosition]) -> list[WaitRow]:
        return [row for place in gathered(places) for row in self._rows_at(place)]

    def _rows_at(self, place: LogPosition) -> list[WaitRow]:
        return self.ask(lambda file: file.standing(place))

    def drop(self, places: Iterable[LogPosition]) -> int:
        with nothing_sent():
            standing = self._standing(places)
        self._end(standing)
        return sum(row.count for row in standing)

    def enqueue(self, rows: Sequence[WaitRow]) -> list[Appended]:
        appended: list[Appended] = []
        while rows:
            with nothing_sent():
                found, count = fetch_page(self, rows)
            # Leave messages that cannot be decoded. The node makes dead letters of them when it fetches them.
            standing = [(row, item) for row, item in found if isinstance(item, Fetched)]
            again = [(row.partition, enqueued(item.batch, row.due_ms)) for row, item in standing]
            appended += self._append_to(again)
            self._end(row for row, _ in standing)
            rows = rows[count:]
        return appended
