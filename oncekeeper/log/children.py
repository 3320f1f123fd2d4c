"""The log's lists of the tasks that each handler has submitted, for tasks that wait for a whole flow
(node/coordinator/base/flow_walk.py).

A task that a handler submits is a *child* of the running task. A log that gets children also stores a *list* of
them, among the results. So a child is listed on whichever way it comes: at the handler's return, early, at once,
from a note, or from the outbox. A log stores list and children all or none, and no child before its list.

A parent may have any number of lists, all under one id, and none replaces another. So workers need not read before
they write, and attempts need not know of each other. A child whose key existed already is listed, too.

A task that was merged (``unique``, ``debounce``) also has the children of its *lead*, which ran in its place.
*Links* name the lead, and are stored like lists. Neighbouring ids share a link, because there may be very many.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from oncekeeper.dedup.ids import (
    Ids,
    TaskId,
    id_text,
    ids_of,
    keyed_id,
    parse_id,
    parse_runs,
    run_texts,
    united,
)
from oncekeeper.log.port import RecordName, TaskLog, TaskResult
from oncekeeper.message.envelope import TaskBatch, ids_in
from oncekeeper.message.flows import after_texts, parse_after

LIST_FORMAT = 1
LISTED_MARK = b'"listed '
"""How the text of a ReturnMark begins. The marks of releases that wrote no lists begin otherwise."""
_PARTS_MAX = 2048  # runs and keys in one list, so that it fits into a record of Kafka
_LINKED_IDS = 256  # so many range ids have their links under one id; a part of the stored format


class ChildBatch(TaskBatch, frozen=True, kw_only=True):
    """New tasks that the handler of ``parent`` has submitted. Their message does not have this field."""

    parent: TaskId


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
    leads: Mapping[TaskId, TaskId] = {}
    """For the parents that were merged: their leads. The other fields include these leads."""


class _List(msgspec.Struct, omit_defaults=True):
    version: int
    ids: list[str]
    after: list[str] = []


class _Links(msgspec.Struct):
    version: int
    merged: dict[str, list[str]]  # by their lead


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(_List).decode
_decode_links = msgspec.json.Decoder(_Links).decode


def child_of(parent: TaskId | None, batch: TaskBatch) -> TaskBatch:
    if parent is None:
        return batch
    fields: dict[str, Any] = msgspec.structs.asdict(batch) | {"parent": parent}
    return ChildBatch(**fields)


def list_id(parent: TaskId) -> bytes:
    return keyed_id("+children", id_text(parent))  # no user's queue begins with "+"


def link_id(merged: TaskId) -> bytes:
    return keyed_id("+merged", id_text(_first_linked(merged)))


def _first_linked(merged: TaskId) -> TaskId:
    return merged if isinstance(merged, bytes) else merged - merged % _LINKED_IDS


def link_ids(merged: Iterable[TaskId]) -> Ids:
    return ids_of(map(link_id, dict.fromkeys(map(_first_linked, merged))))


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
    texts = run_texts(united(ids_in(batches)))
    for at in range(0, len(texts), _PARTS_MAX):
        text = _encode(_List(LIST_FORMAT, texts[at : at + _PARTS_MAX], after_texts(after)))
        yield TaskResult(list_id(parent), batches[0].handler, text)


def links_of(leads: Mapping[TaskId, TaskId]) -> list[TaskResult]:
    """Returns the links that a log must store for these merged tasks, which are given with their leads."""
    linked: dict[TaskId, dict[TaskId, list[TaskId]]] = {}
    for merged, lead in leads.items():
        linked.setdefault(_first_linked(merged), {}).setdefault(lead, []).append(merged)
    links = []
    for first, by_lead in linked.items():
        texts = {id_text(lead): run_texts(united(ids_of(ids))) for lead, ids in by_lead.items()}
        links.append(TaskResult(link_id(first), "", _encode(_Links(LIST_FORMAT, texts))))
    return links


def children_of(parents: Iterable[TaskId], log: TaskLog) -> Children:
    """Reads the lists of these tasks, and of their leads. Raises LogUnusable."""
    asked = list(dict.fromkeys(parents))
    leads, unlinked = _leads_of(asked, log)
    own = _own_children(dict.fromkeys((*asked, *leads.values())), log)
    return Children(own.listed, [*own.unlisted, *unlinked], leads)


def _leads_of(tasks: Sequence[TaskId], log: TaskLog) -> tuple[dict[TaskId, TaskId], list[TaskId]]:
    """Returns the merged ones of these tasks with their leads, and the tasks whose links cannot be read."""
    wanted = set(tasks)
    leads: dict[TaskId, TaskId] = {}
    unread = set()
    for link in log.kept_lists(link_ids(tasks)):
        try:
            if (found := _decode_links(link.text)).version > LIST_FORMAT:
                raise ValueError("a newer release has written it")
            for lead, texts in found.merged.items():
                leads |= dict.fromkeys(filter(wanted.__contains__, parse_runs(texts)), parse_id(lead))
        except msgspec.DecodeError, ValueError:
            unread.add(link.id)
    return leads, [each for each in tasks if link_id(each) in unread] if unread else []


def _own_children(parents: Iterable[TaskId], log: TaskLog) -> Children:
    by_id: dict[TaskId, TaskId] = {list_id(parent): parent for parent in parents}
    listed = []
    unlisted = _with_old_marks(by_id.values(), log)
    for each in log.kept_lists(ids_of(by_id)):
        try:
            if (found := _decode(each.text)).version > LIST_FORMAT:
                raise ValueError("a newer release has written it")
            listed.append(Listed(by_id[each.id], parse_runs(found.ids), parse_after(found.after)))
        except msgspec.DecodeError, ValueError:
            unlisted.append(by_id[each.id])
    return Children(listed, unlisted)


def keyed_children(parent: TaskId, log: TaskLog) -> set[bytes]:
    """Returns the keyed and random ids in the lists of one task, as far as they can be read. Raises LogUnusable."""
    found: set[bytes] = set()
    for each in log.kept_lists(ids_of([list_id(parent)])):
        with suppress(msgspec.DecodeError, ValueError):
            found.update(parse_runs(_decode(each.text).ids).keys)
    return found


def mark_ids(parents: Iterable[TaskId]) -> dict[TaskId, TaskId]:
    """Returns the tasks by the ids of their ReturnMarks."""
    return {RecordName("returned", parent).id: parent for parent in parents}


def _with_old_marks(parents: Iterable[TaskId], log: TaskLog) -> list[TaskId]:
    if not log.takes_marks():
        return []
    by_id = mark_ids(parents)
    marks = log.kept_results(ids_of(by_id))
    return [by_id[each.id] for each in marks if not each.text.startswith(LISTED_MARK)]
