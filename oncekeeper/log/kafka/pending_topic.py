"""The records of writes that have begun and not ended (whole_writes.py), in the compacted topic ``PREFIX.pending``.

A pending write has all its tasks, as rows. A large one has several records, its *parts*. Tombstones end it, so the
topic stays small. A reader keeps only the keys and offsets, because nearly every write ends a moment later.

An account that may not create the topic uses ``PREFIX.suspect``, which every log has. Its other readers, and those
of earlier releases, ignore these records.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Callable, Iterable, Sequence

import msgspec
from attrs import define, field
from confluent_kafka import Message

from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import InvalidTask, LogUnusable
from oncekeeper.log.children import child_of
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.sender import Sender
from oncekeeper.log.kafka.topic_rules import Topic
from oncekeeper.log.port import TaskResult, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.rows import decode_batch, encode_batch

PART_BYTES = 512 << 10
WRITER_S = 5.0
"""How long a writer has to end its write, and a second more for each further part. Then the leader does it."""
_RECORDS = 2000
_BYTES = 8 << 20
_KEY = re.compile(r"(pending1/[0-9a-f]{32}/(k[0-9a-f]{32}|[0-9]*)/([0-9a-f]*)/([0-9]{1,9}))/([0-9]{1,9})")
"""The format, a digest of the tasks, the mark's id and digest, the number of parts, and this part's number."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[str, bytes]]).decode


@define(eq=False)
class PendingWrite:
    topic: Topic
    name: str
    """Its keys without the numbers of the parts."""
    parts: int
    mark_id: TaskId | None = None
    mark_digest: str = ""
    stored_ms: int = 0
    seen_s: float = field(factory=time.monotonic)
    """When this process last saw a new part, or failed to finish it. The clocks of other machines may be wrong."""
    failure: str = ""
    """Why this process could not finish it."""
    offsets: dict[int, int] = field(factory=dict)
    """Of the parts that this process has seen, by their numbers."""

    @property
    def is_whole(self) -> bool:
        return len(self.offsets) == self.parts

    @property
    def is_overdue(self) -> bool:
        return time.monotonic() - self.seen_s >= WRITER_S + self.parts - 1

    def has(self, mark: TaskResult) -> bool:
        return (self.mark_id, self.mark_digest) == (mark.id, _digest(mark))

    def key(self, number: int) -> bytes:
        return f"{self.name}/{number}".encode()


