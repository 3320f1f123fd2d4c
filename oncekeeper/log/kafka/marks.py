"""Notices that a partition has lost records which were read, even if new ones have their offsets now.

A single broker loses its newest records in a power cut, and a cluster of brokers loses them in an unclean leader
election. New records then get the same offsets. A reader that goes on from its position would skip them.

The epoch of the partition's leader does not always show this: a single broker of Kafka 3.9 keeps it across a crash.
So a reader keeps a *mark* of a record that it has read, and reads that record again whenever a broker may have
restarted: when it begins, and after each new connection. Kafka only loses the end of a partition. So if that record
is still there, all earlier records are still there, too.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import google_crc32c
from confluent_kafka import Message

# Without a mark, this many offsets below the position are read again for their epoch: one of a task, and one of a
# transaction's marker.
LOOK_BACK = 2
MARKS_MAX = 256  # for each partition
_COMMITTED = re.compile(r"1 (\d{1,19}) (\d{1,19}) (\d{1,10})")  # format, position, and the mark


class RecordMark(NamedTuple):
    offset: int
    checksum: int
    """The checksum of the record's timestamp, key and value."""


def mark_of(record: Message) -> RecordMark:
    head = b"%d %b " % (record.timestamp()[1], record.key() or b"")
    return RecordMark(
        record.offset() or 0, google_crc32c.extend(google_crc32c.value(head), record.value() or b"")
    )


def epoch_of(given: int | None) -> int:
    """Returns the epoch for a ``TopicPartition``, which has -1 for an unknown one."""
    return -1 if given is None else given


class QueueMarks:
    """The marks of one partition of a queue. One is committed with each position, so that the next owner has it."""

    def __init__(self, position: int, low: int, epoch: int = -1, metadata: str | None = None) -> None:
        """``epoch`` and ``metadata`` were committed with the position. Kafka has nothing below ``low``."""
        self.epoch = epoch
        """The epoch of the leader that sent the last record."""
        self._marks: deque[RecordMark] = deque()
        self._low = 0
        found = _COMMITTED.fullmatch(metadata or "")
        # Tools that copy a group to other brokers change the positions, and keep the metadata.
        if found is not None and int(found[1]) == position:
            self._marks.append(RecordMark(int(found[2]), int(found[3])))
        self.check_from(position, low)

    def check_from(self, position: int, low: int = 0) -> None:
        """Begins a check, which reads from ``start``. All below ``position`` was read before."""
        self._low = max(self._low, low)
        if self._marks and self._marks[-1].offset < self._low:
            self._marks.clear()  # retention has deleted their records
        self._position = position
        self._epoch_before = self.epoch
        self._last = self._awaited = self._marks[-1] if self._marks else None
        self._is_checking = True
        self.start = min(self._last.offset, position) if self._last else max(position - LOOK_BACK, self._low)

    @property
    def known_end(self) -> int:
        """The offset up to which the partition had records when the check began."""
        return max(self._position, self._last.offset + 1 if self._last else 0)

    def misses_mark(self, end: int) -> bool:
        """Whether a partition that ends here lacks the record that the check waits for."""
        return self._awaited is not None and end <= self._awaited.offset

    def knows_as_deleted(self, offset: int) -> bool:
        """Whether the partition began above this offset when the check began. Then the check does not read it."""
        return offset < self._low

    def is_below_position(self, low: int) -> bool:
        """Whether a partition that begins here has only lost records that the check wanted to read again."""
        return self._is_checking and self.start < low <= self._position

    def take(self, records: Sequence[Message]) -> bool:
        """Notes the next records. Returns False if they differ from the records that were read at these offsets
        before."""
        if self._is_checking and not self._agrees(records):
            return False
        newest = records[-1]
        self.epoch = max(self.epoch, epoch_of(newest.leader_epoch()))
        if self._awaited is None and (newest.offset() or 0) >= self._position - 1:
            if len(self._marks) == MARKS_MAX or (self._marks and self._marks[-1].offset == newest.offset()):
                self._marks.pop()  # a later mark proves all that an earlier one does
            self._marks.append(mark_of(newest))
        return True

    def _agrees(self, records: Sequence[Message]) -> bool:
        for record in records:
            offset = record.offset() or 0
            if offset < self._position and epoch_of(record.leader_epoch()) > self._epoch_before >= 0:
                return False
            if self._awaited is not None:
                if offset >= self._awaited.offset:
                    if mark_of(record) != self._awaited:
                        return False
                    self._awaited = None
            elif offset >= self._position:
                self._is_checking = False
                break
            elif self._last is not None:
                return False  # only markers of transactions were between the last record and the position
        return True

    def metadata(self, position: int) -> str:
        """Returns what to commit with this position: the mark of the record before it, or of a later one."""
        while len(self._marks) > 1 and self._marks[0].offset < position - 1:
            self._marks.popleft()
        return f"1 {position} {self._marks[0].offset} {self._marks[0].checksum}" if self._marks else ""
