"""Converts tasks to Kafka records and back. Each record is one task.

Decoding each record as JSON takes 4.8 µs, which is too slow. But tasks that were submitted together differ only in
id and body, and we write these two at the end of the record. So a fast path compares a record with the previous
one. It accepts the record if the text up to the id is the same, the id is the next one, and after it comes one JSON
object and then the end. Such a record would also pass the full check (``validate_message``), which all other
records get.
A record with an idempotency key has the key between id and body, and its id must be the one that belongs to the
key.

With encryption, all that follows the id is encrypted (oncekeeper/encryption/keyring.py), and Kafka's own key is
left out.
"""

from __future__ import annotations

import itertools
import re
from binascii import hexlify
from collections.abc import Iterator, Sequence
from typing import Protocol

import msgspec

from oncekeeper.dedup.ids import Ids, id_text, keyed_id
from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing, KeyRing, is_sealed
from oncekeeper.errors import InvalidTask
from oncekeeper.log.partitioning import ROW_BYTES_MAX
from oncekeeper.log.port import Fetched, Gap, Item, Undecodable
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.envelope import (
    BATCH_TASKS_MAX,
    BODY_BYTES_MAX,
    Message,
    TaskBatch,
    header_of,
)
from oncekeeper.message.wire import encode_header, validate_message

_ID = b',"id":"'
_BODY = b'","body":'
_KEY = b'","key":'
# What follows the "k" of the id: the id's digits, a key without escaped characters, and the body.
_KEYED = re.compile(rb'(.{32})","key":"([ !#-\[\]-~]{1,512})","body":(\{.*\})\}', re.DOTALL)
_check_json = msgspec.json.Decoder(msgspec.Raw).decode
_text = msgspec.json.Encoder().encode


class TaskRecord(Protocol):
    """The methods of ``confluent_kafka.Message`` that are used here."""

    def offset(self) -> int | None: ...

    def value(self) -> bytes | None: ...

    def timestamp(self) -> tuple[int, int]: ...


TIMED_FROM_MS = 1_798_761_600_000  # 2027-01-01
"""For records from this time on, the id that we make contains the record's timestamp. Older records keep the id
that release 107214b7 gave them, so that the ledger still knows which of them ran."""


def id_from_place(topic: str, partition: int, offset: int, timestamp_ms: int) -> bytes:
    """Returns an id for a record that has none. Every node that reads the record computes the same id.

    The timestamp is needed because offsets begin at 0 again if a topic is deleted and created again. Otherwise new
    tasks would get the ids of old ones that have run, and would never start.
    """
    place = f"{topic}/{partition}/{offset}"
    return keyed_id("kafka", f"{place}@{timestamp_ms}" if timestamp_ms >= TIMED_FROM_MS else place)


class StoredRecord(msgspec.Struct, frozen=True, gc=False):
    """A record that Oncekeeper has kept, in memory or in an index, and decodes later. It must have an id."""

    at: int
    text: bytes

    def offset(self) -> int:
        return self.at

    def value(self) -> bytes:
        return self.text

    def timestamp(self) -> tuple[int, int]:
        return 0, -1  # only needed for a record without an id


class LockedRecord(Undecodable, frozen=True):
    """A record that was encrypted with a key that is missing. ``raw`` is its value."""


def messages(batch: TaskBatch, ring: KeyRing = NO_KEYS) -> Iterator[tuple[bytes | None, bytes]]:
    """Yields (key, value) for each task's record. The key is the user's idempotency key."""
    if ring.writes:
        yield from ((None, text) for text in ring.seal(_parts(batch)))
        return
    prefix = encode_header(batch)[:-1] + _ID
    if len(batch.bodies) == 1 and batch.ids.runs:
        yield None, b'%b%d","body":%b}' % (prefix, batch.ids.runs[0][0], batch.bodies[0])
        return
    if batch.ids.runs:
        ids = itertools.chain.from_iterable(range(start, start + count) for start, count in batch.ids.runs)
        for number, body in zip(ids, batch.bodies, strict=True):
            yield None, b'%b%d","body":%b}' % (prefix, number, body)
        return
    keys = batch.keys or ("",) * len(batch.ids.keys)
    for digest, key, body in zip(batch.ids.keys, keys, batch.bodies, strict=True):
        if key:
            yield key.encode(), b'%bk%b","key":%b,"body":%b}' % (prefix, hexlify(digest), _text(key), body)
        else:
            yield None, b'%bk%b","body":%b}' % (prefix, hexlify(digest), body)


