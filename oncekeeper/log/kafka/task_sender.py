"""Divides tasks among the partitions of their queues, checks that they fit, and sends them as records."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from itertools import chain

from attrs import define, field

from oncekeeper.dedup.ids import id_text, joined
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Place
from oncekeeper.log.kafka.names import KafkaAddress, Names
from oncekeeper.log.kafka.records import messages
from oncekeeper.log.kafka.sender import PartitionRecords, Sender, nothing_sent
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.kafka.sizes import (
    RECORD_BYTES,
    largest,
    options_bytes,
)
from oncekeeper.log.kafka.topic_rules import Topic
from oncekeeper.log.kafka.topics import Topics
from oncekeeper.log.partitioning import Turns
from oncekeeper.log.port import (
    Appended,
    TaskResult,
    TooLarge,
    UnknownAppend,
    Unsent,
)
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms

Piece = tuple[Topic, int, TaskBatch]  # tasks for one partition


@define(eq=False)
class TaskSender:
    """``keep_lists`` stores lists of children."""

    _address: KafkaAddress
    _names: Names
    _settings: KafkaSettings
    _topics: Topics
    _sender: Sender
    _keep_lists: Callable[[Sequence[TaskResult]], None]
    _ring: KeyRing

    _turns: dict[str, Turns] = field(factory=dict, init=False)
    """By the name of the topic."""

    def pieces(self, batches: Sequence[TaskBatch]) -> list[Piece]:
        pieces: list[Piece] = []
        with nothing_sent():
            for queue in dict.fromkeys(batch.queue for batch in batches):
                topic = self._topics.of_queue(queue)
                pieces += self._cut([batch for batch in batches if batch.queue == queue], topic)
        return pieces

    def _cut(self, batches: Sequence[TaskBatch], topic: Topic) -> Iterator[Piece]:
        turns = self._turns.get(topic.name)
        if turns is None or turns.partitions != topic.partitions:
            # Otherwise many clients that each submit one task would all use the same partition.
            first = random.randrange(topic.partitions)
            turns = self._turns[topic.name] = Turns(topic.partitions, first, moves_keys=False)
        for partition, piece in turns.rows(batches, wall_ms()):
            yield topic, partition, piece

    @nothing_sent()
    def is_one_batch(self, pieces: Sequence[Piece]) -> bool:
        """Whether the tasks fit into one batch of Kafka, which a broker stores all or none."""
        if len({(topic.name, partition) for topic, partition, _ in pieces}) > 1:
            return False
        (row,) = self._row_of_each_partition(pieces)
        return self._sender.is_one_batch(row.messages, self._limit_of(pieces))

    def send(
        self, pieces: Sequence[Piece], lists: Sequence[TaskResult] = (), in_order: bool = False
    ) -> list[Appended]:
        if not pieces:
            return []
        self.check_sizes(pieces)
        limit = self._limit_of(pieces)
        rows: list[PartitionRecords] = []
        try:
            if lists:
                self._keep_lists(lists)
            if in_order or any(piece.per for _, _, piece in pieces):
                rows = self._row_of_each_partition(pieces)
                self._sender.send_in_order(rows, limit)
            elif all(len(piece.bodies) == 1 for _, _, piece in pieces):  # a row costs more than its task
                rows = self._row_of_each_partition(pieces)
                self._sender.send(rows, limit)
                return self._of_single_tasks(pieces, rows)
            else:
                self._sender.send(self._rows(pieces, rows), limit)
        except LogUnusable as error:
            raise Unsent(str(error)) from error
        except Unsent, UnknownAppend:
            for topic, _, _ in pieces:
                self._topics.forget(topic.name)  # the topic may have been deleted or changed
            raise
        return [appended for row in rows for appended in self._appended(row)]

    def _rows(self, pieces: Sequence[Piece], rows: list[PartitionRecords]) -> Iterator[PartitionRecords]:
        """Yields the rows one after the other, so that each is encoded while earlier ones are being sent."""
        for topic, partition, piece in pieces:
            row = PartitionRecords(topic.name, partition, self._records(piece))
            rows.append(row)
            yield row

    def _row_of_each_partition(self, pieces: Sequence[Piece]) -> list[PartitionRecords]:
        """The tasks are encoded when it is their turn."""
        together: dict[Place, list[TaskBatch]] = {}
        for topic, partition, piece in pieces:
            together.setdefault((topic.name, partition), []).append(piece)
        return [
            PartitionRecords(*place, chain.from_iterable(map(self._records, some)))
            for place, some in together.items()
        ]

    def _records(self, piece: TaskBatch) -> list[dict[str, bytes | None]]:
        if piece.keys:
            return [{"key": key, "value": value} for key, value in messages(piece, self._ring)]
        return [{"value": value} for _, value in messages(piece, self._ring)]

    def _appended(self, row: PartitionRecords) -> Iterator[Appended]:
        """Yields where the tasks of a row were stored. There may be several places, because records of other
        programs can be in between."""
        number = self._names.number(row.topic, row.partition)
        offsets = sorted(row.offsets)
        if offsets[-1] - offsets[0] == len(offsets) - 1:
            yield Appended(number, offsets[0], len(offsets))
        else:
            yield from (Appended(number, *run) for run in joined((offset, 1) for offset in offsets))

    def _of_single_tasks(self, pieces: Sequence[Piece], rows: Sequence[PartitionRecords]) -> list[Appended]:
        """Returns a place for each piece, although they have shared their rows."""
        offsets = {(row.topic, row.partition): iter(sorted(row.offsets)) for row in rows}
        return [
            Appended(self._names.number(topic.name, partition), next(offsets[topic.name, partition]), 1)
            for topic, partition, _ in pieces
        ]

    def limit(self, topic: Topic) -> int:
        """Returns the most bytes of a message that both the topic and our own settings allow."""
        ours = self._settings.get("message.max.bytes")
        return min(topic.message_bytes_max, int(ours) if ours else 1_000_000_000)

    def _limit_of(self, pieces: Sequence[Piece]) -> int:
        topics = {topic.name: topic for topic, _, _ in pieces}
        return min(map(self.limit, (self._topics.default, *topics.values())))

    def check_sizes(self, pieces: Sequence[Piece]) -> None:
        limit = self._limit_of(pieces)
        for topic, _, piece in pieces:
            if max(map(len, piece.bodies)) + options_bytes(piece) + RECORD_BYTES > limit:
                with nothing_sent():
                    self.check_size(piece, [topic])

    def check_size(self, piece: TaskBatch, topics: Sequence[Topic], spare: int = 0) -> None:
        """Raises TooLarge if a task does not fit. Called before anything is sent, because tasks that are stored
        already could not be taken back."""
        room = min(map(self.limit, topics)) - RECORD_BYTES - spare
        if max(map(len, piece.bodies)) + options_bytes(piece) > room:
            task_id, size = largest(piece, self._ring)
            self.check_fit(f"task {id_text(task_id)}", size, topics, spare)

    def check_fit(self, what: str, size: int, topics: Sequence[Topic], spare: int) -> None:
        spare += RECORD_BYTES
        if all(size + spare <= self.limit(topic) for topic in topics):
            return
        for topic in self._topics.describe_again([topic.name for topic in topics]):
            if size + spare > (limit := self.limit(topic)):
                setting = (
                    "its max.message.bytes" if limit == topic.message_bytes_max else "our message.max.bytes"
                )
                raise TooLarge(
                    f"{self._address}: {what} has {size} bytes, topic {topic.name} takes {limit - spare} "
                    f"({setting} is {limit}): nothing was sent"
                )
