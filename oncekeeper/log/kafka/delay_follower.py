"""Reads the topic of delayed tasks, and keeps this process's index of it up to date.

One thread reads all partitions of the topic, with a consumer that belongs to no group, and writes what it reads
into the index. All other threads only read the index. Each node has an index of all delayed tasks, not only of
those in its own partitions. This has three advantages:

- The new owner of a partition has the partition's delayed tasks already, except the newest ones.
- Any node can find, move and drop any task.
- The index does not depend on the consumer group. Neither waits for the other.

The price is that all delayed tasks cost disk space and processor time on each node.

Once a second the thread asks the broker for the ends of the topic. When it has read up to them, the index has
everything that was written before it asked. A node may start delayed tasks only if its index is newer than the last
call of ``expect_current``. That is called when the node joins the cluster, and for a reschedule that this node did
not see at once. So a rescheduled task never starts at its old time. If the broker then fails, the node goes on with
its index, and starts due tasks.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from attrs import define, field
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.host.systems import boot_ns
from oncekeeper.log.delay_port import FetchedRows, LinesInStore, LogPosition, Reservation, WaitRow
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.delay_index import (
    END,
    DelayChange,
    DelayIndex,
    IndexDamaged,
    IndexUnusable,
)
from oncekeeper.log.kafka.delay_index_reads import DelayIndexReads
from oncekeeper.log.kafka.delay_records import change_of
from oncekeeper.log.kafka.marks import RecordMark, epoch_of, mark_of
from oncekeeper.log.kafka.names import KafkaAddress, Names
from oncekeeper.log.kafka.reader import PASSING, consumer_alone
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.kafka.topic_rules import SEEN_MS, Topic, index_is_too_old
from oncekeeper.log.kafka.versions import BrokerVersions
from oncekeeper.message.times import wall_ms

_log = logging.getLogger("oncekeeper.kafka")

ASK_S = 1.0
AGAIN_S = 1.0
POLL_S = 0.1
RECORDS_MAX = 20_000
DRAW_S = 60.0  # how often rows that are due soon are moved into the index by due time, while nothing is read


def now_ms() -> int:
    """Milliseconds since boot, for measuring ages. This clock also runs while the machine is suspended."""
    return boot_ns() // 1_000_000


@define(eq=False, slots=False)
class DelayFollower:
    """Keeps the index up to date, in a thread of its own. Other threads may call the public methods; those with
    ``_`` are only for the follower's thread."""

    _address: KafkaAddress
    _settings: KafkaSettings
    _names: Names
    _cluster_id: str
    file: Path
    ring: KeyRing = NO_KEYS
    """Encrypts the messages of delayed tasks. They are in the index as they are in the topic."""

    name: str = field(factory=lambda: secrets.token_hex(4), init=False)
    """Marks the records that this process writes, so that the thread recognises them."""
    on_change: Callable[[frozenset[int]], None] = field(default=lambda partitions: None, init=False)
    """Called, in the thread, with the partitions for which another process put or moved tasks."""
    life = 0
    """The number of the index file. It changes when the file is replaced, and readers then open the new one. 0:
    there is no file yet."""
    _lives = 0
    _turn: threading.Condition = field(factory=threading.Condition, init=False)
    _closing = False
    _damage = ""
    _positions: dict[int, int] = field(factory=dict, init=False)
    _epochs: dict[int, int] = field(factory=dict, init=False)
    _marks: dict[int, RecordMark] = field(factory=dict, init=False)
    _versions: BrokerVersions = field(factory=BrokerVersions, init=False)
    _current_ms = -(1 << 60)
    _expected_ms: int = field(factory=now_ms, init=False)
    _trouble = "no broker was asked yet"
    _admin: Admin | None = field(default=None, init=False)
    _index: DelayIndex | None = field(default=None, init=False)
    _consumer: Consumer | None = field(default=None, init=False)
    _asked: tuple[int, dict[int, int]] = field(default=(0, {}), init=False)
    _ask_at = 0.0
    _seen_at = 0.0
    _draw_at = 0.0

    def __attrs_post_init__(self) -> None:
        self._thread = threading.Thread(target=self._run, name="kafka-delays", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self, timeout_s: float = 10.0) -> None:
        with self._turn:
            self._closing = True
            self._turn.notify_all()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def reads(self) -> FollowedReads:
        return FollowedReads(self)

    def damaged(self, why: str) -> None:
        """Called by a reader that found damage in the index: the thread builds a new one."""
        with self._turn:
            self._damage = self._damage or why
            self._current_ms = -(1 << 60)
            self._turn.notify_all()

    def wait(self, ends: Mapping[int, int], within_s: float) -> None:
        """Waits until the index has everything below these offsets. Raises LogUnusable, which says how far the
        index is."""
        until = time.monotonic() + within_s
        with self._turn:
            while not self._reached(ends):
                left = until - time.monotonic()
                if left <= 0 or self._closing:
                    raise LogUnusable(self._not_current(ends))
                self._turn.wait(left)

    def _reached(self, ends: Mapping[int, int]) -> bool:
        return not self._damage and all(
            self._positions.get(source, -1) >= end for source, end in ends.items()
        )

    def expect_current(self) -> None:
        """Demands an index that has everything that was written before this call. Until then ``check_current``
        raises."""
        # + 1, because a question in the same millisecond may have come before this call
        self._expected_ms = now_ms() + 1
        self._ask_at = 0.0

    def check_current(self) -> None:
        """Raises LogUnusable if the index may not have everything that ``expect_current`` demands."""
        if self._current_ms < self._expected_ms:
            with self._turn:
                raise LogUnusable(self._not_current(self._asked[1]))

    def _not_current(self, ends: Mapping[int, int]) -> str:
        missing = sum(max(0, end - self._positions.get(source, 0)) for source, end in ends.items())
        why = self._trouble or (
            f"{missing} records of it are not read yet" if missing else "it is being asked"
        )
        return f"{self._address}: topic {self._names.delay}: the index of delayed tasks is not current: {why}"

    # --- the thread -------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._closing:
            try:
                self._begin()
                while not self._closing:
                    self._follow()
            except IndexDamaged as error:
                self.damaged(str(error))
            except (LogUnusable, KafkaException, RuntimeError) as error:
                self._say(str(error))
            except Exception as error:  # noqa: BLE001  # start again, or the index would stay out of date
                _log.exception("following delayed tasks failed")
                self._say(f"following failed: {error!r}")
            self._end_consumer()
            with self._turn:
                if not self._closing:
                    self._turn.wait(AGAIN_S)
        if self._index is not None:
            self._index.close()

    def _say(self, trouble: str) -> None:
        with self._turn:
            said = self._trouble
            self._trouble = trouble
        if trouble and trouble != said:
            _log.warning("delayed tasks: %s", trouble)

    def _end_consumer(self) -> None:
        consumer = self._consumer
        self._consumer = None
        if consumer is not None:
            with contextlib.suppress(KafkaException, RuntimeError):
                consumer.close()

    def _begin(self) -> None:
        """Opens the index and the consumer, and continues from the positions in the index."""
        if self._admin is None:
            admin = Admin(self._address, self._settings)
            admin.connect()
            self._admin = admin
        topic = self._admin.describe([self._names.delay]).get(self._names.delay)
        if topic is None:
            raise LogUnusable(f"topic {self._names.delay}: does not exist yet")
        self._open_index(topic)
        self._assign(topic)

    def _open_index(self, topic: Topic) -> None:
        index = self._index
        generation = f"{topic.id}/{topic.partitions}"
        if index is None or not index.is_of(generation):
            if index is not None:
                index.close()
                self.life = 0
            index = self._index = DelayIndex(self.file, self._cluster_id, generation)
            try:
                index.open()
            except IndexDamaged as error:
                self._damage = self._damage or str(error)
            except LogUnusable:
                self._index = None
                raise
        if not self._damage:
            self._damage = index_is_too_old(topic, index.seen_ms(), wall_ms())
        if self._damage:
            self.life = 0
            index.reset(self._damage)
        positions = dict.fromkeys(range(topic.partitions), 0) | index.positions()
        epochs = index.epochs()
        self._marks = index.marks()
        self._epochs = epochs
        with self._turn:
            # Readers use the deleted file until this number changes.
            if self.life == 0:
                self._lives += 1
                self.life = self._lives
            self._damage = ""
            self._positions = positions
            self._turn.notify_all()

    def _assign(self, topic: Topic) -> None:
        self._versions.forget()
        self._consumer = consumer_alone(
            self._address, self._settings, self._names.group, self._client_said, 100, self._versions
        )
        # Load the metadata first. Otherwise the consumer needs a second to find the leaders of a topic that it does
        # not know.
        self._consumer.list_topics(topic.name, timeout=5.0)
        self._read_again()

    def _read_again(self) -> None:
        """Reads again from the last record that the index has, so that ``_sort`` can check that it is unchanged."""
        assert self._admin is not None
        assert self._consumer is not None
        self._ask_for_ends(len(self._positions))
        places = [(self._names.delay, source) for source in self._positions]
        lows = self._admin.lows(places)
        ends = self._asked[1]
        starts = []
        for place in places:
            source = place[1]
            at = self._positions[source]
            if at > ends[source]:
                raise IndexDamaged(
                    f"{self.file}: it is at {at} of partition {source}, which ends at {ends[source]}"
                )
            last = self._marks[source].offset if source in self._marks else at - 1
            starts.append(TopicPartition(*place, max(last, lows[place])))
        self._consumer.assign(starts)

    def _client_said(self, error: KafkaError) -> None:
        if error.code() == KafkaError._ALL_BROKERS_DOWN:
            self._say(f"Kafka: {error.str()}")

    def _ask_for_ends(self, partitions: int) -> None:
        assert self._admin is not None
        at_ms = now_ms()
        ends = self._admin.ends((self._names.delay, source) for source in range(partitions))
        self._asked = at_ms, {source: end for (_, source), end in ends.items()}
        self._ask_at = time.monotonic() + ASK_S

    def _follow(self) -> None:
        """One round: reads records, writes them into the index, and tells the node about changes."""
        assert self._consumer is not None
        if self._damage:
            raise IndexDamaged(self._damage)
        if time.monotonic() >= self._ask_at:
            self._ask_for_ends(len(self._positions))
        records = self._consumer.consume(1, POLL_S)
        if records:
            records += self._consumer.consume(RECORDS_MAX, 0)
        if self._versions.has_connected():  # A broker may have restarted, and lost records.
            self._read_again()
            records = []
        if time.monotonic() >= self._draw_at:
            assert self._index is not None
            more = self._index.draw_near()
            self._draw_at = time.monotonic() + (0 if more else DRAW_S)
        found, others = self._sort(records)
        if found:
            self._apply(found)
            self._say("")  # only now: with a full disk, each new try gets as far as this write
        asked_ms, ends = self._asked
        if asked_ms > self._current_ms and self._reached(ends):
            self._current_ms = asked_ms
            if time.monotonic() >= self._seen_at:
                self._seen_at = time.monotonic() + SEEN_MS / 1000
                self._apply({source: ([], at) for source, at in self._positions.items()}, wall_ms())
            self._say("")
        if others:
            self.on_change(frozenset(others))

    def _apply(self, found: Mapping[int, tuple[Sequence[DelayChange], int]], seen_ms: int = 0) -> None:
        assert self._index is not None
        self._index.apply(found, seen_ms, self._epochs, self._marks)
        with self._turn:
            self._positions |= {source: at for source, (_, at) in found.items()}
            self._turn.notify_all()

    def _sort(self, records: Sequence[Message]) -> tuple[dict[int, tuple[list[DelayChange], int]], set[int]]:
        """Returns for each source its changes and the offset after them; and the partitions for which another
        process put or moved tasks."""
        found: dict[int, tuple[list[DelayChange], int]] = {}
        others: set[int] = set()
        newest: dict[int, Message] = {}
        for record in records:
            error = record.error()
            source = record.partition() or 0
            offset = record.offset() or 0
            if error is not None:
                if error.code() == KafkaError._PARTITION_EOF:
                    if offset > self._positions[source]:
                        found[source] = found.get(source, ([], 0))[0], offset
                elif error.code() == KafkaError._AUTO_OFFSET_RESET:
                    raise IndexDamaged(f"{self.file}: {error.str()}")
                elif error.code() not in PASSING:
                    raise KafkaException(error)
                continue
            epoch = epoch_of(record.leader_epoch())
            known = self._epochs.get(source, -1)
            if offset < self._positions[source]:
                if epoch > known >= 0 or (source in self._marks and self._marks[source] != mark_of(record)):
                    # There is another record now at an offset that was read before.
                    raise IndexDamaged(
                        f"{self.file}: partition {source} has lost its end, and has grown since"
                    )
                continue
            self._epochs[source] = max(epoch, known)
            newest[source] = record
            changes = found[source][0] if source in found else []
            found[source] = changes, offset + 1
            try:
                change, by = change_of(record)
            except ValueError as error_:
                _log.warning("%s/%d, offset %d: passed over: %s", self._names.delay, source, offset, error_)
                continue
            changes.append(change)
            if change.kind != END and by != self.name:
                others.add(change.partition)
        self._marks |= {source: mark_of(record) for source, record in newest.items()}
        return found, others


