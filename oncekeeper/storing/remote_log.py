"""The task log as the handlers of a remote worker see it. A node carries out each call, and seals and opens what
is encrypted (node/operations/worker_log.py).

These logs have only those methods of oncekeeper/log/port.py that a client needs. They raise the same errors as
other logs. If a node may have carried out a write and its answer is lost, that is UnknownAppend, never Unsent.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec.structs import astuple

from oncekeeper.connection.api_client import ApiClient
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.errors import ClusterUnreachable, InvalidTask, KeyConflict, LogUnusable, Refused
from oncekeeper.log import remote_calls as calls
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.port import (
    Appended,
    Costs,
    RecordName,
    ReturnMark,
    SubmitNote,
    TaskResult,
    TooLarge,
    UnknownAppend,
    Unsent,
)
from oncekeeper.log.run_port import HistoryRecord, PageWrite
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.rows import encode_batch

CONNECT_S = 1.0
QUICK_S = 2.0
"""How long each node has for its answer at first. Then the next one is asked, because this one may be gone."""
PATIENT_S = 10.0
"""How long each node has if none was quick. Then it is more likely that the log is slow."""
_BYTES_PER_S = 4 << 20  # a large call gets more time
_SLOW_BYTES_PER_S = 64 << 10  # for the last try: the call may still be in the buffers of a slow link

_encode = msgspec.json.Encoder().encode


class _NodesLog(LogDefaults):
    """What each log can do. Safe for threads. ``connection`` is called for each request."""

    def __init__(self, connection: Callable[[], ApiClient]) -> None:
        self._connection = connection

    def describe(self) -> calls.LogAnswer:
        return self._read(calls.DescribeLog())

    def append(self, batches: Sequence[TaskBatch]) -> list[Appended]:
        """Returns no places, because the node has woken the owners of the partitions."""
        self._write(calls.AppendTasks(_rows(batches)), [])
        return []

    def append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> list[Appended] | None:
        assert mark.name is not None, "oncekeeper/submits/owned_records.py names each mark"
        call = calls.AppendOnce(_rows(batches), mark.name, mark.handler, mark.text, len(mark.replaces))
        return [] if self._write(call, []).is_stored else None

    def keep_results(self, results: Sequence[TaskResult]) -> None:
        call = calls.KeepResults([], [])
        for each in results:
            if isinstance(each, SubmitNote):
                call.notes.append(calls.SentNote(each.name, each.handler, each.text))
            else:
                call.results.append(calls.SentResult(each.id, each.handler, each.text))
        self._write(call, [])

    def kept_results(self, ids: Ids) -> list[TaskResult]:
        return self._read_pages(calls.ReadResults, list(ids))

    def kept_lists(self, ids: Ids) -> list[TaskResult]:
        try:
            return [TaskResult(*each) for each in self._read(calls.ReadLists(list(ids))).results]
        except InvalidTask:  # a node of 0.3.0 or earlier lacks this call
            return []

    def kept_notes(self, names: list[RecordName]) -> list[TaskResult]:
        """Does ``kept_results`` for notes. They have bodies of tasks, so the node must know whose they are."""
        return self._read_pages(calls.ReadNotes, names)

    def append_pages(self, writes: Sequence[PageWrite]) -> tuple[list[bool], list[Appended]]:
        sent = [
            calls.SentPage(
                _sent(each.page), _sent(each.summary), _rows(each.batches), each.has_given_keys, each.follows
            )
            for each in writes
        ]
        lost: list[str] = []
        are_stored = self._write(calls.AppendPages(sent), lost).are_stored
        if lost and not all(are_stored):  # the page that was first may be our own, and may lack its tasks
            raise UnknownAppend(f"the answer of {lost[0]} is lost")
        return [*are_stored], []

    def run_records(self, ids: Sequence[bytes]) -> list[HistoryRecord]:
        answers = self._answers(calls.ReadRunRecords, [*ids])
        return [HistoryRecord(*astuple(each)) for answer in answers for each in answer.records]

    def close(self) -> None:
        """Does nothing, because the connections belong to the client."""

    def _read_pages[T](self, call: Callable[[list[T]], calls.LogCall], asked: list[T]) -> list[TaskResult]:
        return [TaskResult(*each) for answer in self._answers(call, asked) for each in answer.results]

    def _answers[T](
        self, call: Callable[[list[T]], calls.LogCall], asked: list[T]
    ) -> Iterator[calls.LogAnswer]:
        at = 0
        while at < len(asked):
            answer = self._read(call(asked[at : at + calls.ASKED_MAX]))
            if not answer.read:
                raise LogUnusable("a node has answered without reading any result")
            yield answer
            at += answer.read

    def _read(self, call: calls.LogCall) -> calls.LogAnswer:
        try:
            return self._ask(call, [])
        except ClusterUnreachable as error:
            raise LogUnusable(str(error)) from error
        except Refused as error:
            raise (_as_log_error(error) or LogUnusable(str(error))) from error

    def _write(self, call: calls.LogCall, lost: list[str]) -> calls.LogAnswer:
        try:
            return self._ask(call, lost)
        except (ClusterUnreachable, Refused) as error:
            refusal = _as_log_error(error) if isinstance(error, Refused) else None
            # A conflict is permanent, so the node whose answer is lost cannot have stored the tasks either.
            if lost and not isinstance(refusal, KeyConflict):
                raise UnknownAppend(f"the answer of {lost[0]} is lost, and then: {error}") from error
            raise (refusal or Unsent(str(error))) from error

    def _ask(self, call: calls.LogCall, lost: list[str]) -> calls.LogAnswer:
        """Adds to ``lost`` each node that may have carried out the call without saying so."""
        body = _encode(call)
        nodes = self._connection()
        if len(body) > calls.CALL_BYTES_MAX:
            rule = f"a remote worker stores at most {calls.CALL_BYTES_MAX} bytes at once, not {len(body)}"
            raise InvalidTask("body", rule)
        # One address may be that of a load balancer, where the next connection leads to another node.
        waits_s = [QUICK_S, QUICK_S, PATIENT_S] if len(nodes.addresses) == 1 else [QUICK_S, PATIENT_S]
        while True:
            timeout_s = waits_s.pop(0) + len(body) // (_BYTES_PER_S if waits_s else _SLOW_BYTES_PER_S)
            try:
                answer = nodes.ask(
                    "POST",
                    calls.PATH,
                    body,
                    timeout_s=timeout_s,
                    connect_s=CONNECT_S,
                    on_lost=lost.append,
                    large_path=calls.LARGE_PATH,
                )
            except ClusterUnreachable:
                if not waits_s:
                    raise
            else:
                return msgspec.convert(answer, calls.LogAnswer)


class WorkersLog(_NodesLog):
    """A log without an index of its tasks."""

    _takes_marks = False

    def takes_marks(self) -> bool:
        """Asks until the answer is yes, because an upgrade may end while this process runs."""
        self._takes_marks = self._takes_marks or self.describe().takes_marks
        return self._takes_marks

    def missing_for_marks(self) -> str:
        return self.describe().missing_for_marks

    def check_large(self, batches: Sequence[TaskBatch]) -> None:
        self._read(calls.CheckTasks(_rows(batches)))


class WorkersTableLog(_NodesLog):
    """A log of tables, which can look up keys."""

    costs = Costs()

    def append_new(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId] | None]:
        """Returns None for the known tasks if they may be those that this very call has stored at another node."""
        lost: list[str] = []
        known = self._write(calls.AppendTasks(_rows(batches)), lost).known
        return [], None if known and lost else set(known)

    def known(self, batches: Sequence[TaskBatch]) -> set[TaskId]:
        keyed = [batch for batch in batches if batch.keys]
        return set(self._read(calls.CheckTasks(_rows(keyed))).known)

    def commit_group(self, batches: Sequence[TaskBatch]) -> frozenset[str]:
        return frozenset()

    def handlers_of(self, task_ids: Sequence[TaskId]) -> dict[TaskId, str]:
        found: dict[TaskId, str] = {}
        for at in range(0, len(task_ids), calls.ASKED_MAX):
            found.update(self._read(calls.FindHandlers(list(task_ids[at : at + calls.ASKED_MAX]))).handlers)
        return found


def _sent(record: HistoryRecord | None) -> calls.SentRecord | None:
    return None if record is None else calls.SentRecord(*astuple(record))


def _rows(batches: Sequence[TaskBatch]) -> list[msgspec.Raw]:
    return [msgspec.Raw(encode_batch(batch)) for batch in batches]


def _as_log_error(error: Refused) -> Exception | None:
    """Returns the error to raise if the call itself was refused. None: the log is out of reach, for example because
    a proxy wants fewer requests."""
    field = error.field or "task"
    if error.status == 409 and field == "key":
        standing = {key: b64decode(body) for key, body in error.answer.get("standing", {}).items()}
        return KeyConflict(str(error), standing)
    if error.status == 413:
        return TooLarge(str(error).removeprefix("body: "))
    if error.status == 400 and error.field not in (None, "Host"):
        return InvalidTask(field, str(error).removeprefix(f"{field}: "))
    if error.status in (403, 409) and error.field:
        return Refused(str(error), error.status, field, error.answer)
    return None