def _parts(batch: TaskBatch) -> list[tuple[bytes, bytes]]:
    """Returns each task's message in two parts: up to its id, and what is encrypted."""
    prefix = encode_header(batch)[:-1] + _ID
    keys = [b',"key":' + _text(key) if key else b"" for key in batch.keys] or [b""] * len(batch)
    return [
        (b'%b%b"' % (prefix, id_text(task_id).encode()), b'%b,"body":%b}' % (key, body))
        for task_id, key, body in zip(batch.ids, keys, batch.bodies, strict=True)
    ]


def items(
    number: int,
    topic: str,
    kafka_partition: int,
    records: Sequence[TaskRecord],
    queue: str = "default",
    ring: KeyRing = NO_KEYS,
    keep_locked: bool = False,
) -> list[Item]:
    """Converts the records of one partition to the items of a read. Neighbouring tasks are joined to batches, and
    missing offsets become gaps.

    ``number`` is our number for the partition. A record without an id gets one (``id_from_place``), and a record
    without a queue belongs to ``queue``, the queue of the topic.

    Raises KeyMissing, or with ``keep_locked`` returns such records as LockedRecord.
    """
    return _Reading(number, topic, kafka_partition, queue, ring, keep_locked).read(records)


def unlocked(found: list[Item], ring: KeyRing) -> list[Item]:
    """Decodes the records whose key was missing when they were fetched. Returns the items before the first one
    whose key is missing still."""
    for at, item in enumerate(found):
        if isinstance(item, LockedRecord):
            try:
                again = items(item.partition, "", 0, [StoredRecord(item.base, item.raw)], ring=ring)
            except KeyMissing:
                if at == 0:
                    raise
                return found[:at]
            found[at] = again[0]
    return found


