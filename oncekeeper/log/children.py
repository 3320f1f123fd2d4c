"""The log's lists of the tasks that each handler has submitted, for tasks that wait for a whole flow
(node/coordinator/flow_walk.py).

A task that a handler submits is a *child* of the running task. A log that gets children also stores a *list* of
them, among the results. So a child is listed on whichever way it comes: at the handler's return, early, at once,
from a note, or from the outbox. A table log stores list and children in one transaction. Kafka stores the list
first: a crash in between leaves a list with a task that does not exist, but never a child without a list.

A parent may have any number of lists, all under one id, and none replaces another. So workers need not read before
they write, and attempts need not know of each other. A child whose key existed already is listed, too.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, cast, runtime_checkable

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id, parse_runs, run_texts, united
from oncekeeper.log.port import RecordName, ResultLog, TaskResult
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import after_texts, parse_after

LIST_FORMAT = 1
LISTED_MARK = b'"listed '
"""How the text of a ReturnMark begins. The marks of releases that wrote no lists begin otherwise."""
_PARTS_MAX = 2048  # runs and keys in one list, so that it fits into a record of Kafka


class ChildBatch(TaskBatch, frozen=True, kw_only=True):
    """New tasks that the handler of ``parent`` has submitted. Their message does not have this field."""

    parent: TaskId


@runtime_checkable
class ChildLog(Protocol):
    """A log whose appends store the lists of ``lists_of``. It keeps them for RESULTS_KEPT_MS."""

    def keep_lists(self, lists: Sequence[TaskResult]) -> None:
        """Stores lists durably, or keeps them for longer. Raises Unsent or UnknownAppend."""
        ...

    def kept_lists(self, ids: Ids, before_ms: int = 0) -> list[TaskResult]:
        """Returns all lists with these ids; with ``before_ms`` only those that were last stored before that time.
        A list that cannot be decrypted is returned as it is."""
        ...


class Listed(NamedTuple):
    """Children that wait for the same tasks."""

    parent: TaskId
    ids: Ids
    after: Ids


class Children(NamedTuple):
    """What some tasks have submitted."""

    listed: Sequence[Listed] = ()
    unlisted: Sequence[TaskId] = ()
    """Parents that have submitted tasks, and whose lists are missing or cannot be read."""


class _List(msgspec.Struct, omit_defaults=True):
    version: int
    ids: list[str]
    after: list[str] = []


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(_List).decode


def child_of(parent: TaskId | None, batch: TaskBatch) -> TaskBatch:
    if parent is None:
        return batch
    return ChildBatch(**(msgspec.structs.asdict(batch) | {"parent": parent}))


def list_id(parent: TaskId) -> bytes:
    return keyed_id("+children", id_text(parent))  # no user's queue begins with "+"


def list_name(each: TaskResult) -> str:
    """Returns a text by which the lists of one parent differ."""
    return f"children {hashlib.blake2b(each.text, digest_size=12).hexdigest()}"


def lists_of(batches: Iterable[TaskBatch]) -> list[TaskResult]:
    """Returns the lists that a log must store with these tasks."""
    alike: dict[tuple[TaskId, Ids], list[TaskBatch]] = {}
    for batch in batches:
        # Not isinstance: the shared writer has a class of its own for the tasks that it gets.
        if (parent := getattr(batch, "parent", None)) is not None:
            alike.setdefault((parent, batch.after), []).append(batch)
    return [each for (parent, after), some in alike.items() for each in _lists(parent, after, some)]


def _lists(parent: TaskId, after: Ids, batches: Sequence[TaskBatch]) -> Iterator[TaskResult]:
    runs = tuple(run for batch in batches for run in batch.ids.runs)
    texts = run_texts(united(Ids(runs, tuple(key for batch in batches for key in batch.ids.keys))))
    for at in range(0, len(texts), _PARTS_MAX):
        text = _encode(_List(LIST_FORMAT, texts[at : at + _PARTS_MAX], after_texts(after)))
        yield TaskResult(list_id(parent), batches[0].handler, text)


def children_of(parents: Iterable[TaskId], log: object) -> Children:
    """Reads the lists of these tasks. Raises LogUnusable."""
    by_id: dict[TaskId, TaskId] = {list_id(parent): parent for parent in parents}
    if not hasattr(log, "kept_lists"):
        return Children(unlisted=list(by_id.values()))
    listed, unlisted = [], _with_old_marks(by_id.values(), log)
    for each in cast(ChildLog, log).kept_lists(ids_of(by_id)):
        try:
            if (found := _decode(each.text)).version > LIST_FORMAT:
                raise ValueError("a newer release has written it")
            listed.append(Listed(by_id[each.id], parse_runs(found.ids), parse_after(found.after)))
        except (msgspec.DecodeError, ValueError):
            unlisted.append(by_id[each.id])
    return Children(listed, unlisted)


def mark_ids(parents: Iterable[TaskId]) -> dict[TaskId, TaskId]:
    """Returns the tasks by the ids of their ReturnMarks."""
    return {RecordName("returned", parent).id: parent for parent in parents}


def _with_old_marks(parents: Iterable[TaskId], log: object) -> list[TaskId]:
    if not hasattr(log, "append_once"):
        return []
    by_id = mark_ids(parents)
    marks = cast(ResultLog, log).kept_results(ids_of(by_id))
    return [by_id[each.id] for each in marks if not each.text.startswith(LISTED_MARK)]
