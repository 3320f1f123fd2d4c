"""Stores the history of this node on its disk: the attempts that ran here, and the ledger's decisions.

The event loop only appends rows to a list, which takes the same time for a batch of any size. A writer thread
stores the new rows every FLUSH_MS, in one transaction. Reads also find rows that are not written yet: they look
first at the list and then at the file. Each row has a number, so a row that is found in both counts once.

A crash of the node loses the rows of the last FLUSH_MS. That does no harm to tasks,
because the ledger knows which have run.

No rows are dropped. If the file cannot be written (for example because the disk is full), they stay in memory and
are tried again. When more than ``rows_max`` rows wait, ``add_*`` returns False, and the node takes no new work
until there is ``room``. The running tasks can still add rows, but their number is limited,
and so is the length of the list.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from operator import attrgetter
from pathlib import Path

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing, KeyRing
from oncekeeper.host.background import lasting_thread
from oncekeeper.message.times import wall_ms
from oncekeeper.node.history.history_file import ROW_MAX, HistoryFile, HistoryUnusable, begin_anew, is_damage
from oncekeeper.node.history.model import (
    Attempt,
    CauseHour,
    Cursor,
    DoubtedAttempts,
    Ending,
    EventKind,
    Page,
    RecordedEvent,
    TaskFilter,
    TaskOutput,
    doubted_attempts,
    page_of,
)
from oncekeeper.node.history.sums import LocalSums, Period

FLUSH_MS = 100
RETRY_MS = 1000
OUTPUTS_MAX = 2000
PRUNE_MS = 60_000
_READERS_IDLE_MAX = 4

_log = logging.getLogger("oncekeeper.records")


class HistoryLimits(msgspec.Struct, frozen=True):
    keep_ms: int = 7 * 24 * 3600 * 1000
    bytes_max: int = 1 << 30
    rows_max: int = 20_000  # unwritten rows above which there is no room
    results_bytes_max: int = 64 << 20  # the same for the results in them
    rows_flush: int = 2_000  # unwritten rows that are written without waiting for FLUSH_MS
    prune_ms: int = PRUNE_MS


class HistoryStore:
    """The history of this node. Call ``add_*`` from the event loop only, and all other methods from any thread."""

    def __init__(
        self,
        path: Path,
        limits: HistoryLimits | None = None,
        *,
        clock_ms: Callable[[], int] = wall_ms,
        ring: KeyRing = NO_KEYS,
    ) -> None:
        """Opens the history, or makes it. Raises HistoryUnusable."""
        self._path = path
        self._ring = ring
        self._limits = limits or HistoryLimits()
        self._clock_ms = clock_ms
        self._file, self._row = self._open()
        self._note_time(self._file.start_sums)
        self._lock = threading.Lock()
        self._work = threading.Condition(self._lock)
        self._written = threading.Condition(self._lock)
        self._attempts: list[tuple[int, Attempt]] = []
        self._events: list[tuple[int, RecordedEvent]] = []
        self._outputs: list[TaskOutput] = []
        self._hurry = False
        self._closing = False
        self.trouble: str | None = None
        """Why the file cannot be written now."""
        self._readers: list[HistoryFile] = []
        self._pruned_ms = 0
        self._results_bytes = 0  # of the unwritten attempts
        self.copied: int | None = None
        """If the history also goes to PostgreSQL: up to which row it is there (node/history/shipper_keeper.py)."""
        self.copy_bytes = 0  # the size of the history in PostgreSQL; 0: unknown
        self.uncopied_since_ms = 0
        """Since when rows wait to be copied; 0: none do."""
        self.dropped = 0
        """Rows that were deleted before PostgreSQL had them, since the node started."""
        self._thread = lasting_thread("records", self._run)
        self._thread.start()

    def _open(self) -> tuple[HistoryFile, int]:
        """Returns the file and the next row number. Replaces a damaged file, so that the node can start."""
        try:
            file = HistoryFile(self._path, self._ring)
            row = file.rows_next()
            # If the key is missing or the disk is full, the rows can still be read. The next start tries again.
            with suppress(KeyMissing, sqlite3.OperationalError):
                file.mend_times()
            return file, row
        except (HistoryUnusable, sqlite3.Error) as error:
            if not is_damage(error) and not is_damage(error.__cause__):
                raise
            return begin_anew(self._path, self._ring), 1

    def _note_time(self, note: Callable[[int], None]) -> None:
        """Notes in the file that the sums start or stop now."""
        try:
            note(self._clock_ms())
        except sqlite3.Error as error:
            # Go on: all attempts are still counted, and only the gaps in the charts may be wrong.
            _log.warning("%s: the time of this start or stop is not stored: %s", self._path, error)

    # --- adding --------------------------------------------------------------------------------------------

    def add_attempts(self, attempts: Iterable[Attempt]) -> bool:
        """Adds attempts. Returns False if too many rows wait: then take no new work until there is ``room``."""
        # Lists follow the order of the rows. One settlement may have all that ended while there was no leader.
        attempts = sorted(attempts, key=attrgetter("ended_ms"))
        with self._lock:
            row = self._row
            for attempt in attempts:
                self._attempts.append((row, attempt))
                self._results_bytes += _results_bytes(attempt)
                row += 1
            return self._added(row)

    def add_events(self, events: Iterable[RecordedEvent]) -> bool:
        """Adds events. Returns the same as ``add_attempts``.

        All events of one Raft index must be in one call. An event whose (index, number) is known is left out.
        """
        with self._lock:
            row = self._row
            for event in events:
                self._events.append((row, event))
                row += 1
            return self._added(row)

    def add_output(self, output: TaskOutput) -> None:
        """Adds what a task has printed. While the file cannot be written, at most OUTPUTS_MAX outputs are kept."""
        with self._lock:
            if len(self._outputs) < OUTPUTS_MAX:
                self._outputs.append(output)
                self._work.notify()

    def _added(self, row: int) -> bool:
        waiting = len(self._attempts) + len(self._events)
        if row != self._row:
            # The writer sleeps without a timeout while there is nothing to write, so that an idle node uses no
            # processor time. Wake it for the first row.
            first = waiting == row - self._row
            self._row = row
            if waiting >= self._limits.rows_flush and not self._hurry:
                self._hurry = first = True
            if first:
                self._work.notify()
        return self.room

    @property
    def room(self) -> bool:
        limits = self._limits
        return self.unwritten < limits.rows_max and self._results_bytes < limits.results_bytes_max

    @property
    def unwritten(self) -> int:
        return len(self._attempts) + len(self._events)

    @property
    def uncopied(self) -> int:
        """How many rows PostgreSQL has not got yet; 0 if the history does not go there."""
        return 0 if self.copied is None else max(0, self._row - 1 - self.copied)

    def flush(self, timeout_s: float = 10.0) -> bool:
        """Waits until all rows that were added before are in the file. Returns False if they are not in time."""
        with self._lock:
            goal = self._row
            self._hurry = True
            self._work.notify()
            return self._written.wait_for(lambda: self._lowest() >= goal, timeout_s)

    def close(self, timeout_s: float = 10.0) -> int:
        """Writes the last rows and stops. Returns how many rows could not be written."""
        with self._lock:
            is_first = not self._closing
            self._closing = True
            self._work.notify()
        self._thread.join(timeout_s)
        if not self._thread.is_alive():
            if is_first and not self.unwritten:
                self._note_time(self._file.stop_sums)
            self._file.close()
        self._close_readers()
        return self.unwritten

    def _lowest(self) -> int:
        """The lowest unwritten row, or the next one. Both lists ascend."""
        firsts = [rows[0][0] for rows in (self._attempts, self._events) if rows]
        return min(firsts, default=self._row)

    # --- the writer thread ---------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            with self._lock:
                self._work.wait_for(lambda: self.unwritten or self._outputs or self._closing)
                if not self._closing and not self._hurry:
                    # Wait for more rows, to write them in one transaction.
                    self._work.wait_for(lambda: self._hurry or self._closing, FLUSH_MS / 1000)
                self._hurry = False
                attempts = self._attempts[:]
                events = self._events[:]
                outputs = self._outputs[:]
                closing = self._closing
            if not attempts and not events and not outputs:
                return  # only ``close`` ends the wait without rows
            if self._write(attempts, events, outputs):
                self._prune()
            elif closing:
                return
            else:
                with self._lock:
                    self._work.wait_for(lambda: self._closing, RETRY_MS / 1000)

    def _write(
        self,
        attempts: Sequence[tuple[int, Attempt]],
        events: Sequence[tuple[int, RecordedEvent]],
        outputs: Sequence[TaskOutput],
    ) -> bool:
        trouble: str | None = None
        try:
            self._file.write(attempts, events, outputs)
        except Exception as error:  # noqa: BLE001 - it is a note of the node, and the rows are tried again
            trouble = f"{self._path} cannot be written: {error}"
            if is_damage(error):
                self._replace_file()  # the rows are tried again
        written_bytes = sum(_results_bytes(attempt) for _, attempt in attempts)
        with self._lock:
            if trouble is None:
                # Remove the rows from memory only now, because a read must find them here until the file has them.
                del self._attempts[: len(attempts)]
                self._results_bytes -= written_bytes
                del self._events[: len(events)]
                del self._outputs[: len(outputs)]
                self._stored(attempts, events, outputs, written_bytes)
                self._written.notify_all()
            if trouble is not None and trouble != self.trouble:
                _log.error("%s; %d rows wait in memory and are tried again", trouble, self.unwritten)
            self.trouble = trouble
        return trouble is None

    def _stored(
        self,
        attempts: Sequence[tuple[int, Attempt]],
        events: Sequence[tuple[int, RecordedEvent]],
        outputs: Sequence[TaskOutput],
        results_bytes: int,
    ) -> None:
        """Called under the lock, when the file has got these rows (node/history/shipped_store.py)."""

    def _replace_file(self) -> None:
        self._file.close()
        try:
            self._file = begin_anew(self._path, self._ring)
            self._note_time(self._file.start_sums)
        except (HistoryUnusable, OSError) as error:
            _log.error("%s cannot be replaced: %s", self._path, error)
        self._close_readers()

    def _close_readers(self) -> None:
        """Closes the idle connections. ``_reader`` closes those in use when their read has ended."""
        with self._lock:
            readers = self._readers
            self._readers = []
        for reader in readers:
            reader.close()

    def _prune(self) -> None:
        now = self._clock_ms()
        if now - self._pruned_ms < self._limits.prune_ms:
            return
        self._pruned_ms = now
        row_max = ROW_MAX if self.copied is None else self.copied
        before_ms = now - self._limits.keep_ms
        lost = 0
        try:
            # Delete a limited number of rows at a time, so that new rows never wait long.
            for _ in range(20):
                if self._hurry:
                    break
                deleted, uncopied = self._file.prune(before_ms, self._limits.bytes_max, row_max=row_max)
                lost += uncopied
                if not deleted:
                    break
            else:
                self._pruned_ms = 0  # there is more to delete: go on after the next write
            self.dropped += lost
            if lost:
                _log.error(
                    "%s is too large: %d rows are deleted that PostgreSQL has not got", self._path, lost
                )
        except Exception as error:  # noqa: BLE001 - this thread must go on writing
            # Try again after a minute. If the disk is full because of this, ``_write`` reports it.
            _log.warning("%s cannot be pruned: %s", self._path, error)
            if is_damage(error):
                self._replace_file()

    # --- reading -------------------------------------------------------------------------------------------

    def attempts(self, task_id: TaskId, *, results: bool = True) -> list[Attempt]:
        """Returns all attempts of the task on this node, the oldest first. Each has only this id.

        ``results``: whether the caller needs them."""
        fresh, _ = self._unwritten_rows()
        with self._reader() as file:
            rows = file.attempts(task_id, results) | dict(fresh)
        return [one for row in sorted(rows) if (one := rows[row].of(task_id)) is not None]

    def events(self, task_id: TaskId) -> list[RecordedEvent]:
        """Returns the ledger's decisions about the task, in the order of the ledger. Each has only this id."""
        found: dict[tuple[int, int], RecordedEvent] = {}
        _, fresh = self._unwritten_rows()
        with self._reader() as file:
            rows = file.events(task_id) | dict(fresh)
        for event in rows.values():
            one = event.of(task_id)
            if one is not None:
                # After a restart, entries are applied again, and those of older programs get a new time. Keep the
                # stored event, which has the right one.
                found.setdefault((event.index, event.number), one)
        return [found[place] for place in sorted(found)]

    def outputs(self, task: str) -> list[TaskOutput]:
        """Returns what the failed attempts of a task have printed here, the oldest first.
        An attempt may have several parts."""
        with self._lock:
            fresh = [output for output in self._outputs if output.task == task]
        with self._reader() as file:
            found = file.outputs(task)
        return found + [output for output in fresh if output not in found]

    def search(self, wanted: TaskFilter, limit: int, after: str | None = None, *, above: int = 0) -> Page:
        """Returns the tasks with an attempt here that matches, the newest first. Raises NoCursor for a bad
        ``after``. Rows with numbers up to ``above`` are left out."""
        cursor = Cursor.parse(after) if after else None
        fresh, _ = self._unwritten_rows()
        rows = self._matching(wanted, cursor, fresh, above)
        return page_of(((str(row), attempt) for row, attempt in rows), limit, after)

    def cause_hours(self, since_ms: int) -> list[CauseHour]:
        """Returns the failures that are in the file, by cause, handler and hour."""
        with self._reader() as file:
            return file.cause_hours(since_ms)

    def doubts(self, fences: Collection[int]) -> list[DoubtedAttempts]:
        """Returns the attempts under these fences that ended in doubt. Some may be there twice."""
        fresh, _ = self._unwritten_rows()
        unwritten = (
            (each.cause.id, each.cause.title, each.handler, each.fence, each.ids)
            for _, each in fresh
            if each.ending is Ending.DOUBT and each.cause is not None and each.fence in fences
        )
        with self._reader() as file:
            return file.doubts(fences) + doubted_attempts(unwritten, str)

    def sums(self, period: Period, now_ms: int, queue: str = "", handler: str = "") -> LocalSums:
        """Returns the sums of the attempts that are in the file."""
        with self._reader() as file:
            return file.read_sums(period, now_ms, queue, handler)

    def decisions(
        self, kind: EventKind, what: str = "", last: tuple[int, int] = (ROW_MAX, 0), limit: int = 1000
    ) -> list[RecordedEvent]:
        """Returns the decisions of a kind up to the (index, number) ``last``, the newest first."""
        _, fresh = self._unwritten_rows()
        with self._reader() as file:
            stored = file.events_of(kind, limit, what, last)
        unwritten = [event for _, event in fresh if event.kind is kind and what in ("", event.what)]
        found = {(event.index, event.number): event for event in (*unwritten, *stored)}
        return [found[place] for place in sorted(found, reverse=True) if place <= last][:limit]

    def _matching(
        self, wanted: TaskFilter, cursor: Cursor | None, fresh: list[tuple[int, Attempt]], above: int
    ) -> Iterator[tuple[int, Attempt]]:
        known = {row for row, _ in fresh}
        for row, attempt in reversed(fresh):
            if (cursor is None or row <= cursor.row) and wanted.matches(attempt):
                yield row, attempt
        with self._reader() as file:
            for row, attempt in file.search(wanted, cursor, above):
                if row not in known:
                    yield row, attempt

    def _unwritten_rows(self) -> tuple[list[tuple[int, Attempt]], list[tuple[int, RecordedEvent]]]:
        """Returns the rows in memory. Call it before the file is read. In the other order, a row that is written in
        between would be missed."""
        with self._lock:
            return self._attempts[:], self._events[:]

    @contextmanager
    def _reader(self) -> Iterator[HistoryFile]:
        """Lends a connection for one read. Each read has its own,
        so that a long search does not delay the others."""
        with self._lock:
            readers = self._readers
            file = readers.pop() if readers else None
        if file is None:
            file = HistoryFile(self._path, self._ring)
        try:
            yield file
        finally:
            with self._lock:
                keep = readers is self._readers and len(readers) < _READERS_IDLE_MAX and not self._closing
                if keep:
                    readers.append(file)
            if not keep:
                file.close()


def _results_bytes(attempt: Attempt) -> int:
    return sum(map(len, attempt.results)) if attempt.results else 0
