"""Fires the schedules of an in-memory cluster, and cancels, retries and reschedules its tasks. Uses the code of a
real node for that.

Nothing that this code awaits takes time here. So ``at_once`` runs its coroutines to their end where they are
called, whether or not the test has an event loop of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from oncekeeper.chaos.testing.facts import facts_of
from oncekeeper.chaos.testing.loops import beside_the_loop
from oncekeeper.chaos.testing.world import MemoryWorld, WorldAsNode, at_once, refusing
from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import Refused
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.leader.declared_schedules import changes, declared
from oncekeeper.node.leader.schedule_firer import ScheduleFirer
from oncekeeper.node.operations import rule as operations
from oncekeeper.node.operations.cancel import cancel as cancel_task
from oncekeeper.node.operations.close import decide
from oncekeeper.node.operations.give_up_runs import give_up_closed
from oncekeeper.node.operations.reschedule import Rescheduled, Rescheduler
from oncekeeper.node.operations.retry import retry as retry_task
from oncekeeper.node.operations.supply_result import rule_with_result
from oncekeeper.raft.ledger.answers import Answer
from oncekeeper.raft.ledger.commands import Command, Verdict

LATE_MS = 30_000  # a node's default


class MemoryScheduleFirer:
    """Fires schedules as the leader does, while at least one node lives. Times that pass while all nodes are dead
    are missed."""

    def __init__(self, world: MemoryWorld) -> None:
        self._world = world
        self.fired: dict[str, list[TaskId]] = {}
        """For each handler the tasks that its schedule has submitted, in their order."""
        self._driver = ScheduleFirer(
            world.ledger,
            node="test",
            late_ms=LATE_MS,
            wall_ms=lambda: world.wall_ms,
            is_leader=self._is_led,
            barrier=self._barrier,
            propose=self._propose,
            append=self._append,
            spawn=at_once,
            notes={},
            handlers=lambda: world.infos,
        )

    def declare(self) -> None:
        """Puts the schedules of all handlers into the ledger, because a new application may have some."""
        world = self._world
        if found := changes(world.ledger, declared(world.infos), "node test", world.wall_ms):
            world.propose(tuple(found))

    def turn(self) -> None:
        """Fires all schedules that are due."""
        if self._is_led() and self._world.ledger.schedules:
            at_once(self._driver.turn())

    @property
    def next_ms(self) -> int | None:
        """Returns when the next schedule fires, by the cluster's clock."""
        at_ms = self._driver.next_ms if self._is_led() else None
        return None if at_ms is None else self._world.now_ms + at_ms - self._world.wall_ms

    def _is_led(self) -> bool:
        return bool(self._world.live())

    async def _barrier(self) -> bool:
        return True

    async def _propose(self, commands: tuple[Command, ...]) -> tuple[Answer, ...]:
        return self._world.propose(commands)

    async def _append(self, batches: Sequence[TaskBatch]) -> None:
        self._world.append(batches)
        for batch in batches:
            self.fired.setdefault(batch.handler, []).extend(batch.ids)


def cancel(world: MemoryWorld, task_id: TaskId) -> None:
    """Cancels a task as a node does. Raises Refused if the task has started or ended."""
    refusing(cancel_task(WorldAsNode(world), task_id, "human:test", handlers=world.infos))
    world.tell_grown(set(range(world.log.partitions)))  # the log may have a task for on_cancelled now


def retry(world: MemoryWorld, task_id: TaskId) -> None:
    """Lets a task run again as a node does. Raises Refused if the task is neither dead nor cancelled."""
    refusing(retry_task(WorldAsNode(world), task_id, "human:test", world.wall_ms))


def close(world: MemoryWorld, task_id: TaskId, reason: str) -> None:
    """Closes a dead letter as a node does. Raises Refused if the task is none."""

    async def work() -> None:
        for error in (await decide(WorldAsNode(world), [task_id], "human:test", reason)).values():
            raise error
        await give_up_closed(WorldAsNode(world), [task_id], world.wall_ms, world.infos)

    refusing(work())


def rule(
    world: MemoryWorld, task_id: TaskId, verdict: Verdict, reason: str, result: bytes | None = None
) -> None:
    """Resolves a task as a node does. Raises Refused if it is not in doubt."""
    fences = {task_id: world.ledger.describe(task_id).fence}
    node = WorldAsNode(world)
    resolve = partial(
        operations.rule,
        node,
        fences,
        verdict,
        "human:test",
        reason,
        now_ms=world.wall_ms,
        handlers=world.infos,
    )
    is_executed = verdict is Verdict.EXECUTED
    outcomes = refusing(rule_with_result(node, fences, result, resolve) if is_executed else resolve())
    if outcomes[task_id] != operations.RULED:
        raise Refused(f"no suspect: it is {facts_of(world, task_id).state}", 409)
    world.tell_grown(set(range(world.log.partitions)))


def reschedule(world: MemoryWorld, task_id: TaskId, due_ms: int) -> bool:
    """Gives a delayed task another due time. Returns False if the task has started, or does not wait for a time."""

    async def tell(name: str, partitions: frozenset[int]) -> bool:
        """Makes a live node forget the due times of these partitions. A dead node need not be told."""
        told = world.nodes[name]
        if told.alive:
            told.feed(m.DelaysChanged(partitions))
            told.answer_all()
        return True

    world.requeue()  # the leader does so at once after a retry
    node = WorldAsNode(world)
    steps = Rescheduler(
        world.ledger,
        propose=node.propose,
        barrier=node.barrier,
        with_log=node.with_log,
        tell=tell,
        wall_ms=lambda: world.wall_ms,
    )
    return beside_the_loop(lambda: asyncio.run(steps.reschedule(task_id, due_ms))) == Rescheduled()
