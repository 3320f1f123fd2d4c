"""Carries out what the handlers of remote workers ask of the task log (oncekeeper/log/remote_calls.py).

The worker has checked the bodies against the handlers' types, so no worker is asked here. The node checks only what
could harm itself or other tasks: the form of the tasks, their ids, and whose records a token touches.

A worker that gets no answer sends its call to another node. So a call may be carried out twice, and also much later
by a node that was suspended. Therefore a note with tasks never replaces another one, except to erase it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import assert_never

import msgspec
from msgspec.structs import astuple

from oncekeeper.dedup.ids import Ids, TaskId, ids_of, keyed_id, parse_id
from oncekeeper.errors import InvalidTask, KeyConflict, LogUnusable
from oncekeeper.log import remote_calls as calls
from oncekeeper.log.finding import handlers_of
from oncekeeper.log.generation import RESTORE_MARK
from oncekeeper.log.port import (
    LOADED_AT_ONCE,
    PAGE_BYTES,
    FirstResult,
    RecordName,
    ReturnMark,
    TaskLog,
    TaskResult,
    TooLarge,
)
from oncekeeper.log.remote_calls import LogAnswer, LogCall
from oncekeeper.log.run_port import PAGE_IDS, SUMMARY_IDS, HistoryRecord, PageWrite, runs_of
from oncekeeper.message.decoding_errors import UNDECODABLE, explain
from oncekeeper.message.envelope import ENQUEUED, SMALL_BODY_BYTES, SUBMITTED_BY_CHARS_MAX, TaskBatch
from oncekeeper.message.parent_names import parent_text
from oncekeeper.message.rows import decode_batch
from oncekeeper.message.times import DUE_MS_MAX, DUE_RULE, wall_ms
from oncekeeper.message.validation import check_bodies, check_key, check_options, check_traceparent
from oncekeeper.node.api import BARRIER_MS, ApiError, NodeApi
from oncekeeper.node.operations.forged_turns import refuse_forged
from oncekeeper.node.operations.shared_calls import SharedCalls
from oncekeeper.node.operations.worker_rights import check_all_queues, check_own, shown_conflict
from oncekeeper.node.views.search.merged_calls import merged_calls
from oncekeeper.node.views.search.running_celery_tasks import is_running
from oncekeeper.node.views.task.state import first_that_is
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.runs.pages import entries_in, summary_in
from oncekeeper.runs.step_records import KeptError
from oncekeeper.submits.owned_records import NO_BATCHES, is_note, note_ids
from oncekeeper.submits.parent import as_child
from oncekeeper.text.cutting import cut

SMALL_BYTES = 64 * 1024  # a larger call is parsed in a thread, and shares no commit
PAGE_S = 0.1  # a read of many results ends after this time, because the node needs the log's thread, too

_decode_call = msgspec.json.Decoder(LogCall).decode
_decode_rows = msgspec.json.Decoder(list[msgspec.Raw]).decode
_skip = msgspec.json.Decoder(msgspec.Raw).decode


class LogForWorkers:
    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self._keeps: SharedCalls[list[TaskResult], None] = SharedCalls(self._keep_all)

    async def answer(self, raw: bytes, queues: frozenset[str], who: str) -> LogAnswer:
        """``queues``: those of the token; empty: all. ``who``: the owner of the key, if the token is one.

        Raises ApiError, Unavailable, and the log's LogUnusable, Unsent and UnknownAppend."""
        is_small = len(raw) <= SMALL_BYTES
        call, batches = _parse(raw, who) if is_small else await asyncio.to_thread(_parse, raw, who)
        await self._check_ids(batches)
        try:
            for batch in () if isinstance(call, calls.AppendPages) else batches:
                refuse_forged(self._node.handlers, batch.handler, batch.keys, batch.bodies)
        except InvalidTask as error:
            raise ApiError(400, str(error), error.field) from None
        batches = [as_child(batch, self._node.identity.cluster_id) for batch in batches]
        try:
            return await self._carry_out(call, batches, queues, is_small)
        except KeyConflict as error:
            raise shown_conflict(error, queues, batches) from error
        except TooLarge as error:
            raise ApiError(413, f"body: {error}", "body") from error

    async def _carry_out(
        self, call: LogCall, batches: list[TaskBatch], queues: frozenset[str], is_small: bool
    ) -> LogAnswer:
        node = self._node
        match call:
            case calls.KeepResults():
                owners = {each.id for each in call.results} | {each.name.task for each in call.notes}
                await check_own(node, queues, owners)
                await self._keep(call, is_small)
                return LogAnswer()
            case calls.AppendOnce():
                await check_own(node, queues, [call.name.task])
                return LogAnswer(is_stored=await self._append_once(call, batches))
            case calls.AppendTasks():
                return LogAnswer(known=tuple(await self._append(batches)))
            case calls.CheckTasks():
                return LogAnswer(known=tuple(await node.read_log(partial(_check, batches))))
            case calls.ReadResults():
                return await node.read_log(partial(_page, call.ids, bool(queues)))
            case calls.ReadLists():
                lists = await node.read_log(lambda log: log.kept_lists(ids_of(call.ids)))
                return LogAnswer(results=tuple((each.id, each.handler, each.text) for each in lists))
            case calls.ReadNotes():
                await check_own(node, queues, {name.task for name in call.names})
                return await node.read_log(partial(_page, [name.id for name in call.names], False))
            case calls.FindHandlers():
                found = await node.read_log(partial(handlers_of, call.ids))
                return LogAnswer(handlers=tuple(found.items()))
            case calls.FindRunning():
                return LogAnswer(is_running=await is_running(node, call.celery_id))
            case calls.FindMerged():
                lead = _id_of(call.id)
                await check_own(node, queues, [lead])
                return LogAnswer(merged=await merged_calls(node, lead, queues, call.skip))
            case calls.AppendPages():
                check_all_queues(queues)
                return LogAnswer(are_stored=tuple(await self._append_pages(call, batches)))
            case calls.ReadRunRecords():
                check_all_queues(queues)
                return await node.read_log(partial(_run_records, call.ids))
            case calls.DescribeLog():
                return await node.read_log(partial(_describe, node.identity.cluster_id))
            case _:
                assert_never(call)

    async def _check_ids(self, batches: Sequence[TaskBatch]) -> None:
        """Raises ApiError for an id that was never given out: it could later be given to another task."""
        numbers = Ids(tuple(run for batch in batches for run in batch.ids.runs))
        if not numbers.runs or first_that_is(self._node.ledger, numbers, Outcome.UNALLOCATED) is None:
            return
        await self._node.barrier(BARRIER_MS)  # another node may have allocated the id a moment ago
        if (number := first_that_is(self._node.ledger, numbers, Outcome.UNALLOCATED)) is not None:
            raise ApiError(400, f"id: {number!r} is outside every allocated range", "id")

    async def _append(self, batches: list[TaskBatch]) -> set[TaskId]:
        """Returns the tasks whose keys the log had already, as far as it can tell."""
        node = self._node
        if any(len(body) > SMALL_BODY_BYTES for batch in batches for body in batch.bodies):
            await node.read_log(partial(_check, batches))
        if not any(batch.keys for batch in batches):
            await node.append(batches)  # it shares its commit with other requests
            return set()
        appended, known = await node.write_log(lambda log: log.append_new(batches))
        node.wake({each.partition for each in appended})
        return known or set()

    async def _append_once(self, call: calls.AppendOnce, batches: list[TaskBatch]) -> bool:
        def append(log: TaskLog) -> set[int] | None:
            notes = note_ids(call.name.task, call.name.fence, call.notes)
            mark = ReturnMark(call.name.id, call.handler, call.text, notes)
            if not log.takes_marks():
                raise ApiError(409, "call: this cluster's log has no marks", "call")
            appended = log.append_once(batches, mark)
            return None if appended is None else {each.partition for each in appended}

        grown = await self._node.write_log(append)
        self._node.wake(grown or ())
        return grown is not None

    async def _append_pages(self, call: calls.AppendPages, batches: list[TaskBatch]) -> list[bool]:
        rest = iter(batches)
        writes = [
            PageWrite(
                _record(each.page),
                _record(each.summary),
                [*islice(rest, len(each.batches))],
                each.has_given_keys,
                each.follows,
            )
            for each in call.writes
        ]
        are_stored, appended = await self._node.write_log(lambda log: runs_of(log).append_pages(writes))
        self._node.wake({each.partition for each in appended})
        return are_stored

    async def _keep(self, call: calls.KeepResults, is_small: bool) -> None:
        # A result that comes after its task was executed is a late copy, or is from an attempt that did not count.
        describe = self._node.ledger.describe
        results = [
            TaskResult(each.id, each.handler, each.text)
            for each in call.results
            if describe(each.id).state != "executed"
        ]
        for note in call.notes:
            kind = TaskResult if note.text == NO_BATCHES or note.name.kind == "raised" else FirstResult
            results.append(kind(note.name.id, note.handler, note.text))
        if results:
            await (self._keeps.ask(results) if is_small and not call.notes else self._keep_all([results]))

    async def _keep_all(self, requests: list[list[TaskResult]]) -> list[Exception | None]:
        # Keep one result for each task, because PostgreSQL refuses two rows of one task in a statement.
        results = list({each.id: each for some in requests for each in some}.values())
        try:
            await self._node.write_log(lambda log: log.keep_results(results))
        except TooLarge:
            if len(requests) == 1:
                raise
            # Only the request with the large result may fail.
            alone = await asyncio.gather(
                *(self._keep_all([some]) for some in requests), return_exceptions=True
            )
            return [each if isinstance(each, Exception) else None for each in alone]
        return [None] * len(requests)


