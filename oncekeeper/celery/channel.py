"""kombu's channel for ``oncekeeper://``. It stores task messages, and answers remote control. Nothing consumes
tasks from it, because nodes run them."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from amqp.protocol import queue_declare_ok_t
from celery import current_app
from kombu import Message
from kombu.transport import base
from kombu.utils import json

from oncekeeper import KeyConflict
from oncekeeper.celery import control
from oncekeeper.celery.bindings import Bindings
from oncekeeper.celery.clients import client_of
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.message import JSON, ready
from oncekeeper.celery.sends import sends_here

_CONTROL = ".pidbox"  # the end of the names of remote control's exchanges and queues
NO_WORKER = "Oncekeeper's nodes run the tasks. Start them with `oncekeeper cluster up --app MODULE:NAME`"
_replies: dict[str, deque[Message]] = {}
"""By the id of the thread that has asked. It may publish on one connection, and read the replies on another."""


class CeleryChannel(base.StdChannel):
    def __init__(self, transport: Any) -> None:
        self.connection = transport
        self._url = transport.client.hostname
        self._bindings = Bindings()
        self._asker = ""
        self._options = transport.client.transport_options

    def prepare_message(
        self, body: Any, priority: int | None, content_type: str, encoding: str, headers: Any, properties: Any
    ) -> Message:
        # kombu passes the same ``properties`` when it repeats a publish. So the task gets the same key, and runs
        # once.
        properties.setdefault("delivery_tag", os.urandom(8).hex())
        properties["priority"] = priority
        message = Message(body, content_type=content_type, content_encoding=encoding, properties=properties)
        message.headers = headers  # not above, where kombu would decompress the body
        return message

    def basic_publish(self, message: Message, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if exchange.endswith(_CONTROL):
            self._control(message)
            return
        if "task" not in message.headers:
            if exchange == current_app.conf.event_exchange:
                return  # nobody can listen to events, and the nodes warn of task_send_sent_event
            raise NotSupported(
                f"this message to {exchange or routing_key!r}",
                "it takes only tasks of task_protocol=2, and no other messages",
            )
        message.delivery_info = {"exchange": exchange, "routing_key": routing_key}
        client, sends = client_of(self._url), sends_here()
        for queue in self._bindings.queues_of(exchange, routing_key):
            task = ready(message, self._url, queue, self._options, sends.since if sends else None)
            with suppress(KeyConflict):  # an earlier try of this publish has stored it
                if sends is None:
                    task.to(client)
                else:
                    sends.add(client, task)

    def _control(self, message: Message) -> None:
        message.accept = {message.content_type}  # this process has made the message
        request = message.decode()
        for reply in control.answer(client_of(self._url), request):
            if "ticket" in request:
                headers = {"ticket": request["ticket"]}
                replies = _replies.setdefault(request["reply_to"]["routing_key"], deque())
                replies.append(Message(json.dumps(reply), content_type=JSON, headers=headers))

    def exchange_declare(self, exchange: str = "", type: str = "direct", **_: Any) -> None:
        self._bindings.types[exchange] = type

    def queue_declare(self, queue: str = "", passive: bool = False, **_: Any) -> queue_declare_ok_t:
        if passive:
            raise NotSupported("counting the messages of a queue", "use `oncekeeper queue list`")
        return queue_declare_ok_t(queue, 0, 0)

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        self._bindings.bound.add((exchange, routing_key, queue))

    def queue_purge(self, *_: Any, **__: Any) -> None:
        raise NotSupported("purge", "use `oncekeeper task cancel`")

    def basic_consume(self, queue: str, callback: Callable[[Message], None], **_: Any) -> None:
        if not queue.endswith(_CONTROL):
            self.basic_get(queue)
        self._asker, self._on_reply = queue.partition(".")[0], callback
        self.connection.consuming = self

    def deliver_reply(self) -> bool:
        """Returns False if there is none. All replies are there when the request has been published."""
        if not (replies := _replies.get(self._asker)):
            return False
        self._on_reply(replies.popleft())
        return True

    def basic_get(self, queue: str, **_: Any) -> None:
        raise NotSupported(f"consuming from the queue {queue!r}, as workers, events and rpc:// do", NO_WORKER)

    def message_to_python(self, message: Message) -> Message:
        # A reply is JSON that this process has made, so it does not matter what the application accepts.
        message.payload  # noqa: B018 - kombu keeps it
        return message

    def basic_cancel(self, *_: Any) -> None:
        _replies.pop(self._asker, None)

    def basic_qos(self, *_: Any, **__: Any) -> None:
        """There is nothing to prefetch."""

    def close(self) -> None:
        """The client stays open for the other channels of this process."""
