"""What the task log keeps about the submits of a handler, so that they survive its worker
(oncekeeper/submits/owned.py).

All three kinds of records are stored as results are, under ids that no task can have:

- A *mark* says that the handler has returned. The log stores it and the tasks all or none
  (``TaskLog.append_once``). Another attempt does not call the handler again, and the log refuses its tasks.
- A *note* has tasks that are not stored yet. If the worker dies, and a check or a person says that the task took
  effect, the handler does not run again. Then the noted tasks are stored.
- An *early record* lists tasks that were stored before the handler had returned. The log stores it and these
  tasks all or none. If another attempt submits equal tasks, they get the same ids, and are not stored again.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import count, groupby
from typing import Protocol, cast

import msgspec

from oncekeeper.context import CurrentTask
from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId, ids_of
from oncekeeper.errors import LogUnusable, SubmitFailed
from oncekeeper.log.children import LISTED_MARK, child_of
from oncekeeper.log.port import RecordName, ReturnMark, SubmitNote, TaskLog, TaskResult
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.formats import too_new
from oncekeeper.message.rows import decode_batch, encode_batch

EARLY_FORMAT = 1
NO_BATCHES = b"[]"  # the text of an erased note
_NOTES = 64  # how many notes are looked up at once
_NOTE_BEGINS = re.compile(rb'\[\{"v":\d+,"queue":"[^"]+","handler":"|\{"oncekeeper":"raised",')


class OwnedStore(Protocol):
    """What the client (oncekeeper/client.py) does for the submits of a handler."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def has_marks(self) -> bool:
        """Whether the client can store tasks together with a mark."""
        ...

    def _missing_for_marks(self) -> str:
        """As ``TaskLog.missing_for_marks``."""
        ...

    def _ask_for_cluster_id(self) -> str:
        """Returns the id that a node tells, for a client that has only addresses. Raises SubmitFailed."""
        ...

    def with_log[T](self, act: Callable[[TaskLog], T]) -> T: ...

    def put_owned(
        self, batches: Sequence[TaskBatch], mark: ReturnMark | None, waiting: CurrentTask | None = None
    ) -> bool:
        """Stores what a handler has submitted, with a mark if the log takes one. Tries until it succeeds. Returns
        False if the mark of another attempt exists, and nothing was stored. ``waiting``: a task that gets more time
        if the log cannot be reached."""
        ...


def submitted_at(batches: Sequence[TaskBatch], now_ms: int) -> list[TaskBatch]:
    """Returns the tasks with ``now_ms`` as the time of their submit. The handler may have run for hours, or a
    person may have decided about it days later. With the old time, tasks that expire would never start."""
    return [
        msgspec.structs.replace(batch, submitted_ms=now_ms) if batch.submitted_ms else batch
        for batch in batches
    ]


def digest_of(handler: str, body: bytes) -> str:
    """Returns a text that equal tasks have in common."""
    return hashlib.blake2b(handler.encode() + b" " + body, digest_size=16).hexdigest()


# --- marks ------------------------------------------------------------------------------------------------------


def mark_of(task_id: TaskId, handler: str, home: str = "", fence: int = 0, notes: int = 0) -> ReturnMark:
    """Returns a new mark of this task. It replaces the first ``notes`` notes of the run under ``fence``.

    ``home``: the id of the cluster that runs the task, if the mark is for the log of another cluster. That cluster
    has other tasks with the same ids."""
    name = RecordName("returned", task_id, fence, home=home)
    text = b'%b%b"' % (LISTED_MARK, os.urandom(8).hex().encode())
    return ReturnMark(name.id, handler, text, note_ids(task_id, fence, notes), name)


# --- notes ------------------------------------------------------------------------------------------------------


def note_id(task_id: TaskId, fence: int, number: int) -> bytes:
    return RecordName("submitted", task_id, fence, number).id


def note_ids(task_id: TaskId, fence: int, notes: int) -> Ids:
    return Ids(keys=tuple(note_id(task_id, fence, number) for number in range(notes)))