@define(eq=False, slots=False)
class FollowedReads:
    """Reads the index of a follower, as WaitReads. For one thread. Never waits for the broker.

    ``due``, ``fetch`` and ``standing`` decide what runs. So they raise LogUnusable if the index is not up to date
    (``DelayFollower.expect_current``).
    """

    _follower: DelayFollower
    _file: DelayIndexReads | None = field(default=None, init=False)
    _life = 0

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def ask[T](self, question: Callable[[DelayIndexReads], T]) -> T:
        """Runs ``question`` on the present index file."""
        life = self._follower.life
        if self._file is None or life != self._life:
            self.close()
            if life == 0:
                self._follower.check_current()
                raise LogUnusable("the index of delayed tasks is not open yet")
            self._file = DelayIndexReads(self._follower.file, ring=self._follower.ring)
            self._life = life
            self._guarded(lambda file: file.open(), self._file)
        return self._guarded(question, self._file)

    def _guarded[T](self, question: Callable[[DelayIndexReads], T], file: DelayIndexReads) -> T:
        try:
            return question(file)
        except IndexUnusable as error:
            is_gone = not self._follower.file.exists()  # the follower may still have the deleted file open
            if isinstance(error, IndexDamaged) or is_gone:
                self.close()
                if self._life == self._follower.life:
                    self._follower.damaged(f"{self._follower.file}: it is gone" if is_gone else str(error))
            raise

    def _read[T](self, question: Callable[[DelayIndexReads], T], decides: bool = True) -> T:
        self._be_current(decides)
        return self.ask(question)

    def _be_current(self, decides: bool) -> None:
        """Called before each read. ``decides``: its answer decides what runs."""
        if decides:
            self._follower.check_current()

    def due(
        self, partitions: Iterable[int], until_ms: int, after: WaitRow | None, limit: int
    ) -> list[WaitRow]:
        return self._read(lambda file: file.due(partitions, until_ms, after, limit))

    def fetch(self, rows: Sequence[WaitRow], bytes_max: int = 0) -> FetchedRows:
        return self._read(lambda file: file.fetch(rows, bytes_max))

    def find(self, task_id: TaskId) -> list[WaitRow]:
        return self._read(lambda file: file.find(task_id), decides=False)

    def having_rows(self, ids: Sequence[TaskId]) -> set[TaskId]:
        return self._read(lambda file: file.having_rows(ids))

    def standing(self, place: LogPosition) -> list[WaitRow]:
        return self._read(lambda file: file.standing(place))

    def rows_from(self, partition: int, offset: int, limit: int) -> list[WaitRow]:
        return self._read(lambda file: file.rows_from(partition, offset, limit))

    def lines(self, partition: int, numbers: Sequence[int]) -> LinesInStore:
        return self._read(lambda file: file.lines(partition, numbers))

    def reservations(self, below: LogPosition, line: int, until_ms: int) -> list[Reservation]:
        return self._read(lambda file: file.reservations(below, line, until_ms))

    def counts(self) -> dict[int, int]:
        return self._read(lambda file: file.counts(), decides=False)

    def paused_counts(self) -> dict[int, int]:
        return self._read(lambda file: file.paused_counts(), decides=False)

    def untimed_count(self, partition: int, low_ms: int, high_ms: int) -> int:
        return self._read(lambda file: file.untimed_count(partition, low_ms, high_ms), decides=False)
