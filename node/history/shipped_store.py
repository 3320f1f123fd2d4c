"""The history of a container without a disk. Its file has only the newest rows, and a thread writes all rows to
PostgreSQL, at most once a second. A container that is killed loses the rows that the thread has not written yet.

No rows are dropped. If too many wait for PostgreSQL, there is no ``room``, and the node takes no new work.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import psycopg

from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.host.background import lasting_thread
from oncekeeper.message.times import wall_ms
from oncekeeper.node.history import postgres_copy
from oncekeeper.node.history.model import Attempt, RecordedEvent, TaskOutput
from oncekeeper.node.history.postgres import away
from oncekeeper.node.history.shared import SharedHistory
from oncekeeper.node.history.shared_copy import SharedCopy, Shipment, trim
from oncekeeper.node.history.store import OUTPUTS_MAX, HistoryLimits, HistoryStore

SHIP_S = 1.0
LAST_ROWS_S = 3.0
TRIM_S = 3600
FILE_BYTES_MAX = 8 << 20  # the temporary folder may be in memory

_log = logging.getLogger("oncekeeper.records")


class ShippedStore(HistoryStore):
    """Also keeps each row in memory until it is shipped. The file's rows lack what the sums need."""

    def __init__(self, path: Path, rows_max: int, ring: KeyRing) -> None:
        self._waiting = Shipment()
        self._under_way = Shipment()
        self.has_news = threading.Event()
        super().__init__(
            path, HistoryLimits(bytes_max=FILE_BYTES_MAX, rows_max=rows_max, prune_ms=2000), ring=ring
        )
        self.copied = 0

    @property
    def room(self) -> bool:
        size = self._waiting.size + self._under_way.size
        return (
            super().room and self.uncopied < self._limits.rows_max and size < self._limits.results_bytes_max
        )

    def _stored(
        self,
        attempts: Sequence[tuple[int, Attempt]],
        events: Sequence[tuple[int, RecordedEvent]],
        outputs: Sequence[TaskOutput],
        results_bytes: int,
    ) -> None:
        rows = self._waiting
        rows.attempts += (each for _, each in attempts)
        rows.events += (each for _, each in events)
        rows.outputs += outputs[: OUTPUTS_MAX - len(rows.outputs)]
        rows.size += results_bytes + sum(len(each.trace) for _, each in attempts)
        rows.last_row = self._lowest() - 1
        self.has_news.set()

    def next_shipment(self) -> Shipment:
        """Returns the same rows until ``shipped`` is called."""
        with self._lock:
            if not self._under_way:
                self._under_way = self._waiting
                self._waiting = Shipment()
                self.has_news.clear()
            return self._under_way

    def shipped(self) -> None:
        with self._lock:
            self.copied = self._under_way.last_row
            self._under_way = Shipment()
            self._written.notify_all()

    def wait_shipped(self, hurry: threading.Event, timeout_s: float) -> bool:
        """Waits until PostgreSQL has the attempts and events that were added before."""
        goal = self._row - 1
        if self.uncopied:
            self.flush(timeout_s)
            hurry.set()
        with self._lock:
            return self._written.wait_for(lambda: (self.copied or 0) >= goal, timeout_s)


class ShippingThread:
    """ShippingPart (node/ports.py)."""

    def __init__(self, records: ShippedStore, history: SharedHistory, copy: SharedCopy, days: int) -> None:
        self._records = records
        self._history = history
        self._copy = copy
        self._days = days
        self.trouble = ""
        self._hurry = threading.Event()
        self._is_finishing = False
        self._trim_at_s = time.monotonic() + TRIM_S
        self._has_trimmed = False
        self._thread = lasting_thread("shipper", self._run)
        history.ship = lambda: records.wait_shipped(self._hurry, SHIP_S)

    async def run(self) -> None:
        self._thread.start()
        await asyncio.Future()

    async def finish(self) -> None:
        """Call it after the store was closed."""
        self._is_finishing = True
        self._hurry.set()
        self._records.has_news.set()
        if self._thread.is_alive():
            await asyncio.to_thread(self._thread.join, LAST_ROWS_S)
        if self._records.uncopied:
            _log.error(
                "%d rows of the history are lost: PostgreSQL has not taken them", self._records.uncopied
            )

    def _run(self) -> None:
        while not self._is_finishing:
            self._hurry.clear()
            if self._ship():
                self._trim(is_due=not self._has_trimmed)  # a container may live for less than TRIM_S
                self._hurry.wait(0 if self._is_finishing else SHIP_S)
            else:
                self._trim(is_due=False)
                self._history.close_if_idle()
                self._records.has_news.wait(0 if self._is_finishing else SHIP_S)
        until_s = time.monotonic() + LAST_ROWS_S
        while self._ship() and time.monotonic() < until_s:
            time.sleep(0.1 if self.trouble else 0)
        self._history.close()

    def _ship(self) -> bool:
        """Returns whether there were rows."""
        records = self._records
        if not (rows := records.next_shipment()):
            return False
        try:
            with self._history.writing() as db:
                self._copy.write(db, rows)
        except Exception as error:  # noqa: BLE001 - it is a note of the node, and the rows are tried again
            trouble = str(away(error) if isinstance(error, psycopg.Error) else error)
            if not self.trouble:
                _log.warning("%s; the history waits in this container", trouble)
            self.trouble = trouble
            records.uncopied_since_ms = records.uncopied_since_ms or wall_ms()
        else:
            self.trouble = ""
            records.uncopied_since_ms = 0
            records.shipped()
        return True

    def _trim(self, *, is_due: bool) -> None:
        if self.trouble or self._is_finishing or not (is_due or time.monotonic() > self._trim_at_s):
            return
        self._has_trimmed = True
        self._trim_at_s = time.monotonic() + TRIM_S
        try:
            with self._history.writing() as db:
                trim(db, wall_ms(), self._days)
                self._records.copy_bytes = postgres_copy.stored_bytes(db)
        except Exception as error:  # noqa: BLE001 - it is tried again; a backup may be reading the tables
            _log.warning("old history is deleted later: %s", " ".join(str(error).split()))
