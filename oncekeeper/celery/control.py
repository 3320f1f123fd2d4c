"""Celery's remote control. Celery's own workers get each request as a broadcast, and reply in the same way. For
hosted workers, the program that asks makes the replies itself (answers.py).

Nodes check a token only against the topic of a broadcast. So a worker checks that the command belongs to the topic
on which it came. Replies may have the arguments of tasks, so they go to an address that only the asker can read.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import celery
from kombu import Message
from kombu.exceptions import ContentDisallowed, OperationalError
from kombu.matcher import match
from kombu.utils import json

from oncekeeper import Client, UnknownTask
from oncekeeper.celery import answers, broadcasts, revokes, stamped_headers
from oncekeeper.celery.broadcasts import NO_RELAY, BroadcastReader, Delivered, Parcel
from oncekeeper.celery.consumers import ANY_NODE, Consumer, consumers_of
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.message import JSON
from oncekeeper.celery.names import fit, hostname_of
from oncekeeper.message.broadcasts import Topic, address_of

_log = logging.getLogger("oncekeeper.celery")

TOPICS: Final[tuple[Topic, ...]] = ("probes", "revokes", "questions", "commands")
_REVOKES: Final = ("revoke", "terminate")
_BY_HEADERS: Final = "revoke_by_stamped_headers"
_CARRIED: Final[Mapping[Topic, tuple[str, ...]]] = {
    "probes": ("ping", "stats", "active_queues", "registered", "clock", "heartbeat"),
    "revokes": (*_REVOKES, "hello"),  # with hello, a new worker tells the others what it knows to be revoked
    "questions": ("active", "reserved", "scheduled", "revoked", "query_task", "enable_events"),
}
"""All others are commands, also those that an application adds."""
_AMONG_OWN: Final = {"hello", "heartbeat", "election"}  # they mean nothing to hosted workers
_WITH_IDS: Final = {"revoke": "task_id", "terminate": "task_id", "query_task": "ids"}
"""The argument of each command that has ids of tasks. Workers know ids only as texts."""
_TICKETS_MAX: Final = 100

_tickets: OrderedDict[str, tuple[str, tuple[str, ...]]] = OrderedDict()
"""In a worker: for its latest requests, the asker's address and the worker's queues. kombu publishes the reply on
another connection."""


def topic_of(request: Mapping[str, Any]) -> Topic:
    if request["method"] == "registered" and (request.get("arguments") or {}).get("taskinfoitems"):
        return "commands"  # like ``conf``, it may show secrets
    return next((topic for topic, methods in _CARRIED.items() if request["method"] in methods), "commands")


def received(topic: Topic, parcel: Parcel, queues: Collection[str]) -> Message:
    """Returns a request for the worker that consumes from ``queues``."""

    def admit(request: Mapping[str, Any]) -> None:
        if topic not in (topic_of(request), "commands"):
            raise ContentDisallowed(f"the command {request['method']!r} may not be sent among the {topic}")
        arguments = request.get("arguments") or {}
        if (name := _WITH_IDS.get(request["method"])) in arguments:
            arguments[name] = revokes.ids_in(arguments[name])
        if reply_to := request.get("reply_to"):
            # The sender must not choose where the worker publishes with its own token.
            reply_to["exchange"] = f"reply.{parcel.exchange}"
            _tickets[request["ticket"]] = parcel.reply_to or "nobody", tuple(queues)
            if len(_tickets) > _TICKETS_MAX:
                _tickets.popitem(last=False)

    return Delivered(parcel, admit)


def reply(client: Client, message: Message, exchange: str, routing_key: str) -> None:
    address, queues = _tickets[message.headers["ticket"]]
    parcel = Parcel.of(message, exchange, routing_key, queues=queues)
    broadcasts.publish_soon(client, parcel.broadcast("replies", address))


class ControlCall:
    """One request and its replies, in the program that asks."""

    def __init__(self, client: Client, message: Message) -> None:
        message.accept = {message.content_type}  # this process has made the message
        self._client = client
        self._message = message
        self._request: dict[str, Any] = message.decode()
        self._command = self._request["method"]
        self._arguments = self._request["arguments"]
        self.asker: str | None = self._request.get("reply_to", {}).get("routing_key")
        """The routing key of the replies; None if none are wanted."""
        self._reader: BroadcastReader | None = None
        self._heard: deque[Parcel] = deque()
        self._hosted: dict[str, tuple[Consumer, Any]] = {}
        self._scheduled: answers.ScheduledTasks | None = None

    def send(self, exchange: str, routing_key: str) -> None:
        """Raises NotSupported, Refused if the token does not allow the command, and OperationalError."""
        if self._command == _BY_HEADERS:
            self._revoke_by_headers(exchange, routing_key)
            return
        if self._command in _REVOKES:
            self._store_revoke()
        try:
            only_hosted = self._answer_for_hosted()
            if self._command == "scheduled":
                self._scheduled = answers.ScheduledTasks(self._client)
            if not only_hosted:
                self._broadcast(exchange, routing_key)
        except NO_RELAY as error:
            # kombu would repeat the request for ever after one of our own errors.
            if self._command in _REVOKES:
                return
            if self.asker is None or (self._hosted and isinstance(error, UnknownTask)):
                raise OperationalError(broadcasts.reason_of(error)) from error
            self._hosted.clear()
            _log.warning("no worker can be asked: %s", broadcasts.reason_of(error))

    def _store_revoke(self) -> None:
        terminates = self._command == "terminate" or bool(self._arguments.get("terminate"))
        ids = revokes.revoke(
            self._client, self._arguments["task_id"], terminates, self._arguments.get("signal")
        )
        self._hosted[hostname_of(ANY_NODE)] = Consumer(), {"ok": f"tasks {', '.join(ids)} flagged as revoked"}

    def _revoke_by_headers(self, exchange: str, routing_key: str) -> None:
        headers = self._arguments.get("headers")
        names = stamped_headers.names_in_revoke(headers)
        with suppress(*NO_RELAY):
            self._broadcast(exchange, routing_key)  # first, so that nothing is stored if a node refuses it
        terminates = bool(self._arguments.get("terminate"))
        revokes.revoke_by_headers(self._client, names, terminates, self._arguments.get("signal"))
        # Before 5.5, Celery revokes each item of the reply as a task's id, and so each character of a text.
        said: object = f"headers {headers} flagged as revoked" if celery.VERSION >= (5, 5) else []
        self._hosted[hostname_of(ANY_NODE)] = Consumer(), {"ok": said}

    def _answer_for_hosted(self) -> bool:
        """Returns whether nobody else would answer."""
        if self._command in _AMONG_OWN or (self._command in _REVOKES and self.asker is None):
            return False
        consumers = consumers_of(self._client)
        if self._command in _REVOKES:
            if consumers.own:
                self._hosted.clear()
            # The list lacks a worker that is changing its queues, and only that worker can terminate its tasks.
            return bool(consumers.hosted) and not consumers.own
        hosted = {name: each for name, each in consumers.hosted.items() if self._is_for(hostname_of(name))}
        if not hosted:
            return False
        try:
            replies = answers.of_hosted(self._client, hosted, self._command, self._arguments)
        except NotSupported as error:
            if not consumers.own:
                raise
            _log.warning("%s", error)
            return False
        self._hosted = {hostname_of(name): (hosted[name], each) for name, each in replies.items()}
        return not consumers.own

    def _is_for(self, hostname: str) -> bool:
        if destination := self._request["destination"]:
            return hostname in destination
        pattern = self._request.get("pattern")
        matcher = self._request.get("matcher")
        return not (pattern and matcher) or bool(match(hostname, pattern, matcher))

    def _broadcast(self, exchange: str, routing_key: str) -> None:
        secret = secrets.token_hex(16)
        parcel = Parcel.of(self._message, exchange, routing_key, reply_to=address_of(secret))
        broadcasts.publish(self._client, [parcel.broadcast(topic_of(self._request))])
        self._reader = BroadcastReader(self._client, ["replies"], secret)

    def next_reply(self, timeout_s: float | None) -> Message:
        """Raises TimeoutError if there is none. Hosted workers come last, because one of Celery's own may have the
        same name. Then the two give one reply."""
        until_s = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
        while self._reader is not None and not self._heard:
            wait_s = max(0.0, min(until_s - time.monotonic(), broadcasts.WAIT_S))
            with suppress(*NO_RELAY):
                self._heard += (parcel for _, parcel in self._reader.read(wait_s))
                if self._heard or time.monotonic() < until_s:
                    continue
            self._reader = None
        if self._heard:
            parcel = self._heard.popleft()
            return Delivered(parcel, partial(self._complete, set(map(fit, parcel.queues)).__contains__))
        if not self._hosted:
            raise TimeoutError
        hostname = min(self._hosted)
        replies = {hostname: self._take_hosted(hostname)}
        message = Message(json.dumps(replies), content_type=JSON, headers={"ticket": self._request["ticket"]})
        message.decode()  # kombu keeps the payload, so it does not matter what the application accepts
        return message

    def _complete(self, serves: Callable[[str], bool], replies: dict[str, Any]) -> None:
        if self._command in (*_REVOKES, _BY_HEADERS):
            self._hosted.clear()  # that reply only stands in for those of workers
        for hostname, own in replies.items():
            hosted = self._take_hosted(hostname) if hostname in self._hosted else []
            if isinstance(own, list):
                known = set(map(_identity, own)) if hosted else ()
                own += [each for each in hosted if _identity(each) not in known]
                own += self._take_scheduled(hostname, serves)

    def _take_hosted(self, hostname: str) -> Any:
        consumer, answer = self._hosted.pop(hostname)
        return self._take_scheduled(hostname, consumer.serves) or answer

    def _take_scheduled(self, hostname: str, serves: Callable[[str], bool]) -> list[dict[str, Any]]:
        is_safe = bool(self._arguments.get("safe"))
        return [] if self._scheduled is None else self._scheduled.take(hostname, serves, is_safe)


def _identity(item: Any) -> object:
    """Of a task's name with its options, of a queue, or of a request."""
    if isinstance(item, str):
        return item.partition(" [")[0]
    return item.get("request", item).get("id") or item["name"]
