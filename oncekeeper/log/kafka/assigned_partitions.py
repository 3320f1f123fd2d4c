"""The partitions that Kafka's consumer group has assigned to this node, and how far each was read.

group.py keeps the node in the group, and polls. The records that it gets are checked and decoded here, and go to
*buffers*, from which the node reads (buffers.py). A partition's *position* is the offset at which its next owner
would begin, and to *commit* is to store it in Kafka. ``number`` is our number for a partition of a topic, a
``place`` is Kafka's name for it, and ``low`` is the lowest offset that Kafka still has.

No offset is skipped by mistake. A buffer has all offsets from the position at which it was opened. Offsets without
a record become a Gap. If Kafka has deleted tasks that were not committed, the partition is *stuck*: nothing more of
it is read until a person accepts the loss (``Group.skip``). The same holds if Kafka has lost its newest records
(marks.py).

Nodes do not wait for the answer to a commit. One that fails is sent again. If the partition moves before that, some
tasks are read again, and the ledger knows that they were executed.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable

from attrs import define
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.log.kafka.buffers import Buffers
from oncekeeper.log.kafka.consumer import (
    by_partition,
)
from oncekeeper.log.kafka.marks import QueueMarks, epoch_of
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.records import items
from oncekeeper.log.port import Item

_log = logging.getLogger("oncekeeper.kafka")

ASK_S = 5.0  # the longest wait for a broker's answer about offsets
LAST_COMMIT_S = 2.0  # the longest wait for the answers to commits, when the node leaves the group
COMMIT_AGAIN_S = 1.0  # how soon a commit that has failed is sent again


@define(eq=False, slots=False, repr=False)
class AssignedPartitions:
    """Only the group's thread may call the methods, except ``alarm``."""

    _names: Names
    _ring: KeyRing  # the keys for encrypted records
    _buffers: Buffers
    _client: Callable[[], Consumer]
    """Returns Kafka's client. The group makes a new one each time that it joins."""
    _on_change: Callable[[], None]
    """Called after a partition was given up, got stuck, or goes on."""
    _on_error: Callable[[KafkaError], None]
    """Gets the errors among the records that are not about offsets. It may raise."""

    def __attrs_post_init__(self) -> None:
        self.positions: dict[int, int] = {}
        """The partitions that are not stuck, each with the position from which the node began to read it."""
        self._marks: dict[int, QueueMarks] = {}
        """For each partition, checksums of records that were read. If one of these records is gone or different,
        Kafka has lost tasks."""
        self._uncommitted = 0  # how many commits have no answer yet
        self._sent: dict[int, int] = {}
        """For each partition, the position of its last commit, whatever the answer was."""
        self._again_at = math.inf
        """When these are sent again because a commit has failed (monotonic clock); infinite if none has."""
        self._refusal = ""  # why the last commit has failed; empty if it has not

    # --- getting and losing partitions ------------------------------------------------------------------------

    def assign(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        """Begins to read new partitions at their committed positions. Does not call ``on_change``."""
        committed = consumer.committed(
            [TopicPartition(place.topic, place.partition) for place in places], timeout=ASK_S
        )
        starts = []
        blocked = []
        new = []
        positions: dict[int, int] = {}
        for place in committed:
            if place.error is not None:
                raise KafkaException(place.error)
            number = self._names.number(place.topic, place.partition)
            low = self._low(number)
            if 0 <= place.offset < low:
                self._block(number, place.offset, low)
                blocked.append(place)
            elif place.offset < 0:
                # There is no committed position: the partition is new, or Kafka has deleted the group's old
                # positions. Begin with the first record that is left. The ledger knows which tasks were executed,
                # so none runs twice.
                if low > 0:
                    _log.warning(
                        "%s: Kafka knows no position and holds nothing below %d: going on from there",
                        self._names.shown(number),
                        low,
                    )
                place.offset = low
                new.append(number)
            at = max(place.offset, low)
            marks = self._marks[number] = QueueMarks(at, low, epoch_of(place.leader_epoch), place.metadata)
            positions[number] = at
            starts.append(TopicPartition(place.topic, place.partition, marks.start))
        consumer.incremental_assign(starts)
        if blocked:
            consumer.pause([TopicPartition(place.topic, place.partition) for place in blocked])
        self._buffers.open(positions, new)
        stuck = self._buffers.stuck
        self.positions |= {number: at for number, at in positions.items() if number not in stuck}

    def revoke(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        """Stops reading partitions that the group takes away."""
        self.give_up([self._names.number(place.topic, place.partition) for place in places])
        consumer.resume(places)  # The client would remember a pause when the partition comes back.
        consumer.incremental_unassign(places)

    def give_up(self, numbers: list[int]) -> None:
        """Forgets these partitions, and the tasks fetched from them."""
        self._buffers.close(numbers)
        for number in numbers:
            self.positions.pop(number, None)
            self._marks.pop(number, None)
            self._sent.pop(number, None)
        self._on_change()

    def _place(self, partition: int) -> TopicPartition:
        return TopicPartition(*self._names.place(partition))

    # --- reading ----------------------------------------------------------------------------------------------

    def resume(self) -> bool:
        """Continues partitions that have room again. Returns whether others are still paused."""
        again, others = self._buffers.with_room()
        if again:
            self._client().resume([self._place(number) for number in again])
        return others

    def take(self, records: list[Message]) -> set[int]:
        """Puts the records of a poll into the buffers. Returns the partitions that have more to read now."""
        grown = set()
        for (topic, kafka_partition), some in by_partition(records).items():
            number = self._names.number(topic, kafka_partition)
            if self._take(number, topic, kafka_partition, some):
                grown.add(number)
        return grown

    def read_again(self, records: list[Message]) -> None:
        """Checks all partitions, because a broker may have restarted. ``records`` may be from before and after
        that, so they are fetched again."""
        for (topic, kafka_partition), some in by_partition(records).items():
            errors = [record for record in some if _is_failure(record)]
            self._take(self._names.number(topic, kafka_partition), topic, kafka_partition, errors)
        for number in self.positions:
            marks = self._marks[number]
            marks.check_from(self._buffers.fetched_up_to(number))
            try:
                self._client().seek(TopicPartition(*self._names.place(number), marks.start))
            except KafkaException:  # the client does not fetch this partition at the moment
                self._read_from(number, marks.start)

    def _take(self, number: int, topic: str, kafka_partition: int, records: list[Message]) -> bool:
        found: list[Item] = []
        end = -1
        tasks = []
        is_refused = False
        for record in records:
            error = record.error()
            if error is None:
                tasks.append(record)
            elif error.code() == KafkaError._PARTITION_EOF:
                end = record.offset() or 0
            elif error.code() == KafkaError._AUTO_OFFSET_RESET:
                self._out_of_range(number, record.offset())
                is_refused = True  # the partition has stopped, or these records are fetched again
            else:
                self._on_error(error)
        if is_refused or number not in self.positions or self._has_lost_tasks(number, tasks, end):
            return False
        if tasks:
            # Decode without holding the lock, because this takes most of the time.
            queue = self._names.queue(topic)
            found = items(number, topic, kafka_partition, tasks, queue, self._ring, keep_locked=True)
        is_new, pause = self._buffers.add(number, found, end)
        if pause:
            self._client().pause([self._place(number)])
        return is_new

    def _read_from(self, number: int, offset: int) -> TopicPartition:
        place = self._place(number)
        self._client().incremental_unassign([self._place(number)])
        place.offset = offset
        self._client().incremental_assign([place])
        return place

    # --- committing -------------------------------------------------------------------------------------------

    def commit(self, consumer: Consumer) -> None:
        """Sends the positions that the node has asked to commit, and does not wait."""
        positions = self._buffers.take_commits()
        self._sent |= positions
        if time.monotonic() >= self._again_at:
            self._again_at = math.inf
            positions = self._sent  # the client leaves out those that the broker has confirmed
        stored = False
        for number, position in positions.items():
            topic, partition = self._names.place(number)
            marks = self._marks[number]
            place = TopicPartition(topic, partition, position, marks.metadata(position), marks.epoch)
            with contextlib.suppress(KafkaException):  # the partition is being taken from this node
                consumer.store_offsets(offsets=[place])
                stored = True
        if stored:
            self._uncommitted += 1
            consumer.commit(asynchronous=True)

    def last_commit(self, consumer: Consumer) -> None:
        """Waits a little for the answers to the last commits."""
        self.commit(consumer)
        until = time.monotonic() + LAST_COMMIT_S
        while self._uncommitted > 0 and time.monotonic() < until:
            consumer.consume(1, 0.05)

    def on_commit(self, error: KafkaError | None, places: list[TopicPartition]) -> None:
        """The client calls this with the answer to each commit."""
        self._uncommitted -= 1
        errors = filter(None, (error, *(place.error for place in places)))
        refusal = next((each.str() for each in errors if each.code() != KafkaError._NO_OFFSET), "")
        if refusal:
            # A partition without new tasks gets no further commit. Its old position would stay until retention has
            # deleted those records, and its next owner would take them for lost.
            self._again_at = min(self._again_at, time.monotonic() + COMMIT_AGAIN_S)
            if refusal != self._refusal:
                _log.info("a commit was refused: %s", refusal)
        self._refusal = refusal

    # --- tasks that Kafka has deleted or lost -----------------------------------------------------------------

    def _has_lost_tasks(self, number: int, tasks: list[Message], end: int) -> bool:
        """Stops the partition if records that were read before are gone, or new records have their offsets."""
        marks = self._marks[number]
        is_replaced = bool(tasks) and not marks.take(tasks)
        # A new leader may for a moment send an end that is too low. Its answer to a direct question is always
        # right, so ask before stopping the partition.
        is_cut = end >= 0 and marks.misses_mark(end) and marks.misses_mark(self._bounds(number)[1])
        if is_replaced or is_cut:
            self._stop(number, marks.known_end, self._low(number))
        return is_replaced or is_cut

    def _out_of_range(self, number: int, offset: int | None) -> None:
        """The broker has refused to read at this offset, and the client has stopped fetching the partition."""
        if number not in self.positions:
            return
        position = self._buffers.fetched_up_to(number)
        low = self._low(number)
        marks = self._marks[number]
        # A seek discards the records of an earlier read, but not its refusal.
        is_outdated = offset is not None and marks.knows_as_deleted(offset) and low <= position
        if is_outdated or marks.is_below_position(low):
            # Retention has deleted the records below the position, which were to be read again. None is lost.
            marks.check_from(position, low)
            self._read_from(number, marks.start)
        else:
            self._stop(number, position, low)

    def _bounds(self, number: int) -> tuple[int, int]:
        low, high = self._client().get_watermark_offsets(self._place(number), timeout=ASK_S, cached=False)
        return int(low), int(high)

    def _low(self, number: int) -> int:
        return self._bounds(number)[0]

    def _stop(self, number: int, position: int, low: int) -> None:
        self._block(number, position, low)
        self._client().pause([self._place(number)])

    def _block(self, number: int, position: int, low: int) -> None:
        self._buffers.block(number, position, low)
        _log.error("%s", self.alarm(number, position, low))
        if self.positions.pop(number, None) is not None:
            self._on_change()

    def alarm(self, number: int, position: int, low: int) -> str:
        """Says, for people, why a partition is stuck, and what to do."""
        if position < low:
            lost = f"Kafka deleted offsets {position} to {low - 1} before they were run"
        else:
            lost = f"Kafka has lost its newest tasks, some of those before offset {position}"
        return (
            f"partition {number} ({self._names.shown(number)}): {lost}; "
            f"it waits until somebody accepts that: oncekeeper queue skip {number}"
        )

    def skip_stuck(self) -> None:
        """Continues the stuck partitions whose loss a person has accepted."""
        for number in self._buffers.take_skips():
            low = self._low(number)
            place = self._read_from(number, low)
            self._client().resume([self._place(number)])
            self._client().store_offsets(offsets=[place])
            self._client().commit(asynchronous=True)
            self._uncommitted += 1
            self._sent[number] = low
            self._buffers.reopen(number, low)
            self._marks[number] = QueueMarks(low, low)  # An accepted loss must not stop the partition again.
            self.positions[number] = low
            _log.warning("%s: goes on from %d, as told", self._names.shown(number), low)
            self._on_change()


def _is_failure(record: Message) -> bool:
    error = record.error()
    return error is not None and error.code() != KafkaError._PARTITION_EOF
