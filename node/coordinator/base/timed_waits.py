"""The pieces that wait in memory until a time, or until the ledger frees a permit of their value (pure)."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterable, Iterator

from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.raft.ledger.commands import Outcome


class TimedWaits:
    def __init__(self) -> None:
        self._turns = itertools.count(1)
        self._pieces: dict[int, tuple[TaskSlice, Outcome | None, bytes]] = {}  # by turn
        self._times: list[tuple[int, int]] = []
        """A heap of (when to look again, turn). A piece that is taken out early leaves its entry behind."""
        self._by_value: dict[bytes, dict[int, None]] = {}

    def __iter__(self) -> Iterator[tuple[TaskSlice, Outcome | None]]:
        return ((piece, why) for piece, why, _ in self._pieces.values())

    def add(self, piece: TaskSlice, until_ms: int, why: Outcome | None, value: bytes) -> None:
        turn = next(self._turns)
        self._pieces[turn] = piece, why, value
        heapq.heappush(self._times, (until_ms, turn))
        if value:
            self._by_value.setdefault(value, {})[turn] = None

    def _take(self, turn: int) -> TaskSlice:
        piece, _, value = self._pieces.pop(turn)
        if value:
            del self._by_value[value][turn]
            if not self._by_value[value]:
                del self._by_value[value]
        return piece

    def take_if(self, is_meant: Callable[[TaskSlice, Outcome | None], bool]) -> list[TaskSlice]:
        turns = [turn for turn, (piece, why, _) in self._pieces.items() if is_meant(piece, why)]
        return list(map(self._take, turns))

    def has_any(self, values: Iterable[bytes]) -> bool:
        return bool(self._by_value) and not self._by_value.keys().isdisjoint(values)

    def take_of(self, values: Iterable[bytes]) -> list[TaskSlice]:
        if not self._by_value:
            return []
        return [self._take(turn) for value in values for turn in list(self._by_value.get(value, ()))]

    def due(self, now_ms: int) -> Iterator[TaskSlice]:
        while self._times and self._times[0][0] <= now_ms:
            _, turn = heapq.heappop(self._times)
            if turn in self._pieces:
                yield self._take(turn)

    def next_due_ms(self) -> int | None:
        while self._times and self._times[0][1] not in self._pieces:
            heapq.heappop(self._times)
        return self._times[0][0] if self._times else None
