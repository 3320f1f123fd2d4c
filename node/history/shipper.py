"""Copies a node's history file to PostgreSQL. It is a process of its own, so that neither the node's event loop nor
its interpreter lock waits for that.

PostgreSQL itself says up to which row the file was copied. After any failure the shipper asks for that row again,
and goes on from there. Meanwhile the rows wait in the file. The node keeps this process alive, and reads from its
output how far it is (node/history/shipper_keeper.py). When its input ends, the node is gone: the process copies the
last rows, and ends, too.

A container has no file in which rows could wait, so it copies them from memory (node/history/shipped_store.py).
"""

from __future__ import annotations

import os
import signal
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import psycopg
from psycopg import errors

from oncekeeper.encryption.aes_gcm import shared_ring
from oncekeeper.encryption.key_source import Source
from oncekeeper.encryption.keyring import NO_KEYS
from oncekeeper.errors import LogUnusable
from oncekeeper.message.times import wall_ms
from oncekeeper.node.history import postgres, postgres_copy
from oncekeeper.node.history.history_file import ROW_MAX, HistoryFile, HistoryUnusable
from oncekeeper.node.history.model import HistoryAway

LOOK_S = 0.5
RETRY_S = 2.0
LAST_ROWS_S = 3.0  # how long the process may live on without its node
TEND_S = 3 * 3600
TEND_AGAIN_S = 600


class ShipperConfig(msgspec.Struct, frozen=True):
    """What the node wants to have copied: the first line of the input."""

    url: str
    cluster_id: str
    node: str
    path: str
    days: int  # how long PostgreSQL keeps the history; 0: for ever
    keys: Source | None = None  # of the cluster's key ring; the process reads them itself


class ShipperState(msgspec.Struct, frozen=True):
    """A line of the output."""

    copied: int = 0  # all rows of the file up to this number are in PostgreSQL
    waits_since_ms: int = 0  # the time of the oldest row that is not; 0: no row waits
    trouble: str = ""
    stored_bytes: int = 0  # of the whole history in PostgreSQL, up to TEND_S ago; 0: not told


class Shipper:
    """Copies one file over one connection, until something fails."""

    def __init__(self, config: ShipperConfig) -> None:
        """Raises HistoryAway, HistoryUnusable, LogUnusable (about keys), OSError and sqlite3.Error."""
        self._config = config
        self._inode = os.stat(config.path).st_ino
        self._ring = NO_KEYS if config.keys is None else shared_ring(config.keys)
        self._file = HistoryFile(Path(config.path), self._ring)
        self._copied: dict[int, int] = {}  # by life: how far it was copied
        self._weeks: set[int] = set()
        self._tend_s = 0.0
        self._stored_bytes = 0
        try:
            self._db = postgres.open_history(config.url, config.cluster_id)
        except BaseException:
            self._file.close()
            raise

    def close(self) -> None:
        self._file.close()
        self._db.close()

    def copy(self) -> Iterator[ShipperState]:
        """Copies all rows that wait. Yields how far it is before each step, and at the end.

        Raises also psycopg.Error.
        """
        if os.stat(self._config.path).st_ino != self._inode:
            raise HistoryUnusable("the node has replaced its damaged history file")
        if time.monotonic() > self._tend_s:
            self._tend()
        done = 0
        for life, before, until in self._file.lives():
            done = self._copied.get(life, -1)
            if done < 0:
                done = max(before, postgres_copy.copied(self._db, life) or 0)
            while done < until:
                attempts, events, last = self._file.rows_of(life, done)
                if last == done:
                    break
                times = [each.ended_ms for each in attempts] + [each.at_ms for each in events]
                yield ShipperState(done, waits_since_ms=max(1, min(times)))
                if missing := set(map(postgres_copy.week_of, times)) - self._weeks:
                    postgres_copy.make_partitions(self._db, missing)
                    self._weeks |= missing
                node = self._config.node
                postgres_copy.copy(
                    self._db, attempts, events, node=node, life=life, after=done, last=last, ring=self._ring
                )
                done = self._copied[life] = last
            self._copied[life] = done if until == ROW_MAX else until  # an earlier life gets no more rows
        yield ShipperState(done, stored_bytes=self._stored_bytes)

    def _tend(self) -> None:
        """Makes the partitions of this and the next week, and drops those that are too old."""
        self._tend_s = time.monotonic() + TEND_S
        now_ms = wall_ms()
        try:
            postgres_copy.make_partitions(self._db, {week := postgres_copy.week_of(now_ms), week + 1})
            if self._config.days:
                postgres_copy.drop_partitions(self._db, now_ms - self._config.days * postgres_copy.DAY_MS)
            self._stored_bytes = postgres_copy.stored_bytes(self._db)
            postgres_copy.analyze(self._db)
        except errors.LockNotAvailable, errors.QueryCanceled:
            # Somebody reads the tables, maybe a backup that takes hours. Old partitions are dropped later.
            self._tend_s = time.monotonic() + TEND_AGAIN_S


def run(config: ShipperConfig, tell: Callable[[ShipperState], None], gone: threading.Event) -> None:
    """Copies until the node is ``gone``, and then one last time."""
    is_last = False
    while not is_last:
        try:
            with closing(Shipper(config)) as shipper:
                while not is_last:
                    is_last = gone.is_set()
                    for state in shipper.copy():
                        tell(state)
                    gone.wait(LOOK_S)
                return
        except psycopg.Error as error:
            trouble = str(postgres.away(error))
        except (HistoryAway, HistoryUnusable, LogUnusable, sqlite3.Error, OSError) as error:
            trouble = str(error)
        tell(ShipperState(trouble=trouble))
        is_last = gone.wait(RETRY_S)


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # the node decides when this process ends
    config = msgspec.json.decode(sys.stdin.buffer.readline(), type=ShipperConfig)
    gone = threading.Event()
    told = b""

    def end_with_node() -> None:
        sys.stdin.buffer.read()
        gone.set()
        time.sleep(LAST_ROWS_S)
        os._exit(0)

    def tell(state: ShipperState) -> None:
        nonlocal told
        line = msgspec.json.encode(state) + b"\n"
        if line != told:
            with suppress(BrokenPipeError):  # the node is gone
                os.write(sys.stdout.fileno(), line)
            told = line

    threading.Thread(target=end_with_node, daemon=True).start()
    run(config, tell, gone)


if __name__ == "__main__":
    main()
