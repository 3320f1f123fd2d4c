"""The log's generation (oncekeeper/log/generation.py) on Kafka: records in the cluster's own topic.

Kafka has no compare-and-set. So a reader merges all records in their order. Each stage has a key of its
own: otherwise compaction could keep the late write of a former generation, and delete the present one. Older
releases ignore these keys.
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

    def read(self, topic: Topic, reader: Reader) -> Generation | None:
        place = (topic.name, 0)
        end = self._admin.ends([place])[place]
        if self._offset and reader.has_lost(topic.name, self._offset, self._last, end):
            self._offset = 0
            self._merged = None
        if not self._offset:
            self._last = None
            self._offset = self._admin.lows([place])[place]
        while self._offset < end:
            try:
                records, after = reader.read(topic.name, 0, self._offset, 1000, 1 << 20)
            except Passed as error:
                self._offset = 0
                self._merged = None
                raise LogUnusable(f"topic {topic.name}: records were deleted while they were read") from error
            for record in records:
                if (record.key() or b"").startswith(_KEY) and (value := record.value()):
                    new = decode_generation(value)
                    self._merged = new if self._merged is None else self._merged.merged(new)
            self._offset = after
            if not records:
                break
            self._last = mark_of(records[-1])
        return self._merged

    def put(self, topic: Topic, reader: Reader, new: Generation) -> Generation:
        key = _KEY + b"%d/%d" % new.stage
        record = {"topic": topic.name, "partition": 0, "key": key, "value": encode_generation(new).encode()}
        self._sender.send_each([record], topic.message_bytes_max)
        return self.read(topic, reader) or new
