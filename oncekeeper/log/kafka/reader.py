"""Reads a part of a partition, without a consumer group.

There is one consumer, which never commits. It has an assignment only during a read or a scan. Otherwise it would
ask the broker for new records a hundred times a second, in each process that has ever opened the log.

With ``auto.offset.reset=error`` an offset that Kafka has deleted is an error. So if offsets are missing between two
records, there never was a task at them.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping

from attrs import define
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from oncekeeper.errors import LogUnusable
from oncekeeper.log.items import NotFinished
from oncekeeper.log.kafka.admin import LastError, Place, code_of, in_words
from oncekeeper.log.kafka.marks import RecordMark, mark_of
from oncekeeper.log.kafka.names import KafkaAddress
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.kafka.versions import BrokerVersions, telling_versions

READ_S = 8.0  # how long the broker may give no answer
STEP_S = 1.0
"""After so long, a search for keys lets the searches of other queues have the thread."""
_ROUND = 10_000
_TURN_S = 0.2  # wait in short steps, because Ctrl-C is only noticed between them
# Nothing is logged here, because the error callback gets all that matters.
_quiet = logging.Logger("oncekeeper.kafka.consumer", logging.CRITICAL)
PASSING = (KafkaError._TRANSPORT, KafkaError._ALL_BROKERS_DOWN, KafkaError._TIMED_OUT, KafkaError._RESOLVE)


def consumer_alone(
    address: KafkaAddress,
    settings: KafkaSettings,
    group: str,
    on_error: Callable[[KafkaError], None],
    fetch_wait_ms: int,
    versions: BrokerVersions | None = None,
) -> Consumer:
    """Returns a consumer that neither joins the group nor commits. (The client requires a group's name.)

    ``fetch_wait_ms``: how soon it notices the end of a partition. ``versions`` is told of its connections."""
    ours = {
        "fetch.wait.max.ms": str(fetch_wait_ms),
        "queued.min.messages": "50000",
        "fetch.queue.backoff.ms": "5",  # with the default, reading stops for a second when the queue is full
        "queued.max.messages.kbytes": "32768",
    }
    fixed = {
        "group.id": group,
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "error",
        "error_cb": on_error,
    }
    given = {**ours, **settings.consumer(address.servers), **fixed}
    if versions is None:
        return Consumer(given, logger=_quiet)
    logger = logging.Logger(_quiet.name)
    logger.addHandler(versions)
    return Consumer(telling_versions(given), logger=logger)


class Passed(Exception):
    """The partition does not have this offset: Kafka deleted it, or it is above the end."""


@define(eq=False, slots=False)
class Reader:
    """Reads records of one or more partitions in order. Only one thread at a time may use it."""

    _address: KafkaAddress
    _settings: KafkaSettings
    _group: str
    _ends: Callable[[list[Place]], dict[Place, int]]

    def __attrs_post_init__(self) -> None:
        address = self._address
        settings = self._settings
        self.words = LastError(settings)
        try:
            self._consumer = consumer_alone(address, settings, self._group, self.words.note, fetch_wait_ms=10)
        except (KafkaException, ValueError, TypeError) as error:
            raise LogUnusable(f"{address}: kafka settings: {settings.clean(in_words(error))}") from None
        self._met: set[str] = set()
        self._place: Place | None = None
        self._next = 0  # the offset from which the next read can continue directly
        self._held: deque[Message] = deque()  # fetched, but not returned yet
        self._end: int | None = None  # the partition's end, if it comes right after the records in _held
        self._assignment: dict[Place, int] = {}  # the present read's next offset in each partition

    def close(self) -> None:
        self._assignment = {}
        self._consumer.close()

    def read(
        self, topic: str, partition: int, offset: int, records_max: int, bytes_max: int
    ) -> tuple[list[Message], int]:
        """Returns records from ``offset`` on, and the offset after them. Returns at least one record, except at the
        end.

        There is no record between the last one and that offset. Raises Passed.
        """
        place = (topic, partition)
        if not (self._held and place == self._place and offset == self._next):
            # Ask the broker, because the end that the client reported may be from before the last read.
            if offset == self._ends([place])[place]:
                return [], offset
            with self._assigned({place: offset}):
                self._fill()
            self._place = place
        found: list[Message] = []
        size = 0
        while self._held and len(found) < records_max and (size < bytes_max or not found):
            size += len(self._held[0].value() or b"")
            if found and size > bytes_max:
                break
            found.append(self._held.popleft())
        after = (found[-1].offset() or 0) + 1 if found else offset
        if not self._held and self._end is not None:
            after = max(after, self._end)
        self._next = after
        return found, after

    def has_lost(self, topic: str, position: int, last: RecordMark | None, end: int) -> bool:
        """Whether a copy of a topic with one partition must be made again, because the topic may have lost some of
        the records below ``position``. If new records fill exactly the lost offsets, the loss is noticed only when
        the next record arrives."""
        if last is None or position >= end:
            return position > end
        try:
            records, _ = self.read(topic, 0, last.offset, 1, 1)
        except Passed:
            return True
        # If compaction has deleted the marked record, the read returns a later one, from ``position`` on.
        return any((each.offset() or 0) < position and mark_of(each) != last for each in records)

    def committed(self, places: Iterable[Place], within_s: float) -> dict[Place, int]:
        """Returns the group's positions, where there are any. Raises KafkaException; then it can be called again.

        This does not use an admin client, because that could end our process: it crashes if the connection to the
        group's coordinator breaks during the request (librdkafka #5397; seen with 2.16.0 when a broker was killed).
        """
        found: dict[Place, int] = {}
        wanted = [TopicPartition(*place) for place in places]
        try:
            answers = self._consumer.committed(wanted, timeout=within_s) if wanted else []
        except KafkaException as error:
            raise self._refused_group() or error from None
        for place in answers:
            if place.error is not None:
                raise KafkaException(place.error)
            if place.offset >= 0:
                found[place.topic or "", place.partition] = place.offset
        return found

    def _refused_group(self) -> KafkaException | None:
        """Returns the broker's refusal to name the group's coordinator, if one has come. The client puts that among
        the records, and lets a question for positions time out. During a scan, the scan finds it."""
        for record in () if self._consumer.assignment() else self._consumer.consume(_ROUND, 0):
            if (said := record.error()) is not None and said.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
                return KafkaException(said)
        return None

    def _fill(self) -> None:
        until = time.monotonic() + READ_S
        while not self._held and self._end is None:
            for record in self._fetch(until):
                if record.error() is None:
                    self._held.append(record)
                else:
                    self._end = record.offset()

    def scan(
        self, places: Mapping[Place, int], ends: Mapping[Place, int] | None = None
    ) -> Iterator[list[Message]]:
        """Yields all records of these partitions, from the given offsets to the ends. Records of different
        partitions are mixed. With ``ends`` it reads at least up to these offsets, and does not wait for more."""
        left = set(places)
        with self._assigned(places):
            while left:
                found = []
                for record in self._fetch(time.monotonic() + READ_S):
                    if is_record := record.error() is None:
                        found.append(record)
                    if ends is not None or not is_record:
                        place = record.topic() or "", record.partition() or 0
                        if ends is None or (record.offset() or 0) + is_record >= ends[place]:
                            left.discard(place)
                yield found

    def scan_a_step(
        self, read_to: dict[Place, int], ends: Mapping[Place, int], *, waits: bool
    ) -> Iterator[list[Message]]:
        """Does ``scan`` of one topic from ``read_to`` to ``ends``, and moves ``read_to`` over the records that the
        caller has dealt with. Raises NotFinished after STEP_S. ``waits``: whether it waits for records that another
        producer's open transaction hides."""
        behind = {place: read_to[place] for place, end in ends.items() if read_to[place] < end}
        if not behind:
            return
        until_s = time.monotonic() + STEP_S
        for records in self.scan(behind, ends if waits else None):
            yield records
            for partition, last in {record.partition(): record for record in records}.items():
                place = last.topic() or "", partition or 0
                read_to[place] = min((last.offset() or 0) + 1, ends[place])
            if all(read_to[place] >= ends[place] for place in behind):
                return
            # Without records nothing has moved, and the next step might begin in the same way.
            if records and time.monotonic() >= until_s:
                raise NotFinished

    @contextlib.contextmanager
    def _assigned(self, places: Mapping[Place, int]) -> Iterator[None]:
        ours = self._assignment = dict(places)
        try:
            self._assign(places)
            yield
        finally:
            if self._assignment is ours:  # a scan that its caller has left may end during a later read
                with contextlib.suppress(KafkaException):
                    self._consumer.unassign()

    def _assign(self, places: Mapping[Place, int]) -> None:
        self._place = None
        self._held.clear()
        self._end = None
        try:
            for topic in {topic for topic, _ in places} - self._met:
                # Load the metadata first. Otherwise the consumer needs a second to find the leader of a topic that
                # it does not know.
                self._consumer.list_topics(topic, timeout=READ_S)
                self._met.add(topic)
            self._consumer.assign([TopicPartition(*place, offset) for place, offset in places.items()])
        except KafkaException as error:
            raise self._unusable(error) from None

    def _fetch(self, until: float) -> list[Message]:
        """Returns records and ends of partitions. Waits until there is at least one."""
        while True:
            try:
                got = self._consumer.consume(1, max(0.0, min(_TURN_S, until - time.monotonic())))
                got += self._consumer.consume(_ROUND, 0) if got else []
            except KafkaException as error:
                raise self._unusable(error) from None
            if found := self._without_errors(got):
                return found
            if time.monotonic() >= until:
                raise LogUnusable(
                    f"{self._address}: reading: no answer within {READ_S:g} s: {self.words.why()}"
                )

    def _without_errors(self, got: list[Message]) -> list[Message]:
        """Raises Passed if the broker has refused the next offset of a partition.

        A refusal of another offset may be left from an earlier read, because a new assignment discards only
        records. It may still have stopped the present read, so that begins again where it is."""
        found = []
        next_offsets = self._assignment
        may_have_stopped = False
        for record in got:
            said = record.error()
            place = record.topic() or "", record.partition() or 0
            if said is None:
                found.append(record)
                next_offsets[place] = (record.offset() or 0) + 1
            elif said.code() == KafkaError._PARTITION_EOF:
                found.append(record)
            elif said.code() != KafkaError._AUTO_OFFSET_RESET:
                if said.code() not in PASSING:
                    raise self._unusable(KafkaException(said))
            elif place in next_offsets:
                if record.offset() in (next_offsets[place], None):  # None: a new leader has cut the partition
                    raise Passed(said.str())
                may_have_stopped = True
        if may_have_stopped:
            self._assign(next_offsets)
        return found

    def _unusable(self, error: KafkaException) -> LogUnusable:
        why = self.words.why(error) if code_of(error) in PASSING else self._settings.clean(in_words(error))
        return LogUnusable(f"{self._address}: reading: {why}")
