"""Tasks in memory, their limits, and the text form of their times.

Tasks that differ only in id, key and body share a ``Header``, and are stored and sent together as one
``TaskBatch``. validation.py checks them. wire.py has the JSON of one task, and rows.py that of a batch.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from operator import attrgetter

import msgspec

from oncekeeper.dedup.ids import (
    Ids,
    TaskId,
    ids_of,
)
from oncekeeper.errors import InvalidTask
from oncekeeper.text.cutting import quoted
from oncekeeper.text.moments import TIME_RULE, read_moment

BODY_BYTES_MAX = 16 << 20
SMALL_BODY_BYTES = 256 << 10
"""Every log and every release takes bodies up to this size."""
OPTIONS_BYTES_MAX = 1 << 20
"""The largest total size of all fields of a new message, except its body."""
SUBMITTED_BY_CHARS_MAX = 1000
KEY_TEXT_BYTES_MAX = 512
TTR_MS_MAX = 7 * 24 * 3600 * 1000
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
TRACESTATE_CHARS_MAX = 512  # as much as W3C asks everybody to pass on
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS = timedelta(milliseconds=1)
_DAY_S = 86_400
TIME_MS_MAX = (datetime.max.replace(tzinfo=UTC) - EPOCH) // MS


class Header(msgspec.Struct, frozen=True):
    """What all tasks of a batch have in common."""

    handler: str
    queue: str = "default"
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

    def with_tasks(self, ids: Ids, bodies: tuple[bytes, ...], keys: tuple[str, ...] = ()) -> TaskBatch:
        # Each submit does this, and ``*header_of(self)`` or keywords would be much slower.
        return TaskBatch(
            self.handler, self.queue, self.ttr_ms, self.due_ms, self.then, self.attempt, self.traceparent,
            self.submitted_ms, self.submitted_by, self.after, self.if_fails, self.tracestate, self.priority,
            self.per, ids=ids, bodies=bodies, keys=keys,
        )  # fmt: skip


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


@lru_cache(maxsize=16)  # tasks that are stored together were often submitted in the same millisecond
def time_text(epoch_ms: int) -> str | None:
    """Returns the time as ISO 8601 in UTC with milliseconds; None for 0, which means "not set"."""
    if epoch_ms == 0:
        return None
    return f"{_second_text(epoch_ms // 1000)}.{epoch_ms % 1000:03}Z"


@lru_cache(maxsize=16)
def _second_text(epoch_s: int) -> str:
    days, seconds = divmod(epoch_s, _DAY_S)
    minutes, seconds = divmod(seconds, 60)
    return f"{_date_text(days)}T{minutes // 60:02}:{minutes % 60:02}:{seconds:02}"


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


def ids_in(batches: Sequence[TaskBatch]) -> Ids:
    if len(batches) == 1:
        return Ids(batches[0].ids.runs, batches[0].ids.keys)
    runs = tuple(run for batch in batches for run in batch.ids.runs)
    return Ids(runs, tuple(key for batch in batches for key in batch.ids.keys))


def batch_of(messages: list[Message]) -> TaskBatch:
    """Returns messages that differ only in id, key and body as one batch."""
    if len(messages) == 1 and (task_id := (only := messages[0]).id) is not None:
        ids = Ids(((task_id, 1),)) if isinstance(task_id, int) else Ids((), (task_id,))
        return only.with_tasks(ids, (only.body,), (only.key,) if only.key else ())
    for message in messages:
        if message.id is None:
            raise InvalidTask("id", "missing")
    return messages[0].with_tasks(
        ids_of([message.id for message in messages if message.id is not None]),
        tuple(message.body for message in messages),
        tuple(message.key for message in messages) if any(message.key for message in messages) else (),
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