def is_note(result: TaskResult) -> bool:
    """Whether something that the log keeps like a result is a note with tasks, or with the error of a step
    (oncekeeper/runs/step_records.py). Not every token may read those. Only its text tells."""
    return isinstance(result.id, bytes) and _NOTE_BEGINS.match(result.text) is not None


def note_of(task: CurrentTask, number: int, batches: Sequence[TaskBatch]) -> TaskResult:
    """Returns a note. A note without batches erases the earlier note of the same number. The empty note must stay
    in the log, because ``noted`` stops reading at a long gap in the numbers."""
    text = b"[%b]" % b",".join(map(encode_batch, batches))
    name = RecordName("submitted", task.id, task.fence, number)
    return SubmitNote(name.id, task.handler, text, name)


def noted(log: TaskLog, task_id: TaskId, fence: int) -> list[TaskBatch]:
    """Returns what the handler of a task has submitted when it ran under this fence."""
    texts = (text for _, text in _notes(log, task_id, fence))
    rows = (raw for text in texts for raw in msgspec.json.decode(text, type=list[msgspec.Raw]))
    return [child_of(task_id, decode_batch(raw)) for raw in rows]


def erase_notes(log: TaskLog, task: CurrentTask) -> None:
    """Erases the notes of the run under ``task.fence``."""
    if numbers := [number for number, text in _notes(log, task.id, task.fence) if text != NO_BATCHES]:
        log.keep_results([note_of(task, number, ()) for number in numbers])


def _notes(log: TaskLog, task_id: TaskId, fence: int) -> Iterator[tuple[int, bytes]]:
    """Yields the number and the text of each note."""
    by_names = getattr(log, "kept_notes", None)  # a remote worker's log (oncekeeper/storing/remote_log.py)
    for first in count(0, _NOTES):
        names = [RecordName("submitted", task_id, fence, number) for number in range(first, first + _NOTES)]
        ids = {name.number: name.id for name in names}
        kept = log.kept_results(ids_of(ids.values())) if by_names is None else by_names(names)
        texts = {each.id: each.text for each in kept}
        if not texts:
            return
        # A number may be missing, because its submit failed.
        yield from ((number, texts[each]) for number, each in ids.items() if each in texts)


# --- early records ----------------------------------------------------------------------------------------------


class EarlyRecord(ReturnMark, frozen=True):
    """The log stores it as it does a mark, but it does not say that the handler has returned."""


class _Numbered(msgspec.Struct, frozen=True):
    """What an early record has in every format."""

    version: int


class _Listed(_Numbered, frozen=True):
    """The text of an early record."""

    batches: list[tuple[Ids, list[str]]]
    """The ids of tasks without a key, and a digest of each."""


