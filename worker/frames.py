"""Frames between a node and a worker process: four bytes of length (big-endian), then MessagePack.

A worker runs the user's code, which may write to the worker's socket by mistake. So the node limits and validates
what it reads, and kills a worker that breaks the format.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.context import TaskProgress
from oncekeeper.declarations.limits import PROCESSES_MAX
from oncekeeper.dedup.ids import TaskId
from oncekeeper.sql.outbox_look import OutboxLook
from oncekeeper.worker.messages import Count, HandlerInfo, Report, Work
from oncekeeper.worker.room import ROOM_MIN

FRAME_BYTES_MAX = 32 * 1024 * 1024
WORK_BYTES_MAX = 16 * 1024 * 1024  # the bodies of one Work
WORK_COUNT_MAX = 65_536
REPORT_BYTES_MAX = 4 * 1024 * 1024  # with more results than this, a report is sent at once


class Spec(msgspec.Struct, frozen=True):
    """The settings that a worker gets on its command line."""

    app_ref: str
    """The application to load, as ``module:attribute``."""
    app_dir: str
    """The worker runs in this directory, and imports from it."""
    threads: int
    async_tasks_max: int
    memory_bytes_max: int
    code_dir: str = ""  # deployed code, which is imported before that in app_dir; "": none
    umask: int = -1  # for the files that handlers make; -1: the node's own
    program: str = ""  # another program to run as the worker; "": our Python worker
    kind: str = ""  # "cpu", "io" or "isolated"
    room: int = ROOM_MIN  # how many synchronous tasks an I/O process runs at once, at least
    has_outbox: bool = True  # whether it moves rows of the application's outbox, if it is an I/O process
    has_cpu_workers: bool = True  # otherwise CPU handlers run on threads
    node: str = ""  # the node's name
    is_first: bool = False  # one I/O process of each node has this
    is_remote: bool = (
        False  # it belongs to a remote worker, so it reaches the task log only through the nodes
    )
    knows_handler_ended: bool = False
    """Whether the node can read that frame, and ItemsTrouble. During an upgrade, a node of release 0.3.0 starts
    workers from the new files, and would kill one that sends them."""
    journal: str = ""
    fd: int = -1  # the worker's end of the socket pair


class Job(msgspec.Struct, frozen=True, array_like=True, tag="job"):
    """A Work, and where the journal keeps its state bytes."""

    entry: int
    """The number of its record in the work journal."""
    states_at: int
    """The offset in the journal of its first task's state byte."""
    work: Work


class Stop(msgspec.Struct, frozen=True, array_like=True, tag="stop"):
    """Finish all work that was handed over, then exit."""


class CancelTask(msgspec.Struct, frozen=True, array_like=True, tag="cancel"):
    """Cancel the coroutine, or interrupt the thread, whose task began in this cell of the journal at that time, if
    it still runs."""

    cell: int
    started_ns: int


class UseThreads(msgspec.Struct, frozen=True, array_like=True, tag="use threads"):
    """Run at most this many tasks on threads from now on. Only a worker whose hello names ``threads`` gets it."""

    count: int


class ProcessRules(msgspec.Struct, frozen=True):
    """What an application that was written for another task system expects of its processes."""

    start_together: bool = False
    """All isolated ones start before the first task, and stay. The application may clean up when one starts."""
    may_grow: bool = False
    """Above the default bound of memory, a process is replaced after its tasks, and not killed."""
    failing_at_limit: frozenset[str] = frozenset()
    """The handlers whose tasks are dead letters, and not in doubt, if they are killed at their time limit."""


class WorkerHello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    pid: int
    handlers: tuple[HandlerInfo, ...]
    error: str = ""  # why the application cannot be loaded; then the worker exits
    threads: Count = 0  # how many tasks the node may run on threads, in all its workers; 0: any number
    processes: Annotated[int, Meta(ge=0, le=PROCESSES_MAX)] = (
        0  # for isolated handlers; 0: as the node is set
    )
    source: str = ""  # in a remote worker: a digest of the application (worker/source_digest.py)
    rules: ProcessRules = ProcessRules()
    application: str = ""  # as ``App._application``; "": the ``app`` of its handlers


class ReportFrame(msgspec.Struct, frozen=True, array_like=True, tag="reported"):
    reports: tuple[Report, ...]
    room: int = 0  # how many synchronous tasks may run at once in this process; 0: as many as before


class Progressed(msgspec.Struct, frozen=True, array_like=True, tag="progressed"):
    fence: int
    id: str  # the task's id in its text form
    progress: TaskProgress


class Leftover(msgspec.Struct, frozen=True, array_like=True):
    """All that must be stored before a task whose handler has returned counts as executed."""

    result: bytes | None = None  # None: it keeps no result
    batches: tuple[bytes, ...] = ()  # its submits, as by ``encode_batch``
    notes: Annotated[int, Meta(ge=0, le=WORK_BYTES_MAX)] = 0  # how many notes its mark replaces
    remark: str = ""  # what ``oncekeeper why`` shows with the task's end

    @property
    def size(self) -> int:
        return len(self.result or b"") + sum(map(len, self.batches))


class HandlerEnded(msgspec.Struct, frozen=True, array_like=True, tag="handler ended"):
    """The user's code of this task has ended, but the task cannot be reported yet (worker/ended_tasks.py)."""

    fence: int
    id: TaskId
    only_stores: bool
    """Whether it waits for nothing but the task log, so that its time limit does not count."""
    leftover: Leftover | None = None


class ItemsTrouble(msgspec.Struct, frozen=True, array_like=True, tag="items trouble"):
    """A step waits for its items, and no time limit ends that (oncekeeper/runs/item_sender.py)."""

    id: TaskId
    fence: int
    trouble: str  # the last error; empty: the step has got an answer since


class LookAtOutbox(msgspec.Struct, frozen=True, array_like=True, tag="look at outbox"):
    """Only workers in Python get it."""


class OutboxSeen(msgspec.Struct, frozen=True, array_like=True, tag="outbox seen"):
    found: OutboxLook | None  # None: the application has no outbox


Down = Job | CancelTask | Stop | LookAtOutbox | UseThreads
Told = ReportFrame | Progressed | HandlerEnded | ItemsTrouble | OutboxSeen
Up = WorkerHello | Told

_encoder = msgspec.msgpack.Encoder()


class BrokenFrame(Exception):
    """The bytes that were received are not in the format of frames."""


def encode(message: msgspec.Struct) -> bytearray:
    buffer = bytearray(4)
    _encoder.encode_into(message, buffer, 4)
    buffer[:4] = (len(buffer) - 4).to_bytes(4, "big")
    return buffer


class Frames:
    """Cuts a byte stream into the payloads of frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        buffer = self._buffer
        buffer += data
        at = 0
        try:
            while len(buffer) - at >= 4:
                length = int.from_bytes(buffer[at : at + 4], "big")
                if length > FRAME_BYTES_MAX:
                    raise BrokenFrame(f"a frame of {length} bytes exceeds frame_bytes_max={FRAME_BYTES_MAX}")
                if len(buffer) - at - 4 < length:
                    return
                payload = bytes(memoryview(buffer)[at + 4 : at + 4 + length])
                at += 4 + length
                yield payload
        finally:
            del buffer[:at]
