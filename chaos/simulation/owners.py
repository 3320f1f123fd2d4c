"""Some simulated handlers submit tasks. The product's own code gathers and stores them
(oncekeeper/submits/owned.py).

Each attempt submits tasks with new ids, so the judge can see which attempt submitted a task.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any
from zlib import crc32

from oncekeeper.chaos.simulation.workload import POLICY
from oncekeeper.chaos.simulation.world import EPOCH_MS, World
from oncekeeper.client import Client
from oncekeeper.connection.discovery import Cluster
from oncekeeper.context import CurrentTask, TaskHost
from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.errors import AlreadyExecuted
from oncekeeper.handlers import Handler
from oncekeeper.log.port import ReturnMark, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.submits.id_source import IdSource
from oncekeeper.worker.attempts import hosts
from oncekeeper.worker.handlers import calls_of
from oncekeeper.worker.messages import Work
from oncekeeper.worker.results import KeptResults

PARENTS = ("pay", "mail", "count", "bad")
CHILDREN = ("pay", "mail", "count")
MERGING = ("index", "refresh", "save")
SLOW_CHILDREN = ("slow", "crunch")
"""The children of handlers whose tasks are merged. Some outlast the ledger's memory of the merge."""


class _Raised(Exception):
    """The simulated handler has failed."""


class _RandomIds(IdSource):
    def __init__(self, random: Random) -> None:
        super().__init__(lambda _: (0, 0))
        self._draw = random

    def take(self, count: int) -> Ids:
        return Ids(keys=tuple(self._draw.getrandbits(128).to_bytes(16, "big") for _ in range(count)))


class _WorkerClient(Client):
    """Writes to the log of the run, and tells the judge."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._random = random
        super().__init__(Cluster(directory=None, urls=("simulated",), token=""))

    def _start(self) -> None:
        super()._start()
        self._ids = _RandomIds(self._random)
        self._by = ""

    @property
    def has_marks(self) -> bool:
        return True

    def wall_ms(self) -> int:
        return 0

    def _rule_of(self, handler: str) -> str:
        return ""  # there is no node to ask

    def _missing_for_marks(self) -> str:
        return ""

    def with_log[T](self, act: Callable[[TaskLog], T]) -> T:
        return act(self._world.log)

    def _append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> bool:
        log = self._world.log
        return self._told(batches, self._world.seen_appended(lambda: log.append_once(batches, mark)))

    def _post(self, batches: Sequence[TaskBatch], ids: Ids, together: bool = False) -> None:
        self._told(batches, self._world.append(batches))

    def _told(self, batches: Sequence[TaskBatch], appended: Any) -> bool:
        if appended is None:
            return False
        judge = self._world.judge
        for batch in batches:
            judge.expected_dependents.stored(batch.ids)
            judge.history.submit(batch.ids, POLICY[batch.handler], acknowledged=True, t_ns=judge.t_ns)
        self._world.wake(frozenset(place.partition for place in appended))
        return True


class Owners:
    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        # Separate random numbers, so that these handlers do not change those of the rest of the run.
        self._random = Random(f"owners {seed}")
        self._client = _WorkerClient(world, self._random)
        self._host = TaskHost(KeptResults(lambda: self._client, {}))

    def run(self, work: Work, task_id: TaskId, effect: Callable[[], None] | None) -> None:
        """Runs a handler to its end. ``effect`` makes the handler's effect; if it is None, the handler raises."""
        expected = self._world.judge.expected_dependents
        # Only a handler with on_doubt="rerun" can run again after it has returned, so all its tasks submit.
        is_chosen = POLICY.get(work.handler) == "rerun" or crc32(id_text(task_id).encode()) % 3 == 0
        merges = work.handler in MERGING
        has_children = self._world.has_flows and (merges or (work.handler in PARENTS and is_chosen))
        has_successors = task_id in self._world.values.tasks and crc32(id_text(task_id).encode()) % 8 == 0
        has_successors |= work.handler == "refresh" and not has_children
        if not (has_children or has_successors) or expected.is_owned(task_id):
            if effect is not None:
                effect()
            return

        def function() -> None:
            if has_children:
                child = self._random.choice(SLOW_CHILDREN if merges else CHILDREN)
                ids = self._client.send(child, [b"{}"] * self._random.choice((1, 2, 5)))
                expected.submits(task_id, work.fence, ids)
            for _ in range(self._random.choice((1, 1, 2)) * has_successors):
                expected.submits(task_id, work.fence, self._submit_successor(task_id))
            if effect is None:
                raise _Raised
            effect()
            expected.returns(task_id, work.fence)

        calls = calls_of(Handler(f"sim.{work.handler}", function, on_doubt=POLICY[work.handler]))
        task = CurrentTask(task_id, work.handler, work.fence, work.attempt)
        hosts.append(self._host)
        try:
            calls.run(task, calls.decode(b"{}"))
        except _Raised:
            expected.reached("a handler that submits raises")
        except AlreadyExecuted:
            expected.reached("a handler that submits does not run again")
        finally:
            hosts.remove(self._host)

    def _submit_successor(self, task_id: TaskId) -> Ids:
        """Submits a task with the handler and the value of the running one."""
        own = self._world.values.tasks[task_id]
        name = own.batch.handler
        queue = own.batch.queue
        bodies = (own.batch.bodies[own.position],)
        per = self._world.declared_rule(name)
        now_ms = EPOCH_MS + int(1000 * self._world.scheduler.now)
        ids = self._client.send(name, bodies, queue=queue, per=per, submitted_ms=now_ms)
        batch = TaskBatch(queue=queue, handler=name, ids=ids, bodies=bodies, per=per, submitted_ms=now_ms)
        self._world.values.submitting(batch, own.rule, [own.value])[0].parent = task_id
        self._world.judge.reached.add("a handler submits its successor")
        return ids
