"""The task message: the form in which tasks are stored in the log and sent to nodes.

A single task is a JSON object (``task.schema.json``). Tasks that differ only in id, key and body are stored and
sent together, as one ``TaskBatch``; rows.py has its JSON.

Bodies are never parsed here: they are copied as bytes (``msgspec.Raw``). So encoding or decoding a task takes a
fraction of a microsecond.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from operator import attrgetter
from typing import Annotated

import msgspec

from oncekeeper.dedup.ids import (
    NO_IDS,
    Ids,
    TaskId,
    id_text,
    ids_of,
    keyed_id,
    parse_id,
)
from oncekeeper.dedup.value_rules import RULE_CHARS_MAX, parse_rule
from oncekeeper.errors import InvalidTask
from oncekeeper.message.decoding_errors import UNDECODABLE, explain
from oncekeeper.message.flows import after_texts, parents_in, parse_after
from oncekeeper.message.nesting import DEPTH_MAX, DEPTH_RULE, is_too_deep
from oncekeeper.text.cutting import cut, quoted
from oncekeeper.text.moments import TIME_RULE, read_moment

BODY_BYTES_MAX = 16 << 20
SMALL_BODY_BYTES = 256 << 10
"""Every log and every release takes bodies up to this size."""
OPTIONS_BYTES_MAX = 1 << 20
"""The largest total size of all fields of a new message, except its body."""
SUBMITTED_BY_CHARS_MAX = 1000
KEY_TEXT_BYTES_MAX = 512
TTR_MS_MAX = 7 * 24 * 3600 * 1000
MESSAGE_VERSION = 4
"""The newest version. We write it only if ``after`` names flows (flows.py), so that older programs refuse the task.
Version 3 has the field ``priority``, which we read but never write: see _PRIORITY_FOLLOWS."""
_AFTER_VERSION = 2
"""We write messages with ``after`` in this version, all others in version 1. A program that knows only version 1
would ignore ``after`` and start such a task too early. So it refuses the message instead."""
PRIORITY_MAX = 100
THENS = ("run", "enqueue")
"""What happens when a delayed task is due: it runs at once, or it goes to the end of its queue."""
ENQUEUED = "enqueued"
"""The value of ``then`` for a task that was delayed and now waits in its queue. Nodes write it; submitters
cannot."""
IF_FAILS = ("wait", "cancel", "run")
"""What happens with a task if one of the tasks before it died or was cancelled."""
AFTER_MAX = 1000
"""How many runs of ids and single keyed ids ``after`` may have."""
BATCH_TASKS_MAX = 2048
"""The most tasks in one row of a log. The search for a task by its id relies on it."""

NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,199}")
_TRACEPARENT = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
TRACESTATE_CHARS_MAX = 512  # as much as W3C asks everybody to pass on
_TRACESTATE = re.compile(f"[ -~]{{1,{TRACESTATE_CHARS_MAX}}}")
_STATE_FOLLOWS = "\ttracestate="
"""A message has its ``tracestate`` at the end of ``submitted_by``. Release 0.1.0 would refuse a separate field,
but it keeps this text, also when it writes the task again."""
_PRIORITY_FOLLOWS = "\tpriority="
"""We write a task's ``priority`` in the same way, before the ``tracestate``. A node of release 0.1.0 would make a
dead letter of a newer message, and a program that writes to the log cannot know which releases will read it. This
way such a node runs the task with the priority of its handler."""
_PER_FOLLOWS = "\tper="
"""We write a task's ``per`` in the same way, before the ``priority``."""
_PRIORITY = re.compile(r"0|-?(?:[1-9][0-9]?|100)")
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS = timedelta(milliseconds=1)
_DAY_MS = 86_400_000
TIME_MS_MAX = (datetime.max.replace(tzinfo=UTC) - EPOCH) // MS


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """What all tasks of a batch have in common."""

    queue: str = "default"
    handler: str
    ttr_ms: int = 0  # 0: as the handler declares
    due_ms: int = 0  # epoch; 0: at once
    then: str = ""  # one of THENS, or ENQUEUED; "" means "run"
    attempt: int = 1
    traceparent: str = ""
    submitted_ms: int = 0  # epoch
    submitted_by: str = ""  # "host:pid program", for people
    after: Ids = Ids()  # these tasks start when all tasks in ``after`` are executed
    if_fails: str = ""  # one of IF_FAILS; "" means "wait"
    tracestate: str = ""
    priority: int | None = None  # None: as the handler declares
    per: str = ""
    """The handler's ValueRule as the submitter knew it. The log stores all tasks of one value in one partition."""


