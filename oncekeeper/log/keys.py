"""Checks idempotency keys: a second submit with the same key must have the same handler and arguments."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from decimal import Decimal

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.errors import KeyConflict
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.envelope import TaskBatch

# As floats, two different amounts of money could compare as equal.
_decode = msgspec.json.Decoder(float_hook=Decimal).decode


def known_keys(batches: Sequence[TaskBatch], find: Callable[[bytes], TaskBatch | None]) -> set[TaskId]:
    """Returns the tasks of ``batches`` whose keys were submitted before. ``find`` returns the task in the log with
    this id.

    Raises KeyConflict if a task has another handler or other arguments than the first one with its key. Its
    text does not quote those arguments: it goes to submitters that may not read them, and into logs and tables that
    are not encrypted.
    """
    known: set[TaskId] = set()
    refused = ""
    standing = dict[str, bytes]()
    here: dict[TaskId, tuple[str, bytes]] = {}  # tasks of this call, because a key may be in it twice
    for batch in batches:
        for at, task_id in enumerate(batch.ids.keys if batch.keys else ()):
            asked = batch.handler, batch.bodies[at]
            if task_id in here:
                handler, body = here[task_id]
            elif (first := find(task_id)) is not None:
                handler = first.handler
                body = first.bodies[0]
                known.add(task_id)
            else:
                here[task_id] = asked
                continue
            if asked != (handler, body) and (handler != batch.handler or not are_equal(body, asked[1])):
                other = "other arguments" if handler == batch.handler else f"the handler {handler}"
                refused = refused or (
                    f"key {batch.keys[at]!r}: nothing was stored, because task {id_text(task_id)} has this key and "
                    f"asks for something else: it has {other}"
                )
                if handler == batch.handler:
                    standing[batch.keys[at]] = body
    if refused:
        raise KeyConflict(refused, standing)
    return known


def are_equal(one: bytes, other: bytes) -> bool:
    """Whether two JSON texts are equal, no matter in which order their fields are."""
    try:
        return bool(_decode(one) == _decode(other))
    except (*UNDECODABLE, ArithmeticError):  # a number with an exponent of twenty digits, for example
        return False
