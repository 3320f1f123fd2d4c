"""The work journal: which tasks a node has handed to a worker process,
and how far each has got. It survives kill -9.

Each worker slot has one file, which the node and the worker map into their memory (MAP_SHARED). A byte that is
stored there belongs to the page cache at once, so it survives the death of both processes. It may not survive the
death of the machine, so the header has the machine's boot id.

- The node writes records: an entry in the directory (fence, ids, offset of the state bytes). It writes a record
  before it sends the work. The last store, of one aligned word, makes the record valid. The node clears that word
  only after the ledger has confirmed the settlement. Which parts of the data area are free is known only in the
  node's memory.
- The worker stores one state byte for each task, before and after it runs. In ``cells`` it stores when each
  of its running tasks began. So the node finds tasks that exceed their time limit, without a message for each
  task. The cells are at the end of the file, and are no evidence.
- A thread of the worker stores a heartbeat (the pulse) once a second while tasks run: the time, and the processor
  time of its process. If the process keeps computing but the pulse stops, a task is holding Python's interpreter
  lock. The event loop stores a time of its own. If only the loop's time is old, a coroutine is blocking the loop.
- The node stores the lease: until when (CLOCK_BOOTTIME, ns) tasks may be started. Workers read it before each
  task. So no task starts after the lease has ended, even if the node was paused and could not tell the workers.
  Running tasks go on for the grace period in their record. Then the reaper kills the worker (worker/deadlines.py).
  The node *exempts* a task from that if its handler has ended, by a byte behind the state bytes. It is no evidence.
  The worker sets the same byte while a handler is suspended (worker/suspension.py).

The reaper holds an flock on the file until all programs that the worker has started are gone.
"""

from __future__ import annotations

import mmap
import os
import struct
import time
import zlib
from array import array
from bisect import bisect_left
from enum import IntEnum
from pathlib import Path

import msgspec

from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId
from oncekeeper.host import systems
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.worker.deadlines import ENTRIES_AT as ENTRIES_AT
from oncekeeper.worker.deadlines import ENTRY as ENTRY
from oncekeeper.worker.deadlines import ENTRY_BYTES as ENTRY_BYTES
from oncekeeper.worker.deadlines import ENTRY_COUNT as ENTRY_COUNT
from oncekeeper.worker.deadlines import (
    GRACE_IN_ENTRY,
    LIFE_AT,
    RAN_ON_AT,
    REAPED_AT,
    SUSPENDED,
    UNBOUND,
    is_overdue,
    may_take_effect,
    time_left_ns,
)
from oncekeeper.worker.messages import Mode

MAGIC = b"OKWORK\r\n"
VERSION = 1
BOOT_ID_VARIABLE = "OK_BOOT_ID"  # lets a test reboot the machine

HEADER = struct.Struct("<8sIIQ64s")  # magic, version, file bytes, incarnation, boot id; then its CRC32
LEASE_AT = 128
LOSSY_AT = 136  # 1: there was no room for some records, so a task without a record may have started
PULSE_AT = 144
WITHHELD_IN_ENTRY = 48
"""The offset of a word in an entry. 1: none of its tasks may start any more. It is no evidence."""
DATA_AT = ENTRIES_AT + ENTRY_BYTES * ENTRY_COUNT
THREAD_CELLS = 512
COROUTINE_CELLS = 4096
CELL_COUNT = THREAD_CELLS + COROUTINE_CELLS
"""Each cell is a pair of words: started_ns (0: nothing runs), entry << 32 | position."""
CELLS_BYTES = 16 * CELL_COUNT
FILE_BYTES = 4 * 1024 * 1024
GRANULE = 64
WAIT_S_MAX = 60.0
RAISE_NS = 1_500_000_000  # how long before its deadline a handler that waits for the log gets an error
SOME_POSITION = 0xFFFFFFFF  # in a cell: the running task is the one that its state byte marks as started
RUN = struct.Struct("<QQ")


class State(IntEnum):
    """A task's state byte."""

    NOT_STARTED = 0
    STARTED = 1
    FINISHED = 2
    FAILED = 3  # the handler raised, or was never called: by its own account it had no effect
    REFUSED = 4  # as FAILED, and the handler said that another try would not help


