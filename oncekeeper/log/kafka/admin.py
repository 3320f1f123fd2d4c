"""Administration of the brokers: lists and checks topics, creates missing ones, reads and sets offsets.

Every call ends within a few seconds, even if the network fails, and raises LogUnusable with the reason. This needs
some care. librdkafka repeats a failing request for minutes, and tells the reason only to its error callback.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import TimeoutError as FutureTimeout

from confluent_kafka import (
    OFFSET_INVALID,
    ConsumerGroupTopicPartitions,
    KafkaError,
    KafkaException,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic, OffsetSpec  # type: ignore[attr-defined]

from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.names import KafkaAddress
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.kafka.topic_rules import Topic
from oncekeeper.log.kafka.versions import OF_2_4, BrokerVersions, telling_versions

Place = tuple[str, int]
"""Topic and partition."""

CONNECT_S = 5.0
ASK_S = 5.0
AGAIN_S = 0.05
VISIBLE_S = 5.0  # how long it may take until all brokers know a new topic

_log = logging.getLogger("oncekeeper.kafka")
_DENIED = {
    KafkaError._AUTHENTICATION: "the broker refuses these credentials",
    KafkaError.SASL_AUTHENTICATION_FAILED: "the broker refuses these credentials",
    KafkaError._SSL: "no secure connection",
}
_GONE = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError._UNKNOWN_PARTITION)
_FORBIDDEN = (
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    KafkaError.GROUP_AUTHORIZATION_FAILED,
)
_NOT_SO = (KafkaError.POLICY_VIOLATION, KafkaError.INVALID_CONFIG, KafkaError.INVALID_REQUEST)


class Missing(LogUnusable):
    """A topic that does not exist."""


class Forbidden(LogUnusable):
    """The account lacks a right."""


class SettingsRefused(LogUnusable):
    """The brokers do not allow a topic with these settings."""


class Collides(LogUnusable):
    """Another topic has the same name, except for "." and "_", and Kafka does not allow both."""


class LastError:
    """Remembers the last message of a client's error callback, for our own errors. Safe in any thread."""

    def __init__(self, settings: KafkaSettings) -> None:
        self._settings = settings
        self.count = 0
        self.denied = ""  # an error that waiting does not repair, such as a wrong password
        self.down = False  # whether no broker can be reached
        self._last = ""

    def note(self, error: KafkaError) -> None:
        self.count += 1
        self.denied = _DENIED.get(error.code(), self.denied)
        if error.code() == KafkaError._ALL_BROKERS_DOWN:
            self.down = True  # this message has no reason; an earlier one had it
        else:
            self._last = error.str()

    def forget(self) -> None:
        self.denied = ""
        self.down = False
        self._last = ""

    def why(self, error: Exception | None = None) -> str:
        """Returns the cause as a text: the last message of the callback, or else ``error``."""
        said = re.sub(r" \(after \d+ms in state \w+\)", "", self._last)
        text = said or (in_words(error) if error is not None else "") or "no answer"
        return self._settings.clean(text)


def in_words(error: Exception) -> str:
    if isinstance(error, KafkaException) and error.args and isinstance(error.args[0], KafkaError):
        return error.args[0].str()
    if isinstance(error, FutureTimeout):
        return "no answer"
    return str(error)


def code_of(error: Exception) -> int | None:
    if isinstance(error, KafkaException) and error.args and isinstance(error.args[0], KafkaError):
        return error.args[0].code()
    return None


