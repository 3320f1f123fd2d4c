"""A node's membership in the consumer group: which partitions it owns, and the tasks fetched from them.

One thread polls Kafka, and does nothing else that takes long. The node's event loop reads from buffers. Only this
thread calls the client, because the client lets in one thread at a time: another thread could wait for ever while
this one polls.

Kafka decides which node owns which partition, with the group protocol ``consumer`` (KIP-848), or cooperative-sticky
if the broker has only the classic protocol. A node is a member of the group only while it has a session in the
ledger; so a node without a quorum has no partitions. When a partition moves, the former and the new owner need not
talk to each other. The ledger's claims decide what runs, and the new owner waits for tasks that the former one is
still running.

No offset is skipped by mistake. A buffer has all offsets from the position at which it was opened. Offsets without
a record become a Gap. If Kafka has deleted tasks that were not committed, the partition is *stuck*: nothing more of
it is read until a person accepts the loss (``skip``). The same holds if Kafka has lost its newest records
(marks.py).

Nodes do not wait for the answer to a commit. If it fails, some tasks are read again, and the ledger knows that they
were executed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from attrs import define, field
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing, KeyRing
from oncekeeper.host.background import lasting_thread
from oncekeeper.log.kafka.admin import in_words
from oncekeeper.log.kafka.buffers import Buffers, MustRejoin
from oncekeeper.log.kafka.client_log import ClientLog
from oncekeeper.log.kafka.consumer import (
    CLASSIC,
    NEW,
    NO_NEW_GROUPS,
    by_partition,
    has_joined,
    is_unsupported,
    member_settings,
)
from oncekeeper.log.kafka.marks import QueueMarks, epoch_of
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.records import LockedRecord, StoredRecord, items
from oncekeeper.log.kafka.versions import NEW_GROUPS, BrokerVersions
from oncekeeper.log.port import Item

_log = logging.getLogger("oncekeeper.kafka")

POLL_S = 0.1
PAUSED_POLL_S = 0.005  # how soon a paused partition continues when it has room again
RECORDS_MAX = 4096  # the most records of one round
GATHER_S = 0.02
"""How long the thread rests between two rounds while the node gathers tasks. The client soon stops fetching then
(consumer.py), and its next request gets the tasks of many appends."""
TOPICS_S = 5.0  # how often the thread looks for new queues
ASK_S = 5.0
# The longest that looking for queues may take, because the thread does not poll during that time.
LIST_TOPICS_S = 2.0
AGAIN_S = 1.0
JOIN_S = 15.0  # a classic group may wait for a dead member and for new ones, 6 s and 3 s by default
LAST_COMMIT_S = 2.0

_Rebalance = Callable[[Consumer, list[TopicPartition]], None]


@define(eq=False, slots=False, repr=False)  # the settings have passwords
class Group:
    """The node's membership in the consumer group. Call ``listen`` first. After that only the event loop may call
    the public methods, except ``commit``, which any thread may call. Methods with ``_`` run in the group's thread.
    """

    _settings: Mapping[str, Any]
    _names: Names
    protocol: str = "auto"
    _serves: frozenset[str] = field(default=frozenset(), alias="queues")
    """The queues from which the node takes tasks; empty: all."""
    _claim: Callable[[], None] = lambda: None
    """Called before the node first joins, and raises if the log belongs to another cluster. Otherwise nodes of two
    clusters would share the partitions, and each would run a part of the other's tasks."""
    _ring: KeyRing = NO_KEYS

    def __attrs_post_init__(self) -> None:
        self.positions: Mapping[int, int] = {}
        """The partitions that this node owns, each with the position from which it reads. Changes on the event
        loop, before on_change is called."""
        self._may_fall_back = self.protocol == "auto"
        self.protocol = NEW if self._may_fall_back else self.protocol
        self._also: tuple[frozenset[str], frozenset[str]] = frozenset(), frozenset()
        """The last arguments of ``serve_also``."""
        self._is_claimed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._buffers = Buffers()
        self._client_log = ClientLog()
        self._versions = BrokerVersions()
        self._client_log.logger.addHandler(self._versions)
        self._turn = threading.Condition()
        self._membership = 0  # odd while the node is a member, or wants to be
        self._closing = False
        self._consumer: Consumer | None = None
        self._assigned: dict[int, int] = {}  # like ``positions``, but for the thread
        self._marks: dict[int, QueueMarks] = {}
        """For each partition, checksums of records that were read. If one of these records is gone or different,
        Kafka has lost tasks."""
        self._subscribed: frozenset[str] = frozenset()
        self._readable: Mapping[int, str] = {}  # all partitions of those topics, each with its queue
        self._topics_at = 0.0  # when the thread looks for new queues next
        self._joined_at = 0.0  # when the node was last seen to be a member, or had no reason to be one
        self._served = 0  # the value of _membership for which the thread works
        self._uncommitted = 0  # how many commits have no answer yet
        self._broken: Exception | None = None  # what a callback of the client has raised
        self._said = ""  # the present problem; cleared when something is read
        self._away = ""  # set while no broker can be reached
        self._is_hurried = threading.Event()  # cleared while the node gathers tasks
        self._is_hurried.set()
        self._thread = lasting_thread("kafka-group", self._run)

    # --- the loop's side --------------------------------------------------------------------------------------

    def listen(self, on_change: Callable[[], None], on_more: Callable[[frozenset[int] | None], None]) -> None:
        """Starts the thread. It calls ``on_change`` after ``positions`` has changed, and ``on_more`` with the
        partitions for which it has fetched more tasks."""
        self._loop = asyncio.get_running_loop()
        self._on_change = on_change
        self._on_more = on_more
        self._thread.start()

    def pause(self) -> None:
        """The node will read no new tasks for some milliseconds (node/effects/wake_pacer.py)."""
        self._is_hurried.clear()

    def resume(self) -> None:
        self._is_hurried.set()

    def want(self, member: bool) -> None:
        """Joins or leaves the group. On leaving, ``positions`` becomes empty at once."""
        with self._turn:
            if (self._membership % 2 == 1) == member:
                return
            self._membership += 1
            self._turn.notify()
        if not member:
            self.positions = {}

    def serve_also(self, wanted: frozenset[str], left_out: frozenset[str]) -> None:
        """Takes the tasks of the queues ``wanted``, too, except those ``left_out``. "*" stands for all queues."""
        if self._also != (wanted, left_out):
            self._also = (wanted, left_out)
            self._topics_at = 0.0

    @property
    def queues(self) -> Mapping[int, str]:
        """Returns the queue of each partition that this node owns."""
        return {number: self._names.queue(self._names.place(number)[0]) for number in self.positions}

    @property
    def others(self) -> Mapping[int, str]:
        """Returns the partitions that this member could read, and has not got, each with its queue."""
        if self._membership % 2 == 0 or self._away:
            return {}
        own = self.positions.keys() | self.stuck.keys()
        return {number: queue for number, queue in self._readable.items() if number not in own}

    def read(self, partition: int, offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
        """Returns fetched tasks from ``offset`` on. Raises KeyMissing, and NotInMemory for a second read."""
        try:
            return self._unlocked(self._buffers.read(partition, offset, tasks_max, bytes_max))
        except MustRejoin as error:
            self.rejoin(str(error))
            return []

    def add_again(self, partition: int, offset: int, found: list[Item]) -> bool:
        """Takes what the brokers have from ``offset`` on, after NotInMemory. Returns whether ``read`` has an answer
        now."""
        try:
            self._buffers.add_again(partition, offset, found)
        except MustRejoin as error:
            self.rejoin(str(error))
            return False
        return True

    def rejoin(self, why: str) -> None:
        """Leaves the group, and joins it with a new client."""
        self._say(f"the consumer group: {why}; joining again")
        self.want(False)
        self._on_change()  # the node then gives up its partitions, and joins again

    def _unlocked(self, found: list[Item]) -> list[Item]:
        """Decodes the records whose key was missing when they were fetched. Returns the items before the first one
        whose key is missing still."""
        for at, item in enumerate(found):
            if isinstance(item, LockedRecord):
                try:
                    again = items(item.partition, "", 0, [StoredRecord(item.base, item.raw)], ring=self._ring)
                except KeyMissing:
                    if at == 0:
                        raise
                    return found[:at]
                found[at] = again[0]
        return found

    def commit(self, positions: Mapping[int, int]) -> None:
        """Asks the thread to commit, and does not wait. Ignores partitions that this node no longer owns; their
        owner commits them."""
        self._buffers.commit(positions)

    def skip(self, partition: int) -> bool:
        """Lets a stuck partition continue, because a person accepts the loss. Returns False if it is not stuck
        here."""
        return self._buffers.skip(partition)

    @property
    def stuck(self) -> dict[int, tuple[int, int]]:
        """Returns the partitions that wait for ``skip``, with the committed position and the lowest offset that
        Kafka still has."""
        return self._buffers.stuck

    @property
    def trouble(self) -> str:
        """Says, for people, why tasks cannot be read; empty if all is well."""
        alarms = [self._alarm(number, *between) for number, between in sorted(self.stuck.items())]
        return "; ".join([*alarms, *filter(None, (self._away, self._said))])

    @property
    def outside(self) -> str:
        """Says, for people, why this node cannot take part in the group; empty if it can."""
        return self._away or ("" if self._assigned else self._said)

    def _alarm(self, number: int, position: int, low: int) -> str:
        if position < low:
            lost = f"Kafka deleted offsets {position} to {low - 1} before they were run"
        else:
            lost = f"Kafka has lost its newest tasks, some of those before offset {position}"
        return (
            f"partition {number} ({self._names.shown(number)}): {lost}; "
            f"it waits until somebody accepts that: oncekeeper queue skip {number}"
        )

    def close(self, timeout_s: float = 5.0) -> None:
        if self._loop is None:
            return
        self._loop = None
        with self._turn:
            self._closing = True
            self._membership += self._membership % 2
            self._turn.notify()
        self._thread.join(timeout_s)

    def _place(self, partition: int) -> TopicPartition:
        return TopicPartition(*self._names.place(partition))

    # --- the thread -------------------------------------------------------------------------------------------

    @property
    def _client(self) -> Consumer:
        assert self._consumer is not None, "the node has joined the group"
        return self._consumer

    def _run(self) -> None:
        while True:
            with self._turn:
                while self._consumer is None and self._membership % 2 == 0 and not self._closing:
                    self._turn.wait()
                membership = self._membership
                closing = self._closing
            if self._consumer is not None and membership != self._served:
                self._leave()
            if closing:
                return
            if membership % 2 == 0:
                continue
            try:
                if self._consumer is None:
                    self._join(membership)
                self._update_subscription()
                self._skip_stuck()
                self._commit(self._client)
                self._poll()
            except Exception as error:  # noqa: BLE001 - a thread that died would leave a node that looks alive
                self._failed(error)

    def _join(self, membership: int) -> None:
        if not self._is_claimed:
            self._claim()
            self._is_claimed = True
        settings = member_settings(self._settings, self._names.group, self.protocol)
        settings["on_commit"] = self._committed
        settings["error_cb"] = self._error
        self._served = membership
        self._subscribed = frozenset()
        self._topics_at = 0.0
        self._broken = None
        self._versions.forget()
        self._consumer = Consumer(settings, logger=self._client_log.logger)

    def _leave(self) -> None:
        consumer = self._client
        self._consumer = None
        try:
            self._last_commit(consumer)
            consumer.close()
        except Exception as error:  # noqa: BLE001 - the consumer is given up, whatever it says
            _log.warning("leaving the consumer group: %s", error)
        self._give_up(list(self._assigned))
        self._buffers.close_stuck()

    def _last_commit(self, consumer: Consumer) -> None:
        """Waits a little for the answers to the last commits."""
        self._commit(consumer)
        until = time.monotonic() + LAST_COMMIT_S
        while self._uncommitted > 0 and time.monotonic() < until:
            consumer.consume(1, 0.05)

    def _failed(self, error: Exception) -> None:
        if self._may_fall_back and self.protocol == NEW and is_unsupported(error):
            _log.info("the broker has no group protocol %r: falling back to %r", NEW, CLASSIC)
            self.protocol = CLASSIC
            self._away = ""
            if self._consumer is not None:
                self._leave()
            return
        self._say(f"the consumer group: {in_words(error)}")
        if self._consumer is not None:
            self._leave()
        with self._turn:
            if not self._closing:
                self._turn.wait(AGAIN_S)

    def _say(self, trouble: str) -> None:
        self._said = self._note(trouble, self._said)

    def _note(self, trouble: str, before: str) -> str:
        if trouble and trouble != before:
            _log.warning("%s", trouble)
        return trouble

    def _update_subscription(self) -> None:
        now = time.monotonic()
        if now < self._topics_at:
            return
        self._topics_at = now + TOPICS_S
        try:
            known = self._client.list_topics(timeout=LIST_TOPICS_S).topics
        except KafkaException as error:
            # Stay a member. The node works on the tasks that it has fetched, and the client connects again by
            # itself.
            self._away = self._note(f"Kafka: {error.args[0].str()}", self._away)
            self._topics_at = time.monotonic() + (TOPICS_S if self._subscribed else AGAIN_S)
            return
        self._away = ""
        self._client_log.report_recovered()
        topics = frozenset(
            topic for topic in known if self._names.is_queue_topic(topic) and self._is_served(topic)
        )
        self._readable = {
            self._names.number(topic, partition): self._names.queue(topic)
            for topic in topics
            for partition in known[topic].partitions
        }
        self._check_membership(self._client, is_needed=bool(topics))
        # A topic that the broker has not named this time stays.
        topics = topics.union(filter(self._is_served, self._subscribed))
        is_changed = topics != self._subscribed
        self._subscribed = topics
        if is_changed and not topics:
            self._client.unsubscribe()
        elif is_changed:
            self._client.subscribe(
                sorted(topics),
                on_assign=self._caught(self._on_assign),
                on_revoke=self._caught(self._on_revoke),
                on_lost=self._caught(self._on_revoke),
            )

    def _check_membership(self, consumer: Consumer, is_needed: bool) -> None:
        """Reports a problem if the brokers answer, but do not let this node join. The client stays silent then."""
        now = time.monotonic()
        if not is_needed or has_joined(consumer):
            self._joined_at = now
            if not self._assigned:
                self._say("")  # Usually a read clears the problem, but this node has no partitions.
        elif not self._subscribed:
            self._joined_at = now
        elif now - self._joined_at >= JOIN_S and not self._said:
            self._say(
                f"the consumer group: the brokers answer, but have not let this node join {self._names.group!r} "
                f"within {JOIN_S:g} s. Their logs say why. Often the topic __consumer_offsets is not available, "
                "because there are fewer brokers than its replication factor"
            )

    def _is_served(self, topic: str) -> bool:
        queue = self._names.queue(topic)
        wanted, left_out = self._also
        is_added = not wanted.isdisjoint((queue, "*")) and left_out.isdisjoint((queue, "*"))
        return not self._serves or queue in self._serves or is_added

    def _caught(self, call: _Rebalance) -> _Rebalance:
        """Wraps a callback, and keeps the error that it raises. The client would not pass the error on properly."""

        def caught(consumer: Consumer, places: list[TopicPartition]) -> None:
            try:
                call(consumer, places)
            except Exception as error:  # noqa: BLE001 - _consume raises it after the client has returned
                self._broken = error

        return caught

    def _consume(self, count: int, timeout_s: float) -> list[Message]:
        records = self._client.consume(count, timeout_s)
        if self._broken is not None:
            raise self._broken
        if self.protocol == NEW and self._versions.lack(NEW_GROUPS):
            raise KafkaException(KafkaError(KafkaError._UNSUPPORTED_FEATURE, NO_NEW_GROUPS))
        return records

    def _commit(self, consumer: Consumer) -> None:
        stored = False
        for number, position in self._buffers.take_commits().items():
            topic, partition = self._names.place(number)
            marks = self._marks[number]
            place = TopicPartition(topic, partition, position, marks.metadata(position), marks.epoch)
            with contextlib.suppress(KafkaException):  # the partition is being taken from this node
                consumer.store_offsets(offsets=[place])
                stored = True
        if stored:
            self._uncommitted += 1
            consumer.commit(asynchronous=True)

    def _resume(self) -> bool:
        """Continues partitions that have room again. Returns whether others are still paused."""
        again, others = self._buffers.with_room()
        if again:
            self._client.resume([self._place(number) for number in again])
        return others

    def _poll(self) -> None:
        if not self._subscribed:
            time.sleep(POLL_S)
            return
        records = self._consume(1, PAUSED_POLL_S if self._resume() else POLL_S)
        if records:
            records += self._consume(RECORDS_MAX, 0)
        if self._versions.has_connected():
            self._read_again(records)
            return
        grown = set()
        for (topic, kafka_partition), some in by_partition(records).items():
            number = self._names.number(topic, kafka_partition)
            if self._take(number, topic, kafka_partition, some):
                grown.add(number)
        if grown:
            self._said = self._away = ""
            self._deliver(self._on_more, frozenset(grown))
            if len(records) <= RECORDS_MAX:
                self._is_hurried.wait(GATHER_S)

    def _read_again(self, records: list[Message]) -> None:
        """Checks all partitions, because a broker may have restarted. ``records`` may be from before and after
        that, so they are fetched again."""
        for (topic, kafka_partition), some in by_partition(records).items():
            errors = [record for record in some if _is_failure(record)]
            self._take(self._names.number(topic, kafka_partition), topic, kafka_partition, errors)
        for number in self._assigned:
            marks = self._marks[number]
            marks.check_from(self._buffers.fetched_up_to(number))
            try:
                self._client.seek(TopicPartition(*self._names.place(number), marks.start))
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
                self._complain(error)
        if is_refused or number not in self._assigned or self._has_lost_tasks(number, tasks, end):
            return False
        if tasks:
            # Decode without holding the lock, because this takes most of the time.
            queue = self._names.queue(topic)
            found = items(number, topic, kafka_partition, tasks, queue, self._ring, keep_locked=True)
        is_new, pause = self._buffers.add(number, found, end)
        if pause:
            self._client.pause([self._place(number)])
        return is_new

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
        if number not in self._assigned:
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

    def _complain(self, error: KafkaError) -> None:
        if error.fatal() or is_unsupported(error):
            raise KafkaException(error)
        self._say(f"the consumer group: {error.str()}")

    # --- rebalancing, within a poll ---------------------------------------------------------------------------

    def _on_assign(self, consumer: Consumer, places: list[TopicPartition]) -> None:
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
        self._assigned |= {number: at for number, at in positions.items() if number not in stuck}
        self._say("")
        self._tell()

    def _on_revoke(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        self._give_up([self._names.number(place.topic, place.partition) for place in places])
        consumer.resume(places)  # The client would remember a pause when the partition comes back.
        consumer.incremental_unassign(places)

    def _give_up(self, numbers: list[int]) -> None:
        self._buffers.close(numbers)
        for number in numbers:
            self._assigned.pop(number, None)
            self._marks.pop(number, None)
        self._tell()

    def _deliver(self, call: Callable[..., None], *args: object) -> None:
        loop = self._loop
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # the event loop is closed, because the process is ending
                loop.call_soon_threadsafe(call, *args)

    def _tell(self) -> None:
        self._deliver(self._told, self._served, dict(self._assigned))

    def _told(self, membership: int, positions: dict[int, int]) -> None:
        """Runs on the event loop. Ignores positions that belong to an earlier membership."""
        if membership == self._membership:
            self.positions = positions
            if self._loop is not None:
                self._on_change()

    # --- what Kafka deleted ------------------------------------------------------------------------------------

    def _bounds(self, number: int) -> tuple[int, int]:
        low, high = self._client.get_watermark_offsets(self._place(number), timeout=ASK_S, cached=False)
        return int(low), int(high)

    def _low(self, number: int) -> int:
        return self._bounds(number)[0]

    def _read_from(self, number: int, offset: int) -> TopicPartition:
        place = self._place(number)
        self._client.incremental_unassign([self._place(number)])
        place.offset = offset
        self._client.incremental_assign([place])
        return place

    def _stop(self, number: int, position: int, low: int) -> None:
        self._block(number, position, low)
        self._client.pause([self._place(number)])

    def _block(self, number: int, position: int, low: int) -> None:
        self._buffers.block(number, position, low)
        _log.error("%s", self._alarm(number, position, low))
        if self._assigned.pop(number, None) is not None:
            self._tell()

    def _skip_stuck(self) -> None:
        for number in self._buffers.take_skips():
            low = self._low(number)
            place = self._read_from(number, low)
            self._client.resume([self._place(number)])
            self._client.store_offsets(offsets=[place])
            self._client.commit(asynchronous=True)
            self._uncommitted += 1
            self._buffers.reopen(number, low)
            self._marks[number] = QueueMarks(low, low)  # An accepted loss must not stop the partition again.
            self._assigned[number] = low
            _log.warning("%s: goes on from %d, as told", self._names.shown(number), low)
            self._tell()

    # --- callbacks of the client ------------------------------------------------------------------------------

    def _committed(self, error: KafkaError | None, places: list[TopicPartition]) -> None:
        self._uncommitted -= 1
        if error is not None and error.code() != KafkaError._NO_OFFSET:
            # Nothing is lost: the new owner reads these tasks again, and the ledger says which of them were
            # executed.
            _log.info("a commit was refused: %s", error.str())

    def _error(self, error: KafkaError) -> None:
        if is_unsupported(error) or error.code() == KafkaError._ALL_BROKERS_DOWN:
            self._away = self._note(f"Kafka: {error.str()}", self._away)


def _is_failure(record: Message) -> bool:
    error = record.error()
    return error is not None and error.code() != KafkaError._PARTITION_EOF
