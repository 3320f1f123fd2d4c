"""Results on Kafka, and the records about a handler's submits, which are stored like them
(oncekeeper/submits/owned_records.py). Those need three things that a topic lacks, so their texts are wrapped:

- The first record of an id may be the one that counts. All records of an id are in one partition. So a writer sends
  its mark, and then reads whether another one stands before it.
- A text may be larger than a message. Then it is stored in *parts*, before the record that names them.
- Several notes are stored all or none. They all name one empty part, which is stored after them.

A record counts only if all its parts are there. A part's id is made of the content, so a write can be repeated.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple, Protocol

import msgspec
from attrs import define

from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId, id_text, ids_of
from oncekeeper.encryption.keyring import is_sealed
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.pending_topic import PART_BYTES
from oncekeeper.log.port import (
    FirstResult,
    ParkedTask,
    ReturnMark,
    SubmitNote,
    TaskResult,
    UnknownAppend,
    Unsent,
)
from oncekeeper.message.times import wall_ms

RESULT = "result"
_WRAPPED = b"\x001"  # no JSON begins with a zero; the digit is the format's number


class ResultTopic(Protocol):
    def add(self, tasks: Sequence[ParkedTask]) -> None: ...
    def find(self, ids: Ids, also_older: bool = False) -> list[ParkedTask]: ...
    def drop(self, tasks: Sequence[ParkedTask]) -> None: ...


class _Wrapper(msgspec.Struct, frozen=True):
    kind: Literal["last", "first", "mark"]
    """Only a record of the kind "last" replaces an earlier one."""
    text: bytes
    parts: list[bytes]
    """The ids of the records whose texts follow ``text``."""


class _ReadBack(TaskResult, frozen=True):
    """Was wrapped when it was read, and may need that when it is stored again."""


class KeptResult(NamedTuple):
    result: TaskResult
    at_ms: int
    wrapper: _Wrapper | None

    @property
    def is_mark(self) -> bool:
        return self.wrapper is not None and self.wrapper.kind == "mark"

    def to_renew(self) -> TaskResult:
        return self.result if self.wrapper is None else _ReadBack(*msgspec.structs.astuple(self.result))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Wrapper).decode


def is_wrapped(result: TaskResult) -> bool:
    """Whether ``OwnedResults`` wraps this result, which may then have any size."""
    return isinstance(result, SubmitNote | FirstResult | ReturnMark | _ReadBack)


@define(eq=False)
class OwnedResults:
    """``limit`` returns the most bytes of a message of the topic."""

    _topic: Callable[[], ResultTopic]
    _limit: Callable[[], int]

    def keep(self, results: Sequence[TaskResult]) -> None:
        """Raises Unsent, UnknownAppend or LogUnusable."""
        topic = self._topic()
        now_ms = wall_ms()
        notes = [each for each in results if isinstance(each, SubmitNote | FirstResult)]
        last = [_part(b"", notes)] if len(notes) > 1 else []
        parts: list[TaskResult] = []
        records = []
        for each in results:
            if is_wrapped(each):
                own = self._parts_of(each)
                parts += own
                text = b"" if own else each.text
                wrapper = _Wrapper(_kind_of(each), text, [bytes(part.id) for part in (*own, *last)])
                records.append(TaskResult(each.id, each.handler, _WRAPPED + _encode(wrapper)))
            else:
                records.append(each)
        for number, step in enumerate(filter(None, (parts, records, last))):
            try:
                topic.add([ParkedTask(RESULT, each.id, each.text, each.handler, now_ms) for each in step])
            except (Unsent, LogUnusable) as error:
                if not number:
                    raise
                raise UnknownAppend(f"only a part is stored: {error}") from error

    def _parts_of(self, result: TaskResult) -> list[TaskResult]:
        size = min(PART_BYTES, self._limit() // 2)  # encryption makes a part longer
        if len(result.text) <= size:
            return []
        # A first byte of our own keeps a part from looking like a sealed or wrapped text.
        texts = (b" " + result.text[at : at + size] for at in range(0, len(result.text), size))
        return [_part(text, [TaskResult(result.id, "", text)]) for text in texts]

    def find(self, ids: Ids) -> list[KeptResult]:
        """Returns for each id the record that counts. Raises LogUnusable."""
        found: dict[TaskId, KeptResult] = {}
        for record in self._topic().find(ids, also_older=True):
            wrapper = _wrapper_of(record)
            if record.id not in found or wrapper is None or wrapper.kind == "last":
                found[record.id] = KeptResult(
                    TaskResult(record.id, record.reason, record.message), record.at_ms, wrapper
                )
        texts = {each.id: each.message[1:] for each in self._parts(each.wrapper for each in found.values())}
        whole = []
        for result, at_ms, wrapper in found.values():
            if wrapper is None:
                if not is_sealed(result.text):  # otherwise it cannot be decrypted any more
                    whole.append(KeptResult(result, at_ms, None))
            elif all(part in texts for part in wrapper.parts):
                text = b"".join([wrapper.text, *(texts[part] for part in wrapper.parts)])
                whole.append(KeptResult(TaskResult(result.id, result.handler, text), at_ms, wrapper))
        return whole

    def drop(self, ids: Ids) -> None:
        """Raises Unsent, UnknownAppend or LogUnusable."""
        if records := self._topic().find(ids) if ids else []:
            self._topic().drop([*records, *self._parts(map(_wrapper_of, records))])

    def _parts(self, wrappers: Iterable[_Wrapper | None]) -> list[ParkedTask]:
        ids = {part for wrapper in wrappers if wrapper is not None for part in wrapper.parts}
        return (
            [each for each in self._topic().find(ids_of(ids)) if not is_sealed(each.message)] if ids else []
        )


def _kind_of(result: TaskResult) -> Literal["last", "first", "mark"]:
    if isinstance(result, ReturnMark):
        return "mark"
    return "first" if isinstance(result, FirstResult) else "last"


def _part(text: bytes, owners: Iterable[TaskResult]) -> TaskResult:
    digest = hashlib.blake2b(digest_size=KEY_BYTES, person=b"oncekeeper-part")
    for each in owners:
        digest.update(b"%b %d " % (id_text(each.id).encode(), len(each.text)))
        digest.update(each.text)
    return TaskResult(digest.digest(), "part", text or b" ")


def _wrapper_of(record: ParkedTask) -> _Wrapper | None:
    if not record.message.startswith(_WRAPPED[:1]) or is_sealed(record.message):
        return None
    try:
        if not record.message.startswith(_WRAPPED):
            raise ValueError("a newer release has written it")
        return _decode(record.message[len(_WRAPPED) :])
    except (msgspec.DecodeError, ValueError) as error:
        raise LogUnusable(f"the record {id_text(record.id)} among the results: {error}") from error
