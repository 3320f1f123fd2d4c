"""What the handlers of a remote worker ask of the task log, and what a node answers (``POST /v1/log``).

oncekeeper/storing/remote_log.py sends these calls, and node/operations/worker_log.py carries them out. Each call
can safely be repeated. A record comes with its name instead of its id, so that the node knows whose record it is.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import KEY_BYTES
from oncekeeper.log.port import CheckedId, RecordName
from oncekeeper.message.envelope import BATCH_TASKS_MAX, BODY_BYTES_MAX, NAME

PATH: Final = "/v1/log"
LARGE_PATH: Final = "/v1/workers/log"
"""Takes the same calls (oncekeeper/connection/request_socket.py)."""
CALL_BYTES_MAX: Final = 384 << 20
"""Enough for all that a handler may hold back (oncekeeper/submits/owned.py), also in base64."""
CALL_TASKS_MAX: Final = 1 << 20
ASKED_MAX: Final = BATCH_TASKS_MAX
"""The most tasks or notes that one call may ask about."""

Batches = Annotated[list[msgspec.Raw], Meta(description="rows of tasks, as the log stores them")]
HandlerName = Annotated[str, Meta(pattern=f"^{NAME.pattern}$(?!\\n)")]
Text = Annotated[bytes, Meta(max_length=BODY_BYTES_MAX)]


class _Call(msgspec.Struct, tag_field="call", forbid_unknown_fields=True):
    pass


class DescribeLog(_Call, tag="describe"):
    """Asks for `cluster_id`, `has_marks` (whether the log is one of tables), `takes_marks` and
    `missing_for_marks`."""


class AppendTasks(_Call, tag="append"):
    """Stores new tasks. The answer has `known`."""

    batches: Batches


class AppendOnce(_Call, tag="append_once"):
    """Stores new tasks with a mark or an early record, and deletes the first `notes` notes of the task's run under
    the name's fence. The answer has `is_stored`."""

    batches: Batches
    name: RecordName
    handler: HandlerName
    text: Text
    notes: Annotated[int, Meta(ge=0, le=CALL_TASKS_MAX)] = 0


class CheckTasks(_Call, tag="check"):
    """Refuses tasks that are too large for the log, or whose keys other tasks have. The answer has `known`."""

    batches: Batches


class SentResult(msgspec.Struct):
    id: CheckedId
    handler: HandlerName
    text: Text


class SentNote(msgspec.Struct):
    name: RecordName
    handler: HandlerName
    text: bytes


class KeepResults(_Call, tag="keep"):
    """Stores results and notes, all or none. A note of the kind `raised` has the error of a workflow's step."""

    results: list[SentResult]
    notes: list[SentNote]


class ReadResults(_Call, tag="results"):
    """Asks for results, marks and early records. The answer has `results` for the first `read` ids."""

    ids: Annotated[list[CheckedId], Meta(max_length=ASKED_MAX)]


class ReadLists(_Call, tag="lists"):
    """Asks for lists of children, which have only ids. The answer has them as `results`."""

    ids: Annotated[list[CheckedId], Meta(max_length=ASKED_MAX)]


class ReadNotes(_Call, tag="notes"):
    """The answer has `results` for the first `read` names."""

    names: Annotated[list[RecordName], Meta(max_length=ASKED_MAX)]


class FindHandlers(_Call, tag="handlers"):
    """The answer has `handlers` for those of the tasks that are in the log."""

    ids: Annotated[list[CheckedId], Meta(max_length=ASKED_MAX)]


class FindRunning(_Call, tag="running"):
    """Asks whether the task of Celery with this id runs. The answer has `is_running`."""

    celery_id: str


class FindMerged(_Call, tag="merged"):
    """Asks for the tasks that were merged into a running one, the oldest first. The answer has `merged`: queue and
    body of those after the first `skip`, as many as fit. Both are empty if the log or the token lacks a task."""

    id: str = ""  # of the running task; the empty text is refused
    skip: Annotated[int, Meta(ge=0)] = 0


class SentRecord(msgspec.Struct):
    """As in oncekeeper/log/run_port.py."""

    id: Annotated[bytes, Meta(min_length=16, max_length=16)]
    text: bytes
    at_ms: Annotated[int, Meta(ge=0, le=1 << 53)]
    pages: Annotated[int, Meta(ge=0, le=1 << 53)]


class SentPage(msgspec.Struct):
    page: SentRecord | None
    summary: SentRecord | None
    batches: Batches
    has_given_keys: bool
    follows: Annotated[bytes, Meta(max_length=KEY_BYTES)] = b""


class AppendPages(_Call, tag="append_pages"):
    """Stores pages of the histories of workflows, each with its tasks. The answer has `are_stored`."""

    writes: Annotated[list[SentPage], Meta(max_length=ASKED_MAX)] = []


class ReadRunRecords(_Call, tag="run_records"):
    """The answer has `records` for the first `read` ids."""

    ids: Annotated[list[bytes], Meta(max_length=ASKED_MAX)]


LogCall = (
    DescribeLog
    | AppendTasks
    | AppendOnce
    | CheckTasks
    | KeepResults
    | ReadResults
    | ReadLists
    | ReadNotes
    | FindHandlers
    | FindRunning
    | FindMerged
    | AppendPages
    | ReadRunRecords
)


class LogAnswer(msgspec.Struct, omit_defaults=True):
    cluster_id: str = ""
    has_marks: bool = False
    takes_marks: bool = False
    missing_for_marks: str = ""
    known: tuple[CheckedId, ...] = ()
    is_stored: bool = False
    results: tuple[tuple[CheckedId, str, bytes], ...] = ()
    read: int = 0
    is_running: bool = False
    handlers: tuple[tuple[CheckedId, str], ...] = ()
    merged: tuple[tuple[str, str], ...] = ()
    are_stored: tuple[bool, ...] = ()
    records: tuple[SentRecord, ...] = ()
