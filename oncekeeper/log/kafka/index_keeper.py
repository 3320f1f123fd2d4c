"""Keeps a node's indexes of results and histories up to date, on its disk (kept_topic.py).

Nobody waits for this work. While an index is behind or missing, its readers read more from the brokers.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
import time
from pathlib import Path

from attrs import define, field

from oncekeeper.errors import LogUnusable
from oncekeeper.host.background import lasting_thread
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.names import KafkaAddress, Names
from oncekeeper.log.kafka.reader import Reader
from oncekeeper.log.kafka.record_index import (
    CopiedSpan,
    RecordIndex,
    damage_note,
    index_file,
    is_damage,
    note_damage,
)
from oncekeeper.log.kafka.settings import KafkaSettings
from oncekeeper.log.kafka.topic_rules import SEEN_MS
from oncekeeper.message.times import wall_ms

TURN_S = 1.0
TOPICS_S = 5.0
"""How often it looks for a topic that does not exist yet."""
UPKEEP_S = SEEN_MS / 2000
"""How often it notes that an index is up to date, and looks for what retention or a person has deleted."""

_log = logging.getLogger("oncekeeper.kafka")


@define(eq=False, slots=False)
class IndexKeeper:
    """Works in a thread of its own. It is the only writer of the files."""

    _address: KafkaAddress
    _settings: KafkaSettings
    _directory: Path

    _admin: Admin | None = field(default=None, init=False)
    _reader: Reader | None = field(default=None, init=False)
    _indexes: dict[str, RecordIndex] = field(factory=dict, init=False)
    """By the name of the topic."""
    _upkeep_at: dict[str, float] = field(factory=dict, init=False)
    _topics: set[str] = field(factory=set, init=False)
    _topics_at: float = field(default=0.0, init=False)
    _troubles: dict[str, str] = field(factory=dict, init=False)
    _closing: threading.Event = field(factory=threading.Event, init=False)

    def __attrs_post_init__(self) -> None:
        self._names = Names(self._address.prefix)
        self._thread = lasting_thread("kafka-indexes", self._run)

    def start(self) -> None:
        self._thread.start()

    def close(self, timeout_s: float = 2.0) -> None:
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._closing.is_set():
            try:
                self.turn()
            except Exception:  # noqa: BLE001 - go on, or workers would have more and more to read
                _log.exception("indexing results and histories failed")
                self.release()
                self._closing.wait(UPKEEP_S)
            self._closing.wait(TURN_S)
        self.release()

    def release(self) -> None:
        """Closes the files and the connections."""
        for name in list(self._indexes):
            self._close_index(name)
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def turn(self) -> None:
        """Copies what the topics have now."""
        for name in (self._names.result, self._names.run):
            file = index_file(self._directory, name)
            try:
                if damage_note(file).exists():
                    self._delete(name, file)
                if not self._closing.is_set() and self._exists(name):
                    self._follow(name, file)
                self._troubles.pop(name, None)
            except LogUnusable as error:
                # The consumer group reports outages. This node's indexes only fall behind.
                _log.debug("the index of topic %s: %s", name, error)
                self._topics.discard(name)
                self._close_index(name)
            except (sqlite3.Error, OSError) as error:
                self._close_index(name)
                if self._troubles.get(name) != str(error):
                    _log.warning("%s: %s; workers read more of topic %s meanwhile", file, error, name)
                self._troubles[name] = str(error)
                if isinstance(error, sqlite3.Error) and is_damage(error):
                    note_damage(file)

    def _connected(self) -> Admin:
        if self._admin is None:
            admin = Admin(self._address, self._settings)
            admin.connect()
            self._admin = admin
        return self._admin

    def _exists(self, name: str) -> bool:
        if name not in self._topics and time.monotonic() >= self._topics_at:
            self._topics_at = time.monotonic() + TOPICS_S
            self._topics = {self._names.result, self._names.run} & self._connected().topics().keys()
        return name in self._topics

    def _follow(self, name: str, file: Path) -> None:
        admin = self._connected()
        self._reader = self._reader or Reader(self._address, self._settings, self._names.group, admin.ends)
        is_upkeep = name not in self._indexes or time.monotonic() >= self._upkeep_at[name]
        if is_upkeep:
            self._upkeep_at[name] = time.monotonic() + UPKEEP_S
            self._close_index(name)
            if (topic := admin.describe([name]).get(name)) is None:
                raise LogUnusable("it was deleted")
            self._indexes[name] = RecordIndex.to_write(topic, file)
        index = self._indexes[name]
        now_ms = wall_ms()
        places = [(name, partition) for partition in range(index.topic.partitions)]
        spans = index.spans(now_ms)
        for _, partition in places:
            if partition not in spans:
                spans[partition] = index.begin_anew(partition, CopiedSpan(seen_ms=now_ms))
        ends = {partition: end for (_, partition), end in admin.ends(places).items()}
        lost = []
        for step in index.read_on(spans, ends, admin, self._reader):
            if self._closing.is_set():
                return
            if step is not None:
                lost.append(step)
        if is_upkeep:
            index.put_spans({partition: span._replace(seen_ms=now_ms) for partition, span in spans.items()})
            index.forget_below({partition: low for (_, partition), low in admin.lows(places).items()})
        for partition in lost:
            _log.warning("%s/%d has lost its newest records: its index is built anew", name, partition)
            index.begin_anew(partition, CopiedSpan(seen_ms=now_ms))

    def _delete(self, name: str, file: Path) -> None:
        _log.warning("%s is damaged: it is built anew", file)
        self._close_index(name)
        for suffix in ("", "-wal", "-shm"):
            Path(f"{file}{suffix}").unlink(missing_ok=True)
        damage_note(file).unlink()

    def _close_index(self, name: str) -> None:
        if (index := self._indexes.pop(name, None)) is not None:
            index.close()