header_of = attrgetter(*Header.__struct_fields__)
"""Returns the header of a message as a tuple. Tasks with equal headers can share a batch."""


class TaskBatch(Header, frozen=True, kw_only=True):
    """Tasks of one handler and one queue with the same options. ``bodies`` has the same order as ``ids``."""

    ids: Ids  # either one run, or keys only
    bodies: tuple[bytes, ...]  # each one a JSON text (an object)
    keys: tuple[str, ...] = ()  # the user's idempotency keys, in the order of ids.keys; () for range ids

    def __len__(self) -> int:
        return len(self.bodies)

    def part(self, at: int, count: int) -> TaskBatch:
        """Returns the tasks at positions ``at`` to ``at + count - 1``."""
        if at == 0 and count >= len(self.bodies):
            return self
        return msgspec.structs.replace(
            self,
            ids=self.ids.part(at, count),
            bodies=self.bodies[at : at + count],
            keys=self.keys[at : at + count],
        )

    def without_bodies(self) -> TaskBatch:
        """Returns the same tasks with empty bodies, for callers that keep only ids and options."""
        return msgspec.structs.replace(self, bodies=(b"{}",) * len(self.bodies))

    def picked(self, positions: Sequence[int]) -> TaskBatch:
        """Returns the tasks at these positions. Only for keyed ids, because numbers must stay one run."""
        return msgspec.structs.replace(
            self,
            ids=Ids(keys=tuple(self.ids.keys[at] for at in positions)),
            bodies=tuple(self.bodies[at] for at in positions),
            keys=tuple(self.keys[at] for at in positions) if self.keys else (),
        )


class Message(Header, frozen=True, kw_only=True):
    """One task as it was received. It is valid, but may not have an id yet."""

    body: bytes
    id: TaskId | None = None
    key: str = ""


