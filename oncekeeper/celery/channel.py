"""kombu's channel for ``oncekeeper://``. A task is stored in the log, and comes to a worker through its feed.
Remote control and events travel as broadcasts."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from amqp.protocol import queue_declare_ok_t
from celery import current_app
from celery.events.event import EVENT_EXCHANGE_NAME
from kombu import Message
from kombu.transport import base

from oncekeeper import KeyConflict
from oncekeeper.celery import beat_runs, control, queues
from oncekeeper.celery.bindings import PRIORITY_MAX, Bindings, is_routed
from oncekeeper.celery.broadcasts import BroadcastListener, BroadcastReader, Delivered, Parcel, publish_soon
from oncekeeper.celery.clients import client_of
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.first_use import nodes_running
from oncekeeper.celery.message import ready
from oncekeeper.celery.sends import sends_here
from oncekeeper.message.broadcasts import Topic

Callback = Callable[[Message], None]

_CONTROL = ".pidbox"  # the end of the names of remote control's exchanges and queues
_REPLY = "reply."  # the beginning of the name of its exchange for replies
_OF_WORKER = "worker."  # the beginning of the routing keys of events that tell nothing about tasks
_EVENTS_PAUSE_S = 0.05
_GOSSIP_PAUSE_S = 1.0  # each worker hears the heartbeats of all others, so it fetches many at once
_calls: dict[str, control.ControlCall] = {}
"""By the id of the thread that has asked. It may publish on one connection, and read the replies on another."""


class CeleryChannel(base.StdChannel):
    def __init__(self, transport: Any) -> None:
        self.connection = transport
        self._url = transport.client.hostname
        self._bindings = Bindings(self._url)
        self._options = transport.client.transport_options
        self._cancels: dict[str, Callable[[], object]] = {}  # by the tags of consumers
        self._until_closed = ExitStack()
        self._pid = os.getpid()
        self.client = queues.QueueLengths(self._url)

    def prepare_message(
        self, body: Any, priority: int | None, content_type: str, encoding: str, headers: Any, properties: Any
    ) -> Message:
        # kombu passes the same ``properties`` when it repeats a publish. So the task gets the same key, and runs
        # once.
        properties.setdefault("delivery_tag", os.urandom(8).hex())
        properties["priority"] = priority or 0  # as on Redis, where a task may calculate with it
        message = Message(body, content_type=content_type, content_encoding=encoding, properties=properties)
        message.headers = headers  # not above, where kombu would decompress the body
        return message

    def basic_publish(self, message: Message, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if "task" in message.headers:
            self._store(message, exchange, routing_key)
        elif _is_of_replies(exchange):
            control.reply(client_of(self._url), message, exchange, routing_key)
        elif exchange.endswith(_CONTROL):
            call = control.ControlCall(client_of(self._url), message)
            call.send(exchange, routing_key)
            if call.asker is not None:
                _calls[call.asker] = call
        elif _is_of_events(exchange):
            topic: Topic = "heartbeats" if routing_key.startswith(_OF_WORKER) else "events"
            publish_soon(client_of(self._url), Parcel.of(message, exchange, routing_key).broadcast(topic))
        else:
            raise NotSupported(
                f"this message to {exchange or routing_key!r}",
                "it takes only tasks of task_protocol=2, remote control and events",
            )

    def _store(self, message: Message, exchange: str, routing_key: str) -> None:
        message.delivery_info = {"exchange": exchange, "routing_key": routing_key}
        client = client_of(self._url)
        sends = sends_here()
        for queue in self._bindings.queues_of(exchange, routing_key):
            since = sends.since if sends else None
            task = ready(message, self._url, queue, self._options, since, self._bindings.priority_max(queue))
            with suppress(KeyConflict):  # an earlier try of this publish has stored it
                if (run := beat_runs.current.get()) is not None:
                    run.store(client, task)
                elif sends is None:
                    task.to(client)
                else:
                    sends.add(client, task)

    def exchange_declare(self, exchange: str = "", type: str = "direct", **_: Any) -> None:
        self._bindings.types[exchange] = type

    def prepare_queue_arguments(self, arguments: Any, max_priority: int | None = None, **_: Any) -> Any:
        return arguments if max_priority is None else {**arguments, PRIORITY_MAX: max_priority}

    def queue_declare(self, queue: str = "", passive: bool = False, arguments: Any = None, **_: Any) -> Any:
        if queue.endswith(_CONTROL):
            return queue_declare_ok_t(queue, 0, 0)
        if arguments and PRIORITY_MAX in arguments:
            self._bindings.priorities_max[queue] = int(arguments[PRIORITY_MAX])
        declared = queues.DeclaredQueue(self._url, queue)
        return queue_declare_ok_t(*declared) if passive else declared

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        self._bindings.bound.add((exchange, routing_key, queue))

    def after_reply_message_received(self, queue: str) -> None:
        self._bindings.bound = {each for each in self._bindings.bound if each[2] != queue}

    def queue_purge(self, queue: str, **_: Any) -> int:
        client = client_of(self._url)
        self._until_closed.enter_context(nodes_running(client, self._url))  # other queues may follow
        return queues.purge(client, queue)

    def basic_consume(self, queue: str, callback: Callback, consumer_tag: str, **_: Any) -> None:
        transport = self.connection
        exchange, pattern = next((each[:2] for each in self._bindings.bound if each[2] == queue), ("", ""))
        if _is_of_replies(exchange):
            transport.asking = _calls.pop(pattern), callback
            self._cancels[consumer_tag] = partial(setattr, transport, "asking", None)
        elif exchange.endswith(_CONTROL) or _is_of_events(exchange):
            self._cancels[consumer_tag] = self._listen(exchange, pattern, callback).cancel
        elif transport.feed is not None:
            transport.feed.consume(queue, consumer_tag, callback)
            transport.task_queues[consumer_tag] = queue
            self._cancels[consumer_tag] = partial(transport.feed.cancel, consumer_tag)
        else:
            self.basic_get(queue)

    def _listen(self, exchange: str, pattern: str, callback: Callback) -> BroadcastListener:
        def deliver(topic: Topic, parcel: Parcel) -> None:
            if parcel.exchange != exchange or not is_routed(kind, pattern, parcel.routing_key):
                return
            if topic in control.TOPICS:
                callback(control.received(topic, parcel, self.connection.task_queues.values()))
            else:
                callback(Delivered(parcel))

        kind = self._bindings.types.get(exchange, "topic")
        if exchange.endswith(_CONTROL):
            topics = control.TOPICS
            pause_s = 0.0
        elif pattern.startswith(_OF_WORKER):
            topics = ("heartbeats",)
            pause_s = _GOSSIP_PAUSE_S
        else:
            topics = ("heartbeats", "events")
            pause_s = _EVENTS_PAUSE_S
        return BroadcastListener(
            BroadcastReader(client_of(self._url), topics), self.connection.inbox, deliver, pause_s
        )

    def basic_get(self, queue: str, **_: Any) -> None:
        raise NotSupported(
            f"consuming from the queue {queue!r} outside of a worker, as rpc:// does",
            "only workers get tasks, and results need a backend that stores them",
        )

    def basic_cancel(self, consumer_tag: str) -> None:
        self.connection.task_queues.pop(consumer_tag, None)
        # A forked child must leave its parent's consumers alone.
        if (cancel := self._cancels.pop(consumer_tag, None)) and self._pid == os.getpid():
            cancel()

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any) -> None:
        if self.connection.feed is not None:
            self.connection.feed.qos(prefetch_count)

    def close(self) -> None:
        """The client stays open for the other channels of this process."""
        for tag in list(self._cancels):
            self.basic_cancel(tag)
        if self._pid == os.getpid():
            self._until_closed.close()


def _is_of_replies(exchange: str) -> bool:
    return exchange.startswith(_REPLY) and exchange.endswith(_CONTROL)


def _is_of_events(exchange: str) -> bool:
    return exchange in (EVENT_EXCHANGE_NAME, current_app.conf.event_exchange)
