"""Kills a handler at each of its steps, to find out whether its check tells the truth.

When a worker dies, the cluster asks the check whether the task took effect. So here the handler is killed at every
place of a run (chaos/testing/steps.py), and then the check's answer is compared with the effect, which a function
of the user measures. If the check says False, the handler runs again, as in a cluster, and after that the effect
must be there once.

First the handler is killed at each line. If the results at two neighbouring lines differ, the effect or the check's
answer changed somewhere in between. A check is most likely to lie near such a change. So a binary search among the
places in between finds the exact place of the change.

The check lies if it says True without an effect (the task would be lost), or False with an effect (the task would
take effect twice). None is not a lie: the cluster asks again, and then a person.

A request may still be on its way when the handler dies, so a cluster trusts False only after ``absent_after``. To
wait that long at each place would be too slow. But a complete run has its effect by its end. So a missing effect is
given twice the time of that run, or ``absent_after`` if that is less.

Last, the handler gets a TimeoutError right after its effect, as if the other service had answered too late. That
finds a handler which tries again by itself, or says by ``Retry`` or ``retry_on`` that there was no effect.
"""

from __future__ import annotations

import inspect
import itertools
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from itertools import pairwise
from types import ModuleType
from typing import Any

from msgspec.structs import replace

from oncekeeper.chaos.testing.children import ChildEnd, HungChild, die, run_in_child, watch_engines
from oncekeeper.chaos.testing.loops import beside_the_loop, call_as_a_worker
from oncekeeper.chaos.testing.oracles import Oracle, OracleError, oracle_of
from oncekeeper.chaos.testing.report import NONE, ONCE, CrashReport, Finding, lie_about
from oncekeeper.chaos.testing.run_crashes import RunCrashReport, Scenario, crash_everywhere
from oncekeeper.chaos.testing.steps import END, START, OwnCode, Place, Walk, some_of
from oncekeeper.chaos.testing.submits import (
    RETURNED,
    STORED,
    SUBMITTED,
    Note,
    different_tasks,
    submits_noted,
    wrong_submits,
)
from oncekeeper.context import CurrentTask
from oncekeeper.errors import AlreadyExecuted, Interruption, InvalidHandler
from oncekeeper.handlers import Handler
from oncekeeper.host.systems import IS_POSIX
from oncekeeper.raised.reading import one_line
from oncekeeper.sql.witness import prepare_marks
from oncekeeper.submitter import Submitter
from oncekeeper.worker.failures import ended_by
from oncekeeper.worker.handlers import calls_of
from oncekeeper.worker.messages import Ended

PLACES_MAX = 100
HALVINGS_MAX = 100  # the most places that are tried between lines with different results
TIMEOUT_S = 30.0
NEVER = Place("never")


class CrashPointsError(Exception):
    """The test could not be made: the handler fails without a crash, or the effect cannot be measured."""


class Abort(Interruption):
    """Raised instead of killing the process, if the handler runs in the test's own process."""