@define(eq=False)
class PendingTopic:
    """``topics`` returns the topics that may have pending writes. New ones go to the first. ``limit`` returns the
    most bytes of a topic's messages."""

    _topics: Callable[[], Sequence[Topic]]
    _limit: Callable[[Topic], int]
    _admin: Admin
    _reader: Callable[[], Reader]
    _sender: Sender
    _ring: KeyRing

    _next: dict[str, int] = field(factory=dict, init=False)
    """For each topic, the offset after the last record that was read."""
    _salt: bytes = field(factory=lambda: os.urandom(16), init=False)
    """Keeps the names from telling anything about encrypted tasks."""
    _seen: dict[str, PendingWrite] = field(factory=dict, init=False)

    def begin(self, batches: Sequence[TaskBatch], mark: TaskResult | None) -> PendingWrite:
        """Stores a pending write. Raises Unsent, UnknownAppend or LogUnusable."""
        topic = self._topics()[0]
        text = _encode([(_parent_text(batch), encode_batch(batch)) for batch in batches])
        size = min(PART_BYTES, self._limit(topic) // 2)  # encryption makes a part longer
        starts = range(0, len(text), size)
        condition = "/" if mark is None else f"{id_text(mark.id)}/{_digest(mark)}"
        # A write that is repeated replaces itself. Otherwise they would pile up while a queue's topic refuses them.
        digest = hashlib.blake2b(text, digest_size=16, key=self._salt).hexdigest()
        name = f"pending1/{digest}/{condition}/{len(starts)}"
        write = PendingWrite(topic, name, len(starts))
        values = (self._ring.seal([(b"%b " % name.encode(), text[at : at + size])])[0] for at in starts)
        self._send(write, values)
        return write

    def end(self, write: PendingWrite) -> None:
        """Deletes a pending write. If that fails, the leader stores its tasks again, which does no harm."""
        try:
            self._send(write, [None] * write.parts)
        except Unsent, UnknownAppend, LogUnusable:
            return
        self._seen.pop(write.name, None)

    def _send(self, write: PendingWrite, values: Iterable[bytes | None]) -> None:
        records = (
            {"topic": write.topic.name, "partition": 0, "key": write.key(number), "value": value}
            for number, value in enumerate(values)
        )
        self._sender.send_each(records, self._limit(write.topic))

    def unfinished(self) -> list[PendingWrite]:
        """Returns the writes that are pending now, the oldest first. Raises LogUnusable."""
        topics = self._topics()
        ends = self._admin.ends((topic.name, 0) for topic in topics)
        for topic in topics:
            self._catch_up(topic, ends[topic.name, 0])
        return self.seen

    @property
    def seen(self) -> list[PendingWrite]:
        return list(self._seen.values())

    def _catch_up(self, topic: Topic, end: int) -> None:
        if self._next.get(topic.name, 0) > end:  # the topic has lost records, or is a new one
            self._next[topic.name] = 0
        while (offset := self._next.get(topic.name, 0)) < end:
            try:
                records, after = self._reader().read(topic.name, 0, offset, _RECORDS, _BYTES)
            except Passed:
                self._next[topic.name] = self._admin.lows([(topic.name, 0)])[topic.name, 0]
                continue
            for record in records:
                self._take_in(topic, record)
            self._next[topic.name] = after
            if after == offset:
                return

    def _take_in(self, topic: Topic, record: Message) -> None:
        if (found := _named(topic, record.key() or b"")) is None:
            return
        write, number = found
        if record.value() is None:
            # The tasks are stored before the first tombstone. The other parts still need theirs.
            if (known := self._seen.get(write.name)) is not None:
                known.offsets.pop(number, None)
                if not known.offsets:
                    del self._seen[write.name]
            return
        write = self._seen.setdefault(write.name, write)
        write.offsets[number] = record.offset() or 0
        write.stored_ms = record.timestamp()[1]
        write.seen_s = time.monotonic()

    def tasks_of(self, write: PendingWrite) -> list[TaskBatch]:
        """Returns the tasks of a whole write; none if it was ended or repeated meanwhile. Raises LogUnusable."""
        if not (batches := self._read(write)):
            self._seen.pop(write.name, None)
        return batches

    def _read(self, write: PendingWrite) -> list[TaskBatch]:
        head = b"%b " % write.name.encode()
        texts = []
        try:
            for number, offset in sorted(write.offsets.items()):
                records, _ = self._reader().read(write.topic.name, 0, offset, 1, 1)
                if not records or records[0].key() != write.key(number) or not (value := records[0].value()):
                    return []
                texts.append(self._ring.open(value).removeprefix(head))
            rows = _decode(b"".join(texts))
            return [child_of(parse_id(parent) if parent else None, decode_batch(row)) for parent, row in rows]
        except Passed:
            return []
        except (InvalidTask, msgspec.DecodeError, ValueError) as error:
            raise LogUnusable(f"topic {write.topic.name}: {write.name} is damaged: {error}") from error


def _named(topic: Topic, key: bytes) -> tuple[PendingWrite, int] | None:
    """Returns the write to which a record belongs, and the number of the part. None: it is no part."""
    if (match := _KEY.fullmatch(key.decode(errors="replace"))) is None:
        return None
    name, mark_id, digest, parts, number = match.groups()
    try:
        return PendingWrite(topic, name, int(parts), parse_id(mark_id) if mark_id else None, digest), int(
            number
        )
    except ValueError:
        return None


def _parent_text(batch: TaskBatch) -> str:
    parent = getattr(batch, "parent", None)  # as in ``lists_of``
    return "" if parent is None else id_text(parent)


def _digest(mark: TaskResult) -> str:
    return hashlib.blake2b(mark.text, digest_size=16).hexdigest()
