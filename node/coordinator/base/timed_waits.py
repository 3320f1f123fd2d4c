"""The pieces (parts of batches, or joined tasks) that wait in memory until a time of the monotonic clock (no I/O).

Some wait for a limit of their *value*, which is what a handler's option ``per`` names, such as one customer. Their
wait ends early when that limit may have room again (``take_of``)."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterable, Iterator

from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.raft.ledger.answers import Outcome


class TimedWaits:
    def __init__(self) -> None:
        self._serials = itertools.count(1)
        """Gives each waiting piece a number."""
        self._pieces: dict[int, tuple[TaskSlice, Outcome | None, bytes]] = {}
        """By that number: the piece, why it waits, and the *key* (a hash) of the value that may end its wait early
        (empty: none). This class only hands the reason back. The reason is EARLY for a retry's delay, for example,
        and None if the tasks wait for a node that can run them (``Partitions.wait`` lists all reasons)."""
        self._times: list[tuple[int, int]] = []
        """A heap of (until when a piece waits, the piece's number). A piece that is taken out early leaves its
        entry behind, which is skipped later."""
        self._by_value: dict[bytes, dict[int, None]] = {}
        """For each value's key: an ordered set of the numbers of the pieces that wait for it."""

    def __iter__(self) -> Iterator[tuple[TaskSlice, Outcome | None]]:
        return ((piece, why) for piece, why, _ in self._pieces.values())

    def add(self, piece: TaskSlice, until_ms: int, why: Outcome | None, value: bytes) -> None:
        serial = next(self._serials)
        self._pieces[serial] = piece, why, value
        heapq.heappush(self._times, (until_ms, serial))
        if value:
            self._by_value.setdefault(value, {})[serial] = None

    def _take(self, serial: int) -> TaskSlice:
        piece, _, value = self._pieces.pop(serial)
        if value:
            del self._by_value[value][serial]
            if not self._by_value[value]:
                del self._by_value[value]
        return piece

    def take_if(self, is_meant: Callable[[TaskSlice, Outcome | None], bool]) -> list[TaskSlice]:
        serials = [serial for serial, (piece, why, _) in self._pieces.items() if is_meant(piece, why)]
        return list(map(self._take, serials))

    def has_any(self, values: Iterable[bytes]) -> bool:
        return bool(self._by_value) and not self._by_value.keys().isdisjoint(values)

    def take_of(self, values: Iterable[bytes]) -> list[TaskSlice]:
        if not self._by_value:
            return []
        return [self._take(serial) for value in values for serial in list(self._by_value.get(value, ()))]

    def due(self, now_ms: int) -> Iterator[TaskSlice]:
        while self._times and self._times[0][0] <= now_ms:
            _, serial = heapq.heappop(self._times)
            if serial in self._pieces:
                yield self._take(serial)

    def next_due_ms(self) -> int | None:
        while self._times and self._times[0][1] not in self._pieces:
            heapq.heappop(self._times)
        return self._times[0][0] if self._times else None