# --- in the log's thread ----------------------------------------------------------------------------------------


def _describe(cluster_id: str, log: TaskLog) -> LogAnswer:
    """Workers of earlier releases take ``has_marks`` to mean all that a log of tables can do."""
    takes_marks = log.takes_marks()
    has_marks = takes_marks and log.costs.has_index
    return LogAnswer(cluster_id, has_marks, takes_marks, log.missing_for_marks())


def _check(batches: Sequence[TaskBatch], log: TaskLog) -> set[TaskId]:
    log.check_large(batches)
    return log.known(batches) or set()


def _page(ids: Sequence[TaskId], hides_notes: bool, log: TaskLog) -> LogAnswer:
    """``hides_notes``: anybody can compute the id of a note, and the note has the bodies of tasks."""
    found: list[TaskResult] = []
    read = size = 0
    until = time.monotonic() + PAGE_S
    while read < len(ids) and size < PAGE_BYTES and (not read or time.monotonic() < until):
        some = log.kept_results(ids_of(ids[read : read + LOADED_AT_ONCE]))
        found += (each for each in some if not (hides_notes and is_note(each)))
        size += sum(len(each.text) for each in some)
        read = min(len(ids), read + LOADED_AT_ONCE)
    return LogAnswer(results=tuple((each.id, each.handler, each.text) for each in found), read=read)