class CrashPoints:
    """The fixture ``oncekeeper_crash_points``, which a test calls like a function. ``timeout_s`` is the limit for
    one run of the handler, or of its check."""

    def __init__(self, timeout_s: float = TIMEOUT_S, places_max: int = PLACES_MAX) -> None:
        self.timeout_s = timeout_s
        self.places_max = places_max

    def __call__(
        self,
        task: Submitter[Any, Any],
        arguments: Mapping[str, Any] | Callable[[int], Mapping[str, Any]],
        *,
        effects: Callable[..., int] | None = None,
        observe: Callable[[], Any] | None = None,
        setup: Callable[[], object] | None = None,
        into: Collection[ModuleType | str] = (),
        in_process: bool = False,
        fail: bool = True,
    ) -> CrashReport:
        """Kills the handler of ``task`` at each place of a run, and asks its check each time. Then lets it
        get a TimeoutError right after its effect, which must not repeat the effect.

        ``arguments``: the handler's arguments by name, or a function that returns them for the run with a given
        number. ``setup`` is called before each run, and must undo the task's effect. Without ``setup`` each run
        needs different arguments.

        Give ``effects`` or ``observe`` to measure the effect:

        - ``effects`` returns how many times the task took effect (a bool is enough). It gets the task's arguments
          if it has parameters.
        - ``observe`` returns anything that can be compared, such as the rows of a table. Its value after ``setup``
          means "no effect", its value after a complete run means "the effect", and any other value means "a part".

        ``into``: libraries, modules or files in which the handler is also killed at each line.
        ``in_process``: run the handler in the test's own process, for effects in its memory. A crash is then an
        exception that ``except Exception`` does not catch. But ``finally`` and ``with`` still run, unlike in a real
        crash.

        Raises AssertionError with the report if the check lied and ``fail`` is true. Raises CrashPointsError if the
        test could not be made.
        """
        __tracebackhide__ = True  # pytest then shows the report, and not our code
        if not in_process and not IS_POSIX:
            raise CrashPointsError("this system cannot fork a process for the handler: pass in_process=True")
        oracle = oracle_of(effects, observe)
        own = OwnCode(_files(task.handler, into))
        walk = _Walked(self, task, arguments, oracle, setup, own, in_process)
        report = walk.report()
        if fail and report.lies:
            raise AssertionError(str(report))
        return report

    def of_runs(
        self, scenario: Scenario, *, fail: bool = True, undone: Callable[[], object] | None = None
    ) -> RunCrashReport:
        """Kills a worker at each place of a scenario with workflows, and compares the outcomes.

        ``scenario`` gets a new cluster in memory each time. It must first undo its effects, then submit runs and
        send messages, and return what it sees in the end: results and effects. As with ``in_process``, a crash is
        an exception. Raises AssertionError if an outcome differs from that without a crash, and ``fail`` is true.

        If the runs have undos or shields, or ``undone`` is given, it then cancels them at each place. They must
        end, and leave no new dead letter. ``undone`` must then return whether the effects are as a cancel should
        leave them. It is not asked if the cancel came too late, and a run has succeeded.
        """
        __tracebackhide__ = True
        report = crash_everywhere(scenario, 10 * self.places_max, undone)
        if fail and report.failures:
            raise AssertionError(str(report))
        return report


