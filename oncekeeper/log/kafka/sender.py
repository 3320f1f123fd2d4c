"""Sends records, and waits until it is known what became of each.

There is one idempotent producer. A call waits until the outcome of each of its records is known, so nothing is
being sent between two calls. librdkafka limits the size of its buffers. A call with more records fills them again
and again, and stops at the first failure.

If the brokers refused all records (no permission, too large, …) and there was no other error, nothing was stored,
and the call raises Unsent. After a timeout the records may be stored or not, so the call raises UnknownAppend.

A failure can leave a gap: librdkafka gives up a batch that was refused or has timed out, and sends the next ones.
If the caller then repeats the call, the first records stand behind later ones. Neither idempotence nor
``enable.gapless.guarantee`` prevents that after a timeout. But a broker stores a batch all or none. So
``send_in_order`` gives the producer one batch of each partition, and the next only when that one is confirmed.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from confluent_kafka import KafkaError, KafkaException, Message, Producer

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import LastError, in_words
from oncekeeper.log.kafka.names import KafkaAddress
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.port import UnknownAppend, Unsent

SEND_TIMEOUT_MS = 10_000
GRACE_S = 2.0  # librdkafka checks only once a second which records have timed out
PROBE_S = 2.0
BUFFERED_MAX = 100_000
BUFFERED_KB_MAX = 65_536
BATCH_BYTES = 1_000_000  # librdkafka's default
BATCH_RECORDS = 10_000  # librdkafka's default
_BATCH_SPARE_BYTES = 2048  # more than the headers of a request and its batch need
_RECORD_SPARE_BYTES = 64  # more than a record needs beside its key and value
_TURN_S = 0.2  # wait in short steps, because Ctrl-C is only noticed between them

# With these errors a broker did not store the records, or the client did not send them.
_REFUSALS = {
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    KafkaError.MSG_SIZE_TOO_LARGE,
    KafkaError.RECORD_LIST_TOO_LARGE,
    KafkaError.INVALID_MSG_SIZE,
    KafkaError.INVALID_RECORD,
    KafkaError.INVALID_TIMESTAMP,
    KafkaError.POLICY_VIOLATION,
    KafkaError.TOPIC_EXCEPTION,
    KafkaError._UNKNOWN_TOPIC,
    KafkaError._UNKNOWN_PARTITION,
    KafkaError._QUEUE_FULL,
}

Note = Callable[[KafkaError | None, Message], None]


@contextlib.contextmanager
def nothing_sent() -> Iterator[None]:
    """Turns LogUnusable into Unsent. For the steps of a write that come before anything is sent."""
    try:
        yield
    except LogUnusable as error:
        raise Unsent(str(error)) from error


class PartitionRecords(msgspec.Struct):
    """Records for one partition, as arguments of ``produce_batch``, and the offsets at which they were stored."""

    topic: str
    partition: int
    messages: Iterable[dict[str, Any]]
    offsets: list[int] = []


class _Call:
    """What became of the records of one call. Reports that come after the end of the call are ignored."""

    def __init__(self) -> None:
        self.handed = 0
        self.settled: list[list[int]] = []
        self.failed = 0
        self.failures: dict[int, str] = {}
        self.fatal = False

    @property
    def confirmed(self) -> int:
        return sum(map(len, self.settled))

    def is_settled(self) -> bool:
        return self.confirmed + self.failed >= self.handed

    def noting(self) -> tuple[list[int], Note]:
        """Returns a list of offsets, and the callback that fills it. The callback runs for every record, so it must
        be fast."""
        offsets: list[int] = []
        self.settled.append(offsets)
        append = offsets.append

        def note(error: KafkaError | None, message: Message) -> None:
            if error is None:
                append(message.offset())  # type: ignore[arg-type]  # only a record that was not stored has none
            else:
                self.failed += 1
                self.fail(error)

        return offsets, note

    def fail(self, error: KafkaError) -> None:
        self.failures.setdefault(error.code(), error.str())
        self.fatal = self.fatal or error.fatal() or error.code() == KafkaError._FATAL


class Sender:
    """Sends records. Makes its producer when it is first used, and a new one after an error from which the producer
    cannot recover."""

    def __init__(
        self, address: KafkaAddress, settings: KafkaSettings, send_timeout_ms: int = SEND_TIMEOUT_MS
    ) -> None:
        self.words = LastError(settings)
        self._address = address
        self._settings = settings
        self._timeout_ms = send_timeout_ms
        self._producer: Producer | None = None
        self._limit = 0
        self._batch_bytes = self._batch_records = 0
        self._lingering: dict[str, str] = {}

    def send(self, rows: Iterable[PartitionRecords], message_bytes_max: int) -> None:
        """Stores the records of every row. Raises Unsent or UnknownAppend.

        ``message_bytes_max``: the lowest limit of all topics. It limits a batch of several records.
        """
        with self._call(message_bytes_max) as (producer, call):
            for row in rows:
                row.offsets, note = call.noting()
                left = list(row.messages)
                row.messages = ()
                if not self._hand_over(producer, call, row, left, note, self._wait_for_room):
                    break

    def send_in_order(self, rows: Iterable[PartitionRecords], message_bytes_max: int) -> None:
        """Like ``send``, but a record is stored only if all before it in its row are. Each row must have a
        partition of its own."""
        if not self._lingering:
            # The producer must not send the first part of a batch while it gets the rest. ``flush`` ends the wait.
            self._lingering = dict.fromkeys(
                ("linger.ms", "queue.buffering.max.ms"), str(self._timeout_ms // 2)
            )
            self.close()
        with self._call(message_bytes_max) as (producer, call):
            turns = []
            for row in rows:
                row.offsets, note = call.noting()
                turns.append((row, note, _in_batches(row.messages, self._batch_records, self._batch_bytes)))
            while batches := [(row, note, batch) for row, note, rest in turns if (batch := next(rest, None))]:
                for row, note, batch in batches:
                    if not self._hand_over(producer, call, row, batch, note, self._wait_for_all):
                        return
                if not self._wait_for_all(producer, call):
                    return

    def is_one_batch(self, messages: Iterable[dict[str, Any]], message_bytes_max: int) -> bool:
        """Whether ``send_in_order`` would store these records of one partition all or none. Raises Unsent."""
        self._ready(message_bytes_max)
        batches = _in_batches(messages, self._batch_records, self._batch_bytes)
        next(batches)
        return next(batches, None) is None

    def send_each(self, records: Iterable[Mapping[str, Any]], message_bytes_max: int) -> None:
        """Like ``send``, but for records with headers. Each is given as the arguments of ``Producer.produce``."""
        with self._call(message_bytes_max) as (producer, call):
            _, note = call.noting()
            for record in records:
                if not self._hand_over_one(producer, call, record, note):
                    break

    @contextlib.contextmanager
    def _call(self, message_bytes_max: int) -> Iterator[tuple[Producer, _Call]]:
        call = _Call()
        trouble = self.words.count
        producer = self._ready(message_bytes_max)
        whole = False
        try:
            yield producer, call
            whole = not call.failures
            self._wait(producer, call, call.is_settled)
        except KafkaException as error:
            # The client raises a fatal error, such as a refused producer id, from whatever call comes next.
            whole = False
            call.fail(error.args[0])
            call.fatal = True
        except BaseException:
            self.close()  # the producer may still have records for which nobody waits any more
            raise
        if not (whole and call.confirmed == call.handed):
            self._report(call, clear=trouble == self.words.count)
        self.words.forget()

    def _wait(self, producer: Producer, call: _Call, done: Callable[[], bool]) -> None:
        """Waits until ``done``, or until nothing has happened for longer than a record may take."""
        seen = -1
        until = 0.0
        while not done():
            moved = call.confirmed + call.failed
            if moved != seen:
                seen = moved
                until = time.monotonic() + self._timeout_ms / 1000 + GRACE_S
            elif time.monotonic() >= until:
                return
            producer.flush(_TURN_S)  # sends at once, without waiting for linger.ms

    def _hand_over(
        self,
        producer: Producer,
        call: _Call,
        row: PartitionRecords,
        left: list[dict[str, Any]],
        note: Note,
        wait: Callable[[Producer, _Call], bool],
    ) -> bool:
        """Gives records of a row to the producer, and calls ``wait`` when its buffer is full. Returns False after a
        failure: then nothing more must be sent."""
        while left:
            try:
                taken = producer.produce_batch(row.topic, left, partition=row.partition, on_delivery=note)
            except BufferError:
                taken = 0
            except KafkaException as error:
                call.fail(error.args[0])
                return False
            call.handed += taken
            if taken < len(left) and not wait(producer, call):
                return False
            if taken:
                left = _refused(left, call) if taken < len(left) else []
            if call.failures:
                return False
        producer.poll(0)
        return not call.failures

    def _hand_over_one(self, producer: Producer, call: _Call, record: Mapping[str, Any], note: Note) -> bool:
        while True:
            try:
                producer.produce(**record, on_delivery=note)
            except BufferError:
                if not self._wait_for_room(producer, call):
                    return False
            except KafkaException as error:
                call.fail(error.args[0])
                return False
            else:
                call.handed += 1
                producer.poll(0)
                return not call.failures

    def _wait_for_room(self, producer: Producer, call: _Call) -> bool:
        held = len(producer)
        self._wait(producer, call, lambda: len(producer) <= held // 2 or bool(call.failures))
        if len(producer) > held // 2:
            call.fail(KafkaError(KafkaError._TIMED_OUT))
        return not call.failures

    def _wait_for_all(self, producer: Producer, call: _Call) -> bool:
        self._wait(producer, call, call.is_settled)
        if not call.is_settled():
            call.fail(KafkaError(KafkaError._TIMED_OUT))
        return not call.failures

    # --- the producer -------------------------------------------------------------------------------------------

    def _ready(self, message_bytes_max: int) -> Producer:
        if self._producer is not None and self._limit > message_bytes_max:
            self.close()
        if self._producer is None:
            producer = self._make(message_bytes_max)
            # This also saves time: a producer that is used before it is connected waits half a second for its
            # producer id.
            self._probe(producer)
            self._producer = producer
            self._limit = message_bytes_max
        elif self.words.down:
            self._probe(self._producer)
        return self._producer

    def _make(self, limit: int) -> Producer:
        given = self._settings.producer(self._address.servers)
        try:
            # The broker applies its limit for one message to the whole batch.
            self._batch_bytes = max(1, min(int(given.get("batch.size", BATCH_BYTES)), limit))
            self._batch_records = int(given.get("batch.num.messages", BATCH_RECORDS))
        except ValueError:
            raise LogUnusable(
                f"{self._address}: kafka settings: batch.size must be a number, and so must batch.num.messages"
            ) from None
        ours = {
            "linger.ms": "5",
            "queue.buffering.max.messages": str(BUFFERED_MAX),
            "queue.buffering.max.kbytes": str(BUFFERED_KB_MAX),
        }
        fixed = {
            # The brokers decide about a single record, because the topics' limits differ and may be raised.
            "message.max.bytes": str(BUFFERED_KB_MAX * 1024),
            "batch.size": str(self._batch_bytes),
            "batch.num.messages": str(self._batch_records),
            "enable.idempotence": self._settings.acks_all,
            "message.timeout.ms": str(self._timeout_ms),
            "error_cb": self.words.note,
        }
        try:
            return Producer({**ours, **given, **fixed, **self._lingering}, logger=_quiet)
        except (KafkaException, ValueError, TypeError) as error:
            raise LogUnusable(
                f"{self._address}: kafka settings: {self._settings.clean(in_words(error))}"
            ) from None

    def _probe(self, producer: Producer) -> None:
        """Raises Unsent if no broker answers. No record was sent yet, so the caller knows at once that nothing was
        stored."""
        silence = None
        try:
            producer.list_topics(timeout=PROBE_S)
        except KafkaException as error:
            silence = error
        try:
            producer.poll(0)
        except KafkaException as fatal:
            self.close()
            raise Unsent(f"{self._address}: {self._settings.clean(in_words(fatal))}") from None
        if silence is not None:
            raise Unsent(f"{self._address}: no broker answers: {self.words.why(silence)}")
        self.words.forget()

    def close(self) -> None:
        producer = self._producer
        self._producer = None
        if producer is not None:
            with contextlib.suppress(KafkaException):  # a fatal error; the next call makes a new producer
                producer.purge(in_queue=True, in_flight=True)
                producer.flush(0)

    def _report(self, call: _Call, clear: bool) -> None:
        """Raises Unsent or UnknownAppend for a call that failed."""
        missing = call.handed - call.confirmed - call.failed
        if call.fatal or missing:
            self.close()
        code, said = next(iter(call.failures.items()), (KafkaError._TIMED_OUT, "no answer"))
        why = self._settings.clean(said)
        if code == KafkaError.CLUSTER_AUTHORIZATION_FAILED:
            why += " (the account needs WRITE on the topics; before Kafka 2.8 also IDEMPOTENT_WRITE on the cluster)"
        if code == KafkaError.MSG_SIZE_TOO_LARGE:
            why += " (raise max.message.bytes of the topic: docs/reference/limits.md)"
        if code in (KafkaError._MSG_TIMED_OUT, KafkaError._TIMED_OUT):
            why = f"not confirmed within {self._timeout_ms / 1000:g} s: {self.words.why()}"
        if clear and not call.confirmed and not missing and _REFUSALS.issuperset(call.failures):
            raise Unsent(f"{self._address}: {why}")
        raise UnknownAppend(
            f"{self._address}: {call.confirmed} tasks are confirmed, the others are not: {why}"
        )


def _in_batches(
    messages: Iterable[dict[str, Any]], records_max: int, bytes_max: int
) -> Iterator[list[dict[str, Any]]]:
    """Divides messages into parts that librdkafka sends as one batch each."""
    batch: list[dict[str, Any]] = []
    size = _BATCH_SPARE_BYTES
    for message in messages:
        more = len(message["value"]) + len(message.get("key") or b"") + _RECORD_SPARE_BYTES
        if batch and (size + more > bytes_max or len(batch) >= records_max):
            yield batch
            batch = []
            size = _BATCH_SPARE_BYTES
        batch.append(message)
        size += more
    yield batch


def _refused(messages: list[dict[str, Any]], call: _Call) -> list[dict[str, Any]]:
    """Returns the messages for which the producer's buffer had no room. Any other error makes the call fail."""
    again = []
    for message in messages:
        error = message.pop("_error", None)
        if error is not None and error.code() == KafkaError._QUEUE_FULL:
            again.append(message)
        elif error is not None:
            call.fail(error)
    return again


_quiet = logging.Logger("oncekeeper.kafka.producer", logging.CRITICAL)
"""For clients whose error callback already gets all that matters."""