def _run_records(ids: Sequence[bytes], log: TaskLog) -> LogAnswer:
    found: list[HistoryRecord] = []
    read = 0
    while read < len(ids) and sum(len(each.text) for each in found) < PAGE_BYTES:
        found += runs_of(log).run_records(ids[read : read + LOADED_AT_ONCE])
        read = min(len(ids), read + LOADED_AT_ONCE)
    return LogAnswer(records=tuple(calls.SentRecord(*astuple(each)) for each in found), read=read)


def _record(sent: calls.SentRecord | None) -> HistoryRecord | None:
    return None if sent is None else HistoryRecord(*astuple(sent))


# --- the form of a call -----------------------------------------------------------------------------------------


def _id_of(text: str) -> TaskId:
    try:
        return parse_id(text)
    except ValueError as error:
        raise ApiError(400, f"id: {error}", "id") from error


def _parse(raw: bytes, who: str) -> tuple[LogCall, list[TaskBatch]]:
    """Returns the call and its tasks, also those in its notes.
    Raises ApiError 400, which names the field and the rule."""
    try:
        call = _decode_call(raw)
        batches = [_new_tasks(row, who) for row in _rows_of(call)]
        if (count := sum(map(len, batches))) > calls.CALL_TASKS_MAX:
            raise InvalidTask("batches", f"have {count} tasks, the most is {calls.CALL_TASKS_MAX}")
    except UNDECODABLE as error:
        field, rule = explain(error, "body")
        raise ApiError(400, f"{field}: {rule}", field) from None
    except InvalidTask as error:
        raise ApiError(400, str(error), error.field) from None
    return call, batches