@dataclass(eq=False)
class _Walked:
    """The test of one handler."""

    _settings: CrashPoints
    _task: Submitter[Any, Any]
    _given: Mapping[str, Any] | Callable[[int], Mapping[str, Any]]
    _oracle: Oracle
    _setup: Callable[[], object] | None
    _own: OwnCode
    _in_process: bool

    def __post_init__(self) -> None:
        handler = self._task.handler
        if handler.on_doubt not in ("check", "rerun"):
            raise InvalidHandler(
                f'{handler.name}: on_doubt="{handler.on_doubt}" asks nobody after a crash, so there is nothing to '
                "verify: give it a check"
            )
        handler.verify()
        self._handler = handler
        self._app = self._task.app
        self._calls = calls_of(handler)
        self._runs = 0
        self._scheduled_ms = 0 if handler.schedule is None else int(time.time()) // 60 * 60_000
        self._notes: list[Note] = []  # what was submitted since the last call of setup
        self._whole: Counter[str] = Counter()  # the tasks that a complete run submits
        self._late_s = 0.0  # how long after a crash its effect may still arrive

    def report(self) -> CrashReport:
        watch_engines()
        run, libraries = self._whole_run()
        places = [START, *run, END]
        untouched = self._crash(NEVER, 0)
        chosen = some_of(places, self._settings.places_max)
        found = {number: self._crash_at(places, number) for number in chosen}
        while len(found) < len(chosen) + HALVINGS_MAX and (number := _unclear(found)) is not None:
            found[number] = self._crash_at(places, number)
        findings = (untouched, *(found[number] for number in sorted(found)))
        is_truthful = self._handler.on_doubt == "check" and not any(each.lie for each in findings)
        return CrashReport(
            handler=self._handler.name,
            check=_check_name(self._handler),
            findings=findings,
            timeout=self._time_out(places, found) if is_truthful else None,
            walked=sum(not place.call for place in places),
            libraries=tuple(libraries),
        )

    # --- one crash --------------------------------------------------------------------------------------------

    def _whole_run(self) -> tuple[list[Place], list[str]]:
        """Runs the handler once without a crash. Returns the places of this run, and the libraries that ran but
        whose lines are not places.

        This run also shows how the complete effect looks.
        """
        values, task = self._fresh()
        places: list[Place] = []

        def work(note: Callable[[object], None]) -> None:
            began_s = time.monotonic()
            self._run(task, values, places.append)
            took_s = time.monotonic() - began_s
            numbers = {place: number for number, place in enumerate(dict.fromkeys(places))}
            different = [(each.kind, each.file, each.line, each.call) for each in numbers]
            note([different, [numbers[place] for place in places], sorted(self._own.libraries), took_s])

        ended = self._process(work, "a whole run")
        if not ended.notes:
            raise CrashPointsError(
                f"{self._handler.name} does not end well without any crash:\n{ended.error}"
            )
        try:
            self._oracle.learn(values)
        except OracleError as error:
            raise CrashPointsError(f"{self._handler.name}: after a whole run {error}") from None
        self._whole = self._submitted()
        different, order, libraries, took_s = ended.notes[-1]
        if self._handler.on_doubt == "check":
            self._late_s = min(2 * took_s, self._handler.absent_ms / 1000)
        different = [Place(*each) for each in different]
        return [different[number] for number in order], libraries

    def _crash_at(self, places: list[Place], number: int) -> Finding:
        # Find the place again by its line, and by how often the line has run. Its number may differ, because
        # threads and event loops do not take the same steps in each run.
        return self._crash(places[number], places[: number + 1].count(places[number]))

    def _crash(self, place: Place, turn: int) -> Finding:
        """Kills the handler when it reaches this place for the ``turn``-th time, asks the check, and does what the
        cluster would do."""
        values, task = self._fresh()
        if place not in (NEVER, START):
            self._run_until(place, turn, values, task)
            if self._late_s and self._oracle.effect(values) != ONCE:
                time.sleep(self._late_s)
        effect = self._oracle.effect(values)
        submitted = self._submitted().total()
        answer, error, again = self._go_on(values, task, effect)
        if answer is True and effect != ONCE and self._oracle.effect(values) == ONCE:
            effect = ONCE  # it came later still, but before the check looked
        # With on_doubt="rerun" there is no answer that could be a lie. The second run shows whether it does harm.
        lie = lie_about(effect, answer) if self._handler.on_doubt == "check" else ""
        if answer is False and not lie:
            lie = again
            if not lie and (after := self._oracle.effect(values)) != ONCE:
                lie = f"run again, as it asked for, the effect stands: {after}"
        in_the_end = self._submitted()
        if answer is not None and not lie:
            lie = wrong_submits(in_the_end, self._whole, runs_again=not answer)
        return Finding(place=place, effect=effect, submitted=submitted, answer=answer, error=error, lie=lie)

    def _run_until(self, place: Place, turn: int, values: Mapping[str, Any], task: CurrentTask) -> None:
        def work(note: Callable[[object], None]) -> None:
            self._run(task, values, _at(place, turn, self._die))
            self._die()

        self._process(work, f"a run that is killed at {place.file}:{place.line}")

    def _go_on(
        self, values: Mapping[str, Any], task: CurrentTask, effect: str
    ) -> tuple[bool | None, str, str]:
        """Does what the cluster does after the crash, in another process: asks the check, and runs the handler
        again if the check says False. Returns the answer, the check's error, and the error of the second run."""
        has_check = self._handler.on_doubt == "check"
        next_attempt = replace(task, fence=task.fence + 1, attempt=task.attempt + 1)

        def work(note: Callable[[object], None]) -> None:
            if has_check:
                try:
                    answer = beside_the_loop(lambda: self._calls.check(task, self._arguments(values)))
                except Exception as error:  # noqa: BLE001 - a check that raises cannot tell, in a worker as here
                    note(["raised", one_line(error)])
                    return
                note(["answered", answer])
                if answer is not False or lie_about(effect, answer):
                    return
            self._run(next_attempt, values, None)
            note(["ran", None])

        ended = self._process(work, "the check, or a second run")
        said = dict(ended.notes)
        last = ended.error.strip().splitlines()[-1] if ended.error.strip() else "its process died"
        if has_check and "answered" not in said:
            return None, said.get("raised", last), ""
        return said.get("answered", False), "", "" if "ran" in said else f"run again, it failed: {last}"

    # --- an error after the effect ----------------------------------------------------------------------------

    def _time_out(self, places: list[Place], found: Mapping[int, Finding]) -> Finding:
        """Raises in the handler at the first place with the effect, and does what the cluster would do."""
        # The calls of an async handler may be those of its event loop, which must not get the error.
        kinds = ("line",) if self._handler.is_async else ("line", "call", "before")
        with_effect = (at for at, each in found.items() if each.effect == ONCE and each.place.kind in kinds)
        number = min(with_effect, default=len(places) - 1)
        place = places[number]
        values, task = self._fresh()

        def work(note: Callable[[object], None]) -> None:
            try:
                self._run(task, values, _at(place, places[: number + 1].count(place), _time_out))
                if place == END:
                    _time_out()
            except Exception as error:  # noqa: BLE001 - it says what becomes of the task
                ended = ended_by(error, self._handler.errors.outcome)
                if not (self._handler.is_checked_after_errors and self._handler.errors.leaves_open(error)):
                    note(["ended", ended])  # otherwise the check decides, and it has told the truth

        ended = dict(self._process(work, "a run that gets a TimeoutError").notes).get("ended")
        lie = ""
        if ended == Ended.RAISED:
            again = replace(task, fence=task.fence + 1, attempt=task.attempt + 1)
            self._process(lambda _: self._run(again, values, None), "a second run")
        effect = self._oracle.effect(values)
        self._take_outbox()
        if effect not in (NONE, ONCE):
            how = "Retry or retry_on lets it run again unchecked" if ended == Ended.RAISED else "it goes on"
            lie = f"{how}, and then the effect stands: {effect}"
        elif effect == ONCE and ended == Ended.INVALID and self._handler.is_checked_after_errors:
            lie = "it gives up unchecked, and becomes a dead letter although the effect stands"
        return Finding(place=place, effect=effect, lie=lie)

    # --- processes --------------------------------------------------------------------------------------------

    def _fresh(self) -> tuple[Mapping[str, Any], CurrentTask]:
        """Calls ``setup``, and returns the arguments and a new task."""
        if self._setup is not None:
            self._setup()
        beside_the_loop(lambda: prepare_marks(self._handler))  # ``setup`` may have emptied all tables
        self._take_outbox()
        self._notes.clear()
        given = self._given
        values = given(self._runs) if callable(given) else given
        self._runs += 1
        try:
            self._oracle.expect_none(values, fresh_arguments=callable(given))
        except OracleError as error:
            raise CrashPointsError(f"{self._handler.name}: before run {self._runs} {error}") from None
        # Use a random id. Otherwise marks of an earlier test in the same database would count for this task.
        task = CurrentTask(os.urandom(16), self._handler.name, self._runs * 2, 1, self._handler.queue)
        return values, replace(task, scheduled_ms=self._scheduled_ms)

    def _submitted(self) -> Counter[str]:
        """Returns how many tasks each handler has got since ``setup``. Call it after the effect was measured,
        because the test's function may look into the outbox."""
        self._take_outbox()
        return different_tasks(self._notes)

    def _take_outbox(self) -> None:
        """Creates the outbox's table, and notes the tasks of its rows. They must not stay there for the next test.
        Django's tests empty the table themselves, and its connections would not survive the next fork."""
        if hasattr(self._app.outbox, "engine"):
            with submits_noted(lambda word, tasks: self._notes.append((word, tasks)), ()) as cluster:
                cluster.use(self._app)
                cluster._take_outbox(self._app)

    def _process(self, work: Callable[[Callable[[object], None]], None], what: str) -> ChildEnd:
        def act(note: Callable[[object], None]) -> None:
            with submits_noted(lambda word, tasks: note([word, tasks]), self._notes):
                work(note)

        ended = self._process_of(act, what)
        others = []
        for note in ended.notes:
            if note[0] in (SUBMITTED, RETURNED, STORED):
                self._notes.append((note[0], [(handler, key) for handler, key in note[1]]))
            else:
                others.append(note)
        return ChildEnd(others, ended.error, ended.killed)

    def _process_of(self, work: Callable[[Callable[[object], None]], None], what: str) -> ChildEnd:
        if self._in_process:
            told: list[object] = []
            try:
                work(told.append)
            except Abort:
                return ChildEnd(told, killed=True)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - returned like a child's error
                return ChildEnd(told, f"{type(error).__name__}: {error}")
            return ChildEnd(told)

        try:
            return run_in_child(lambda notes: work(notes.add), self._settings.timeout_s)
        except HungChild as error:
            raise CrashPointsError(f"{self._handler.name}: {what}: {error}") from None

    def _die(self) -> None:
        if self._in_process:
            raise Abort
        die()

    def _arguments(self, values: Mapping[str, Any]) -> Any:
        # Convert the arguments to JSON and back, so that the handler gets the same values as in a worker.
        return self._calls.decode(self._handler.signature.encode(values))

    def _run(
        self, task: CurrentTask, values: Mapping[str, Any], on_place: Callable[[Place], None] | None
    ) -> None:
        walk = None if on_place is None else Walk(self._own, on_place, threads=not self._in_process)
        try:
            call_as_a_worker(task, self._calls, self._arguments(values), walk)
        except AlreadyExecuted:
            return  # the task is done, as it would be in a worker


