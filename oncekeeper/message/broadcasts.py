"""Broadcasts: messages that are no tasks, such as a ping for all workers. Nodes keep them in memory for a short
time, and never look into them. So the topic alone decides who may publish and read one."""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

__all__ = ["BYTES_MAX", "COUNT_MAX", "KEPT_S", "Broadcast", "Cursor", "Heard", "Topic", "address_of"]

Topic = Literal["probes", "revokes", "questions", "commands", "replies", "heartbeats", "events"]
Cursor = dict[str, int]
"""For each run of a node, the number of the last broadcast from there that the reader has passed."""

BYTES_MAX: Final = 4 << 20  # of one broadcast, and of all in one request or answer
COUNT_MAX: Final = 1000  # in one request or answer
KEPT_S: Final = 30


class Broadcast(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    topic: Topic
    data: Annotated[bytes, Meta(max_length=BYTES_MAX)]
    to: Annotated[
        str,
        Meta(
            max_length=64, description="only for the listener whose `secret` has this SHA-256, in hexadecimal"
        ),
    ] = ""


class Heard(msgspec.Struct):
    messages: list[Broadcast]
    cursor: Cursor
    more: Annotated[bool, Meta(description="the answer is full: ask again at once")] = False


def address_of(secret: str) -> str:
    return secret and sha256(secret.encode()).hexdigest()