class Admin:
    """An admin client. Only one thread at a time may use it."""

    def __init__(self, address: KafkaAddress, settings: KafkaSettings, check_version: bool = False) -> None:
        """``check_version``: whether ``connect`` checks that the brokers are new enough. Needed when a log is
        created."""
        self._address = address
        self._settings = settings
        self.words = LastError(settings)
        self._unchecked: set[str] = set()
        self._may_be_outdated = False
        """Whether the client may remember something that is no longer true, such as a partition's leader."""
        # made directly, so that logging.getLogger() does not know it
        logger = logging.Logger("oncekeeper.kafka.admin", logging.DEBUG)
        self.versions = BrokerVersions()
        """What the brokers support. It is known after ``connect``, with ``check_version``."""
        logger.addHandler(self.versions)  # The error callback gets the other important messages.
        given = settings.admin(address.servers)
        if check_version:
            given = telling_versions(given)
        try:
            given["error_cb"] = self.words.note
            self._client = AdminClient(given, logger=logger)
        except (KafkaException, ValueError, TypeError) as error:
            raise LogUnusable(f"{address}: kafka settings: {settings.clean(in_words(error))}") from None

    def connect(self) -> None:
        """Connects to a broker, and checks its version. Must be called first."""
        deadline = time.monotonic() + CONNECT_S
        while True:
            try:
                # Ask with short timeouts, so that wrong credentials are noticed early.
                self._client.list_topics(timeout=max(0.1, min(0.5, deadline - time.monotonic())))
                break
            except KafkaException as error:
                self._client.poll(0)
                if self.words.denied:
                    raise LogUnusable(f"{self._address}: {self.words.denied}: {self.words.why()}") from None
                if time.monotonic() >= deadline:
                    raise LogUnusable(
                        f"{self._address}: no broker answers within {CONNECT_S:g} s: {self.words.why(error)}"
                    ) from None
        self._client.poll(0)
        if self.versions.lack(OF_2_4):
            raise LogUnusable(f"{self._address}: the broker is older than Kafka 2.4: use Kafka 3.9 or newer")
        self.words.forget()

    # --- asking -----------------------------------------------------------------------------------------------

    def ask[T](self, what: str, call: Callable[[float], T]) -> T:
        """Returns what ``call`` returns. ``call`` gets the number of seconds that it may take. Raises LogUnusable
        with the reason if there is no answer.

        Repeats the call while the brokers are not ready, as when a partition's leader moves or a coordinator loads.
        """
        until = time.monotonic() + ASK_S
        while True:
            if self._may_be_outdated:
                # Otherwise the client keeps its knowledge for minutes. It would ask a dead broker again and again,
                # or nobody at all if it was once told that the topic has no leaders.
                with contextlib.suppress(KafkaException):
                    self._client.list_topics(timeout=1.0)
                self._may_be_outdated = False
            try:
                return call(max(0.5, until - time.monotonic()))
            except (KafkaException, FutureTimeout) as error:
                code = code_of(error)
                self._may_be_outdated = code in _PASSING or code in _SILENT
                if code in _PASSING and time.monotonic() < until:
                    time.sleep(AGAIN_S)
                    continue
                self._client.poll(0)
                said = self._settings.clean(in_words(error))
                if code in _FORBIDDEN:
                    raise Forbidden(f"{self._address}: {what}: no permission: {said}") from None
                if code in _NOT_SO:
                    raise SettingsRefused(f"{self._address}: {what}: {said}") from None
                if code == KafkaError.TOPIC_EXCEPTION and "collides" in said:
                    raise Collides(f"{self._address}: {what}: {said}") from None
                if code in _GONE:
                    raise Missing(f"{self._address}: {what}: {said}") from None
                why = self.words.why(error) if code in _SILENT else said
                raise LogUnusable(f"{self._address}: {what}: {why}") from None

    def topics(self) -> dict[str, int]:
        """Returns every topic that we may see, with its number of partitions."""
        found = self.ask("listing topics", lambda within_s: self._client.list_topics(timeout=within_s)).topics
        return {name: len(topic.partitions) for name, topic in found.items() if topic.error is None}

    def brokers(self) -> int:
        return len(
            self.ask("listing brokers", lambda within_s: self._client.list_topics(timeout=within_s)).brokers
        )

    def describe(self, names: Iterable[str]) -> dict[str, Topic]:
        """Returns the settings of these topics, without those that do not exist."""
        found = {}
        for name in names:
            with contextlib.suppress(Missing):
                found[name] = self.ask(f"topic {name}", functools.partial(self._describe, name))
        return found

    def describe_new(self, names: Sequence[str]) -> dict[str, Topic]:
        """Describes topics that were just created. Tries again for a while, because the broker that answers may not
        know them yet."""
        until = time.monotonic() + VISIBLE_S
        found = self.describe(names)
        while len(found) < len(names) and time.monotonic() < until:
            time.sleep(AGAIN_S)
            found |= self.describe(name for name in names if name not in found)
        return found

    def _describe(self, name: str, within_s: float) -> Topic:
        resource = ConfigResource(ConfigResource.Type.TOPIC, name)
        described = self._client.describe_topics(
            TopicCollection([name]), include_authorized_operations=True, request_timeout=within_s
        )[name]
        configs = self._client.describe_configs([resource], request_timeout=within_s)[resource]
        said = described.result(within_s + 1)
        try:
            config = configs.result(within_s + 1)
        except KafkaException as error:
            if code_of(error) not in _FORBIDDEN:
                raise
            # Clients often do not have this right. Then the operators must make sure that the settings are right.
            if name not in self._unchecked:
                self._unchecked.add(name)
                _log.warning(
                    "topic %s: no permission to DESCRIBE_CONFIGS: its settings are not checked", name
                )
            config = {}
        if not said.partitions:  # the topic is still being created
            raise KafkaException(KafkaError(KafkaError.LEADER_NOT_AVAILABLE))
        may = said.authorized_operations
        return Topic(
            name=name,
            id=str(said.topic_id),
            partitions=len(said.partitions),
            replication=min(len(partition.replicas) for partition in said.partitions),
            config={key: str(entry.value) for key, entry in config.items() if entry.value is not None},
            may=None if not may else frozenset(operation.name for operation in may),
        )

    def lows(self, places: Iterable[Place]) -> dict[Place, int]:
        """Returns the lowest offset that each partition still has."""
        return self._offsets(places, OffsetSpec.earliest())  # type: ignore[no-untyped-call]

    def ends(self, places: Iterable[Place]) -> dict[Place, int]:
        return self._offsets(places, OffsetSpec.latest())  # type: ignore[no-untyped-call]

    def since(self, places: Iterable[Place], epoch_ms: int) -> dict[Place, int]:
        """Returns for each partition the first offset with a record of this time or later; -1 if there is none."""
        return self._offsets(places, OffsetSpec.for_timestamp(epoch_ms))

    def _offsets(self, places: Iterable[Place], spec: OffsetSpec) -> dict[Place, int]:
        wanted = {TopicPartition(*place): spec for place in places}
        if not wanted:
            return {}

        def call(within_s: float) -> dict[Place, int]:
            asked = self._client.list_offsets(wanted, request_timeout=within_s)
            found = {
                (place.topic, place.partition): future.result(within_s + 1).offset
                for place, future in asked.items()
            }
            # The client gives this, and no error, for a partition whose leader has died.
            if OFFSET_INVALID in found.values():
                raise KafkaException(
                    KafkaError(KafkaError.NOT_LEADER_FOR_PARTITION, "a leader does not answer")
                )
            return found

        return self.ask(f"offsets of {', '.join(sorted({place.topic for place in wanted}))}", call)

    def commit(self, group: str, positions: Mapping[Place, int]) -> None:
        """Sets the positions of a consumer group. The broker refuses if the group has members."""

        def call(within_s: float) -> None:
            moved = [TopicPartition(*place, offset) for place, offset in positions.items()]
            asked = self._client.alter_consumer_group_offsets(
                [ConsumerGroupTopicPartitions(group, moved)], request_timeout=within_s
            )
            for place in asked[group].result(within_s + 1).topic_partitions or []:
                if place.error is not None:
                    raise KafkaException(place.error)

        self.ask(f"committing for group {group}, which only its members can while it has any", call)

    def members(self, group: str) -> list[str]:
        """Returns the addresses of a consumer group's members."""

        def call(within_s: float) -> list[str]:
            asked = self._client.describe_consumer_groups([group], request_timeout=within_s)
            return sorted({member.host.strip("/") for member in asked[group].result(within_s + 1).members})

        # Ask twice. While the client does not know the group's broker, it asks in an old way, and finds no members
        # of the protocol "consumer".
        what = f"members of group {group}"
        return self.ask(what, call) or self.ask(what, call)

    def delete_below(self, positions: Mapping[Place, int]) -> dict[Place, int]:
        """Deletes the records below these offsets. Returns the new lowest offsets."""
        if not positions:
            return {}

        def call(within_s: float) -> dict[Place, int]:
            wanted = [TopicPartition(*place, offset) for place, offset in positions.items()]
            asked = self._client.delete_records(wanted, request_timeout=within_s)
            return {
                (place.topic, place.partition): future.result(within_s + 1).low_watermark
                for place, future in asked.items()
            }

        return self.ask("deleting old records", call)

    # --- making -----------------------------------------------------------------------------------------------

    def create(
        self,
        name: str,
        partitions: int,
        replication: int,
        needed: Mapping[str, str],
        wished: Mapping[str, str],
    ) -> None:
        """Creates the topic if there is none, and waits until the brokers know it.

        It gets all ``needed`` settings, and those ``wished`` settings that the brokers allow. A wished value
        replaces a needed one. Hosted services allow only a few settings, which differ from service to service."""
        create = functools.partial(self._create, name, partitions, replication)
        try:
            create({**needed, **wished})
        except SettingsRefused:
            config = dict(needed)
            create(config, only_ask=True)
            for key, value in wished.items():
                try:
                    create(config | {key: value}, only_ask=True)
                except SettingsRefused as error:
                    instead = f"{key}={needed[key]}" if key in needed else f"the brokers' own {key}"
                    _log.warning("%s; the topic gets %s", error, instead)
                else:
                    config[key] = value
            create(config)
        until = time.monotonic() + VISIBLE_S
        while name not in self.topics():
            if time.monotonic() >= until:
                raise LogUnusable(
                    f"{self._address}: topic {name}: was created, but the brokers do not list it after "
                    f"{VISIBLE_S:g} s. They may be busy: try again"
                )
            time.sleep(AGAIN_S)

    def may_create(self, name: str, replication: int) -> bool:
        """Whether we have the right to create this topic. It creates nothing."""
        try:
            self._create(name, 1, replication, {}, only_ask=True)
        except Forbidden:
            return False
        except SettingsRefused:
            pass  # the brokers look at the settings only if we have the right
        return True

    def _create(
        self, name: str, partitions: int, replication: int, config: dict[str, str], only_ask: bool = False
    ) -> None:
        new = NewTopic(name, num_partitions=partitions, replication_factor=replication, config=config)

        def call(within_s: float) -> None:
            asked = self._client.create_topics(
                [new], operation_timeout=within_s, request_timeout=within_s, validate_only=only_ask
            )
            try:
                asked[name].result(within_s + 1)
            except KafkaException as error:
                if code_of(error) != KafkaError.TOPIC_ALREADY_EXISTS:
                    raise

        self.ask(f"creating topic {name} (partitions={partitions}, replication={replication})", call)


_PASSING = (
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.FENCED_LEADER_EPOCH,
    KafkaError.UNKNOWN_LEADER_EPOCH,
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.OFFSET_NOT_AVAILABLE,
    KafkaError.NOT_CONTROLLER,
    KafkaError.NETWORK_EXCEPTION,
    KafkaError.REQUEST_TIMED_OUT,
    KafkaError.UNSTABLE_OFFSET_COMMIT,
    KafkaError._NOENT,  # the client knows no leader of the partition
    KafkaError._TRANSPORT,
)
_SILENT = (
    KafkaError._TRANSPORT,
    KafkaError._TIMED_OUT,
    KafkaError._ALL_BROKERS_DOWN,
    None,  # not an error of Kafka: the client gave no answer
)
