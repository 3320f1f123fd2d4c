"""A whole cluster in one thread, for users' tests of their own handlers.

It uses the real code of the ledger, the coordinators, the ownership of partitions, testimony, parked tasks and the
history. The handlers run in the test's own thread, one at a time. The log is in memory, all nodes share one ledger,
and time only passes when the test says so. So every run of a test does exactly the same.

    nodes --propose--> ledger --events--> nodes          clock: run_until_idle() and advance()
    nodes --run------> handlers (this thread)            faults: crash(), kill(), start()
"""

from __future__ import annotations

import sys
import uuid
import warnings
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

from oncekeeper.app import App
from oncekeeper.chaos.testing.coordinator_driver import Marks
from oncekeeper.chaos.testing.crashes import Crashes
from oncekeeper.chaos.testing.determinism import DeterminismWatch
from oncekeeper.chaos.testing.facts import Known, facts_of, id_of
from oncekeeper.chaos.testing.loops import HandlerLoop, beside_the_loop
from oncekeeper.chaos.testing.memory_client import InMemoryClient
from oncekeeper.chaos.testing.memory_node import SESSION_TIMEOUT_MS, MemoryNode
from oncekeeper.chaos.testing.memory_runs import item_sender
from oncekeeper.chaos.testing.schedules import MemoryScheduleFirer, rule
from oncekeeper.chaos.testing.world import EPOCH_MS, STEP_MS_MAX, MemoryWorld
from oncekeeper.client import Client
from oncekeeper.context import enter, leave, running_task
from oncekeeper.dedup.ids import id_text
from oncekeeper.errors import OncekeeperError
from oncekeeper.handle import Handle
from oncekeeper.message.times import Duration, duration_ms
from oncekeeper.node.coordinator.base.messages import Tick
from oncekeeper.node.views.task.state import FINAL, ledger_state
from oncekeeper.node.views.task.task_facts import Facts
from oncekeeper.node.views.task.why import story
from oncekeeper.raft.ledger.commands import Advance, Heartbeat, PutQueue, Verdict
from oncekeeper.runs.handlers import engine_of
from oncekeeper.runs.workflow_run import text_of
from oncekeeper.submitter import Submitter
from oncekeeper.worker.handlers import calls_of_app
from oncekeeper.worker.results import KeptResults
from oncekeeper.worker.setup import as_a_worker, call_hook, call_stop_hooks
from oncekeeper.worker.step_reports import StepReports

_NO_RESULT: Any = object()

PARTITIONS = 12
IDLE_MS_MAX = 60 * 86_400_000
# The most steps in one call of run(). Without a limit, a handler that always submits itself would hang the test.
STEPS_MAX = 1_000_000


