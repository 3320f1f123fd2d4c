"""The messages between a node that has tasks, and the gateway of the workers that run them.

Each node connects to the gateway of each other node. Workers may be added and lost while the connection is down, so
a new one begins with an ``Attached`` for each worker.
"""

from __future__ import annotations

from typing import Final

import msgspec

from oncekeeper.node.coordinator.base.fleet_messages import NodeLoad

RELAY_PATH: Final = "/v1/workers/relay"
DRIFT: Final = 1 / 1000
"""How much two machines' clocks may differ in speed."""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class Introduction(_Message, frozen=True):
    node: str


class ForWorker(_Message, frozen=True):
    lease: int
    body: msgspec.Raw


class Uses(_Message, frozen=True):
    load: NodeLoad


ToGateway = Introduction | ForWorker | Uses


class Attached(_Message, frozen=True):
    """A worker is connected to this gateway, or its rooms have changed."""

    lease: int
    connection: int
    rooms: dict[str, int]
    clock_ms: int  # the worker's clock is at least here


class Detached(_Message, frozen=True):
    lease: int


class Clocks(_Message, frozen=True):
    clocks_ms: dict[int, int]  # by lease, as in Attached


class OfWorker(_Message, frozen=True):
    lease: int
    body: msgspec.Raw


FromGateway = Attached | Detached | Clocks | OfWorker


class FarClock:
    """Another machine's clock, as far as it has surely come. Messages that were slow on their way do not set it
    back."""

    def __init__(self, far_ms: int, now_ms: int) -> None:
        self._far_ms = far_ms
        self._at_ms = now_ms

    def at(self, now_ms: int) -> int:
        """Returns the least time that the far clock shows at this time of ours."""
        return self._far_ms + now_ms - self._at_ms - int(DRIFT * abs(now_ms - self._at_ms))

    def heard(self, far_ms: int, now_ms: int) -> None:
        if far_ms > self.at(now_ms):
            self._far_ms = far_ms
            self._at_ms = now_ms
