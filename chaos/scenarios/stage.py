"""The stage of a scenario: the nodes, the load, and the findings.

There are three kinds of findings. Invariants hold in every run (chaos/invariants). Expectations belong to one
scenario, such as "the old leader confirms nothing". Bounds say how long something took, and how long it may take.
A missed bound is reported, but does not make the run a failure, because the machine may be busy. So bounds need not
be made longer for slow machines.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from oncekeeper.chaos.harness.nodes import WAIT_S, Nodes
from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.strike_and_heal import Fault, now_ns
from oncekeeper.chaos.workload.load import Kind, Load
from oncekeeper.chaos.workload.sink import RECORD
from oncekeeper.chaos.workload.traps import set_trap
from oncekeeper.dedup.ids import Ids, TaskId, id_text, keyed_id
from oncekeeper.log.partitioning import partition_of_key
from oncekeeper.raft.ledger.answers import Outcome

MS = 1_000_000
S = 1_000_000_000
PROGRESS_S = 120.0  # far more than a quiet machine needs
MEMORY_BYTES_MAX = 1 << 30


@dataclass(frozen=True)
class Bound:
    what: str
    took_ms: float | None  # None: it did not happen
    bound_ms: float

    @property
    def met(self) -> bool:
        return self.took_ms is not None and self.took_ms <= self.bound_ms


@dataclass
class Stage:
    nodes: Nodes
    load: Load
    kinds: tuple[Kind, ...]
    random: random.Random
    duration_s: float = 0.0
    """For scenarios that repeat their faults."""
    wrong: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    bounds: list[Bound] = field(default_factory=list)
    afterwards: list[Callable[[History], list[str]]] = field(default_factory=list)
    """Expectations that can only be checked at the end, with the whole history."""
    strikes: list[tuple[str, int, int, float]] = field(default_factory=list)
    """(fault, time of the strike in ns, time of healing in ns, bound in ms). For each fault the report says how
    soon claims were granted again, and compares that time with the bound, if there is one."""
    _traps: dict[TaskId, tuple[str, str, str]] = field(default_factory=dict, init=False)

    # --- work -----------------------------------------------------------------------------------------------

    def flow(self, tasks: int = 40, seconds: float = PROGRESS_S) -> None:
        """Waits until this many more tasks have started and taken effect."""
        sink = self.nodes.sink
        wanted = sink.size() + 2 * tasks * RECORD.size
        eventually(f"{tasks} more tasks take effect", lambda: sink.size() >= wanted, seconds, 0.03)

    def hold(self, seconds: float) -> None:
        """Sleeps, so that a fault lasts for this long. The history records what happens in that time."""
        time.sleep(seconds)

    def kind(self, handler: str) -> Kind:
        """Returns this handler of our own application. For another application: a handler with a check, or else the
        first one."""
        if self.nodes.is_own:
            policies = {"careful": "hold", "at_most": "skip", "again": "rerun"}
            return Kind(f"chaos.{handler}", policies.get(handler, "check"))
        return next((each for each in self.kinds if each.policy == "check"), self.kinds[0])

    def trap(self, handler: str, moment: str, deed: str) -> TaskId:
        """Submits a task that has the fault ``deed`` once, at ``moment`` (chaos/workload/traps.py)."""

        def allocated() -> int:
            status, answer = self.nodes.post("/v1/ids", {"count": 1})
            return int(answer["start"]) if status == 200 else 0

        number = eventually("an id is allocated", allocated, WAIT_S)
        set_trap(self.nodes.home, id_text(number), moment, deed)
        self._traps[number] = handler, moment, deed
        self.load.submit(self.kind(handler), ids=Ids(((number, 1),)))
        return number

    def trap_in_each_partition(self, handler: str, moment: str, deed: str) -> list[TaskId]:
        """Like ``trap``, with one task for each partition. Single tasks take the partitions in turn with those of
        the load, and may miss some. These are one batch, in which the key decides."""
        partitions = len(eventually("the partitions are read", self.nodes.positions, WAIT_S))
        keys: dict[int, str] = {}
        candidates = (f"trap-{len(self._traps)}-{number}" for number in itertools.count())
        while len(keys) < partitions:
            key = next(candidates)
            keys[partition_of_key(keyed_id("default", key), partitions)] = key
        tasks: list[TaskId] = [keyed_id("default", key) for key in keys.values()]
        for task_id in tasks:
            set_trap(self.nodes.home, id_text(task_id), moment, deed)
            self._traps[task_id] = handler, moment, deed
        self.load.submit(self.kind(handler), partitions, keys=list(keys.values()))
        return tasks

    def taken(self, task_id: TaskId, seconds: float = PROGRESS_S) -> TaskId:
        """Waits until the task's fault has happened, and returns the task that had it.

        That may be another task. If the worker dies for another reason between the effect and the trap, the task is
        resolved as executed, and never comes to its trap. Then the scenario expects that the task was in doubt, and
        sets the trap for a new task.
        """
        text = id_text(task_id)
        trap = self.nodes.home / "traps" / text

        def is_executed() -> bool:
            return "executed" in self.nodes.post("/v1/tasks/states", {"ids": [text]})[1].get("states", ())

        try:
            eventually(f"task {text} is caught", lambda: not trap.exists() or is_executed(), seconds, 0.1)
        except NotInTime as error:
            told = (self.nodes.ask(node, f"/v1/tasks/{text}/why", 10.0) for node in self.nodes.running())
            raise NotInTime(f"{error}; why: {next((each['story'] for each in told if each), None)}") from None
        if not trap.exists():
            return task_id
        self.were_suspects([task_id])
        self.notes.append(f"task {text} was lost with its worker before it came to its trap")
        return self.taken(self.trap(*self._traps[task_id]), seconds)

    # --- faults -----------------------------------------------------------------------------------------------

    @contextmanager
    def during(self, fault: Fault, resume_bound_ms: float = 0) -> Iterator[int]:
        """Strikes a fault that lasts until the end of the block. Yields the time of the strike, in ns.

        ``resume_bound_ms``: how soon after the strike claims must be granted again; 0: they need not be granted
        during the fault.
        """
        struck = 0
        try:
            with self.nodes.faults.standing(fault) as struck:
                yield struck
        finally:
            if struck:
                self.strikes.append((fault.name, struck, now_ns(), resume_bound_ms))

    # --- findings -----------------------------------------------------------------------------------------------

    def expect(self, true: bool, otherwise: str) -> None:
        if not true:
            self.wrong.append(otherwise)

    def within(self, what: str, bound_s: float, is_so: Callable[[], object], since: float) -> None:
        """Waits until ``is_so()`` is true. Records how long that took since ``since`` (monotonic) as a bound."""
        eventually(what, is_so, WAIT_S, 0.02)
        self.bounds.append(Bound(what, (time.monotonic() - since) * 1000, bound_s * 1000))

    def confirms_nothing(self, node: str, since_ns: int, until_ns: int) -> None:
        """Expects that the ledger accepted no claim or settlement of this node that was both requested and answered
        between ``since_ns`` and ``until_ns``."""

        def find_violations(history: History) -> list[str]:
            return [
                f"{each.process} heard {each.outcome.name} for {id_text(each.id)} while it was cut off"
                for each in history.operations
                if each.process.startswith(f"{node}/")
                and each.outcome in (Outcome.GRANTED, Outcome.SETTLED)
                and since_ns < each.called_ns
                and each.returned_ns < until_ns
            ]

        self.afterwards.append(find_violations)

    def were_suspects(self, tasks: Iterable[TaskId]) -> None:
        """Expects that each of these tasks, whose worker or node died in the middle of it, was in doubt."""

        def find_violations(history: History) -> list[str]:
            suspects = {each.id for each in history.decisions if isinstance(each, h.Suspected)}
            return [f"{id_text(each)} was never a suspect" for each in tasks if each not in suspects]

        self.afterwards.append(find_violations)

    @contextmanager
    def no_submit_fails(self) -> Iterator[None]:
        """Expects that every submit that begins in this block is acknowledged."""
        began = now_ns()
        yield
        ended = now_ns()
        self.afterwards.append(
            lambda history: (
                [f"a submit failed: {each.why}" for each in history.refused if began < each.t_ns < ended]
                + [
                    f"a submit's outcome was unknown: {id_text(each.id)}"
                    for each in history.submitted.values()
                    if not each.acknowledged and began < each.t_ns < ended
                ]
            )
        )

    def finish(self, history: History) -> None:
        """Adds the findings that need the whole history."""
        for name, struck, healed, bound_ms in self.strikes:
            after_ms = first_grant_ms(history, struck)
            healed_ms = first_grant_ms(history, healed)
            self.notes.append(
                f"{name}: claims were granted {_ms(after_ms)} after the strike, {_ms(healed_ms)} after healing"
            )
            if bound_ms:
                self.bounds.append(Bound(f"claims are granted again after {name}", after_ms, bound_ms))
        self.notes.append(f"the slowest submit took {_ms(self.load.slowest_ns / MS)}")
        for find_violations in self.afterwards:
            self.wrong += find_violations(history)

    def promise(self, tasks: int) -> None:
        self.nodes.history.promises.append(h.Promise(now_ns(), int(PROGRESS_S * S), tasks, MEMORY_BYTES_MAX))


def first_grant_ms(history: History, since_ns: int) -> float | None:
    """Returns the time from ``since_ns`` to the first granted claim. Only claims that were requested after
    ``since_ns`` count."""
    answers = [
        each.returned_ns
        for each in history.operations
        if each.kind == "CLAIM" and each.outcome is Outcome.GRANTED and each.called_ns > since_ns
    ]
    return (min(answers) - since_ns) / MS if answers else None


def _ms(value: float | None) -> str:
    return "never" if value is None else f"{value:,.0f} ms"