class _Reading:
    def __init__(
        self, number: int, topic: str, kafka_partition: int, queue: str, ring: KeyRing, keep_locked: bool
    ) -> None:
        self._ring = ring
        self._keep_locked = keep_locked
        self._queue = queue
        self._number = number
        self._place = topic, kafka_partition
        self._items: list[Item] = []
        self._base = self._stored_ms = 0
        self._first: Message | None = None  # of the present batch
        self._bodies: list[bytes] = []
        self._digests: list[bytes] = []  # the ids of the present batch, unless they are numbers
        self._keys: list[str] = []  # one for each digest
        self._bytes = 0  # size of the bodies in the present batch

    def read(self, records: Sequence[TaskRecord]) -> list[Item]:
        expected = -1
        # For the fast way; without a prefix it is not used.
        prefix = b""
        next_id = 0
        keyed = b""  # the prefix for keyed records
        bodies = self._bodies
        is_encrypted = False
        for record in records:
            offset = record.offset()
            value = record.value()
            if offset is None:
                raise ValueError("a record without an offset is an error's, and is no task")
            if expected not in (-1, offset):
                self._flush()
                self._items.append(Gap(self._number, expected, offset - expected))
                prefix = keyed = b""
            expected = offset + 1
            if is_encrypted and value is not None and (value := self._opened(offset, value)) is None:
                prefix = keyed = b""
                continue
            if value is not None and len(bodies) < BATCH_TASKS_MAX and self._bytes < ROW_BYTES_MAX:
                if prefix:
                    head = b'%b%d","body":' % (prefix, next_id)
                    body = value[len(head) : -1]
                    if value.startswith(head) and value.endswith(b"}") and _is_body(body):
                        bodies.append(body)
                        self._bytes += len(body)
                        next_id += 1
                        continue
                elif keyed and value.startswith(keyed) and self._add_keyed(value, len(keyed)):
                    continue
            prefix = keyed = b""
            # Check for encryption only on the slow path, so that logs without encryption pay nothing for it.
            if not is_encrypted and value is not None and is_sealed(value):
                is_encrypted = True
                if (value := self._opened(offset, value)) is None:
                    continue
            message = self._long_way(offset, value, record)
            if message is None or value is None:
                continue
            if isinstance(message.id, int):
                prefix = _prefix_of(value, message)
                next_id = message.id + 1
            elif message.key:
                keyed = _keyed_prefix_of(value, message)
        self._flush()
        return self._items

    def _add_keyed(self, value: bytes, at: int) -> bool:
        """Adds a record that is equal to the one before up to ``at``. False: it needs the full check."""
        assert self._first is not None
        if (match := _KEYED.fullmatch(value, at)) is None:
            return False
        digits, text, body = match.groups()
        key = text.decode()
        digest = keyed_id(self._first.queue, key)
        if hexlify(digest) != digits or not _is_body(body):
            return False
        self._digests.append(digest)
        self._keys.append(key)
        self._bodies.append(body)
        self._bytes += len(body)
        return True

    def _opened(self, offset: int, value: bytes) -> bytes | None:
        """Returns the decrypted value, or None if that is not possible; then an item with the reason is added."""
        try:
            return self._ring.open(value)
        except KeyMissing as error:
            if not self._keep_locked:
                raise
            item: Item = LockedRecord(self._number, offset, 1, value, str(error))
        except InvalidTask as error:
            item = Undecodable(self._number, offset, 1, value, str(error))
        self._flush()
        self._items.append(item)
        return None

    def _long_way(self, offset: int, value: bytes | None, record: TaskRecord) -> Message | None:
        try:
            if value is None:
                raise InvalidTask("message", "the record has no value (a tombstone)")
            message = validate_message(value, queue_default=self._queue)
        except InvalidTask as error:
            self._flush()
            self._items.append(Undecodable(self._number, offset, 1, value or b"", str(error)))
            return None
        if message.id is None:
            made = id_from_place(*self._place, offset, record.timestamp()[1])
            message = msgspec.structs.replace(message, id=made)
        if not self._joins(message):
            self._flush()
            self._first = message
            self._base = offset
            self._stored_ms = max(0, record.timestamp()[1])
        self._bodies.append(message.body)
        self._bytes += len(message.body)
        if isinstance(message.id, bytes):
            self._digests.append(message.id)
            self._keys.append(message.key)
        return message

    def _joins(self, message: Message) -> bool:
        """Whether the message fits into the present batch."""
        first = self._first
        count = len(self._bodies)
        if first is None or count >= BATCH_TASKS_MAX or self._bytes >= ROW_BYTES_MAX:
            return False
        if isinstance(first.id, int):
            adjacent = first.id + count == message.id
        else:
            adjacent = isinstance(message.id, bytes)
        return adjacent and header_of(first) == header_of(message)

    def _flush(self) -> None:
        if (first := self._first) is None:
            return
        if isinstance(first.id, int):
            batch = first.with_tasks(Ids(((first.id, len(self._bodies)),)), tuple(self._bodies))
        else:
            keys = tuple(self._keys) if any(self._keys) else ()
            batch = first.with_tasks(Ids((), tuple(self._digests)), tuple(self._bodies), keys)
            self._digests.clear()
            self._keys.clear()
        self._items.append(Fetched(self._number, self._base, batch, self._stored_ms))
        self._first = None
        self._bodies.clear()
        self._bytes = 0


def _prefix_of(value: bytes, message: Message) -> bytes:
    """Returns the text up to the id if the record has the form in which we write records, or else an empty text.

    It is enough that the record ends with this id and this body. They cannot be a text inside of the body, because
    quotes in texts are escaped, and all other fields are simple values.
    """
    tail = str(message.id).encode() + _BODY + message.body + b"}"
    at = len(value) - len(tail)
    return value[:at] if value.endswith(tail) and value[:at].endswith(_ID) else b""


def _keyed_prefix_of(value: bytes, message: Message) -> bytes:
    """Like ``_prefix_of``, but for a keyed record: returns the text up to the ``k`` of its id."""
    assert isinstance(message.id, bytes)
    key = _text(message.key)
    tail = b'k%b%b%b,"body":%b}' % (message.id.hex().encode(), _KEY, key, message.body)
    at = len(value) - len(tail)
    return value[: at + 1] if value.endswith(tail) and value[:at].endswith(_ID) else b""


def _is_body(body: bytes) -> bool:
    if body[:1] != b"{" or len(body) > BODY_BYTES_MAX or not body.isascii():
        return False  # the full check then finds out what is wrong
    try:
        _check_json(body)
    except UNDECODABLE:
        return False
    return True
