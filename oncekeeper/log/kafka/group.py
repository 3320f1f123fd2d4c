"""A node's membership in the consumer group: which partitions it owns, and the tasks fetched from them.

One thread polls Kafka, and does nothing else that takes long. The node's event loop reads from buffers. Only this
thread calls the client, because the client lets in one thread at a time: another thread could wait for ever while
this one polls.

Kafka decides which node owns which partition, with the group protocol ``consumer`` (KIP-848), or cooperative-sticky
if the broker has only the classic protocol. A node is a member of the group only while it has a session in the
ledger; so a node without a quorum has no partitions. When a partition moves, the former and the new owner need not
talk to each other. The ledger's claims decide what runs, and the new owner waits for tasks that the former one is
still running.

assigned_partitions.py keeps the place in each partition, commits it, and notices if Kafka has lost tasks. Such a
partition is *stuck* until a person accepts the loss (``skip``).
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

from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.host.background import lasting_thread
from oncekeeper.log.kafka.admin import in_words
from oncekeeper.log.kafka.assigned_partitions import AssignedPartitions
from oncekeeper.log.kafka.buffers import Buffers, MustRejoin
from oncekeeper.log.kafka.client_log import ClientLog
from oncekeeper.log.kafka.consumer import (
    CLASSIC,
    NEW,
    NO_NEW_GROUPS,
    has_joined,
    is_unsupported,
    member_settings,
)
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.records import unlocked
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
# The longest that looking for queues may take, because the thread does not poll during that time.
LIST_TOPICS_S = 2.0
AGAIN_S = 1.0
JOIN_S = 15.0  # a classic group may wait for a dead member and for new ones, 6 s and 3 s by default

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
        self._assigned = AssignedPartitions(
            self._names, self._ring, self._buffers, lambda: self._client, self._tell, self._complain
        )
        """The partitions as the thread knows them. ``positions`` follows a moment later."""
        self._subscribed: frozenset[str] = frozenset()
        self._readable: Mapping[int, str] = {}  # all partitions of those topics, each with its queue
        self._topics_at = 0.0  # when the thread looks for new queues next
        self._joined_at = 0.0  # when the node was last seen to be a member, or had no reason to be one
        self._served = 0  # the value of _membership for which the thread works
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
            return unlocked(self._buffers.read(partition, offset, tasks_max, bytes_max), self._ring)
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
        alarms = [self._assigned.alarm(number, *between) for number, between in sorted(self.stuck.items())]
        return "; ".join([*alarms, *filter(None, (self._away, self._said))])

    @property
    def outside(self) -> str:
        """Says, for people, why this node cannot take part in the group; empty if it can."""
        return self._away or ("" if self._assigned.positions else self._said)

    def close(self, timeout_s: float = 5.0) -> None:
        if self._loop is None:
            return
        self._loop = None
        with self._turn:
            self._closing = True
            self._membership += self._membership % 2
            self._turn.notify()
        self._thread.join(timeout_s)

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
                self._assigned.skip_stuck()
                self._assigned.commit(self._client)
                self._poll()
            except Exception as error:  # noqa: BLE001 - a thread that died would leave a node that looks alive
                self._failed(error)

    def _join(self, membership: int) -> None:
        if not self._is_claimed:
            self._claim()
            self._is_claimed = True
        settings = member_settings(self._settings, self._names.group, self.protocol)
        settings["on_commit"] = self._assigned.on_commit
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
            self._assigned.last_commit(consumer)
            consumer.close()
        except Exception as error:  # noqa: BLE001 - the consumer is given up, whatever it says
            _log.warning("leaving the consumer group: %s", error)
        self._assigned.give_up(list(self._assigned.positions))
        self._buffers.close_stuck()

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
                on_revoke=self._caught(self._assigned.revoke),
                on_lost=self._caught(self._assigned.revoke),
            )

    def _check_membership(self, consumer: Consumer, is_needed: bool) -> None:
        """Reports a problem if the brokers answer, but do not let this node join. The client stays silent then."""
        now = time.monotonic()
        if not is_needed or has_joined(consumer):
            self._joined_at = now
            if not self._assigned.positions:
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

    def _poll(self) -> None:
        if not self._subscribed:
            time.sleep(POLL_S)
            return
        records = self._consume(1, PAUSED_POLL_S if self._assigned.resume() else POLL_S)
        if records:
            records += self._consume(RECORDS_MAX, 0)
        if self._versions.has_connected():
            self._assigned.read_again(records)
            return
        if grown := self._assigned.take(records):
            self._said = self._away = ""
            self._deliver(self._on_more, frozenset(grown))
            if len(records) <= RECORDS_MAX:
                self._is_hurried.wait(GATHER_S)

    def _complain(self, error: KafkaError) -> None:
        if error.fatal() or is_unsupported(error):
            raise KafkaException(error)
        self._say(f"the consumer group: {error.str()}")

    # --- rebalancing, within a poll ---------------------------------------------------------------------------

    def _on_assign(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        self._assigned.assign(consumer, places)
        self._say("")
        self._tell()

    def _deliver(self, call: Callable[..., None], *args: object) -> None:
        loop = self._loop
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # the event loop is closed, because the process is ending
                loop.call_soon_threadsafe(call, *args)

    def _tell(self) -> None:
        self._deliver(self._told, self._served, dict(self._assigned.positions))

    def _told(self, membership: int, positions: dict[int, int]) -> None:
        """Runs on the event loop. Ignores positions that belong to an earlier membership."""
        if membership == self._membership:
            self.positions = positions
            if self._loop is not None:
                self._on_change()

    # --- callbacks of the client ------------------------------------------------------------------------------

    def _error(self, error: KafkaError) -> None:
        if is_unsupported(error) or error.code() == KafkaError._ALL_BROKERS_DOWN:
            self._away = self._note(f"Kafka: {error.str()}", self._away)
