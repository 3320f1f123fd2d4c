"""The log's generation (oncekeeper/log/generation.py) on Kafka: records in the cluster's own topic.

Kafka has no compare-and-set. So a reader merges all records in their order. Each stage has a key of its
own: otherwise compaction could keep the late write of a former generation, and delete the present one. Older
releases ignore these keys.

A late write within a stage would still replace ``Generation.rescheduled_ms`` by an earlier time, which no node
writes again. So each such time also has a *note*: a copy of the record under a key that names the time. The writer
of a note deletes the notes that it outdates.
"""

from __future__ import annotations

from oncekeeper.errors import LogUnusable
from oncekeeper.log.generation import Generation, decode_generation, encode_generation
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.marks import RecordMark, mark_of
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.sender import Sender
from oncekeeper.log.kafka.topic_rules import Topic

_KEY = b"generation/"


class GenerationRecords:
    def __init__(self, admin: Admin, sender: Sender) -> None:
        self._admin = admin
        self._sender = sender
        self._offset = 0
        self._last: RecordMark | None = None
        self._merged: Generation | None = None
        self._notes: set[bytes] = set()  # the keys of the notes that the topic has

    def read(self, topic: Topic, reader: Reader) -> Generation | None:
        place = (topic.name, 0)
        end = self._admin.ends([place])[place]
        if self._offset and reader.has_lost(topic.name, self._offset, self._last, end):
            self._offset = 0
            self._merged = None
        if not self._offset:
            self._last = None
            self._notes.clear()
            self._offset = self._admin.lows([place])[place]
        while self._offset < end:
            try:
                records, after = reader.read(topic.name, 0, self._offset, 1000, 1 << 20)
            except Passed as error:
                self._offset = 0
                self._merged = None
                raise LogUnusable(f"topic {topic.name}: records were deleted while they were read") from error
            for record in records:
                if (key := record.key() or b"").startswith(_KEY):
                    self._take(key, record.value())
            self._offset = after
            if not records:
                break
            self._last = mark_of(records[-1])
        return self._merged

    def _take(self, key: bytes, value: bytes | None) -> None:
        if not value:  # a note was deleted
            self._notes.discard(key)
            return
        new = decode_generation(value)
        self._merged = new if self._merged is None else self._merged.merged(new)
        if key == _note_key(new):
            self._notes.add(key)

    def put(self, topic: Topic, reader: Reader, new: Generation) -> Generation:
        needs_note = new.rescheduled_ms > 0 and _note_key(new) not in self._notes
        keys = [_note_key(new), _stage_key(new)] if needs_note else [_stage_key(new)]
        self._send(topic, keys, encode_generation(new).encode())
        merged = self.read(topic, reader) or new
        if needs_note and _note_key(merged) in self._notes:
            self._send(topic, sorted(self._notes - {_note_key(merged)}), None)
        return merged

    def _send(self, topic: Topic, keys: list[bytes], value: bytes | None) -> None:
        """``value`` None deletes the keys."""
        if records := [{"topic": topic.name, "partition": 0, "key": key, "value": value} for key in keys]:
            self._sender.send_each(records, topic.message_bytes_max)


def _stage_key(record: Generation) -> bytes:
    return _KEY + b"%d/%d" % record.stage


def _note_key(record: Generation) -> bytes:
    return _stage_key(record) + b"/%d" % record.rescheduled_ms
