"""One simulated node's access to the run's task log. Its writes may fail, and the node may die right after a
write."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from oncekeeper.chaos.simulation.machines.loop import Killed
from oncekeeper.chaos.simulation.world import NodeIncarnation, World
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import WaitsFor, WaitStore, waits_for
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.node.effects.log_access import NearLog
from oncekeeper.node.ports import OnRead, ReadSpan


class NodeLog(NearLog):
    """The task log as one node uses it. Reads usually happen at once, and writes in a thread. Writes may fail, or
    have an unknown outcome."""

    def __init__(self, world: World, process: NodeIncarnation) -> None:
        self.reader: TaskLog = world.log_of(process.name)
        self._world = world
        self._process = process
        self._writer = _Writer(world, process)

    def read(self, wanted: ReadSpan, answer: OnRead, failed: Callable[[LogUnusable], None]) -> None:
        """The store of delayed tasks may answer before a slow read, as it does with Kafka or PostgreSQL."""
        if not self._world.read_s_max:
            super().read(wanted, answer, failed)
            return
        delay_s = self._world.read_s_max * self._world.random.random()
        self._process.loop.call_later(delay_s, super().read, wanted, answer, failed)

    async def run[T](self, work: Callable[[Any], T]) -> T:
        result: T = await self._process.loop.run_in_executor(None, work, self._writer)
        return result

    def close(self) -> None:
        pass


class _Writer:
    """Each write happens completely or not at all. The node may die between two writes."""

    def __init__(self, world: World, process: NodeIncarnation) -> None:
        self.world = world
        self.process = process
        self._log = world.log_of(process.name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)

    def write[T](self, name: str, act: Callable[..., T], *args: Any) -> T:
        world = self.world
        process = self.process
        if process.loop.dead:
            raise Killed
        draw = world.random.random()
        if draw < world.log_fails:
            if draw < world.log_fails / 2:
                raise Unsent("simulated: the log's disk is full")
            act(*args)
            raise UnknownAppend("simulated: stored, and the answer was lost")
        result = act(*args)
        if world.kill_after_write == name:
            world.kill_after_write = ""
            world.judge.note(process.name, "KILL", None, f"after its {name}")
            process.strike()
            raise Killed
        return result

    def append(self, batches: Any) -> Any:
        return self.write("append", self.world.append, batches)

    def append_to(self, batches: Any) -> Any:
        log = self._log
        world = self.world
        return self.write("append_to", lambda: world.seen_appended(lambda: log.append_to(batches)))

    def commit(self, positions: Any) -> None:
        judge = self.world.judge

        def store() -> None:
            self._log.commit(positions)
            judge.positions_stored(positions)

        judge.committing(self.process.name, dict(positions))
        self.write("commit", store)

    def park(self, tasks: Any) -> None:
        self.write("park", self._log.park, tasks)

    def drop_parked(self, tasks: Any) -> None:
        self.write("drop_parked", self._log.drop_parked, tasks)

    @property
    def delays(self) -> _DelayWriter:
        return _DelayWriter(self, self._log.delays)


class _DelayWriter:
    """The writing half of the store of delayed tasks."""

    def __init__(self, writer: _Writer, store: WaitStore) -> None:
        self._writer = writer
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def defer(self, tasks: Any) -> None:
        def store() -> None:
            self._store.defer(tasks)
            for each in tasks:
                starts.stored(self._writer.process.name, each.batch.ids, each.due_ms)

        starts = self._writer.world.judge.expected_starts
        self._writer.write("defer", store)
        if any(waits_for(each.due_ms) is WaitsFor.VALUE for each in tasks):
            self._writer.world.happened("line stored", self._writer.process)

    def move(self, places: Any, due_ms: int, was_ms: int | None = None) -> Any:
        self._writer.world.happened("moved")
        return self._writer.write("move", self._store.move, places, due_ms, was_ms)

    def drop(self, places: Any) -> Any:
        self._writer.world.judge.dropping(self._writer.process.name, places)
        return self._writer.write("drop", self._store.drop, places)

    def enqueue(self, rows: Any) -> Any:
        world = self._writer.world
        return self._writer.write("enqueue", lambda: world.seen_appended(lambda: self._store.enqueue(rows)))
