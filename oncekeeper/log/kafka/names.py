"""Names on Kafka: the log's URL, the names of topics, and our numbers for partitions.

- A log is ``kafka://HOST:PORT[,HOST:PORT…][/PREFIX]``; its topics are ``PREFIX.q.QUEUE``, ``PREFIX.dead``,
  ``PREFIX.suspect``, ``PREFIX.delay``, ``PREFIX.result``, ``PREFIX.run``, ``PREFIX.pending`` and
  ``PREFIX.cluster``, its consumer group is ``PREFIX``.
- A queue's name may have a colon, but a topic's may not. The topic of such a queue is ``PREFIX.qe.QUEUE``, with
  ``-3a`` for each colon and ``-2d`` for each hyphen. So no two queues have the same topic.
- Kafka allows only one of the topics ``a.b`` and ``a_b``. The queue that comes second gets such an escaped name,
  too, with ``-2e`` for each dot and ``-5f`` for each underscore.
- ``TaskLog`` needs a single number for each partition. For the queue ``default`` these are 0, 1, …. For another
  queue the number is made of the partition (the lowest twelve bits), forty bits of a digest of the queue's name,
  and bit 52. So it is the same in every process, and exact in JSON. The queue's name cannot be computed from the
  number, so ``Names`` remembers the names of the topics that it has seen.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass

from oncekeeper.errors import LogUnusable
from oncekeeper.text.lists import items_with_gaps

SCHEME = "kafka"
PREFIX_DEFAULT = "oncekeeper"
QUEUE_DEFAULT = "default"
PARTITIONS_MAX = 4096
TOPIC_CHARS_MAX = 249
PORT_DEFAULT = 9092

_SHIFT = 12
_OTHER = 1 << 40
_PREFIX = re.compile(r"[A-Za-z0-9_-]+(?:\.[A-Za-z0-9_-]+)*")
_HOST = re.compile(r"[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9]+)?\]")
_ESCAPE = re.compile("-(2d|2e|3a|5f)")
_WAYS = f"{SCHEME}://HOST:PORT[,HOST:PORT...][/PREFIX]"


@dataclass(frozen=True)
class KafkaAddress:
    servers: str
    """The brokers, as librdkafka needs them: HOST:PORT[,HOST:PORT…]."""
    prefix: str

    def __str__(self) -> str:
        return f"{SCHEME}://{self.servers}/{self.prefix}"


def parse_url(url: str) -> KafkaAddress:
    """Returns the address that ``url`` names. Raises LogUnusable if it is wrong; the error never contains a
    password."""
    scheme, found, rest = url.partition("://")
    if not found or scheme != SCHEME:
        raise LogUnusable(f"log={url.rpartition('@')[2]!r} must be {_WAYS}")
    servers, _, prefix = rest.partition("/")
    if "@" in rest:
        raise LogUnusable(
            f"log={SCHEME}://…@{rest.rpartition('@')[2]}: no user or password in the address: "
            "they belong into the settings file (sasl.username, sasl.password)"
        )
    prefix = prefix.rstrip("/") or PREFIX_DEFAULT
    for mark in "?#":
        if mark in rest:
            raise LogUnusable(f"log={url!r}: {mark!r} has no meaning here: it must be {_WAYS}")
    return KafkaAddress(
        ",".join(_server(part, url) for part in items_with_gaps(servers)), check_prefix(prefix)
    )


def _server(text: str, url: str) -> str:
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):  # [::1] has colons, but no port
        host = text
        port = str(PORT_DEFAULT)
    if not _HOST.fullmatch(host):
        raise LogUnusable(f"log={url!r}: {text!r} must be HOST:PORT; the whole is {_WAYS}")
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65535):
        raise LogUnusable(f"log={url!r}: the port of {text!r} must be from 1 to 65535")
    return f"{host}:{port}"


def check_prefix(prefix: str) -> str:
    if not _PREFIX.fullmatch(prefix) or len(prefix) > 40:
        raise LogUnusable(
            f"prefix={prefix!r} must have 1 to 40 letters, digits, '_', '-' and dots between them"
        )
    if {"q", "qe"} & set(prefix.split(".")[1:]):
        # Otherwise the topics of the prefix "a.q" would be taken for queues of the prefix "a".
        raise LogUnusable(f"prefix={prefix!r}: no part of it after a dot may be 'q' or 'qe'")
    return prefix


class Names:
    """Converts between queues, topics and numbers, in both directions. Safe in any thread."""

    def __init__(self, prefix: str) -> None:
        self.prefix = self.group = check_prefix(prefix)
        self.dead = f"{prefix}.dead"
        self.suspect = f"{prefix}.suspect"
        self.result = f"{prefix}.result"
        self.pending = f"{prefix}.pending"
        self.run = f"{prefix}.run"
        self.cluster = f"{prefix}.cluster"
        self.delay = f"{prefix}.delay"
        self.default = f"{prefix}.q.{QUEUE_DEFAULT}"
        self._plain = f"{prefix}.q."
        self._escaped = f"{prefix}.qe."
        self._bases = {self.default: 0}
        self._topics = {0: self.default}

    def topic(self, queue: str, *, spare: bool = False) -> str:
        """Returns the queue's topic; with ``spare``, the escaped name to use if the usual one collides with another
        topic.
        Raises LogUnusable if its name would be too long."""
        if ":" in queue or spare:
            marks = "[-:._]" if spare else "[-:]"
            topic = self._escaped + re.sub(marks, lambda mark: f"-{ord(mark[0]):x}", queue)
        else:
            topic = self._plain + queue
        if len(topic) > TOPIC_CHARS_MAX:
            raise LogUnusable(
                f"queue {queue!r}: its topic {topic!r} would have {len(topic)} characters, "
                f"Kafka allows {TOPIC_CHARS_MAX}: give the queue a shorter name"
            )
        return topic

    def queue(self, topic: str) -> str:
        if topic.startswith(self._plain):
            return topic[len(self._plain) :]
        if topic.startswith(self._escaped):
            return _ESCAPE.sub(lambda code: chr(int(code[1], 16)), topic[len(self._escaped) :])
        raise ValueError(f"{topic!r} is no topic of a queue of {self.prefix!r}")

    def is_queue_topic(self, topic: str) -> bool:
        return len(topic) > len(self._plain) and topic.startswith((self._plain, self._escaped))

    def number(self, topic: str | None, partition: int) -> int:
        """Returns our number for a partition of a topic."""
        base = self._bases.get(topic or "")
        return (self._learn(topic or "") if base is None else base) | partition

    def _learn(self, topic: str) -> int:
        digest = hashlib.blake2b(self.queue(topic).encode(), digest_size=5).digest()
        base = (int.from_bytes(digest, "big") | _OTHER) << _SHIFT
        if (known := self._topics.setdefault(base, topic)) != topic:
            raise LogUnusable(
                f"the queues of {known!r} and {topic!r} have one number: rename one of the two queues"
            )
        self._bases[topic] = base
        return base

    def place(self, number: int) -> tuple[str, int]:
        """Returns (topic, partition). Raises KeyError if this process has not seen the queue's topic yet."""
        base = number >> _SHIFT << _SHIFT
        return self._topics[base], number - base

    def shown(self, number: int) -> str:
        """Returns the partition's name for people."""
        try:
            topic, partition = self.place(number)
        except KeyError:
            return f"partition {number}"
        return f"{topic}/{partition}"