def _rows_of(call: LogCall) -> list[msgspec.Raw]:
    """Returns the rows of tasks in a call, and checks its other texts."""
    if isinstance(call, calls.KeepResults):
        for result in call.results:
            if result.id == RESTORE_MARK:
                raise InvalidTask("id", "belongs to the cluster itself, and to no task")
            _skip(result.text)  # it must be JSON, because nodes copy it into their answers
            result.text.decode()  # the decoder does not look at the encoding
        _check_names([note.name for note in call.notes], "submitted", "raised")
        for note in call.notes:
            if note.name.kind == "raised":
                msgspec.json.decode(note.text, type=KeptError)  # the step's run could not go on otherwise
        # A node stores the tasks of a note if a person resolves the task as executed.
        return [
            row for note in call.notes if note.name.kind == "submitted" for row in _decode_rows(note.text)
        ]
    if isinstance(call, calls.AppendPages):
        for write in call.writes:
            _check_record("page", write.page, PAGE_IDS, entries_in)
            _check_record("summary", write.summary, SUMMARY_IDS, summary_in)
        return [row for write in call.writes for row in write.batches]
    if isinstance(call, calls.AppendOnce):
        _check_names([call.name], "returned", "early")
    return call.batches if isinstance(call, calls.AppendTasks | calls.AppendOnce | calls.CheckTasks) else []


def _check_record(
    field: str, sent: calls.SentRecord | None, prefix: bytes, read: Callable[[bytes], object]
) -> None:
    """Nodes read these records, too."""
    if sent is not None:
        if not sent.id.startswith(prefix):
            raise InvalidTask(field, f"has an id that is not that of a {field}")
        try:
            read(sent.text)
        except LogUnusable as error:
            raise InvalidTask(field, str(error)) from None


def _check_names(names: Sequence[RecordName], *kinds: str) -> None:
    for name in names:
        if name.kind not in kinds:
            raise InvalidTask("name", f"must be of the kind {' or '.join(kinds)}, not {name.kind}")


def _new_tasks(row: msgspec.Raw, who: str) -> TaskBatch:
    batch = decode_batch(bytes(row))
    check_options(batch.handler, batch.queue, batch.ttr_ms, None)
    check_bodies(batch.bodies)
    check_traceparent(batch.traceparent)
    for key, task_id in zip(batch.keys, batch.ids.keys, strict=False):  # random ids have no keys
        check_key(key)
        if task_id != keyed_id(batch.queue, key):
            raise InvalidTask("id", f"disagrees with key={key!r} of queue {batch.queue!r}")
    if batch.due_ms > wall_ms() + DUE_MS_MAX:
        raise InvalidTask("due", DUE_RULE)
    if batch.then == ENQUEUED:
        raise InvalidTask("then", f"must not be {ENQUEUED!r} for a new task")
    if batch.attempt != 1:
        raise InvalidTask("attempt", f"must be 1 for a new task, not {batch.attempt}")
    by = cut(batch.submitted_by, SUBMITTED_BY_CHARS_MAX)
    if who:
        by = f"{parent} on {who}" if (parent := parent_text(by)) else who
    return batch if by == batch.submitted_by else msgspec.structs.replace(batch, submitted_by=by)