class WireMessage(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """One task as clients send it (docs/reference/task-message.md)."""

    handler: str
    body: Annotated[msgspec.Raw, msgspec.Meta(extra_json_schema={"type": "object"})]
    v: int = 1
    id: str | None = None
    queue: str | None = None
    due: str | None = None
    then: str | None = None
    ttr_ms: int = 0
    attempt: int = 1
    key: str | None = None
    traceparent: str | None = None
    submitted: str | None = None
    submitted_by: str | None = None
    after: list[str] | None = None
    if_fails: str | None = None
    priority: int | None = None


class WireHeader(msgspec.Struct, kw_only=True):
    """The fields of a batch without its bodies, in an order that is good to read."""

    v: int
    queue: str
    handler: str
    id: str | msgspec.UnsetType | None = msgspec.UNSET
    count: int | msgspec.UnsetType = msgspec.UNSET
    ids: list[str] | msgspec.UnsetType = msgspec.UNSET
    key: str | msgspec.UnsetType | None = msgspec.UNSET
    keys: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    due: str | None = None
    then: str | msgspec.UnsetType | None = msgspec.UNSET
    ttr_ms: int = 0
    attempt: int = 1
    traceparent: str | None = None
    submitted: str | None = None
    submitted_by: str | None = None
    after: list[str] | msgspec.UnsetType | None = msgspec.UNSET
    if_fails: str | msgspec.UnsetType | None = msgspec.UNSET
    priority: int | msgspec.UnsetType | None = msgspec.UNSET


_encode = msgspec.json.Encoder().encode
_decode_wire = msgspec.json.Decoder(WireMessage).decode
_Fields = msgspec.defstruct(
    "_Fields",
    [(name, msgspec.Raw, msgspec.Raw()) for name in WireMessage.__struct_fields__],
    forbid_unknown_fields=True,
)
_decode_fields = msgspec.json.Decoder(_Fields).decode
_skip = msgspec.json.Decoder(msgspec.Raw).decode

# --- times --------------------------------------------------------------------------------------------------


@lru_cache(maxsize=16)  # tasks that are stored together were often submitted in the same millisecond
def time_text(epoch_ms: int) -> str | None:
    """Returns the time as ISO 8601 in UTC with milliseconds; None for 0, which means "not set"."""
    if epoch_ms == 0:
        return None
    days, ms = divmod(epoch_ms, _DAY_MS)
    seconds, ms = divmod(ms, 1000)
    minutes, seconds = divmod(seconds, 60)
    return f"{_date_text(days)}T{minutes // 60:02}:{minutes % 60:02}:{seconds:02}.{ms:03}Z"


@lru_cache(maxsize=1024)
def _date_text(days: int) -> str:
    """Cached, because two times are written with each batch, and most of them are within some hundred days."""
    return (EPOCH + timedelta(days=days)).date().isoformat()


def parse_time(text: str | None, field: str) -> int:
    """Returns milliseconds of the epoch; 0 for None. Raises InvalidTask, which names ``field``."""
    if text is None:
        return 0
    try:
        time = read_moment(text)
    except ValueError as error:
        raise InvalidTask(field, f"{TIME_RULE}, not {quoted(text)}: {error}".removesuffix(": ")) from None
    if time.tzinfo is None:
        raise InvalidTask(field, f"must name its time zone (a Z at the end for UTC), not {quoted(text)}")
    # Compare in UTC. In a western time zone, the last hours of 9999 are in the year 10000 of UTC, which time_text()
    # cannot write.
    if not 0 < (epoch_ms := (time - EPOCH) // MS) <= TIME_MS_MAX:
        raise InvalidTask(field, f"must lie after 1970 and before 10000, not {quoted(text)}")
    return epoch_ms


# --- one task -----------------------------------------------------------------------------------------------


def validate_message(
    raw: bytes | msgspec.Raw, queues: Mapping[str, str] | None = None, queue_default: str = "default"
) -> Message:
    """Returns the message in ``raw``. Raises InvalidTask, which names the field and the rule. Does not look at
    the nesting of the body, because stored messages are read with this function, too: see ``check_nesting``.

    A message that names no queue gets that of its handler in ``queues``, or else ``queue_default``. This happens
    before the id is computed from the key, because the id depends on the queue, too.
    """
    try:
        wire = _decode_wire(raw)
    except UNDECODABLE as error:
        raise InvalidTask(*explain(error, "message")) from None
    check_version(wire.v)
    body = bytes(wire.body)
    queue = wire.queue if wire.queue is not None else (queues or {}).get(wire.handler, queue_default)
    key, task_id = wire.key or "", None
    check_options(wire.handler, queue, wire.ttr_ms, key if wire.key is not None else None)
    _check_text(body)
    if wire.attempt < 1:
        raise InvalidTask("attempt", f"must be 1 or more, not {wire.attempt}")
    if wire.id is not None:
        try:
            task_id = parse_id(wire.id)
        except ValueError as error:
            raise InvalidTask("id", str(error)) from None
    if wire.key is not None:
        expected = keyed_id(queue, wire.key)
        if task_id is not None and task_id != expected:
            raise InvalidTask(
                "id",
                f"{id_text(task_id)} disagrees with key={wire.key!r} of queue {queue!r}: "
                f"that is {id_text(expected)}",
            )
        task_id = expected
    check_traceparent(wire.traceparent)
    submitted_by, tracestate, priority, per = split_by(wire.submitted_by, wire.priority)
    after = ids_after(wire.after)
    if wire.after and _has(after, task_id):
        raise InvalidTask("after", "must not name the task itself: it would wait for ever")
    return Message(
        handler=wire.handler,
        body=body,
        id=task_id,
        queue=queue,
        ttr_ms=wire.ttr_ms,
        due_ms=parse_time(wire.due, "due"),
        then=check_then(wire.then),
        attempt=wire.attempt,
        key=key,
        traceparent=wire.traceparent or "",
        submitted_ms=parse_time(wire.submitted, "submitted"),
        submitted_by=cut(submitted_by, SUBMITTED_BY_CHARS_MAX),
        tracestate=tracestate,
        priority=priority,
        per=per,
        after=after,
        if_fails=check_after(wire.if_fails, bool(wire.after)),
    )


def check_options_size(raw: bytes | msgspec.Raw) -> None:
    """Raises InvalidTask if a new message is too large without its body. Call it before ``validate_message``,
    which needs memory of twenty times the size of a long ``after``."""
    if len(raw) <= OPTIONS_BYTES_MAX:
        return
    try:
        fields = msgspec.structs.asdict(_decode_fields(raw))
    except UNDECODABLE as error:
        raise InvalidTask(*explain(error, "message")) from None
    sizes = {name: len(text) for name, text in fields.items() if name != "body"}
    if sum(sizes.values()) > OPTIONS_BYTES_MAX:
        name = max(sizes, key=sizes.__getitem__)
        rule = f"has {sizes[name]} bytes, the most for all fields except body is {OPTIONS_BYTES_MAX}"
        raise InvalidTask(name, rule)


def _has(ids: Ids, task_id: TaskId | None) -> bool:
    if isinstance(task_id, int):
        return any(start <= task_id < start + count for start, count in ids.runs)
    return task_id in ids.keys


def check_version(version: int) -> None:
    if not 1 <= version <= MESSAGE_VERSION:
        raise InvalidTask("v", f"this version understands 1 to {MESSAGE_VERSION}, not {version}")


def check_options(handler: str, queue: str, ttr_ms: int, key: str | None) -> None:
    """Raises InvalidTask if an option breaks its rule. All ways to submit a task use this function."""
    if not NAME.fullmatch(handler):
        raise InvalidTask("handler", f"must match {NAME.pattern}, not {quoted(handler)}")
    if not isinstance(queue, str):
        raise InvalidTask("queue", f"must be a text, not {type(queue).__name__}")
    if not NAME.fullmatch(queue):
        raise InvalidTask("queue", f"must match {NAME.pattern}, not {quoted(queue)}")
    if not 0 <= ttr_ms <= TTR_MS_MAX:
        raise InvalidTask("ttr_ms", f"must be from 0 (the handler's own) to {TTR_MS_MAX}, not {ttr_ms}")
    if key is not None:
        check_key(key)


def check_key(key: str) -> None:
    """Raises InvalidTask if an idempotency key breaks its rule."""
    if not isinstance(key, str):
        raise InvalidTask("key", f"must be a text, not {type(key).__name__}")
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise InvalidTask("key", "holds a surrogate, which is no character") from None
    if not 1 <= size <= KEY_TEXT_BYTES_MAX:
        raise InvalidTask("key", f"must have 1 to {KEY_TEXT_BYTES_MAX} bytes, not {size}")


def check_traceparent(traceparent: str | None) -> None:
    if traceparent and not _TRACEPARENT.fullmatch(traceparent):
        raise InvalidTask("traceparent", f"must be a W3C traceparent, not {quoted(traceparent)}")


def check_tracestate(tracestate: str) -> None:
    if tracestate != "" and not (isinstance(tracestate, str) and _TRACESTATE.fullmatch(tracestate)):
        raise InvalidTask("tracestate", f"must be at most {TRACESTATE_CHARS_MAX} printable ASCII characters")


def check_priority(priority: object) -> int | None:
    """Returns the priority as a plain number, None if it was left out. Raises InvalidTask."""
    if priority is None or priority is msgspec.UNSET:
        return None
    if not isinstance(priority, int) or isinstance(priority, bool) or abs(priority) > PRIORITY_MAX:
        rule = f"must be a whole number from {-PRIORITY_MAX} to {PRIORITY_MAX}, not {cut(repr(priority), 40)}"
        raise InvalidTask("priority", rule)
    return int(priority)


def split_by(submitted_by: str | None, priority: object = None) -> tuple[str, str, int | None, str]:
    """Returns who submitted the task, its ``tracestate``, its priority and its ``per``. An invalid value stays in
    the first text. ``priority``: the message's field, which goes before the text. Raises InvalidTask if that is
    wrong."""
    by = submitted_by or ""
    if (priority is None or priority is msgspec.UNSET) and "\t" not in by:
        return by, "", None, ""
    state, given = "", check_priority(priority)
    before, found, text = by.rpartition(_STATE_FOLLOWS)
    if found and _TRACESTATE.fullmatch(text):
        by, state = before, text
    before, found, text = by.rpartition(_PRIORITY_FOLLOWS)
    if found and _PRIORITY.fullmatch(text):
        by, given = before, int(text) if given is None else given
    before, found, text = by.rpartition(_PER_FOLLOWS)
    if found and len(text) <= RULE_CHARS_MAX and parse_rule(text) is not None:
        return before, state, given, text
    return by, state, given, ""


def check_then(then: object) -> str:
    """Returns ``then`` as a text, "" if it was left out. Raises InvalidTask for an unknown value."""
    if then is None or then is msgspec.UNSET:
        return ""
    if then not in THENS and then != ENQUEUED:
        raise InvalidTask("then", f"must be one of {', '.join(THENS)}, not {quoted(then)}")
    return str(then)


def ids_after(texts: list[str] | msgspec.UnsetType | None) -> Ids:
    if not texts:
        return NO_IDS
    try:
        return check_number_after(parse_after(texts))
    except ValueError as error:
        raise InvalidTask("after", str(error)) from None


def check_number_after(after: Ids) -> Ids:
    """Returns the same ids. Raises InvalidTask if they are too many for a message."""
    parts = len(after_texts(after)) if parents_in(after) else len(after.runs) + len(after.keys)
    if parts > AFTER_MAX:
        rule = f"must have at most {AFTER_MAX} ids, not {parts}; any number of neighbours counts as one"
        raise InvalidTask("after", f"{rule}, unless they have keys")
    return after


def check_after(if_fails: object, has_after: bool) -> str:
    """Returns ``if_fails`` as a text, "" if it was left out. Raises InvalidTask."""
    if if_fails is None or if_fails is msgspec.UNSET or if_fails == "":
        return ""
    if if_fails not in IF_FAILS:
        raise InvalidTask("if_fails", f"must be one of {', '.join(IF_FAILS)}, not {quoted(if_fails)}")
    if not has_after:
        raise InvalidTask("if_fails", "needs after, which names the tasks that may fail")
    return str(if_fails)


def check_bodies(bodies: Sequence[bytes]) -> bool:
    """Raises InvalidTask unless each body is one JSON object that ``check_body`` accepts. Bodies are stored side by
    side in one JSON text, so a broken one would break the others.

    Returns whether a body has more than SMALL_BODY_BYTES."""
    has_large = False
    try:
        for body in bodies:
            # This loop runs for each task, and most bodies need no call of check_body.
            if len(body) > 2 * DEPTH_MAX or body[:1] != b"{" or not body.isascii():
                check_body(body)
                has_large |= len(body) > SMALL_BODY_BYTES
            _skip(body)
    except UNDECODABLE as error:
        raise InvalidTask(*explain(error, "body")) from None
    return has_large


def check_body(body: bytes) -> None:
    """Raises InvalidTask unless ``body``, which is a JSON text already, is an object, in UTF-8, and neither too
    large nor nested too deeply."""
    _check_text(body)
    check_nesting(body)


def check_nesting(body: bytes) -> None:
    if is_too_deep(body):
        raise InvalidTask("body", DEPTH_RULE)


def _check_text(body: bytes) -> None:
    if len(body) > BODY_BYTES_MAX:
        raise InvalidTask(
            "body", f"has {len(body)} bytes, the most is {BODY_BYTES_MAX}: pass a reference instead"
        )
    if body.lstrip()[:1] != b"{":
        raise InvalidTask("body", "must be a JSON object: the handler's arguments by name")
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError as error:
            # msgspec copied the body without checking its encoding. A worker or a browser could not read it later.
            raise InvalidTask("body", f"must be UTF-8: {error.reason} at byte {error.start}") from None


def encode_task(batch: TaskBatch) -> bytes:
    """Returns the message of a batch that has exactly one task."""
    if len(batch) != 1:
        raise ValueError(f"a task message holds 1 task, the batch has {len(batch)}")
    header = wire_header(batch)
    header.id = id_text(next(iter(batch.ids)))
    header.key = batch.keys[0] if batch.keys and batch.keys[0] else None
    return _encode(header)[:-1] + b',"body":' + batch.bodies[0] + b"}"


def decode_task(raw: bytes) -> TaskBatch:
    """The inverse of encode_task. Raises InvalidTask if ``raw`` is not a message, or has no id."""
    return batch_of([validate_message(raw)])


def batch_of(messages: list[Message]) -> TaskBatch:
    """Returns messages that differ only in id, key and body as one batch."""
    for message in messages:
        if message.id is None:
            raise InvalidTask("id", "missing")
    first = messages[0]
    return TaskBatch(
        queue=first.queue,
        handler=first.handler,
        ids=ids_of([message.id for message in messages if message.id is not None]),
        bodies=tuple(message.body for message in messages),
        ttr_ms=first.ttr_ms,
        due_ms=first.due_ms,
        then=first.then,
        attempt=first.attempt,
        keys=tuple(message.key for message in messages) if any(message.key for message in messages) else (),
        traceparent=first.traceparent,
        submitted_ms=first.submitted_ms,
        submitted_by=first.submitted_by,
        tracestate=first.tracestate,
        priority=first.priority,
        per=first.per,
        after=first.after,
        if_fails=first.if_fails,
    )


def batches_of(messages: Iterable[Message]) -> list[TaskBatch]:
    """Returns messages, each with an id, in as few batches as possible without changing their order."""
    batches: list[TaskBatch] = []
    group: list[Message] = []
    for message in messages:
        if group and not _neighbours(group[-1], message):
            batches.append(batch_of(group))
            group = []
        group.append(message)
    if group:
        batches.append(batch_of(group))
    return batches


def _neighbours(one: Message, next_one: Message) -> bool:
    """Whether two successive messages fit into one batch: they differ only in id, key and body, and their ids are
    either both keys or consecutive numbers."""
    if isinstance(one.id, int) and isinstance(next_one.id, int):
        adjacent = one.id + 1 == next_one.id
    else:
        adjacent = isinstance(one.id, bytes) and isinstance(next_one.id, bytes)
    return adjacent and header_of(one) == header_of(next_one)


# --- headers ------------------------------------------------------------------------------------------------


def encode_header(batch: TaskBatch) -> bytes:
    """Returns the fields that all tasks of a batch have in common, as a JSON object."""
    return _encode(wire_header(batch))


def wire_header(batch: TaskBatch) -> WireHeader:
    by = batch.submitted_by
    if batch.per:
        by += _PER_FOLLOWS + batch.per
    if batch.priority is not None:
        by += f"{_PRIORITY_FOLLOWS}{batch.priority}"
    if batch.tracestate:
        by += _STATE_FOLLOWS + batch.tracestate
    return WireHeader(
        v=(MESSAGE_VERSION if parents_in(batch.after) else _AFTER_VERSION) if batch.after else 1,
        queue=batch.queue,
        handler=batch.handler,
        due=time_text(batch.due_ms),
        then=batch.then or msgspec.UNSET,
        ttr_ms=batch.ttr_ms,
        attempt=batch.attempt,
        traceparent=batch.traceparent or None,
        submitted=time_text(batch.submitted_ms),
        submitted_by=by or None,
        after=after_texts(batch.after) if batch.after else msgspec.UNSET,
        if_fails=batch.if_fails or msgspec.UNSET,
    )
