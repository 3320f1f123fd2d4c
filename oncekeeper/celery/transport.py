"""kombu's transport for ``oncekeeper://``."""

from __future__ import annotations

import re
import sys
import traceback
from typing import Any

from celery import signals
from celery.beat import Service
from celery.worker import WorkController
from kombu.transport import base

from oncekeeper.celery.channel import NO_WORKER, CeleryChannel
from oncekeeper.celery.clients import SCHEME, UNREACHED
from oncekeeper.host.libraries import require

require("celery", by=f"the broker {SCHEME}")

_NO_BEAT = (
    f"`celery beat` cannot use the broker {SCHEME}. Oncekeeper's nodes send the periodic tasks, "
    "so each would run twice"
)


class CeleryTransport(base.Transport):
    can_parse_url = True
    driver_type = driver_name = "oncekeeper"
    implements = base.Transport.implements.extend(exchange_type=frozenset({"direct", "topic"}))
    # After these kombu repeats the publish as task_publish_retry_policy says, and then raises OperationalError.
    connection_errors = recoverable_connection_errors = UNREACHED
    channel_errors = recoverable_channel_errors = ()
    consuming: CeleryChannel | None = None

    def establish_connection(self) -> CeleryTransport:
        # `celery -q beat` imports this module too late for ``beat_init``, and does not print a SystemExit.
        if any(frame.f_code is Service.start.__code__ for frame, _ in traceback.walk_stack(None)):
            print(_NO_BEAT, file=sys.stderr)
            raise SystemExit(1)
        return self

    def close_connection(self, connection: CeleryTransport) -> None:
        """There is no connection of its own."""

    def create_channel(self, connection: CeleryTransport) -> CeleryChannel:
        return CeleryChannel(self)

    def close_channel(self, channel: CeleryChannel) -> None:
        channel.close()

    def drain_events(self, connection: CeleryTransport, **_: Any) -> None:
        if self.consuming is None or not self.consuming.deliver_reply():
            raise TimeoutError

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri if include_password else re.sub("//[^/]*@", f"//{mask}@", uri, count=1)


@signals.worker_init.connect
def _refuse_worker(sender: object = None, **_: Any) -> None:
    if isinstance(sender, WorkController) and str(sender.app.conf.broker_read_url).startswith(SCHEME):
        # Celery would log any other exception, and go on.
        raise SystemExit(f"`celery worker` cannot use the broker {SCHEME}. {NO_WORKER}")


@signals.beat_init.connect
def _refuse_beat(sender: Any, **_: Any) -> None:
    if str(sender.app.conf.broker_write_url).startswith(SCHEME):
        raise SystemExit(_NO_BEAT)
