"""Appends parked tasks to the log again, once the ledger lets them run. Only the Raft leader does this.

A dead task that somebody retries, and a task in doubt that somebody resolves as "not executed", are free in the
ledger, but the log's position has passed them long ago. So the leader appends them again under the same id, and
only then drops them from the store of parked tasks. It drops exactly the version that it read: a task that ran and
died again in between was parked anew, and stays.

A crash between the two steps appends a task twice. That is harmless, because only one claim wins. A crash before
the first step leaves the task parked, and the next sweep finds it. The order of the resolution and the append does
not matter, because only the ledger decides what may run.

A former owner of the partition may still have the task from its old place, and claim it before the leader has
looked. If that node dies, nobody else has the task. So the leader appends it then, too, but leaves it parked: its
holder may just have parked it anew.

The leader believes positive evidence only: the ledger must say that the task waits because somebody freed it. An id
that the ledger does not know proves nothing, because the ledger forgets dead and cancelled tasks after 35 days.
Dead letters stay parked. One that a person has closed is dropped after a week, so that its error can be read
until then.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from attrs import define, field

from oncekeeper.dedup.claims import merged
from oncekeeper.dedup.ids import NO_IDS, Ids, ids_of
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import InvalidTask
from oncekeeper.log.pages import ParkedCursor, pages
from oncekeeper.log.port import LOADED_AT_ONCE, PAGE_BYTES, ParkedTask, TaskLog
from oncekeeper.message.envelope import ENQUEUED, TaskBatch
from oncekeeper.message.wire import decode_task
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.raft.ledger.ledger import Ledger

SWEEP_MS = 60_000
FREED = frozenset({"revived", "ruled", "testimony", "released", "retry"})
"""Why a parked task may run again, in the words of ``Ledger.describe``.

"released" and "retry" can only follow one of the first three: after the task was freed, a node
claimed it by its old place in the log, and gave it back or failed. The position has passed that
place, so only the parked copy is left.
"""
BY_ID_MAX = 1024  # for more tasks, a sweep of all parked ones needs fewer questions
PAGE = 500


@define(eq=False, slots=False)
class TaskRequeuer:
    """Looks at parked tasks when an event frees them, and at all of them
    when this node becomes the leader and once a minute.

    ``barrier`` waits until our replica of the ledger has caught up, and returns whether it has.

    ``wake`` is called in the log's thread with the partitions that tasks were appended to.
    """

    _ledger: Ledger
    _log: RetryingLog
    _is_leader: Callable[[], bool]
    _barrier: Callable[[], Awaitable[bool]]
    _wake: Callable[[set[int]], None]

    _noted: deque[Ids] = field(factory=deque, init=False)
    _is_looking: bool = field(default=False, init=False)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_MS / 1000)
            if self._is_leader():
                await self.all()

    async def all(self) -> None:
        """Looks at all parked tasks."""
        async for tasks in pages(self._log.run, ParkedCursor(PAGE)):
            await self._sweep(tasks)

    def note(self, ids: Ids) -> bool:
        """Notes tasks that the ledger may have freed. Returns whether the caller must start ``noted``."""
        self._noted.append(ids)
        must_start = not self._is_looking
        self._is_looking = True
        return must_start

    async def noted(self) -> None:
        """Looks at the noted tasks, many at a time. A person may resolve thousands, each with its own event."""
        while self._noted:
            parts = [self._noted.popleft()]
            count = len(parts[0])
            while self._noted and count + len(self._noted[0]) <= BY_ID_MAX:
                parts.append(self._noted.popleft())
                count += len(parts[-1])
            await self.those(merged(parts))
        self._is_looking = False

    async def those(self, ids: Ids) -> None:
        """Looks at these tasks, because the ledger may have freed them."""
        if len(ids) > BY_ID_MAX:
            await self.all()
            return
        while ids:
            tasks, ids = await self._log.run(partial(_found, ids))
            if tasks:
                await self._sweep(tasks, were_freed=True)

    async def _sweep(self, tasks: list[ParkedTask], were_freed: bool = False) -> None:
        # A task is claimed before it is parked. The ledger of a new or a deposed leader may be behind: it does
        # not know the claim yet, and would bring back a task that its holder is just parking.
        while not await self._barrier():
            if not self._is_leader():
                return  # the next leader looks at all parked tasks
        again, drop = sort_parked(self._ledger, tasks)
        if taken := [task for task in tasks if self._is_taken(task, were_freed)]:
            await self._log.run(lambda log: _append(log, taken, self._wake))
        if again:
            await self._log.run(lambda log: append_again(log, again, self._wake))
        if drop:
            await self._log.run(lambda log: log.drop_parked(drop))

    def _is_taken(self, task: ParkedTask, was_freed: bool) -> bool:
        standing = self._ledger.describe(task.id)
        return (
            was_freed if standing.state == "claimed" else standing.state == "suspect" and not standing.held_by
        )


def _found(ids: Ids, log: TaskLog) -> tuple[list[ParkedTask], Ids]:
    """Returns a page of the parked tasks among ``ids``, and the ids that were not looked for yet."""
    tasks: list[ParkedTask] = []
    at = 0
    count = len(ids)
    while at < count and sum(len(task.message) for task in tasks) < PAGE_BYTES:
        some = ids.part(at, min(LOADED_AT_ONCE, count - at))
        at += len(some)
        with suppress(KeyMissing):  # ``all`` finds them when the key is there
            tasks += log.find_parked(some)
    return tasks, ids.part(at, count - at) if at < count else NO_IDS


def sort_parked(ledger: Ledger, tasks: Sequence[ParkedTask]) -> tuple[list[ParkedTask], list[ParkedTask]]:
    """Returns the tasks to append again, and those to drop only. The others stay parked."""
    again: list[ParkedTask] = []
    drop: list[ParkedTask] = []
    closed_before_ms = ledger.now_ms - ledger.settings.closed_retention_ms // 5
    for task in tasks:
        standing = ledger.describe(task.id)
        if standing.state == "waiting" and standing.why in FREED:
            again.append(task)
        elif (
            standing.state == "executed"
            or (task.kind == "suspect" and standing.state == "dead")
            or (standing.is_closed and standing.since_ms <= closed_before_ms)
        ):
            drop.append(task)
    return again, drop


def append_again(log: TaskLog, tasks: Sequence[ParkedTask], on_appended: Callable[[set[int]], None]) -> None:
    """Appends the tasks, then drops them from the store of parked tasks. Runs in the log's thread."""
    log.drop_parked(_append(log, tasks, on_appended))


def _append(
    log: TaskLog, tasks: Sequence[ParkedTask], on_appended: Callable[[set[int]], None]
) -> list[ParkedTask]:
    batches: list[TaskBatch] = []
    kept: list[ParkedTask] = []
    for task in tasks:
        try:
            batches.append(decode_task(task.message))
        except InvalidTask:
            continue  # it could not be decoded when it was read either, so it stays parked
        kept.append(task)
    # Another sweep of the same tasks may have been faster. A late copy would undo a reschedule of its task.
    if delayed := [batch.ids for batch in batches if batch.due_ms and batch.then != ENQUEUED]:
        ids = {task_id for each in delayed for task_id in each}
        gone = ids - {task.id for task in log.find_parked(ids_of(sorted(ids, key=str)))}
        batches = [batch for batch in batches if gone.isdisjoint(batch.ids)]
    if batches:
        on_appended({place.partition for place in log.append(batches)})
    return kept
