"""Seals parked tasks and kept results (oncekeeper/encryption/keyring.py). A log stores them in the place of the
original ones.

The reason is sealed, too, because it often is the text of an error. So the field ``reason`` of a sealed task is
empty. That distinguishes it from a message that was sealed when it was read, could not be decoded, and was parked
as it is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from oncekeeper.dedup.ids import id_text
from oncekeeper.encryption.keyring import KeyMissing, KeyRing, is_sealed
from oncekeeper.errors import InvalidTask
from oncekeeper.log.port import ParkedTask, TaskResult


def seal_parked(ring: KeyRing, tasks: Sequence[ParkedTask]) -> Sequence[ParkedTask]:
    if not ring.writes:
        return tasks
    contents = ((task.reason.encode("utf-8", "surrogatepass"), task.message) for task in tasks)
    texts = ring.seal(list(zip(map(_name, tasks), map(msgspec.msgpack.encode, contents), strict=True)))
    # A text is not sealed if the keys have changed to "plain" since we asked.
    return [
        msgspec.structs.replace(task, message=text, reason="") if is_sealed(text) else task
        for task, text in zip(tasks, texts, strict=True)
    ]


def open_parked(ring: KeyRing, task: ParkedTask) -> ParkedTask:
    """Returns the task as it was parked. Raises KeyMissing."""
    if task.reason or not is_sealed(task.message):
        return task
    try:
        name = (opened := ring.open(task.message))[: len(_name(task))]
        text = opened[len(_name(task)) :]
        if name != _name(task):
            raise InvalidTask("message", "it was sealed for another task")
        reason, message = _decode(text)
    except InvalidTask as error:
        return msgspec.structs.replace(task, reason=str(error))
    return msgspec.structs.replace(task, message=message, reason=reason.decode("utf-8", "surrogatepass"))


def show_parked(ring: KeyRing, task: ParkedTask) -> ParkedTask:
    """Like ``open_parked``. But if the key is missing, the task stays sealed, and its reason says so. One such task
    must not hide all others from people and from the leader."""
    try:
        return open_parked(ring, task)
    except KeyMissing as error:
        return msgspec.structs.replace(task, reason=str(error))


def results_of(tasks: Iterable[ParkedTask]) -> list[TaskResult]:
    """Returns results that a log has stored like parked tasks, without those that cannot be decrypted any more."""
    return [TaskResult(each.id, each.reason, each.message) for each in tasks if not is_sealed(each.message)]


def lists_before(tasks: Iterable[ParkedTask], before_ms: int) -> list[TaskResult]:
    """Returns lists of children that a log has stored like parked tasks before this time; 0: at any time."""
    return [TaskResult(one.id, one.reason, one.message) for one in tasks if not 0 < before_ms <= one.at_ms]


_decode = msgspec.msgpack.Decoder(tuple[bytes, bytes]).decode


def _name(task: ParkedTask) -> bytes:
    return f"{task.kind} {id_text(task.id)} ".encode()