def read_boot_id() -> str:
    """Returns the kernel's boot id, which is different after each start of the machine."""
    return os.environ.get(BOOT_ID_VARIABLE) or systems.boot_id()


def pack_header(size: int, incarnation: int, boot_id: str) -> bytes:
    header = HEADER.pack(MAGIC, VERSION, size, incarnation, boot_id.encode()[:64])
    return header + zlib.crc32(header).to_bytes(4, "little")


def pack_ids(ids: Ids) -> bytes:
    return b"".join([RUN.pack(start, count) for start, count in ids.runs]) + b"".join(ids.keys)


def unpack_ids(packed: bytes, runs: int) -> Ids:
    keys_at = RUN.size * runs
    keys = (packed[at : at + KEY_BYTES] for at in range(keys_at, len(packed), KEY_BYTES))
    return Ids(tuple(RUN.iter_unpack(packed[:keys_at])), tuple(keys))


def entry_crc(fence: int, mode: int, data_at: int, runs: int, keys: int, count: int, packed: bytes) -> int:
    return zlib.crc32(ENTRY.pack(fence, mode, data_at, runs, keys, count, 0), zlib.crc32(packed))


RUN_OUT = 1
"""In a cell, in place of the start: the task has exceeded a limit that only its worker knows."""


def extend_cell(cells: memoryview, cell: int, ttr_ms: int, until_ns: int) -> None:
    """Lets the task in this cell run until ``until_ns``, by storing a later start time. Never shortens its time."""
    if ttr_ms and cells[2 * cell] != RUN_OUT:
        cells[2 * cell] = max(cells[2 * cell], until_ns - ttr_ms * 1_000_000)


class Space:
    """Finds room in the data area (first fit). It is only in the node's memory.
    All sizes are multiples of GRANULE."""

    def __init__(self, start: int, end: int) -> None:
        self._free: list[tuple[int, int]] = [(start, end - start)]
        """The free stretches, each as offset and length, ascending."""

    def take(self, size: int) -> int | None:
        for position, (at, length) in enumerate(self._free):
            if length > size:
                self._free[position] = (at + size, length - size)
                return at
            if length == size:
                del self._free[position]
                return at
        return None

    def give(self, at: int, size: int) -> None:
        position = bisect_left(self._free, (at, 0))
        if position < len(self._free) and self._free[position][0] == at + size:
            size += self._free.pop(position)[1]
        if position > 0 and sum(self._free[position - 1]) == at:
            position -= 1
            at, length = self._free.pop(position)
            size += length
        self._free.insert(position, (at, size))


class Record(msgspec.Struct, eq=False):
    """The node's view of one Work in the journal."""

    entry: int
    """Its number in the journal's directory."""
    data_at: int
    """With ``data_bytes``: its part of the data area, which has its ids and then two bytes for each task."""
    data_bytes: int
    states_at: int
    """The offset of its first task's state byte."""
    states: memoryview
    """The state bytes themselves, in the shared memory."""