class EarlyTasks:
    """The tasks without a key that any attempt of one task has stored early, in a log with marks. Not safe for
    threads. ``home``: as for ``mark_of``. Reads the records, and raises SubmitFailed if it cannot."""

    def __init__(self, client: OwnedStore, task: CurrentTask, home: str) -> None:
        self._client = client
        self._task = task
        self._home = home
        self._records = 0
        self._stored: set[TaskId] = set()
        self._free: dict[str, deque[TaskId]] = {}  # by digest: those that this attempt has not submitted yet
        # Also in attempt 1, because a dead letter that a person retries begins there again.
        try:
            while found := client.with_log(self._read):
                self._records += 1
                if why := too_new(msgspec.json.decode(found[0].text, type=_Numbered).version, EARLY_FORMAT):
                    raise LogUnusable(f"the record of what an earlier attempt has submitted: {why}")
                for ids, digests in msgspec.json.decode(found[0].text, type=_Listed).batches:
                    self._stored.update(ids)
                    for task_id, digest in zip(ids, digests, strict=True):
                        self._free.setdefault(digest, deque()).append(task_id)
        except LogUnusable as error:
            raise SubmitFailed(f"nothing was stored: {error}") from error

    def _read(self, log: TaskLog) -> list[TaskResult]:
        return log.kept_results(Ids(keys=(_early_id(self._home, self._task.id, self._records),)))

    def __contains__(self, task_id: TaskId) -> bool:
        return task_id in self._stored

    def ids_of(self, queue: str, handler: str, bodies: Sequence[bytes], take: Callable[[int], Ids]) -> Ids:
        """Returns the ids of new tasks: that of an equal task which is stored, or else one from ``take``."""
        if not self._free:
            return take(len(bodies))
        found: list[TaskId | None] = []
        kind: type | None = None  # Ids cannot keep the order of numbers and random ids that are mixed
        digests = [_digest(queue, handler, body) for body in bodies]
        for digest in digests:
            free = self._free.get(digest)
            if free and isinstance(free[0], kind := kind or type(free[0])):
                found.append(free.popleft())
            else:
                found.append(None)
        lacking = found.count(None)
        if kind is bytes or not lacking:
            new = Ids(keys=tuple(os.urandom(KEY_BYTES) for _ in range(lacking)))
        elif (new := take(lacking)).keys and kind is int:
            for digest, task_id in reversed(list(zip(digests, found, strict=True))):
                if task_id is not None:
                    self._free[digest].appendleft(task_id)
            raise SubmitFailed("nothing was stored: no node answers, and these tasks need ids from one")
        others = iter(new)
        return ids_of([next(others) if each is None else each for each in found])

    def give_back(self, batches: Sequence[TaskBatch]) -> None:
        """Call this if a submit was taken back. If the handler repeats the submit, it gets the same ids again."""
        for batch in batches if self._stored else ():
            for task_id, body in zip(batch.ids, batch.bodies, strict=True):
                if task_id in self._stored:
                    self._free.setdefault(_digest(batch.queue, batch.handler, body), deque()).append(task_id)

    def not_stored(self, batches: Sequence[TaskBatch]) -> list[TaskBatch]:
        """Returns ``batches`` without the tasks that are stored."""
        return [part for batch in batches for part in self._parts(batch)] if self._stored else list(batches)

    def _parts(self, batch: TaskBatch) -> Iterator[TaskBatch]:
        at = 0
        for is_stored, some in groupby(batch.ids, self._stored.__contains__):
            length = sum(1 for _ in some)
            if not is_stored:
                yield batch.part(at, length)
            at += length

    def store(self, batches: Sequence[TaskBatch]) -> None:
        """Stores tasks, and a record of them."""
        batches = self.not_stored(batches)
        listed = [
            (batch.ids, [_digest(batch.queue, batch.handler, body) for body in batch.bodies])
            for batch in batches
            if not batch.keys
        ]
        if not listed:
            if batches:
                self._client.put_owned(batches, None, self._task)
            return
        text = msgspec.json.encode(_Listed(EARLY_FORMAT, listed))
        for number in count(self._records):  # a number is taken if a worker that lost its claim still runs
            name = RecordName("early", self._task.id, number=number, home=self._home)
            record = EarlyRecord(name.id, self._task.handler, text, name=name)
            if self._client.put_owned(batches, record, self._task):
                self._records = number + 1
                break
        self._stored.update(task_id for ids, _ in listed for task_id in ids)


def _digest(queue: str, handler: str, body: bytes) -> str:
    return digest_of(f"{queue} {handler}", body)


def _early_id(home: str, task_id: TaskId, number: int) -> bytes:
    return RecordName("early", task_id, number=number, home=home).id


# --- all records of a task --------------------------------------------------------------------------------------


def record_ids(log: TaskLog, tasks: Sequence[tuple[TaskId, int]]) -> Ids:
    """Returns the ids of the records that the log has of its own cluster's tasks. Each task comes with the fence
    under which its notes may be needed, or 0."""

    def there(ids: Sequence[TaskId]) -> list[TaskId]:
        return [each.id for each in log.kept_results(ids_of(ids))]

    found = there([mark_of(task_id, "").id for task_id, _ in tasks])
    with_more = [task_id for task_id, _ in tasks]
    for number in count():
        owners = {_early_id("", task_id, number): task_id for task_id in with_more}
        if not (early := there(list(owners))):
            break
        found += early
        with_more = [owners[cast(bytes, each)] for each in early]
    for task_id, fence in tasks:
        for first in count(0, _NOTES) if fence else ():
            if not (notes := there([note_id(task_id, fence, at) for at in range(first, first + _NOTES)])):
                break
            found += notes
    return ids_of(found)
