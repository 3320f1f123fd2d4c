"""Follows which handlers truly run, and compares that with the leases of remote workers (invariants 4, 5 and 9).

- No task starts while an earlier attempt still runs, and no check asks about one that does. This holds on nodes,
  too.
- A task that was claimed for a lease starts only on that worker, and only once under each fence.
- A lease ends only when its worker runs nothing under it. It lapses only after its end by the worker's clock.
- While a lease lives, only an attempt whose process has died is in doubt. So no node's death can cause a doubt.
- No needless doubt: no task is killed before its grace is over, and none is in doubt while it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from oncekeeper.chaos.invariants.task_life import TaskLife
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.simulation.run_record import RunRecord
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.events import LeaseClosed, LeaseOpened


class ExpectedWorkers:
    def __init__(self, record: RunRecord, lives: Mapping[TaskId, TaskLife]) -> None:
        self._record = record
        self._lives = lives
        self.lease_left_ms: dict[str, Callable[[int], int]] = {}
        """For each worker's machine: how long it may still work under a lease, by its own clock."""
        self.leases_must_last = False
        """Nothing happens in this run that may cost a worker its lease."""
        self._hosts: dict[int, str] = {}  # by lease
        self._running: dict[TaskId, tuple[str, int, int]] = {}  # the machine, the fence, and its holder
        self._started: set[tuple[TaskId, int]] = set()
        self._cut_short: set[tuple[TaskId, int]] = set()

    def started(self, host: str, task_id: TaskId, fence: int) -> None:
        self._must_not_run(task_id, f"starts on {host}")
        holder = life.session if (life := self._lives.get(task_id)) is not None else 0
        is_remote = host in self.lease_left_ms
        if self._hosts.get(holder) != (host if is_remote else None):
            self._violated(
                4, task_id, f"starts on {host}, and was claimed for {self._hosts.get(holder, 'a node')}"
            )
        if is_remote and (task_id, fence) in self._started:
            self._violated(4, task_id, f"starts a second time under fence {fence}")
        self._started.add((task_id, fence))
        self._running[task_id] = host, fence, holder

    def checked(self, task_id: TaskId, fence: int) -> None:
        """Two nodes may ask about one doubt, and the second may come after the next attempt has begun. That does no
        harm, because its ruling names the lost claim."""
        if task_id in self._running and self._running[task_id][1] <= fence:
            self._must_not_run(task_id, "is checked")

    def _must_not_run(self, task_id: TaskId, what: str) -> None:
        if task_id in self._running:
            host, fence, _ = self._running[task_id]
            self._violated(5, task_id, f"{what}, and still runs on {host} under fence {fence}")

    def returned(self, task_id: TaskId) -> None:
        self._running.pop(task_id, None)

    def cut_short(self, task_id: TaskId) -> None:
        """The process in which the task ran has died."""
        if (attempt := self._running.pop(task_id, None)) is not None:
            self._cut_short.add((task_id, attempt[1]))

    def fenced(self, host: str, running: Collection[TaskId], early_ms: float) -> None:
        """A process is killed because of its lease, ``early_ms`` before the first deadline of its tasks."""
        if running:
            self._record.reached.add("a task is killed at its deadline")
        if running and early_ms > 1:
            self._record.violated(
                9, f"needless doubt: {host} kills tasks {early_ms:.0f} ms before their deadline", *running
            )
        if self.leases_must_last and host in self.lease_left_ms:
            self._record.violated(9, f"{host} stops its tasks because one node has died")

    def suspected(self, decision: h.Suspected) -> None:
        task_id = decision.id
        if decision.why == "lapsed":
            self._must_not_run(task_id, "is in doubt")
        if self._lives[task_id].session not in self._hosts:
            return
        self._record.reached.add(f"a remote task is in doubt: {decision.why}")
        is_lost = (task_id, decision.fence) in self._cut_short or self._record.history.forgets
        if decision.why == "doubt" and not is_lost:
            self._violated(9, task_id, f"is in doubt, and nothing has happened to it on {decision.node}")

    def opened(self, event: LeaseOpened) -> None:
        self._hosts[event.session] = event.node.partition("/")[0]

    def closed(self, event: LeaseClosed) -> None:
        lease = event.session
        host = self._hosts[event.session]
        for task_id, (_, _, holder) in self._running.items():
            if holder == lease:
                self._violated(4, task_id, f"still runs on {host}, whose lease has ended ({event.why})")
        self.ended(lease, event.why == "lapsed")

    def ended(self, lease: int, has_lapsed: bool) -> None:
        """The worker has lost the right to start tasks."""
        host = self._hosts[lease]
        if has_lapsed and (left_ms := self.lease_left_ms[host](lease)):
            self._record.violated(
                4, f"the lease of {host} has lapsed, and has {left_ms} ms left by its clock"
            )
        if self.leases_must_last:
            self._record.violated(9, f"the lease of {host} has ended because one node has died")

    def _violated(self, invariant: int, task_id: TaskId, text: str) -> None:
        self._record.violated(invariant, f"{id_text(task_id)} {text}", task_id)
