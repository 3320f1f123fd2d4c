"""Turns a Celery message into the arguments of a task, and back.

    {"args": [2, 3], "kwargs": {}, "id": "5f0c…", "celery": {"headers": …, "properties": …, "canvas": …}}

``id`` is Celery's task id. People can read and search ``args`` and ``kwargs``. If the message is not plain JSON,
they are only Celery's texts for logs, and ``celery.body`` has the message as it was sent. Only a worker decodes
that.

A person or a schedule may submit ``args`` and ``kwargs`` alone.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from kombu import Message
from kombu.exceptions import EncodeError
from kombu.utils import json

from oncekeeper import Client, Handle
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.names import fit, handler_of, id_text_of
from oncekeeper.celery.priorities import priority_of
from oncekeeper.celery.values import as_sent

JSON = "application/json"
BYTES_MAX = 16 << 20
SPARE_S = 5
"""A task that has not ended so long after its hard time limit is killed with its process."""
TTR_S_MAX = 7 * 86_400
STEP = timedelta(days=30)
"""The longest delay of one task. A later ETA takes several, because a revoke is remembered for only 35 days."""

_EMPTY_HEADERS = dict.fromkeys(
    ("shadow", "eta", "expires", "group", "group_index", "parent_id", "ignore_result", "stamped_headers")
)
_TEXTS = ("argsrepr", "kwargsrepr")
_EMPTY_CANVAS = dict.fromkeys(("callbacks", "errbacks", "chain", "chord"))
_encode = msgspec.json.Encoder().encode
_decode_parts = msgspec.json.Decoder(tuple[list[Any], dict[str, Any], dict[str, Any]]).decode


class CeleryCall(msgspec.Struct):
    """What a handler gets."""

    args: Any = ()
    kwargs: Any = {}
    id: str = ""
    celery: dict[str, Any] = {}

    @property
    def since(self) -> datetime | None:
        """From when on somebody may have known the task's id, and revoked it."""
        return datetime.fromtimestamp(self.celery["since"], UTC) if "since" in self.celery else None


class ReadyMessage(msgspec.Struct, frozen=True):
    """A message for one queue, ready to be stored."""

    handler: str
    body: bytes
    queue: str
    key: str
    due: datetime | None = None
    ttr: float | None = None
    priority: int | None = None
    celery_id: str = ""
    rule: str = ""
    is_retry: bool = False
    """A retry goes to the end of its queue when it is due. Otherwise tasks that poll would starve the others."""

    def to(
        self, client: Client, *, now: bool = False, key: str = "", after: Handle[Any] | None = None
    ) -> Handle[Any]:
        return client.submit(
            self.handler,
            self.body,
            queue=self.queue,
            key=key or self.key,
            delay=None if self.due is None else min(max(self.due - datetime.now(UTC), timedelta()), STEP),
            when_due="enqueue" if self.is_retry and self.due is not None else None,
            ttr=self.ttr,
            priority=self.priority,
            after=after,
            if_fails=None if after is None else "run",
            submit_now=now,
            per=self.rule,
        )


