"""Delayed tasks as records of the topic ``PREFIX.delay``.

The key is ``ID/PARTITION/OFFSET``: the task's id, and its place in its queue. The id alone is not enough, because a
task can be appended to its queue again, and then be delayed again by a retry. With only the id as key, a late
tombstone for the former place would delete the new record.

The value is the task's message, with the time for which it waits in ``due``. A record without a value is a
tombstone. The rest is in the header ``delay``:

    put|move  DUE_MS  run|enqueue  HEAD  BY

``HEAD`` is the first offset of the tasks that were put or moved together. ``BY`` names the process that wrote the
record. ``put`` does not change a task that waits already.

Nodes of earlier releases demand that ``due`` is the time for which the task waits. So the task's own due time is in
the header ``own-due`` (0: it has none), unless it is the one that ``usual_due_ms`` returns.

If the task needs a reservation (oncekeeper/log/reservations.py), the header ``per`` has the key of its value.

A record is in the partition with the same number as the task's partition in its queue (the lowest twelve bits).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from confluent_kafka import Message

from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.log.delay_port import WAYS, reserved_values
from oncekeeper.log.kafka.delay_index import END, MOVE, PUT, DelayChange, usual_due_ms
from oncekeeper.log.kafka.records import messages
from oncekeeper.message.envelope import TaskBatch

HEADER = "delay"
OWN_DUE = "own-due"
PER = "per"
_PARTITIONS = (1 << 12) - 1
_KINDS = {PUT.encode(): PUT, MOVE.encode(): MOVE}
_WAYS = {way.encode(): number for number, way in enumerate(WAYS)}


def source_of(partition: int, sources: int) -> int:
    """Returns the partition of the delay topic that has the records for this partition of a queue."""
    return (partition & _PARTITIONS) % sources


def waiting(
    topic: str,
    sources: int,
    kind: str,
    partition: int,
    offset: int,
    due_ms: int,
    then: str,
    batch: TaskBatch,
    by: str,
    ring: KeyRing,
) -> Iterator[dict[str, Any]]:
    """Yields a record for each task, as arguments of ``Producer.produce``."""
    source = source_of(partition, sources)
    headers = [(HEADER, f"{kind} {due_ms} {then} {offset} {by}".encode())]
    if batch.due_ms != usual_due_ms(batch, due_ms):
        headers.append((OWN_DUE, b"%d" % batch.due_ms))
    reserved = reserved_values(batch)
    batch = msgspec.structs.replace(batch, due_ms=due_ms)
    for at, (task_id, (_, value)) in enumerate(zip(batch.ids, messages(batch, ring), strict=True), offset):
        key = _key(task_id, partition, at)
        own = [*headers, (PER, reserved[at - offset])] if reserved else headers
        yield {"topic": topic, "partition": source, "key": key, "value": value, "headers": own}


def ended(
    topic: str, sources: int, partition: int, tasks: Iterable[tuple[int, TaskId]]
) -> Iterator[dict[str, Any]]:
    """Yields a tombstone for each task, which is given by its offset and id."""
    source = source_of(partition, sources)
    for offset, task_id in tasks:
        yield {"topic": topic, "partition": source, "key": _key(task_id, partition, offset), "value": None}


def _key(task_id: TaskId, partition: int, offset: int) -> bytes:
    return f"{id_text(task_id)}/{partition}/{offset}".encode()


def change_of(record: Message) -> tuple[DelayChange, str]:
    """Decodes a record. Returns the change, and the name of the process that wrote it. Raises ValueError for other
    records."""
    key = record.key()
    value = record.value()
    text, partition, offset = (key or b"").decode().split("/")
    task_id = parse_id(text)
    number = int(partition)
    at = int(offset)
    if value is None:
        return DelayChange(END, number, at, task_id), ""
    headers: Any = record.headers()
    for name, said in headers or ():
        if name == HEADER:
            kind, due_ms, way, head, by = said.split(b" ")
            if kind not in _KINDS or way not in _WAYS:
                break
            own, per = map(dict(headers).get, (OWN_DUE, PER))
            row = int(due_ms), _WAYS[way], int(head)
            options = int(own) if own else None, per or b""
            return DelayChange(_KINDS[kind], number, at, task_id, *row, value, *options), by.decode()
    raise ValueError(f"its header {HEADER!r} is missing, or is none of ours")
