"""The shared writer (node/writer/), and how simulated programs reach the log through it.

The writer's round, the group commit, and what a program does after the answer are the real code. The socket is
simulated, and so are the faults: the writer dies at any step, or is so slow that programs give up, or the log
fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from random import Random
from typing import cast

from msgspec.structs import replace

from oncekeeper.chaos.simulation import expected_outcomes
from oncekeeper.chaos.simulation.machines.loop import ProcessLoop
from oncekeeper.chaos.simulation.world import PARTITIONS, World
from oncekeeper.dedup.ids import TaskId
from oncekeeper.log import group_commit
from oncekeeper.log.group_commit import Batches, Committed, Outcome
from oncekeeper.log.partitioning import partition_of_key
from oncekeeper.log.port import Appended, TaskLog, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.writer import rounds
from oncekeeper.storing import committer
from oncekeeper.storing.writer_protocol import MAYBE_STORED

ROUND_S = 0.002
ANSWER_S = 0.3
TROUBLE = 0.12
"""How often each kind of trouble hits a round, until the run's faults are healed."""

_Answer = asyncio.Future[list[int | None]]


class _WriterDied(BaseException):
    pass


class SimulatedWriter:
    def __init__(self, world: World, loop: ProcessLoop, seed: int) -> None:
        # Its own random numbers, so that it does not change those of the rest of the run.
        self.random = Random(f"writer {seed}")
        self.rounds = 0
        """How many rounds have begun, and not ended."""
        self._world = world
        self._loop = loop
        self._arrived: list[tuple[Sequence[Batches], _Answer]] = []
        self._tries = 0
        self._steps_left = -1  # until the writer dies

    # --- a program ----------------------------------------------------------------------------------------------

    async def store(self, batches: Sequence[TaskBatch]) -> list[Outcome]:
        """Stores the single submits of one program's threads, and lets the judge check what they are told."""
        # Each try has a submitter's name of its own, so the log shows which try has stored a task.
        self._tries += 1
        batches = [replace(each, submitted_by=f"{self._tries}.{at}") for at, each in enumerate(batches)]
        submits = [[each] for each in batches]
        answer: _Answer = self._loop.create_future()
        if not self._arrived:
            self._begin_round()
        self._arrived.append((submits, answer))
        await asyncio.wait([answer], timeout=ANSWER_S)
        answers = answer.result() if answer.done() else [MAYBE_STORED] * len(submits)
        outcomes = committer.after_answer(submits, answers, lambda left: self._commit(left).outcomes)
        for batch, outcome in zip(batches, outcomes, strict=True):
            expected_outcomes.check(self._world.judge, self._world.log, batch, outcome)
        return outcomes

    # --- the writer ---------------------------------------------------------------------------------------------

    def _begin_round(self) -> None:
        self.rounds += 1
        is_late = self._has_trouble()
        if is_late:
            self._world.judge.reached.add("the writer is late")
        self._loop.call_later(ROUND_S + 2 * ANSWER_S * is_late, self._serve)

    def _serve(self) -> None:
        arrived = self._arrived
        self._arrived = []
        steps = self.random.choice((0, self.random.randint(1, len(arrived))))
        self._steps_left = steps if self._has_trouble(3) else -1
        requests = [rounds.Request(submits, partial(self._answer, answer)) for submits, answer in arrived]
        try:
            rounds.serve_round(requests, self._commit_or_die)
        except _WriterDied:
            for submits, answer in arrived:
                if not answer.done():  # its connection has ended
                    answer.set_result([MAYBE_STORED] * len(submits))
        self.rounds -= 1

    def _commit_or_die(self, submits: Sequence[Batches]) -> Committed:
        self._step("before its commit")
        return self._commit(submits)

    def _answer(self, answer: _Answer, known: list[int | None]) -> None:
        self._step("before an answer")
        answer.set_result(known)

    def _step(self, where: str) -> None:
        self._steps_left -= 1
        if self._steps_left == -1:
            self._world.judge.note("writer", "KILL", None, where)
            self._world.judge.reached.add(f"the writer dies {where}")
            raise _WriterDied

    def _has_trouble(self, weight: int = 1) -> bool:
        world = self._world
        is_calm = not world.options.faults or world.scheduler.now >= world.healed_s
        return not is_calm and self.random.random() < weight * TROUBLE

    # --- the log, as the writer and the programs have it --------------------------------------------------------

    def _commit(self, submits: Sequence[Batches]) -> Committed:
        done = group_commit.store_together(cast(TaskLog, self), submits)
        if done.grown:
            self._world.wake(frozenset(done.grown))
        return done

    def known(self, batches: Sequence[TaskBatch]) -> set[TaskId]:
        return self._world.log.known(batches)

    def commit_group(self, batches: Sequence[TaskBatch]) -> frozenset[str]:
        return self._world.log.commit_group(batches)

    def append_singles(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId]]:
        stored = self.append_new(batches)
        self._world.judge.reached.add("single submits share a commit")
        return stored

    def append_new(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId]]:
        world = self._world
        fails = self._has_trouble(2) or self.random.random() < world.log_fails
        if fails and self.random.random() < 0.6:
            raise self.random.choice((Unsent, Unsent, UnknownAppend))("simulated: nothing was written")
        appended, known = world.seen_appended(lambda: world.log.append_new(batches))
        for key in (key for batch in batches for key in batch.ids.keys if batch.keys):
            if world.log.find(key)[0].partition != partition_of_key(key, PARTITIONS):
                world.judge.reached.add("a key lies in another partition")
        if fails:
            raise UnknownAppend("simulated: stored, and the answer was lost")
        return appended, known
