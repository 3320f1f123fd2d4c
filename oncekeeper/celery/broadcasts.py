"""Publishes broadcasts, and listens to them (node/operations/broadcast_relay.py).

A worker's event loop also enforces time limits, so it must never wait for a node. Therefore threads send its events
and replies, and listen for it. They try again while the nodes are away, and the worker sees no error.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final

import msgspec
from celery import signals
from kombu import Message
from kombu.exceptions import EncodeError
from kombu.utils import json

from oncekeeper import Client, ClusterUnreachable, OncekeeperError, UnknownTask
from oncekeeper.celery.inbox import Inbox
from oncekeeper.message.broadcasts import BYTES_MAX, COUNT_MAX, KEPT_S, Broadcast, Cursor, Heard, Topic

_log = logging.getLogger("oncekeeper.celery")

NO_RELAY: Final = (ClusterUnreachable, UnknownTask)
"""No node answers, or all run a release without broadcasts."""
WAIT_S: Final = 5.0
ANSWER_S: Final = 3.0  # a node that is so late may be frozen, so the next one is asked
_AGAIN_S: Final = 0.5
_GATHER_S: Final = 0.02  # the events of a busy worker share a request
_UNSENT_BYTES_MAX: Final = 16 << 20
_SEEN_MAX: Final = 10 * COUNT_MAX


class Parcel(msgspec.Struct, frozen=True):
    """A message of kombu, as the data of a broadcast."""

    tag: str
    exchange: str
    routing_key: str
    content_type: str
    encoding: str
    headers: str
    body: bytes
    reply_to: str = ""
    """In a request: the address of its sender."""
    queues: tuple[str, ...] = ()
    """In a reply: the queues of its worker."""

    @classmethod
    def of(cls, message: Message, exchange: str, routing_key: str, **more: Any) -> Parcel:
        encoding = message.content_encoding
        tag = message.properties["delivery_tag"]
        body = message.body.encode(encoding) if isinstance(message.body, str) else message.body
        headers = json.dumps(message.headers)
        return cls(tag, exchange, routing_key, message.content_type, encoding, headers, body, **more)

    def broadcast(self, topic: Topic, to: str = "") -> Broadcast:
        if len(data := msgspec.msgpack.encode(self)) > BYTES_MAX:
            raise EncodeError(f"a message to {self.exchange} has {len(data)} bytes, the most is {BYTES_MAX}")
        return Broadcast(topic, data, to)


class Delivered(Message):
    """Only the consumer knows which serializers it accepts. So ``on_decoded`` sees the payload when that decodes
    it, and may change or refuse it."""

    def __init__(self, parcel: Parcel, on_decoded: Callable[[Any], None] = lambda _: None) -> None:
        super().__init__(
            parcel.body,
            content_type=parcel.content_type,
            content_encoding=parcel.encoding,
            headers=json.loads(parcel.headers),
            delivery_info={"exchange": parcel.exchange, "routing_key": parcel.routing_key},
        )
        self._on_decoded = on_decoded

    def _decode(self) -> Any:
        payload = super()._decode()
        self._on_decoded(payload)
        return payload

    def ack(self, multiple: bool = False) -> None:
        """Nobody waits for it."""


def publish(client: Client, messages: Sequence[Broadcast]) -> None:
    client.request("POST", "/v1/broker/publish", json={"messages": messages}, timeout_s=ANSWER_S)


class BroadcastReader:
    """Reads each broadcast once, from whichever node answers."""

    def __init__(self, client: Client, topics: Sequence[Topic], secret: str = "") -> None:
        self._client = client
        self._asked = {"topics": topics, "secret": secret}
        self._cursor: Cursor = {}
        self._began_s = time.monotonic()
        self._seen: OrderedDict[str, None] = OrderedDict()  # a publisher may have tried two nodes
        self.has_more = False

    def skip_earlier(self) -> None:
        self._ask(0, after=None)

    def read(self, wait_s: float) -> list[tuple[Topic, Parcel]]:
        # A node may have broadcasts from before our start that the cursor does not cover, such as the shutdown of
        # our predecessor. The extra second is for the way of this request.
        age_s = KEPT_S if self._asked["secret"] else min(KEPT_S, time.monotonic() - self._began_s + 1)
        found = []
        for message in self._ask(wait_s, after=self._cursor, age_ms_max=int(age_s * 1000)):
            try:
                parcel = msgspec.msgpack.decode(message.data, type=Parcel)
                json.loads(parcel.headers).keys()
            except (
                msgspec.DecodeError,
                RecursionError,
                ValueError,
                TypeError,
                AttributeError,
                ArithmeticError,
            ):
                _log.warning("a broadcast among the %s is dropped: it is no message of Celery", message.topic)
                continue
            if parcel.tag not in self._seen:
                found.append((message.topic, parcel))
                self._seen[parcel.tag[:32]] = None
                if len(self._seen) > _SEEN_MAX:
                    self._seen.popitem(last=False)
        return found

    def _ask(self, wait_s: float, **more: object) -> list[Broadcast]:
        body = {**self._asked, **more, "wait_ms": int(wait_s * 1000)}
        answer = self._client.request("POST", "/v1/broker/listen", json=body, timeout_s=wait_s + ANSWER_S)
        heard = msgspec.convert(answer, Heard)
        self._cursor = heard.cursor
        self.has_more = heard.more
        return heard.messages


class BroadcastListener:
    """Lets ``inbox`` call ``deliver`` for each broadcast from now on. It rests for ``pause_s`` between two
    requests. Raises Refused if the token may not listen."""

    def __init__(
        self, reader: BroadcastReader, inbox: Inbox, deliver: Callable[[Topic, Parcel], None], pause_s: float
    ) -> None:
        self._reader = reader
        self._inbox = inbox
        self._deliver = deliver
        self._pause_s = pause_s
        self._is_cancelled = False
        self._put_bytes = self._taken_bytes = 0
        with suppress(*NO_RELAY):  # the thread says so
            reader.skip_earlier()
        threading.Thread(target=self._listen, name="oncekeeper-listener", daemon=True).start()

    def cancel(self) -> None:
        self._is_cancelled = True

    def _listen(self) -> None:
        is_told = False
        while not self._is_cancelled:
            if (
                self._put_bytes - self._taken_bytes > BYTES_MAX
            ):  # the consumer is slow; the nodes keep the rest
                time.sleep(_GATHER_S)
                continue
            try:
                for topic, parcel in self._reader.read(WAIT_S):
                    self._put(topic, parcel)
            except Exception as error:  # noqa: BLE001 - it is logged; without this thread the worker would be deaf
                if not (is_told or self._is_cancelled):
                    _warn("remote control and events cannot be received", error)
                is_told = True
                time.sleep(_AGAIN_S)
            else:
                is_told = False
                time.sleep(0 if self._reader.has_more else self._pause_s)

    def _put(self, topic: Topic, parcel: Parcel) -> None:
        def take() -> None:
            self._taken_bytes += size
            if not self._is_cancelled:
                self._deliver(topic, parcel)

        self._put_bytes += (size := len(msgspec.msgpack.encode(parcel)))
        if not self._is_cancelled:
            self._inbox.put(take)


def reason_of(error: Exception) -> str:
    return "the nodes' release is too old: upgrade them" if isinstance(error, UnknownTask) else str(error)


def _warn(what: str, error: Exception) -> None:
    unexpected = None if isinstance(error, OncekeeperError) else error
    _log.warning("%s for now: %s", what, reason_of(error), exc_info=unexpected)


class _Sender:
    """Publishes in order, in a thread. Drops the oldest broadcasts if too many wait, and those older than
    KEPT_S."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._unsent: deque[tuple[float, Broadcast]] = deque()
        self._bytes = 0
        self._is_idle = True
        self._is_failing = False
        self._expects_node = True  # False once the worker's own node may have stopped
        threading.Thread(target=self._send_all, name="oncekeeper-sender", daemon=True).start()
        atexit.register(self._flush)
        # A pool's process ends without atexit.
        signals.worker_process_shutdown.connect(lambda **_: self._flush(), weak=False)

    def add(self, message: Broadcast) -> None:
        with self._changed:
            self._unsent.append((time.monotonic() + KEPT_S, message))
            self._bytes += len(message.data)
            while self._bytes > _UNSENT_BYTES_MAX:
                self._pop()
            self._is_idle = False
            self._changed.notify_all()

    def before_node_stops(self) -> None:
        self._flush()
        self._expects_node = False

    def _flush(self) -> None:
        if self._pid == os.getpid():
            with self._changed:
                self._changed.wait_for(lambda: self._is_idle or self._is_failing, ANSWER_S)

    def _pop(self) -> tuple[float, Broadcast]:
        self._bytes -= len(self._unsent[0][1].data)
        return self._unsent.popleft()

    def _send_all(self) -> None:
        while True:
            batch: list[tuple[float, Broadcast]] = []
            with self._changed:
                self._changed.wait_for(lambda: self._unsent)
                room = BYTES_MAX
                while (
                    self._unsent
                    and len(batch) < COUNT_MAX
                    and (room := room - len(self._unsent[0][1].data)) >= 0
                ):
                    batch.append(self._pop())
            while not self._send([message for until_s, message in batch if time.monotonic() < until_s]):
                time.sleep(_AGAIN_S)
            with self._changed:
                self._is_idle = not self._unsent
                self._changed.notify_all()
            time.sleep(_GATHER_S)

    def _send(self, messages: list[Broadcast]) -> bool:
        """Returns False if another try may help."""
        try:
            if messages:
                publish(self._client, messages)
                self._is_failing = False
        except Exception as error:  # noqa: BLE001 - it is logged, and later messages are still sent
            if self._expects_node and not self._is_failing:
                _warn("events and replies cannot be sent", error)
            with self._changed:
                self._is_failing = True
                self._changed.notify_all()
            return not isinstance(error, ClusterUnreachable)
        return True


@cache
def _sender_of(client: Client, pid: int) -> _Sender:
    """A forked child has none of its parent's threads, so it needs its own."""
    return _Sender(client)


def publish_soon(client: Client, message: Broadcast) -> None:
    _sender_of(client, os.getpid()).add(message)


def before_node_stops(client: Client) -> None:
    """Call it in a worker that stops, and may take the last node with it. Sends the events that still wait. Celery
    sends a last heartbeat even later, and it is no fault if no node is left to take that."""
    _sender_of(client, os.getpid()).before_node_stops()
