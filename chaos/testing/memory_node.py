"""One node of an in-memory cluster: a real coordinator, and workers that run one task when they are told to."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from oncekeeper.chaos.testing.coordinator_driver import CoordinatorDriver, Marks
from oncekeeper.chaos.testing.crashes import Crashes, NodeDied, WorkerDied
from oncekeeper.chaos.testing.loops import HandlerLoop, beside_the_loop, check_as_a_worker
from oncekeeper.chaos.testing.world import STEP_MS_MAX, MemoryWorld
from oncekeeper.context import CurrentTask
from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.errors import TimeIsUp
from oncekeeper.log.delay_port import WHEN_RESUMED_MS, when_admitted
from oncekeeper.log.pages import EVER_MS
from oncekeeper.message.times import wall_ms
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.settlements import retry_delay_ms
from oncekeeper.node.pools.evidence import Evidence
from oncekeeper.node.session.assignment import owned_by
from oncekeeper.node.session.testimony import testimonies
from oncekeeper.raft.ledger.answers import Joined
from oncekeeper.raft.ledger.commands import Fact, Join, Lapse, Testify, Testimony
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raised.reading import one_line
from oncekeeper.sql.witness import prepare_marks
from oncekeeper.worker.attempt_runner import Noted
from oncekeeper.worker.error_checks import after_error, wait_ms
from oncekeeper.worker.failures import failure_of, short_trace
from oncekeeper.worker.handlers import Calls, encode_result, task_fields
from oncekeeper.worker.messages import WITHHELD, Ended, Mode, Part, Report, Work
from oncekeeper.worker.step_reports import StepReports

SESSION_TIMEOUT_MS = 4_000
LIVE_TIMEOUT_MS = 2 * STEP_MS_MAX
"""The timeout of a live node's session. It is long, so that the clock can move in large steps between
heartbeats."""
SLOTS = {"cpu": 2, "io": 4, "async": 4, "isolated": 2, "pulled": 2}
_CHECKED = {True: Ended.TRUE, False: Ended.FALSE, None: Ended.UNSURE}
_FACTS = {
    Ended.DONE: Fact.FINISHED,
    Ended.RAISED: Fact.FAILED,
    Ended.INVALID: Fact.GAVE_UP,
    Ended.CRASHED: Fact.STARTED,
}
_FAILURES = (Exception, SystemExit, GeneratorExit, asyncio.CancelledError, TimeIsUp)
"""The exceptions that count as a handler's failure. In a real worker every exception does. Here all other
exceptions, such as Ctrl-C and pytest.fail(), end the test."""


def _report_step(reports: StepReports, work: Work, part: Part) -> None:
    """Waits for the report, because only one thing happens at a time. It also reports a crash, which no real worker
    can. So a test need not move the clock to the run's guard."""
    result = None
    if part.ended is Ended.DONE and not part.error:
        result = part.results[0] if part.results else b"null"
    done = threading.Event()
    reports.ended(work, part.at, next(iter(work.ids.part(part.at, 1))), result, done.set)
    done.wait()


