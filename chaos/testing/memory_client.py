"""The client of an in-memory cluster: applications submit through it as through the real one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from oncekeeper.chaos.testing.facts import facts_of
from oncekeeper.chaos.testing.memory_runs import RunUntil, ask_about_run
from oncekeeper.chaos.testing.schedules import cancel, close, reschedule, retry
from oncekeeper.chaos.testing.world import MemoryWorld
from oncekeeper.client import Client
from oncekeeper.connection.discovery import Cluster
from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import InvalidTask, Refused, ResultLost, ResultTimeout, TaskCancelled, TaskFailed
from oncekeeper.log.port import ReturnMark, TaskLog
from oncekeeper.log.run_port import PageWrite
from oncekeeper.message.envelope import TaskBatch, time_text
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.operations.first_tasks import open_task
from oncekeeper.node.views.task.results import finished_attempt
from oncekeeper.node.views.task.state import ShownState
from oncekeeper.node.views.task.summary import summary
from oncekeeper.node.views.task.why import story
from oncekeeper.raft.ledger.answers import Allocated
from oncekeeper.raft.ledger.commands import AllocateIds
from oncekeeper.submits.id_source import IdSource
from oncekeeper.submits.unique import FirstIds


class _Ids(IdSource):
    """Fetches exactly as many ids as a submit needs, so that ids are 1, 2, 3, ..."""

    def take(self, count: int) -> Ids:
        return Ids((self._fetch(count),))


class _FirstIds(FirstIds):
    """The nodes do nothing until the test lets them run. So this cannot wait until they have merged a task, and
    remembers the task that will get the permit instead."""

    def __init__(self, world: MemoryWorld) -> None:
        self._world = world
        self._stored: dict[bytes, TaskId] = {}  # by value
        self._stored_ms: dict[bytes, int] = {}  # when the last task of each value was stored

    def find(self, handler: str, body: bytes, own: TaskId | None = None) -> TaskId | None:
        info = self._world.infos.get(handler)
        ledger = self._world.ledger
        if info is None or (rule := parse_rule(info.per)) is None or not rule.unique:
            return None
        (value,) = value_keys(rule, handler, [body])
        if info.expires_ms:
            return None if own is None else self._first_unless_expired(value, own, info.expires_ms)
        if own is not None:
            self._stored[value] = own
            return None
        if (first := open_task(ledger, info, body)) is not None:
            return first
        first = self._stored.get(value)
        return first if first is not None and ledger.describe(first).state == "new" else None

    def _first_unless_expired(self, value: bytes, own: TaskId, expires_ms: int) -> TaskId | None:
        """Each task with an expiry is stored, because it keeps the first one from expiring."""
        has_expired = self._stored_ms.get(value, 0) + expires_ms < self._world.wall_ms
        self._stored_ms[value] = self._world.wall_ms
        if not has_expired and self._world.ledger.describe(first := self._stored[value]).state == "new":
            return first
        self._stored[value] = own
        return None


class InMemoryClient(Client):
    _runs_while_asked = True

    def __init__(
        self,
        world: MemoryWorld,
        run_until_settled: Callable[[TaskId, float | None], None],
        run_until: RunUntil,
    ) -> None:
        self._world = world
        self._run_until = run_until
        self._run_until_settled = run_until_settled
        super().__init__(Cluster(directory=None, urls=("memory",), token=""))

    def _start(self) -> None:
        super()._start()
        self._ids = _Ids(self._allocate)
        self._firsts = _FirstIds(self._world)
        self._by = "a test"

    def _allocate(self, count: int) -> tuple[int, int]:
        (answer,) = self._world.propose((AllocateIds(count),))
        assert isinstance(answer, Allocated)
        return answer.start, answer.count

    def _post(self, batches: Sequence[TaskBatch], ids: Ids, together: bool = False) -> int:
        appended, known = self._world.log.append_new(batches)
        self._world.tell_grown({each.partition for each in appended})
        return len(known)

    @property
    def has_marks(self) -> bool:
        return True

    def _append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> bool:
        return self._world.append_once(batches, mark)

    def _append_pages(self, writes: Sequence[PageWrite]) -> list[bool]:
        are_stored, appended = self._world.log.append_pages(writes)
        self._world.tell_grown({each.partition for each in appended})
        return are_stored

    def _ask_about_run(self, method: str, run: str, what: str, given: Mapping[str, Any]) -> dict[str, Any]:
        return ask_about_run(self._world, self._run_until, run, what, given)

    def with_log[T](self, act: Callable[[TaskLog], T]) -> T:
        return act(self._world.log)

    def queue_of(self, handler: str) -> str:
        info = self._world.infos.get(handler)
        if info is None:
            names = ", ".join(sorted(self._world.infos)) or "none"
            raise InvalidTask("handler", f"{handler!r} is not registered; this cluster has: {names}")
        return info.queue

    def _declared_queue(self, handler: str) -> str:
        return self.queue_of(handler)

    def _rule_of(self, handler: str) -> str:
        info = self._world.infos.get(handler)
        return "" if info is None else info.per

    def _task_unsearched(self, task_id: TaskId) -> dict[str, Any]:
        return self.task(task_id)

    def _task_with_message(self, task_id: TaskId) -> None:
        return None

    def task(self, task_id: TaskId) -> dict[str, Any]:
        facts = facts_of(self._world, task_id)
        run = facts.lead or facts
        attempts = [
            {
                "attempt": each.attempt,
                "fence": each.fence,
                "node": each.node,
                "started": time_text(each.started_ms),
                "ended": time_text(each.ended_ms),
                "ending": each.ending.name.lower(),
                "result": msgspec.json.decode(each.results[0]) if each.results else None,
                "error": each.error or None,
                "trace": each.trace or None,
            }
            for each in run.attempts
        ]
        return {
            "id": id_text(task_id),
            "state": facts.state.value,
            "handler": facts.handler,
            "queue": facts.queue,
            "key": facts.key or None,
            "body": None if facts.batch is None else msgspec.json.decode(facts.batch.bodies[0]),
            "priority": None if facts.batch is None else facts.batch.priority,
            "submitted": time_text(facts.submitted_ms),
            "due": time_text(facts.due_ms),
            "node": run.standing.node or None,
            "attempts": attempts,
            "closed": run.standing.is_closed,
            "merged_into": None if facts.lead is None else id_text(run.id),
        }

    def why(self, task_id: TaskId) -> dict[str, Any]:
        facts = facts_of(self._world, task_id)
        return self.task(task_id) | {"summary": summary(facts), "story": story(facts)}

    def cancel(self, task_id: TaskId, running: bool = False) -> str:  # no task stays running here
        cancel(self._world, task_id)
        return self._state(task_id)

    def wall_ms(self) -> int:
        return self._world.wall_ms

    def _reschedule(self, task_id: TaskId, due_ms: int) -> None:
        self._state(task_id)  # raises UnknownTask
        if not reschedule(self._world, task_id, due_ms):
            raise Refused(f"cannot reschedule: it is {self._state(task_id)}", 409)

    def retry(self, task_id: TaskId) -> str:
        retry(self._world, task_id)
        return self._state(task_id)

    def close_letter(self, task_id: TaskId, reason: str = "") -> str:
        close(self._world, task_id, reason)
        return self._state(task_id)

    def _state(self, task_id: TaskId) -> str:
        return facts_of(self._world, task_id).state.value

    async def result_async(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        return self.result(task_id, timeout_s)

    def result(self, task_id: TaskId, timeout_s: float | None = None) -> Any:
        """Runs the cluster until the task has ended; ``timeout_s`` is virtual."""
        text = id_text(task_id)
        self._state(task_id)  # raises UnknownTask
        self._run_until_settled(task_id, timeout_s)
        facts = facts_of(self._world, task_id)
        if facts.lead is not None:
            if facts.standing.into is None:  # it has ended, but its lead may have been retried
                self._run_until_settled(facts.lead.id, timeout_s)
            facts = facts_of(self._world, facts.lead.id)
        match facts.state:
            case ShownState.EXECUTED:
                attempt = finished_attempt(facts.attempts)
                if attempt is None or (attempt.error and not attempt.results):
                    note = (
                        attempt.error if attempt is not None else "evidence settled it, and nobody reported"
                    )
                    raise ResultLost(f"task {text} took effect; its result is lost: {note}")
                return msgspec.json.decode(attempt.results[0]) if attempt.results else None
            case ShownState.DEAD:
                errors = [each.error for each in facts.attempts if each.error]
                reason = errors[-1] if errors else facts.parked_reason
                raise TaskFailed(f"task {text} is a dead letter: {reason}")
            case ShownState.CANCELLED if facts.standing.is_closed:
                raise TaskCancelled(f"task {text} was a dead letter, and was closed: {facts.parked_reason}")
            case ShownState.CANCELLED:
                raise TaskCancelled(f"task {text} was cancelled before it started")
            case state:
                told = " ".join(story(facts)[-1:])
                raise ResultTimeout(f"task {text} is {state}: {told}")
