"""Simulates a recovery of a cluster whose delayed tasks were rescheduled between the copies of its ledger and log.

In each of three rounds, some tasks are moved to an earlier or a later time. One of the two copies is made after the
last round, so together they know each task's time. Then no task may start early, late or twice. Only those that
were due before the loss may be in doubt. generations.py has the two clusters.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from oncekeeper.chaos.simulation.generations import (
    EMPTY,
    KEPT,
    OLDER,
    Disaster,
    DisasterRun,
    GenerationOutcome,
    snapshot_of,
    tell,
)
from oncekeeper.chaos.simulation.machines.machine import Machine
from oncekeeper.chaos.simulation.world import PARTITIONS
from oncekeeper.dedup.ids import Ids, TaskId, id_text, keyed_id
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import ApiError
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.operations.reschedule import reschedule

ROUNDS = 3
TASKS = 36
LATER_MS = (20_000, 24_000, 28_000)  # due times after the recovery, counted from the submit
OFF_MS = 1_500  # how far a start may be from its time, because the machines' clocks drift


class _Run(DisasterRun):
    def run(self) -> None:
        first = self.first
        draw = self.scheduler.random
        first.start()
        self._wait(lambda: len(first.working) == 3, 10)
        began_ms = self.wall_ms()
        due_ms = dict.fromkeys(self._submit_delayed(began_ms + LATER_MS[1]), began_ms + LATER_MS[1])
        ledgers: list[Callable[[Machine], None]] = []
        logs: list[bytes] = []
        for _ in range(ROUNDS):
            self._wait(lambda: False, 2.5)
            ledgers.append(snapshot_of(first.nodes.machines["n1"]))
            logs.append(self.database.serialize())
            for task in draw.sample(list(due_ms), TASKS // 2):
                to_ms = draw.choice([self.wall_ms() + 800, *(began_ms + ms for ms in LATER_MS)])
                self._move(task, to_ms, due_ms)
            self._wait(lambda: False, 0.5)
        ledger = draw.choice(ledgers) if self.loss.log == KEPT else snapshot_of(first.nodes.machines["n1"])
        self._wait(lambda: False, 1.5)
        first.stop()
        lost_ms = self.wall_ms()
        self._wait(lambda: False, 1.2)
        if self.loss.log == OLDER:
            self.database.deserialize(draw.choice(logs))
        if self.loss.log == OLDER or draw.random() < 0.5:
            self.log_life += 1
        ledger(self.second.nodes.machines["n1"])
        started_ms: dict[TaskId, int] = {}
        self.second.world.watch(
            "start", lambda _, work: started_ms.update(dict.fromkeys(work.ids, self.wall_ms()))
        )
        self._begin_again()
        self._wait(lambda: self.wall_ms() > began_ms + max(LATER_MS) + OFF_MS, 60)
        self._judge([])
        for task, ms in due_ms.items():
            if ms > lost_ms and abs(started_ms.get(task, 0) - ms) > OFF_MS:
                self.outcome.wrong.append(f"{id_text(task)} did not start at its time")

    def _submit_delayed(self, due_ms: int) -> list[TaskId]:
        """In half of the partitions, tasks that wait for a limit come first, and hold back the position."""
        now_ms = self.wall_ms()

        def batch(handler: str, names: range, due_ms: int = 0) -> TaskBatch:
            ids = Ids(keys=tuple(keyed_id("default", f"{handler}-{name}") for name in names))
            bodies = (b"{}",) * len(ids)
            return TaskBatch(
                queue="default", handler=handler, ids=ids, bodies=bodies, submitted_ms=now_ms, due_ms=due_ms
            )

        delayed = [(at % PARTITIONS, batch("quick", range(at, at + 1), due_ms)) for at in range(TASKS)]
        limited = [(at, batch("limited", range(at, 200, PARTITIONS))) for at in range(PARTITIONS // 2)]
        self.programs.append_to([*limited, *delayed])
        self.first.world.wake(frozenset(range(PARTITIONS)))
        return [task for _, each in delayed for task in each.ids]

    def _move(self, task: TaskId, to_ms: int, due_ms: dict[TaskId, int]) -> None:
        """Begins a reschedule, and notes its time in ``due_ms`` once it has succeeded."""
        process = self.first.nodes.processes[self.scheduler.random.choice(self.first.world.first)]

        assert process.node is not None
        node = LocalNodeApi(process.node)

        async def move() -> None:
            with contextlib.suppress(ApiError):  # it has run already
                await reschedule(node, task, to_ms)
                due_ms[task] = to_ms

        process.loop.enter(process.loop.create_task, move())


def run_reschedules(
    log: str, seed: int, plant: Callable[[], Any] = contextlib.nullcontext
) -> GenerationOutcome:
    """``log``: KEPT, with a ledger from before one of the rounds; or OLDER, with a ledger from after the last."""
    return tell(lambda run: run.run(), Disaster((OLDER, EMPTY, EMPTY), log), seed, plant, _Run)
