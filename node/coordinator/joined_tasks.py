"""Joins tasks that were submitted one by one into slices, so that they cost as little as a batch (no I/O).

A *slice* or *piece* is a part of one batch of tasks, or single tasks that the node has joined. Each single submit
is an entry of the log, with its own options (its *header*). Entries of one read may be joined if they differ only
in id, idempotency key, arguments (*body*), trace (``traceparent``), and in when and by whom they were submitted. A
task's id is a number, or 16 bytes: the hash of its key, or random. The *ledger* (the cluster's replicated record of
tasks) needs more room for a slice that has more ranges of consecutive numbers. So a joined slice has its tasks in
the order of their numbers, which each submitting program counts up. Tasks with other ids stay in the order of the
log.

The *store* is a table of waiting tasks beside the log; ``piece.row`` is set for tasks that came from there. Rows of
one fetch are joined in the same way, if they have only waited for a paused queue or for room in memory.
``join_admitted`` has rules of its own.

Joining must not change what users see:

- each task keeps its header, its offset and its row in the store (``JoinedSlice`` in
  node/coordinator/base/slices.py);
- tasks change places only within a window of time, which is wider in an old backlog (WINDOW_MS, AGE_PART);
- the second submit of a key is not joined, so it stays behind the first one;
- tasks are not joined if their own times decide what happens to them: delayed ones, those of schedules,
  those that wait for other tasks, and those for which ``may_join`` says no.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.log.delay_port import WaitsFor
from oncekeeper.message.firings import scheduled_ms
from oncekeeper.node.coordinator.base.slices import JoinedSlice, TaskSlice

WINDOW_MS = 50
"""How far a task's ``stored_ms`` may be from that of the slice's first task (but see AGE_PART). ``stored_ms`` is
when the task was appended to the log; for a task from the store, when it was submitted."""
AGE_PART = 8
"""Widens WINDOW_MS for an old backlog: the window is the age of the slice's first task divided by this, if that is
longer. So a task that has waited for 8 s is joined with those of the next second."""
JOINED_TASKS_MAX = 1024  # in one slice
SPLIT_TASKS_MAX = 16
"""``join_admitted`` takes pieces apart into single tasks, in order to join those. It leaves a piece as it is if
that has more tasks than this, because such a piece costs little for each task already."""
TASK_BYTES_MAX = 8 << 10
"""A task whose body has more bytes than this is not joined, because a slice keeps all bodies in memory until its
last task has ended."""
HEAVY_BYTES_MAX = 1 << 20
"""The most bytes that the bodies of a joined slice may have together, because one message to a worker may carry
them all. A log entry with several tasks has the same limit. Only bodies of over 1 KiB are counted: JOINED_TASKS_MAX
smaller ones cannot exceed it."""

_options_of = attrgetter("queue", "handler", "ttr_ms", "then", "attempt", "tracestate", "priority", "per")
"""The options that all tasks of a slice must have in common. ``ttr_ms`` is the time limit. ``then`` says what a
delayed task does when it is due: run, or go to the end of its queue. ``per`` is the handler's rule as the submitter
knew it, not a value such as one customer. So a slice may have tasks of several values. ``attempt`` is the number in
the message, which is 1 for a new task. It is not the present attempt, which the ledger counts. ``tracestate`` is
the vendor data of a trace."""


class _Group(msgspec.Struct):
    """The tasks that become one slice."""

    members: dict[TaskId, TaskSlice]
    """Each task as a piece of its own, by id."""
    from_ms: int
    """With ``until_ms``: a further task may join if its ``stored_ms`` (see WINDOW_MS) is between these times (wall
    clock). ``join_admitted`` uses neither."""
    until_ms: int
    weight: int = 0
    """The sum of the members' ``piece.weight``: the bytes of a body that has over 1 KiB (a *heavy* one), and 0 for
    a smaller one."""


def join(
    pieces: Sequence[TaskSlice], wall_ms: int, may_join: Callable[[TaskSlice], bool]
) -> Iterator[TaskSlice]:
    """Yields the pieces of one read or fetch, joined where possible. A slice stands where its first task stood.

    ``may_join`` says no if a task's own times or exact order matter, as with an expiry, a limit of rate or
    concurrency, or a handler whose tasks run for long. It is asked only about the first task of each slice, so its
    yes must hold for all later tasks that could join it.
    """
    if len(pieces) < 2:
        yield from pieces
        return
    found: list[TaskSlice | _Group] = []
    groups: dict[object, _Group] = {}
    seen: set[TaskId] = set()
    for piece in pieces:
        batch = piece.batch
        ids = batch.ids
        has_times = batch.due_ms or batch.after.runs or batch.after.keys or (ids.keys and scheduled_ms(batch))
        if len(batch.bodies) > 1 or has_times:
            # This piece is not joined. Note its 16-byte ids (``ids.keys``), so that a later submit of one is not
            # joined either: its slice could stand ahead of this piece, and it would run in place of the first
            # submit. Ids that are numbers need no note. If Oncekeeper has written a number twice, the copies are
            # equal. If another producer has used it, either task may be claimed first, and the other is then
            # compared with it.
            seen.update(ids.keys)
            found.append(piece)
            continue
        task_id = ids.keys[0] if ids.keys else ids.runs[0][0]
        row = piece.row
        if task_id in seen or piece.weight > TASK_BYTES_MAX or (row and row.reason is not WaitsFor.QUEUE):
            seen.add(task_id)
            found.append(piece)
            continue
        seen.add(task_id)
        if row is None:
            source = None
            stored_ms = piece.ready_ms
        else:
            # A fetch has rows of several partitions, and does not tell when the log got their tasks, so the submit
            # time stands in. These rows wait for no time, so their ``due_ms`` is a code: it names the queue, and
            # says whether the ledger may have forgotten that the task ran. The node reads that code from one row
            # for the whole slice, so all rows must agree in it.
            source = (piece.partition, row.due_ms)
            stored_ms = batch.submitted_ms
        # The tasks must also agree in their kind of id, in being heavy, and in having a trace at all.
        alike = _options_of(batch), not ids.keys, not piece.weight, not batch.traceparent, source
        group = groups.get(alike)
        if (
            group is None
            or not group.from_ms <= stored_ms <= group.until_ms
            or len(group.members) >= JOINED_TASKS_MAX
            or group.weight + piece.weight > HEAVY_BYTES_MAX
        ):
            if not may_join(piece):
                groups.pop(alike, None)
                found.append(piece)
                continue
            window_ms = max(WINDOW_MS, (wall_ms - stored_ms) // AGE_PART)
            # In some logs, a writer reads the clock first, and may then wait for its turn. So a later entry may
            # have a slightly earlier time.
            group = groups[alike] = _Group({}, stored_ms - WINDOW_MS, stored_ms + window_ms)
            found.append(group)
        group.members[task_id] = piece
        group.weight += piece.weight
    for each in found:
        yield _joined(each) if isinstance(each, _Group) else each


def join_admitted(pieces: Sequence[TaskSlice], may_join: Callable[[TaskSlice], bool]) -> list[TaskSlice]:
    """Joins tasks of one partition that have just got *permits*, or that ask the ledger for their permits and their
    claim (the right to run) in one request. A permit lets a task start under the order or limits of its customer
    or other value of ``per``. So the tasks' order does not matter here, and they may come from any batches.

    All must have the same handler, and the same kind of id. The caller must leave out ``unique`` and ``debounce``
    tasks, and those so old that the ledger may have forgotten that they ran. ``may_join``: as for ``join``."""
    if len(pieces) < 2:
        return list(pieces)
    found: list[TaskSlice] = []
    groups: dict[object, _Group] = {}
    for piece in pieces:
        batch = piece.batch
        row = piece.row
        is_plain = not (
            piece.weight or batch.due_ms or batch.after.runs or batch.after.keys or scheduled_ms(batch)
        )
        if not is_plain or piece.count > SPLIT_TASKS_MAX or (row and row.reason is not WaitsFor.VALUE):
            found.append(piece)
            continue
        alike = _options_of(batch), not batch.traceparent, row is None
        if alike not in groups:
            if not may_join(piece):
                found.append(piece)
                continue
            groups[alike] = _Group({}, 0, 0)
        members = groups[alike].members
        for at, task_id in enumerate(piece.ids):
            member = piece.part(at, 1)
            if len(members) >= JOINED_TASKS_MAX or members.setdefault(task_id, member) is not member:
                found.append(member)
    return found + [_joined(group) for group in groups.values()]


def _joined(group: _Group) -> TaskSlice:
    first = next(iter(group.members.values()))
    if len(group.members) == 1:
        return first
    if first.batch.ids.keys:
        members = list(group.members.values())
        ids = Ids((), tuple([member.batch.ids.keys[member.at] for member in members]))
    else:
        numbers = sorted(group.members)
        members = [group.members[number] for number in numbers]
        ids = ids_of(numbers)
    batch = msgspec.structs.replace(
        first.batch,
        ids=ids,
        bodies=tuple([member.batch.bodies[member.at] for member in members]),
        keys=(),
        # Use the newest submit time. A node records up to which submit time its tasks may have started
        # (node/session/reach.py). If the ledger is lost, the recovery takes all newer tasks for never started. So
        # with an older time here, it could run some of these tasks twice.
        submitted_ms=max([member.batch.submitted_ms for member in members]),
        submitted_by="",
    )
    return JoinedSlice(
        first.partition,
        first.epoch,
        min([member.offset for member in members]),
        batch,
        0,
        len(members),
        first.row,
        ready_ms=first.ready_ms,
        weight=group.weight,
        members=members,
    )
