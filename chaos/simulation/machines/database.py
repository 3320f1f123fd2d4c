"""The database that orders the commands of nodes without disks, and one node's connection to it.

A node's way to the database is cut, or slow, while all its ways to the other nodes are. So the faults of links
strike here, too. A statement may arrive after its sender has died or given up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from oncekeeper.chaos.simulation.machines.loop import ProcessLoop, Scheduler
from oncekeeper.chaos.simulation.machines.network import Network, Path
from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.raft.stored.rows import ListState, Row, RowBody, SnapshotHead, decode, encode
from oncekeeper.raft.stored.store import Load, NewRows, RowLost, RowTrimmed, StoreAway

OUTAGE = "the database is away for long"
ANSWER_S = 1.5
RESEND_S = 0.2
PAGE_ROWS = 7


class SimulatedDatabase:
    def __init__(self, scheduler: Scheduler, wall_ms: Callable[[], int]) -> None:
        self.scheduler = scheduler
        self._wall_ms = wall_ms
        self._rows = [Row(0, 0, 0, "", b""), Row(1, 1, 0, "1", encode(RowBody()))]
        self.snapshot: tuple[bytes, bytes] | None = None
        self.connections: list[DatabaseLink] = []
        self.origin = self.starts = 1
        self.down_until = 0.0

    def restart(self, at: float, is_another_server: bool = False) -> None:
        self.starts += 1
        self.origin += is_another_server
        self.down_until = max(self.down_until, at)

    def exchange(self, known: tuple[int, int] | None, nonce: int, body: bytes | None) -> NewRows:
        rows = self._rows
        first = self._rows[0].number
        if known is not None and known[0] < first:
            raise RowTrimmed
        if known is not None and (known[0] > rows[-1].number or rows[known[0] - first].nonce != known[1]):
            raise RowLost
        if body is not None:
            rows.append(Row(rows[-1].number + 1, nonce, self._wall_ms(), str(self.origin), body))
        return NewRows([] if known is None else rows[known[0] - first + 1 :][:PAGE_ROWS], rows[-1].number)

    def put_snapshot(self, head: SnapshotHead, state: bytes) -> None:
        if (covered := head.standing.number - self._rows[0].number) > 0:
            self.snapshot = encode(head), state
            del self._rows[:covered]


class DatabaseLink:
    """RowStore (raft/stored/store.py)."""

    def __init__(
        self, database: SimulatedDatabase, network: Network, loop: ProcessLoop, name: str, others: list[str]
    ) -> None:
        self._database = database
        self._scheduler = database.scheduler
        self._actor = network.actor
        self._loop = loop
        self._out = [network.path(name, other) for other in others]
        self._back = [network.path(other, name) for other in others]
        self.on_told: Callable[[int], None] = lambda number: None
        database.connections = [*(each for each in database.connections if not each._loop.dead), self]

    def _travel(self, paths: list[Path], arrive: Callable[[], None]) -> None:
        if all(path.cut for path in paths):
            self._scheduler.after(RESEND_S, self._actor, self._travel, paths, arrive)
        else:
            path = min(paths, key=lambda each: each.latency_s)
            self._scheduler.after(
                path.latency_s + path.jitter_s * self._scheduler.random.random(), self._actor, arrive
            )

    def _answer(self, act: Callable[[Any], None], value: object) -> None:
        self._travel(self._back, lambda: self._scheduler.after(0.0, self._loop, self._loop.enter, act, value))

    async def _ask[T](self, statement: Callable[[], T]) -> T:
        database = self._database
        starts = self._database.starts
        answer: asyncio.Future[T | Exception] = self._loop.create_future()

        def run() -> None:
            try:
                if database.starts != starts or self._scheduler.now < database.down_until:
                    raise StoreAway("simulated: the server is down")
                self._answer(answer.set_result, statement())
            except (StoreAway, RowLost, RowTrimmed) as error:
                self._answer(answer.set_result, error)

        self._travel(self._out, run)
        await asyncio.wait([answer], timeout=ANSWER_S)
        if not answer.done() or database.starts != starts:
            raise StoreAway("simulated: no answer")
        if isinstance(found := answer.result(), Exception):
            raise found
        return found

    async def connect(self) -> None:
        pass

    async def exchange(self, known: ListState | None, nonce: int, body: bytes | None) -> NewRows:
        place = None if known is None else (known.number, known.nonce)
        return await self._ask(lambda: self._database.exchange(place, nonce, body))

    def announce(self, number: int) -> None:
        for other in self._database.connections:
            if other is not self and self._scheduler.random.random() < 0.9:
                other._answer(other.on_told, number)

    async def read_snapshot(self, load: Load) -> tuple[SnapshotHead, Callable[[], None]] | None:
        if (found := await self._ask(lambda: self._database.snapshot)) is None:
            return None
        return decode(found[0], SnapshotHead), await self._loop.run_in_executor(
            None, load, ByteReader.of(found[1])
        )

    async def write_snapshot(self, standing: ListState, pieces: Iterable[bytes]) -> int:
        state = await self._loop.run_in_executor(None, b"".join, pieces)
        await self._ask(lambda: self._database.put_snapshot(SnapshotHead(standing, len(state)), state))
        return len(state)

    def close(self) -> None:
        self.on_told = lambda number: None