def _at(place: Place, turn: int, act: Callable[[], None]) -> Callable[[Place], None]:
    """Returns a function for a Walk, which calls ``act`` when it gets to ``place`` for the ``turn``-th time."""
    turns = itertools.count(1)
    return lambda at: act() if at == place and next(turns) == turn else None


def _time_out() -> None:
    raise TimeoutError("the test lets the answer come too late")


def _unclear(found: Mapping[int, Finding]) -> int | None:
    """Returns a place between two neighbouring places with different results; None if there is none left."""
    for one, other in pairwise(sorted(found)):
        a = found[one]
        b = found[other]
        differ = (a.effect, a.submitted, a.answer) != (b.effect, b.submitted, b.answer)
        if other - one > 1 and differ and not (a.lie or b.lie):
            return (one + other) // 2
    return None


def _files(handler: Handler, into: Collection[ModuleType | str]) -> set[str]:
    files = {inspect.unwrap(handler.function).__code__.co_filename}
    for each in into:
        if isinstance(each, str):
            files.add(each)
        elif hasattr(each, "__path__"):
            files.update(each.__path__)  # a package: all of its files
        elif each.__file__ is not None:
            files.add(each.__file__)
        else:
            raise CrashPointsError(f"into: {each!r} has no file whose lines could be walked")
    return files


def _check_name(handler: Handler) -> str:
    if handler.on_doubt == "rerun":
        return 'Its policy on_doubt="rerun"'
    if handler.strategy is not None:
        return f"Its check ({type(handler.strategy).__name__})"
    return f"Its check {getattr(handler.check_function, '__name__', '')}"