class MemoryNode(CoordinatorDriver[MemoryWorld]):
    """A node from its start to its death. A node that is started again is a new object with the old ``marks``."""

    def __init__(
        self,
        world: MemoryWorld,
        crashes: Crashes,
        loop: HandlerLoop,
        name: str,
        incarnation: int,
        marks: Marks,
    ) -> None:
        super().__init__(world, CoordinatorSettings(node=name), incarnation)
        self.marks = marks
        self.lapses_ms: int | None = None
        """When its session lapses; None while it lives."""
        self._crashes = crashes
        self._loop = loop
        self._handed: dict[int, Work] = {}
        self._to_walk: m.WalkFlows | None = None

    def join(self) -> None:
        (answer,) = self.world.propose((Join(self.name, self.incarnation, LIVE_TIMEOUT_MS, speaks=NEWEST),))
        assert isinstance(answer, Joined)
        self.session = answer.session
        self.know_handlers()
        self.feed(m.SessionBegan(self.session))
        self.assign()
        self._testify()

    def die(self) -> None:
        """Ends the node. Its session lapses after the usual time."""
        self.alive = False
        if self.lapses_ms is None:
            self.lapses_ms = self.world.now_ms + SESSION_TIMEOUT_MS

    def lapse(self) -> None:
        """Ends the session of a dead node if its time has come, as the leader does. The ledger itself would wait
        for LIVE_TIMEOUT_MS."""
        session = self.world.ledger.sessions.get(self.session)
        if session is not None and self.lapses_ms is not None and self.lapses_ms <= self.world.now_ms:
            self.world.propose((Lapse(session.session, session.expires_ms),))

    def know_handlers(self) -> None:
        self.feed(m.HandlersKnown(self.world.infos, SLOTS))

    def _testify(self) -> None:
        """Reports what the old work journals say, as a restarted node does."""
        facts = tuple(
            Testimony(fence, ids_of([task_id]), fact) for (fence, task_id), fact in self.marks.items()
        )
        suspects = self.world.ledger.suspects_of(self.name)
        evidence = {run.suspect.incarnation: Evidence(True, facts) for run in suspects}
        for batch in testimonies(suspects, evidence, self.world.ledger.version):
            self.world.propose((Testify(self.name, self.incarnation, batch),))

    def assign(self) -> None:
        log = self.world.log
        ledger = self.world.ledger
        nodes = sorted({session.node for session in ledger.sessions.values()})
        owned = owned_by(self.name, log.partitions, nodes) if self.session else frozenset()
        committed = log.committed()
        self.feed(m.Assigned({number: committed[number] for number in owned}))

    def perform(self, effect: m.Effect) -> None:
        match effect:
            case m.Dispatch(work):
                self._handed[work.number] = work
            case m.Release(number, at, count):
                work = self._handed[number]
                for task_id in work.ids.part(at, count):
                    self.marks.pop((work.fence, task_id), None)
        super().perform(effect)

    def walk(self, effect: m.WalkFlows) -> None:
        self._to_walk = effect  # the outbox may still have tasks of these flows

    def walk_now(self) -> bool:
        """Call it when the outboxes are empty. Returns whether there were flows to walk."""
        effect = self._to_walk
        self._to_walk = None
        if effect is not None:
            super().walk(effect)
        return effect is not None

    # --- what it does when it is its turn ---------------------------------------------------------------------

    def step(self) -> bool:
        """Answers one proposal, or runs one task. Returns False if there was nothing to do."""
        if self.asked:
            self.answer_one()
            return True
        if self.works:
            self._work_one()
            return True
        return False

    def _work_one(self) -> None:
        work, at = self.works.popleft()
        if at + 1 < len(work.bodies):
            self.works.appendleft((work, at + 1))
        started_ms = self.world.wall_ms
        reports = self.world.step_reports if work.run_keys else None
        if reports is not None and at == 0:
            reports.begin(work)
        try:
            part = self._run(work, at)
        except NodeDied:
            self._loop.end_task()
            self.die()
            return
        except WorkerDied:
            self._loop.end_task()
            part = Part(at, 1, Ended.CRASHED, None, "the worker was killed by the test")
            started_ms = 0
        self.feed(m.Reported((Report(work.number, (part,), started_ms, self.world.wall_ms, 1, 0),)))
        if reports is not None:
            _report_step(reports, work, part)

    def _run(self, work: Work, at: int) -> Part:
        calls = self.world.calls[work.handler]
        task_id = next(iter(work.ids.part(at, 1)))
        checking = work.mode is Mode.CHECK
        if not checking and task_id in self.world.ledger.last_attempts_of(self.session):
            return Part(at, 1, Ended.NOT_STARTED, None, WITHHELD)
        try:
            arguments = calls.decode(work.bodies[at])
        except Exception as error:  # noqa: BLE001 - decoding calls foreign hooks; the task is invalid
            return Part(at, 1, Ended.UNSURE if checking else Ended.INVALID, None, one_line(error))
        mark = work.fence, task_id
        if work.handler not in self.world.prepared:
            # Workers do this when they start. A test must not touch the databases of handlers that it does not run.
            beside_the_loop(partial(prepare_marks, self.world.handlers[work.handler]))
            self.world.prepared.add(work.handler)
        claimed_ms = self.world.started_ms.get(mark) if checking else None
        task = replace(CurrentTask(task_id, *task_fields(work, at)), claimed_ms=claimed_ms)
        if checking:
            try:
                answer = check_as_a_worker(calls, self._loop, task, arguments, has_waited=work.has_waited)
                return Part(at, 1, _CHECKED[answer])
            except _FAILURES as error:  # a check that raises cannot tell
                return Part(at, 1, Ended.UNSURE, None, one_line(error), short_trace(error))
        self.world.started_ms[mark] = wall_ms()
        self.marks[mark] = Fact.STARTED
        body = work.bodies[at]
        try:
            value = self._found_late(task_id, calls, body) or self._call(task, calls, arguments, body)
        except _FAILURES as error:
            ended, line, trace, cause, again_ms = failure_of(error, calls.outcome_of, body)
            if ended is Ended.RAISED and (absent_ms := wait_ms(calls, error)):
                self.world.unconfirmed[task_id] = task, error
                again_ms = max(absent_ms, retry_delay_ms(ids_of([task_id]), work.attempt, calls.info))
            self.marks[mark] = _FACTS[ended]
            return Part(at, 1, ended, None, line, trace, cause, again_ms)
        self.marks[mark] = Fact.FINISHED
        text, dropped = encode_result(calls, value)
        return Part(at, 1, Ended.DONE, None if text is None else (text,), dropped)

    def _call(self, task: CurrentTask, calls: Calls, arguments: object, body: bytes) -> object:
        self.world.starts[task.id] += 1
        self._loop.begin_task()
        try:
            return self._crashes.run(task, calls, arguments, self._loop)
        except _FAILURES as error:
            if (noted := self._ask(task, calls, body, error)) is None:
                raise
            return noted

    def _found_late(self, task_id: TaskId, calls: Calls, body: bytes) -> Noted | None:
        """Asks the check once more before a retry. A worker goes on asking for ``absent_after`` while the task
        runs, but here the clock stands still during a task. So the retry waits for that long instead."""
        if (failed := self.world.unconfirmed.pop(task_id, None)) is None:
            return None
        task, error = failed
        return self._ask(task, calls, body, error)

    def _ask(self, task: CurrentTask, calls: Calls, body: bytes, error: BaseException) -> Noted | None:
        return after_error(calls, task, body, error, partial(check_as_a_worker, calls, self._loop))

    @property
    def wake_times_ms(self) -> Iterator[int]:
        """Yields the times at which the node wants to look again for tasks that are due."""
        if (at_ms := self.coordinator.next_look_ms()) is not None:
            yield at_ms
        world = self.world
        later = world.log.delays.due(range(world.log.partitions), WHEN_RESUMED_MS, None, 1_000)
        soonest = next((row.due_ms for row in later if row.due_ms > world.wall_ms), None)
        if soonest is not None:  # due tasks that the coordinator has not loaded yet
            yield world.now_ms + soonest - world.wall_ms
        if world.ledger.values.starts.total and self._waits_for_a_rate():
            for group in world.ledger.values.starts.groups():
                ends_ms = group.at_ms + group.window_ms + group.within_ms if group.steps == 2 else 0
                yield world.now_ms + max(1, ends_ms - world.ledger.now_ms)

    def _waits_for_a_rate(self) -> bool:
        """Whether a task waits for a value that has recent starts. A real node needs no time for that, because
        the ledger wakes it."""
        world = self.world
        waiting = {
            row.line for row in world.log.delays.due(range(world.log.partitions), EVER_MS, None, 1 << 30)
        }
        for piece in self.coordinator.in_hand():
            if (rule := self.coordinator.lanes.rule_of(piece)) is not None and rule.starts:
                waiting.update(map(when_admitted, value_keys(rule, piece.batch.handler, piece.bodies)))
        started = (key for group in world.ledger.values.starts.groups() for key in group.each_key())
        return any(when_admitted(key) in waiting for key in started)