class InMemoryCluster:
    """A cluster of ``nodes`` running nodes, which are named n1, n2, ...

    Use it as a context manager. Inside of it, all applications submit their tasks to this cluster. Afterwards they
    have their own clients again.

    ``hooks``: call the functions of ``worker_start`` when an application is first used, and those of
    ``worker_stop`` at the end. ``start``: the time at which the clock begins. ``schedules``: whether they fire,
    from an application's first ``use`` or ``submit`` on. ``deterministic``: raise NotDeterministic if a workflow
    asks the clock, or does not fit its history.
    """

    def __init__(
        self,
        nodes: int = 3,
        partitions: int = PARTITIONS,
        *,
        hooks: bool = False,
        start: datetime | None = None,
        schedules: bool = True,
        deterministic: bool = True,
    ) -> None:
        if nodes < 1:
            raise ValueError(f"nodes={nodes} must be at least 1")
        self.session_timeout_ms = SESSION_TIMEOUT_MS
        self._members: dict[str, MemoryNode] = {}
        epoch_ms = EPOCH_MS if start is None else round(start.timestamp() * 1000)
        self._world = MemoryWorld(partitions, self._members, epoch_ms)
        self._has_schedules = schedules
        self.client = InMemoryClient(self._world, self.run_until_settled, self._run_for)
        self._clients: dict[App, Client | None] = {}  # the clients that the applications had before
        self._results = KeptResults(lambda: self.client, self._world.handlers)
        self._cluster_of_marks = f"test {uuid.uuid4().hex}"
        self._crashes = Crashes()
        self._loop = HandlerLoop()
        self._has_hooks = hooks
        self._setup = ExitStack()
        self._schedules = MemoryScheduleFirer(self._world)
        self._determinism = DeterminismWatch() if deterministic else None
        self._running = False
        for number in range(1, nodes + 1):
            self.start(f"n{number}")

    # --- applications and tasks -------------------------------------------------------------------------------

    def use(self, app: App) -> None:
        """Sends all tasks of ``app`` to this cluster until it is closed, no matter which code submits them."""
        if app in self._clients:
            return
        app.verify()
        self._clients[app] = app.use(self.client)
        if app.outbox is not None:
            app.outbox.move_in_test = partial(self._take_outbox_for_task, app)
        self._world.handlers |= app.handlers
        for name, calls in calls_of_app(app).items():
            self._world.calls[name] = calls
            self._world.infos[name] = calls.info
        for member in self._live():
            member.know_handlers()
        if self._has_schedules:
            self._schedules.declare()
        for hook in app.start_hooks if self._has_hooks else ():
            beside_the_loop(partial(call_hook, hook, self._loop.loop))

    def submit[**P, R](self, task: Submitter[P, R], *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submits a task, which does not run yet. ``task`` may also be ``task.options(key=...)``."""
        self.use(task.app)
        return task.submit(*args, **kwargs)

    def close(self) -> None:
        """Ends the cluster, and gives the applications their own clients back."""
        for app in tuple(self._clients) if self._has_hooks else ():
            beside_the_loop(partial(call_stop_hooks, app.stop_hooks, self._loop.loop))
        self._loop.close()
        for app, client in self._clients.items():
            app.use(client)
            if app.outbox is not None:
                app.outbox.move_in_test = None
        self._clients.clear()

    def __enter__(self) -> InMemoryCluster:
        def client_of(app: App) -> Client:
            self.use(app)
            # A handler may have locked the database, and checks.sql would take our writes for its own.
            if not self._running and running_task() is None:
                self._take_outbox(app)
            return self.client

        def put_row(submitter: Submitter[Any, Any], *arguments: Any, **named: Any) -> Any:
            self.use(submitter.app)  # submit_in asks for no client
            return own_put(submitter, *arguments, **named)

        own_put = Submitter._put
        self._setup.enter_context(mock.patch.object(Submitter, "_put", put_row))
        # Replace the client of every application, because a handler may submit tasks of another application. No
        # task of a test may get into a real log.
        self._setup.enter_context(mock.patch.object(App, "client", property(client_of)))
        host = self._setup.enter_context(as_a_worker(self._results))
        host.cluster_of_marks = self._cluster_of_marks
        host.item_sender = item_sender(self._world)
        host.step_reports = self._world.step_reports = StepReports(host)
        engine = self._setup.enter_context(closing(engine_of(host)))
        engine.short_max = 0  # so functions are replayed, as they are after a long sleep or a deploy
        engine.new_birth = map(str, count(1)).__next__
        if self._determinism is not None:
            engine.watch = self._determinism.watch
            engine.on_stop = self._determinism.on_stop
        return self

    def __exit__(self, *_: object) -> None:
        with self._setup:
            self.close()

    # --- time -------------------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """Milliseconds on the virtual clock, for measuring durations."""
        return self._world.now_ms

    @property
    def wall_ms(self) -> int:
        """Milliseconds of the epoch on the virtual clock, which starts with the year 2026."""
        return self._world.wall_ms

    def run(self) -> None:
        """Runs everything that can run now."""
        if self._running:
            raise OncekeeperError(
                "a handler waits for another task: in memory one runs after the other, and it would wait for ever"
            )
        for app in self._clients:
            self._take_outbox(app)  # before the first handler needs the table
        self._world.prepared.clear()
        self._running = True
        try:
            steps = 0
            self._schedules.turn()
            # sum() and not any(), so that every node takes a step in each round
            while (
                sum([member.step() for member in self._live()])
                or self._world.requeue()
                or sum([self._take_outbox(app) for app in self._clients])
                or sum([member.walk_now() for member in self._live()])
            ):
                steps += 1
                if steps > STEPS_MAX:
                    raise OncekeeperError(
                        f"there is work left after {STEPS_MAX} steps: do tasks submit each other?"
                    )
            for member in self._live():
                member.commit()
        finally:
            self._running = False
        if self._determinism is not None:
            self._determinism.check()

    def _take_outbox(self, app: App) -> int:
        """Submits what was committed with ``submit_in``, as the workers of real nodes do. Returns the number of
        tasks."""
        total = 0
        if app.outbox is not None and not _is_djangos_real_one(app.outbox):
            app.outbox.create()
            while moved := app.outbox.move(self.client):
                total += moved
        return total

    def _take_outbox_for_task(self, app: App) -> None:
        """Does ``_take_outbox`` for a running task that waits for it. The rows must not count as its submits."""

        def take() -> None:
            token = enter(None)
            try:
                self._take_outbox(app)
            finally:
                leave(token)

        self._loop.call_in_its_thread(take)  # only that thread sees the rows of Django's TestCase

    def run_until_idle(self) -> None:
        """Moves the clock forwards until nothing can happen any more: retries run, and sessions of dead nodes
        lapse.

        Schedules fire during that time. But the clock does not move on just for a schedule, because the call would
        then never end. It stops after 60 days, for example if a unique task waits behind one that is in doubt.
        """
        self._run_until(lambda: False, self.now_ms + IDLE_MS_MAX)

    def advance(self, duration: Duration) -> None:
        """Moves the clock forwards ("10s", "500ms", seconds, or a timedelta), and runs everything that is due in
        that time."""
        passes_ms = duration_ms(duration)
        if passes_ms < 0:
            raise ValueError(f"{duration} must not be negative: time only passes")
        until_ms = self.now_ms + passes_ms
        self.run()
        while self.now_ms < until_ms:
            self._pass_time(min(until_ms, self._next_ms() or until_ms, self._fires_ms() or until_ms))
            self.run()

    def run_until_settled(self, task: Known, timeout_s: float | None = None) -> None:
        """Runs the cluster until this task is executed, dead or cancelled, or until nothing can happen any more."""
        task_id = id_of(task)
        until_ms = self.now_ms + (IDLE_MS_MAX if timeout_s is None else round(timeout_s * 1000))

        def has_ended() -> bool:
            return ledger_state(self._world.ledger, task_id) in FINAL

        if not (self._running and has_ended()):  # a handler may ask about a task that has ended
            self._run_until(has_ended, until_ms)

    def _run_for(self, done: Callable[[], bool], most_ms: int) -> None:
        self._run_until(done, self.now_ms + most_ms)

    def _run_until(self, done: Callable[[], bool], until_ms: int) -> None:
        self.run()
        while not done() and self.now_ms < until_ms:
            next_ms = self._next_ms()
            if next_ms is None:
                return
            self._pass_time(min(next_ms, until_ms, self._fires_ms() or until_ms))
            self.run()

    def _next_ms(self) -> int | None:
        """Returns the next time at which something may happen; None if nothing waits for a time."""
        times = [at_ms for member in self._live() for at_ms in member.wake_times_ms]
        if self._live():  # the sessions of dead nodes lapse, but that only matters if another node lives
            times += [
                at_ms for each in self._members.values() if (at_ms := each.lapses_ms or 0) > self.now_ms
            ]
        return max(self.now_ms + 1, min(times)) if times else None

    def _fires_ms(self) -> int | None:
        at_ms = self._schedules.next_ms
        return None if at_ms is None else max(self.now_ms + 1, at_ms)

    def _pass_time(self, until_ms: int) -> None:
        while self.now_ms < until_ms:
            # Take small steps while limits are in use: the ledger measures rates of starts by the steps of its
            # clock.
            ledger = self._world.ledger
            is_dating = any(group.steps < 2 for group in ledger.values.starts.groups())
            step_max_ms = 1 if is_dating else 1_000 if ledger.limits.usage else STEP_MS_MAX
            step_ms = min(step_max_ms, until_ms - self.now_ms)
            self._world.now_ms += step_ms
            beats = [Heartbeat(member.session) for member in self._live()]
            self._world.propose((Advance("test", step_ms), *beats))
            for member in self._members.values():
                member.lapse()
        for member in self._live():
            member.feed(Tick())

    # --- faults -----------------------------------------------------------------------------------------------

    @property
    def nodes(self) -> dict[str, bool]:
        """Returns all nodes, and whether each of them runs."""
        return {name: member.alive for name, member in self._members.items()}

    def kill(self, node: str) -> None:
        """Kills a node as ``kill -9`` does. Its session lapses 4 s later, and then its tasks are in doubt at
        once: unlike a real cluster, this one has no grace period."""
        if node not in self._members:
            raise ValueError(f"there is no node {node!r}: {', '.join(self._members)}")
        self._members[node].die()

    def start(self, node: str) -> None:
        """Starts a node again. It still has its old work journals, and reports what they say."""
        former = self._members.get(node)
        if former is not None and former.alive:
            raise ValueError(f"{node} is alive: kill it first")
        marks: Marks = former.marks if former is not None else {}
        incarnation = former.incarnation + 1 if former is not None else 1
        member = MemoryNode(self._world, self._crashes, self._loop, node, incarnation, marks)
        self._members[node] = member
        member.join()

    def crash(
        self, task: Submitter[Any, Any], at: str | int = "end", *, node: bool = False, times: int = 1
    ) -> None:
        """Kills the worker in the next run of this handler, no matter for which task.

        ``at``: "start" (before the first line), "end" (after the handler has returned, but before the node knows
        it), or a line, by its number in the file or a part of its text. The worker then dies right before that
        line. ``node``: the node dies, too. ``times``: how many runs crash.

        The handler runs in the test's own process, so ``finally`` and ``with`` still run after a crash at a line.
        The fixture oncekeeper_crash_points kills real processes.
        """
        self.use(task.app)
        self._crashes.plan(task.handler, at, node=node, times=times)

    # --- looking ----------------------------------------------------------------------------------------------

    def status(self, task: Known) -> str:
        """Returns "waiting", "delayed", "running", "suspect", "executed", "dead" or "cancelled"."""
        return self.describe(task).state.value

    def result[R](self, task: Handle[R], timeout: float | None = None) -> R:
        """Runs the cluster until the task has ended, and returns its result. Raises the same errors as
        ``Handle.result``.

        ``timeout`` is in seconds of the virtual clock.
        """
        return task.result(timeout)

    def runs(self, task: Known) -> int:
        """Returns how often the task's handler was started."""
        return self._world.starts[id_of(task)]

    def why(self, task: Known) -> list[str]:
        """Returns what happened to the task, in the same sentences as ``oncekeeper why -v``."""
        return story(self.describe(task))

    def dead_letters(self) -> dict[str, str]:
        """Returns the id and the reason of each dead letter."""
        return self._parked("dead")

    def in_doubt(self) -> dict[str, str]:
        """Returns the id and the reason of each task in doubt that waits for a person. Older name: ``suspects``."""
        raised = {
            id_text(task_id): f", and it raised {attempt.error}" if attempt.trace else ""
            for attempt in self._world.attempts
            for task_id in attempt.ids
        }
        return {each: reason + raised.get(each, "") for each, reason in self._parked("suspect").items()}

    suspects = in_doubt

    def _parked(self, kind: str) -> dict[str, str]:
        ledger = self._world.ledger
        rows = self._world.log.parked(kind, 0, 1_000_000)
        return {id_text(task.id): task.reason for _, task in rows if ledger_state(ledger, task.id) == kind}

    def describe(self, task: Known) -> Facts:
        """Returns all that is known of a task. Raises UnknownTask."""
        return facts_of(self._world, id_of(task))

    def fired(self, task: Submitter[Any, Any]) -> list[str]:
        """Returns the ids of the tasks that a handler's schedule has submitted so far, in their order."""
        return [id_text(task_id) for task_id in self._schedules.fired.get(task.handler.name, ())]

    def skipped(self, task: Submitter[Any, Any]) -> int:
        """Returns how many times of a handler's schedule ``overlap="skip"`` has left out so far."""
        return self._world.ledger.overlap(task.handler.name).skipped

    # --- steering ---------------------------------------------------------------------------------------------

    def pause(self, queue: str = "default") -> None:
        """Pauses a queue: none of its tasks start."""
        self._world.propose((PutQueue(queue, True, "test"),))

    def resume(self, queue: str = "default") -> None:
        """Lets the tasks of a paused queue start again."""
        self._world.propose((PutQueue(queue, False, "test"),))

    def cancel(self, task: Known) -> None:
        """Cancels a task before it starts. Raises Refused if it is too late."""
        self.client.cancel(id_of(task))

    def retry(self, task: Known) -> None:
        """Lets a dead or cancelled task run again. Raises Refused if it is neither."""
        self.client.retry(id_of(task))

    def resolve(self, task: Known, *, executed: bool, reason: str = "", result: object = _NO_RESULT) -> None:
        """Resolves a task in doubt, as a person does with ``oncekeeper in-doubt resolve``. Older name: ``rule``.

        ``result``: for a step of a workflow that was executed, the result that its run gets."""
        text = None if result is _NO_RESULT else text_of(result, "result")
        if text is not None and not executed:
            raise ValueError("result: goes only with executed=True")
        rule(self._world, id_of(task), Verdict.EXECUTED if executed else Verdict.NOT_EXECUTED, reason, text)

    rule = resolve

    def _live(self) -> list[MemoryNode]:
        return [member for member in self._members.values() if member.alive]

    def __repr__(self) -> str:
        return f"<InMemoryCluster {self.nodes}, {self._world.ledger.counts()}>"


def _is_djangos_real_one(outbox: object) -> bool:
    """Django's tests run on a database of their own, but the URL in ``App(outbox=...)`` still names the real one.
    The tasks that wait there are not the test's."""
    engine: Any = getattr(outbox, "engine", None)
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    if engine is None or not hasattr(state, "saved_data"):
        return False
    import sqlalchemy as sa

    of_tests = {
        Path(str(each.settings_dict["NAME"])).name for each in sys.modules["django.db"].connections.all()
    }
    if Path(engine.url.database or "").name in of_tests or not sa.inspect(engine).has_table(
        "django_migrations"
    ):
        return False
    warnings.warn(
        "App(outbox=...) names Django's real database, so the test leaves its tasks alone: use oncekeeper.django",
        stacklevel=2,
    )
    return True
