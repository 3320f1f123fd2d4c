"""A state machine for tests: it remembers every payload in order, and can be told to fail."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.members import Member, Members


def on_loopback(ports: Mapping[str, int]) -> Members:
    """The nodes that listen on these ports."""
    return Members(tuple(Member(name, raft=("127.0.0.1", port)) for name, port in ports.items()))


class TallyMachine:
    """Counts how often each payload was applied. ``apply`` returns the count of payloads so far."""

    def __init__(self) -> None:
        self.counts: dict[bytes, int] = {}
        self.applied = 0
        self.fail_on: bytes | None = None

    def apply(self, index: int, payload: bytes) -> int:
        if payload == self.fail_on:
            raise RuntimeError("told to fail")
        self.applied += 1
        self.counts[payload] = self.counts.get(payload, 0) + 1
        return self.applied

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode([self.applied, sorted(self.counts.items())])

    def freeze(self) -> list[bytes]:
        return [self.snapshot()]

    def load(self, state: ByteReader) -> Callable[[], None]:
        applied, items = msgspec.msgpack.decode(bytes(state), type=tuple[int, list[tuple[bytes, int]]])

        def take_on() -> None:
            self.applied, self.counts = applied, dict(items)

        return take_on