class Journal:
    """The node's side of one journal."""

    def __init__(self, path: Path, incarnation: int, boot_id: str, size: int = FILE_BYTES) -> None:
        if size < DATA_AT + GRANULE:
            raise ValueError(
                f"size={size} must be at least {DATA_AT + GRANULE}: cells and directory come first"
            )
        self.path = path
        cells_at = -(-size // GRANULE) * GRANULE
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            # Reserve the blocks now. On a full disk this raises an error; without it,
            # a later store would end the process with SIGBUS.
            systems.reserve(fd, cells_at + CELLS_BYTES)
            self._map = mmap.mmap(fd, cells_at + CELLS_BYTES)
        finally:
            os.close(fd)
        self._view = memoryview(self._map)
        """The whole file as bytes."""
        self._words = self._view.cast("Q")
        """The whole file as 64-bit words."""
        self._entries = array("H", range(ENTRY_COUNT - 1, -1, -1))  # free ones, the lowest last
        self._space = Space(DATA_AT, size - size % GRANULE)
        self.cells = self._words[cells_at // 8 :]
        """The words in which the worker shows its running tasks: for each its start, and which task it is."""
        self.data_bytes_max = size - size % GRANULE - DATA_AT
        """The size of the data area. No record can be larger."""
        header = pack_header(cells_at + CELLS_BYTES, incarnation, boot_id)
        self._view[: len(header)] = header

    def put(
        self, mode: Mode, fence: int, ids: Ids, count: int, state: int = State.NOT_STARTED, grace_ms: int = 0
    ) -> Record | None:
        """Writes a record. Call it before the work is sent. Returns None if there is no room."""
        packed = pack_ids(ids)
        needed = self.needs(ids, count)
        if not self._entries:
            return None
        data_at = self._space.take(needed)
        if data_at is None:
            return None
        entry = self._entries.pop()
        states_at = data_at + len(packed)
        view = self._view
        view[data_at:states_at] = packed
        states = view[states_at : states_at + count]
        view[states_at : states_at + 2 * count] = bytes((state,)) * count + bytes(count)
        runs = len(ids.runs)
        keys = len(ids.keys)
        crc = entry_crc(fence, mode, data_at, runs, keys, count, packed)
        at = ENTRIES_AT + ENTRY_BYTES * entry
        ENTRY.pack_into(view, at + 8, fence, mode, data_at, runs, keys, count, crc)
        self._words[(at + GRACE_IN_ENTRY) // 8] = grace_ms if mode is Mode.RUN else UNBOUND
        self._words[(at + WITHHELD_IN_ENTRY) // 8] = 0
        # This one aligned store makes the record valid. If the node is killed before it, the work was never sent.
        # If it is killed after it, the record is complete.
        self._words[at // 8] = 1
        return Record(entry, data_at, needed, states_at, states)

    def unbind(self, record: Record) -> None:
        """Call it when all tasks of the record were reported. They are no reason to kill the process any more."""
        self._words[(ENTRIES_AT + ENTRY_BYTES * record.entry + GRACE_IN_ENTRY) // 8] = UNBOUND

    def exempt(self, record: Record, at: int, count: int) -> None:
        """Call it if these tasks can have no further effect. They are no reason to kill the process any more."""
        first = record.states_at + len(record.states) + at
        self._view[first : first + count] = bytes((1,)) * count

    def suspended(self, record: Record) -> list[int]:
        """Returns the positions of the tasks whose handlers wait for ``resume``."""
        first = record.states_at + len(record.states)
        marks = bytes(self._view[first : first + len(record.states)])
        return [at for at, mark in enumerate(marks) if mark == SUSPENDED] if SUSPENDED in marks else []

    def resume(self, record: Record, at: int) -> None:
        self._view[record.states_at + len(record.states) + at] = 0

    def may_take_effect(self, record: Record) -> bool:
        return may_take_effect(self._view, record.states_at, len(record.states))

    def withhold(self, record: Record) -> None:
        """Lets no further task of the record start. A state byte cannot say that, because the worker writes it."""
        self._words[(ENTRIES_AT + ENTRY_BYTES * record.entry + WITHHELD_IN_ENTRY) // 8] = 1

    def time_left_ns(self, now_ns: int) -> int:
        return time_left_ns(self._view, now_ns)

    def free(self, record: Record) -> None:
        """Deletes a record. Call it only after the ledger has confirmed the settlement."""
        self._words[(ENTRIES_AT + ENTRY_BYTES * record.entry) // 8] = 0
        self._entries.append(record.entry)
        self._space.give(record.data_at, record.data_bytes)

    def needs(self, ids: Ids, count: int) -> int:
        """Returns how many bytes of the data area a record would take."""
        return -(-(16 * len(ids.runs) + KEY_BYTES * len(ids.keys) + 2 * count) // GRANULE) * GRANULE

    def set_lease(self, until_ns: int, may_start: bool = True) -> None:
        """Counts the graces from ``until_ns`` on, and lets tasks start until then if ``may_start``."""
        self._words[LIFE_AT // 8] = until_ns
        self._words[LEASE_AT // 8] = until_ns if may_start else 0

    def forbid_starts(self) -> None:
        self._words[LEASE_AT // 8] = 0

    def set_lossy(self) -> None:
        self._words[LOSSY_AT // 8] = 1

    @property
    def pulse(self) -> tuple[int, int, int]:
        """The time of the worker's last pulse, its processor time then, and the time of its event loop's last pulse
        (all in ns)."""
        at = PULSE_AT // 8
        return self._words[at], self._words[at + 1], self._words[at + 2]

    @property
    def was_reaped(self) -> bool:
        """Whether the reaper has killed the slot's process at a deadline."""
        return bool(self._view[REAPED_AT])

    @property
    def ran_on(self) -> bool:
        """Whether the slot's process has lived long after a deadline. Ask it when the process has ended."""
        return bool(self._view[RAN_ON_AT])

    def is_overdue(self, now_ns: int) -> bool:
        """The same for a process whose reports are still read. Its reaper may not have woken up yet."""
        return self.ran_on if self.was_reaped else is_overdue(self._view, now_ns)

    def reset(self) -> None:
        """Clears the cells. Call it before another process takes the slot over."""
        self._view[REAPED_AT] = self._view[RAN_ON_AT] = 0
        for position in range(0, len(self.cells), 2):
            if self.cells[position]:
                self.cells[position] = 0


class WorkerJournal:
    """The worker's side of one journal: it reads the lease, and writes cells and state bytes."""

    def __init__(self, path: str) -> None:
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._map = mmap.mmap(fd, os.fstat(fd).st_size)
        os.close(fd)
        # A process that a handler forked cannot write here. Its first mark ends it.
        systems.hide_from_forks(self._map)
        self._view = memoryview(self._map)
        words = self._view.cast("Q")
        self.lease = words[LEASE_AT // 8 : LEASE_AT // 8 + 1]
        """One word: until when tasks may start (CLOCK_BOOTTIME, ns); 0: none may."""
        self._pulse = words[PULSE_AT // 8 : PULSE_AT // 8 + 3]
        """Three words: the time of the last pulse, the processor time then, and the time of the event loop's last
        pulse."""
        self.cells = words[-2 * CELL_COUNT :]
        """Two words for each running task: when it began, and which task it is."""

    def beat(self) -> None:
        self._pulse[0] = time.clock_gettime_ns(BOOT_CLOCK)
        self._pulse[1] = time.process_time_ns()

    def turn(self) -> None:
        """Stores the event loop's pulse. Only the event loop calls this."""
        self._pulse[2] = time.clock_gettime_ns(BOOT_CLOCK)

    @property
    def has_lease(self) -> bool:
        return time.clock_gettime_ns(BOOT_CLOCK) < self._view.cast("Q")[LIFE_AT // 8]

    def exemption(self, fence: int, task_id: TaskId) -> memoryview | None:
        """Returns the second byte of a task whose handler runs; None if it does not run."""
        view = self._view
        for at in range(ENTRIES_AT, ENTRIES_AT + ENTRY_BYTES * ENTRY_COUNT, ENTRY_BYTES):
            its_fence, mode, data_at, runs, keys, count, _ = ENTRY.unpack_from(view, at + 8)
            if not view[at] or (its_fence, mode) != (fence, Mode.RUN):
                continue
            states_at = data_at + RUN.size * runs + KEY_BYTES * keys
            for position, each in enumerate(unpack_ids(bytes(view[data_at:states_at]), runs)):
                if each == task_id and view[states_at + position] == State.STARTED:
                    return view[states_at + count + position :][:1]
        return None

    def may_wait(self, waited_s: float) -> bool:
        """As ``TaskHost.may_wait``. Without a lease the whole database is away, and the wait may last until just
        before this process would be killed."""
        now_ns = time.clock_gettime_ns(BOOT_CLOCK)
        is_early = waited_s < WAIT_S_MAX or now_ns >= self.lease[0]
        return is_early and time_left_ns(self._view, now_ns + RAISE_NS) > 0

    def withheld(self, entry: int) -> memoryview:
        """Returns the entry's word that says whether its tasks are withheld."""
        at = ENTRIES_AT + ENTRY_BYTES * entry + WITHHELD_IN_ENTRY
        return self._view[at : at + 8].cast("Q")

    def states(self, states_at: int, count: int) -> memoryview:
        return self._view[states_at : states_at + count]
