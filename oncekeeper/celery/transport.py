"""kombu's transport for ``oncekeeper://``."""

from __future__ import annotations

import os
import re
import selectors
import time
import traceback
from importlib.metadata import version
from typing import Any
from weakref import WeakSet

from celery import signals
from celery.beat import Service
from celery.worker import WorkController
from celery.worker.consumer import Gossip, Mingle
from kombu.transport import base

from oncekeeper.celery import own_beat, reach
from oncekeeper.celery.channel import Callback, CeleryChannel
from oncekeeper.celery.clients import SCHEME, UNREACHED
from oncekeeper.celery.control import ControlCall
from oncekeeper.celery.feeds import Feed
from oncekeeper.celery.inbox import Inbox
from oncekeeper.host.libraries import require

require("celery", by=f"the broker {SCHEME}")


class CeleryTransport(base.Transport):
    can_parse_url = True
    driver_type = driver_name = "oncekeeper"
    implements = base.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )
    # After these kombu repeats the publish as task_publish_retry_policy says, and then raises OperationalError.
    connection_errors = recoverable_connection_errors = UNREACHED
    channel_errors = recoverable_channel_errors = ()

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.feed: Feed | None = None
        self.task_queues: dict[str, str] = {}  # by the tags of their consumers
        self.asking: tuple[ControlCall, Callback] | None = None
        self._channels: WeakSet[CeleryChannel] = WeakSet()
        self._inbox: Inbox | None = None
        self._hub: Any = None

    @property
    def inbox(self) -> Inbox:
        """Is made late, because most connections only send."""
        if self._inbox is None:
            self._inbox = Inbox()
        return self._inbox

    def establish_connection(self) -> CeleryTransport:
        # `celery -q beat` imports this module too late for ``beat_init``.
        for frame, _ in traceback.walk_stack(None):
            if frame.f_code is Service.start.__code__:
                own_beat.attach(frame.f_locals["self"])
        if reach.is_asked_by_program():
            reach.check_reach(self.client.hostname)
        return self

    def close_connection(self, connection: CeleryTransport) -> None:
        for channel in list(self._channels):
            channel.close()
        if self._inbox is not None and self._inbox.pid == os.getpid():  # a child shares its parent's epoll
            if self._hub is not None:
                self._hub.remove(self._inbox.fileno())
            self._inbox.close()
            self._inbox = self._hub = None

    def create_channel(self, connection: CeleryTransport) -> CeleryChannel:
        self._channels.add(channel := CeleryChannel(self))
        return channel

    def close_channel(self, channel: CeleryChannel) -> None:
        channel.close()

    def _sources(self) -> list[Inbox | Feed]:
        return [self.inbox] if self.feed is None else [self.inbox, self.feed]

    def register_with_event_loop(self, connection: CeleryTransport, loop: Any) -> None:
        self._hub = loop
        for source in self._sources():
            loop.add_reader(source.fileno(), source.deliver)

    def drain_events(self, connection: CeleryTransport, timeout: float | None = None, **_: Any) -> None:
        if self.asking is not None:
            call, callback = self.asking
            callback(call.next_reply(timeout))
            return
        began_s = time.monotonic()
        sources = self._sources()
        while not sum(source.deliver() for source in sources):
            left_s = None if timeout is None else began_s + timeout - time.monotonic()
            if left_s is not None and left_s <= 0:
                raise TimeoutError
            with selectors.DefaultSelector() as selector:
                for source in sources:
                    selector.register(source.fileno(), selectors.EVENT_READ)
                selector.select(left_s)

    def driver_version(self) -> str:
        return version("oncekeeper")

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri if include_password else re.sub("//[^/]*@", f"//{mask}@", uri, count=1)


# These steps of a worker run only with the brokers that they know.
Mingle.compatible_transports.add(CeleryTransport.driver_type)
Gossip.compatible_transports.add(CeleryTransport.driver_type)


signals.beat_init.connect(own_beat.attach)


@signals.worker_init.connect
def _add_steps(sender: object = None, **_: Any) -> None:
    if isinstance(sender, WorkController) and str(sender.app.conf.broker_read_url).startswith(SCHEME):
        # By name, because programs that only send need none of these modules.
        sender.app.steps["worker"].add("oncekeeper.worker.celery.steps:LeaseStep")
        sender.app.steps["consumer"].add("oncekeeper.worker.celery.steps:FeedStep")