def ready(
    message: Message,
    url: str,
    queue: str,
    options: Mapping[str, Any],
    since: datetime | None = None,
    priority_max: int | None = None,
) -> ReadyMessage:
    """Raises EncodeError if the message is too large, and NotSupported if it cannot obey its task's rule.
    ``url`` and ``options``: Celery's ``broker_url`` and ``broker_transport_options``. ``priority_max``: the
    queue's ``x-max-priority``."""
    headers = dict(message.headers)
    properties = dict(message.properties)
    name = headers["task"]
    task_id = id_text_of(headers.pop("id"))
    tag = properties.pop("delivery_tag")
    rest: dict[str, Any] = {
        "headers": {
            key: each for key, each in headers.items() if each is not None or key not in _EMPTY_HEADERS
        },
        "properties": properties,
        "delivery": message.delivery_info,
        "since": time.time_ns() // 1_000_000 / 1000 if since is None else since.timestamp(),
    }
    values, is_unawaited = as_sent(url, name, bool(headers.get("ignore_result")))
    if values.only_queue not in (None, fit(queue)):
        raise NotSupported(
            f"sending the ordered task {name} to the queue {queue!r}",
            f"tasks keep their order only in one queue, and its queue is {values.only_queue!r}",
        )
    due = _time_of(headers.get("eta"))
    args: object
    kwargs: object
    if (parts := _plain_parts(message)) is not None:
        args, kwargs, canvas = parts
        rest["canvas"] = {key: each for key, each in canvas.items() if each is not None}
        # Only the worker sees Celery's ``expires``, so later calls would be lost with an expired first one.
        may_expire = headers.get("expires") is not None and "debounce" not in values.options
        is_near = due is None or due - datetime.now(UTC) < STEP
        if is_unawaited and is_near and not may_expire and not any(canvas.values()):
            rest["may_merge"] = True
    elif values.rule:
        raise NotSupported(
            f"this message of {name}",
            "nodes must read its arguments to find their value: use plain JSON, without compression and NaN",
        )
    else:
        args, kwargs = (_encodable(headers.get(each)) for each in _TEXTS)
        rest["headers"] |= {"argsrepr": args, "kwargsrepr": kwargs}
        raw = message.body.encode(message.content_encoding) if isinstance(message.body, str) else message.body
        rest["body"] = [message.content_type, message.content_encoding, base64.b64encode(raw).decode()]
    body = _encode({"args": args, "kwargs": kwargs, "id": task_id, "celery": msgspec.Raw(json.dumps(rest))})
    if len(body) > BYTES_MAX:
        raise EncodeError(
            f"{name}: the message has {len(body)} bytes, the most is {BYTES_MAX}: "
            "store the data, and pass a reference"
        )
    return ReadyMessage(
        handler_of(name),
        body,
        fit(queue),
        # The id alone is no key, because retries and replacements use it again, and programs may do so.
        f"{task_id[:100]}/{tag}",
        due,
        ttr_of((headers.get("timelimit") or [None])[0]),
        priority_of(properties.get("priority"), options, priority_max),
        task_id,
        values.rule,
        bool(headers.get("retries")),
    )


def message_of(
    name: str, arguments: CeleryCall, accept: set[str] | None, redelivered: bool = False
) -> Message:
    """Returns the message as Celery's worker would get it. Its ``payload`` decodes only what ``accept`` allows."""
    rest = dict(arguments.celery)
    canvas = _EMPTY_CANVAS | rest.pop("canvas", {})
    if (sent := rest.pop("body", None)) is not None:
        content_type = sent[0]
        encoding = sent[1]
        body = base64.b64decode(sent[2])
    else:
        content_type = JSON
        encoding = "utf-8"
        body = _encode((arguments.args, arguments.kwargs, canvas))
    text = _encode(rest)
    # kombu's decoder knows its types, such as times in headers, but it is slow.
    rest = json.loads(text) if b'"__type__"' in text else msgspec.json.decode(text)
    return Message(
        body,
        content_type=content_type,
        content_encoding=encoding,
        headers=_EMPTY_HEADERS | rest.get("headers", {}) | {"task": name, "id": arguments.id},
        properties=rest.get("properties"),
        delivery_info={"redelivered": redelivered, **rest.get("delivery", {})},
        accept=accept,
    )


def ttr_of(time_limit: float | None) -> float | None:
    return time_limit + SPARE_S if time_limit and time_limit + SPARE_S <= TTR_S_MAX else None


def _plain_parts(message: Message) -> tuple[list[Any], dict[str, Any], Mapping[str, Any]] | None:
    if message.content_type != JSON or message.headers.get("compression"):
        return None
    try:
        return _decode_parts(message.body)
    except msgspec.MsgspecError, RecursionError:  # Python also writes NaN, and halves of surrogate pairs
        return None


def _encodable(text: str | None) -> str:
    return (text or "").encode("utf-8", "backslashreplace").decode()


def _time_of(eta: str | None) -> datetime | None:
    if not eta:
        return None
    at = datetime.fromisoformat(eta)
    if at.tzinfo is None:
        from celery import current_app

        at = at.replace(tzinfo=current_app.timezone)
    return at
