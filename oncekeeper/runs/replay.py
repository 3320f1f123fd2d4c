"""Holds a workflow's function against the history of one run.

The function always begins at its first line. While the history has decisions left, each thing that the function
does must be the next of them, and gets the answer of that time. After the last one the function is *live*: what it
does is added to the history. If it must wait, its thread pauses.

Only choices are recorded. A wait for one step or one time has a single way on, so it needs no entry.

If the function does something else than the history says, the run stops. No error reaches the function, which could
take it for a failed step and undo earlier ones.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any, NoReturn

from oncekeeper.errors import InvalidHandler, InvalidTask
from oncekeeper.runs import entries as e
from oncekeeper.runs.cancels import Doing, RunCancels
from oncekeeper.runs.concerns import Concern
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.function_thread import FunctionThread
from oncekeeper.runs.history import DECISIONS_MAX, HISTORY_BYTES_MAX, RunHistory
from oncekeeper.text.cutting import cut_bytes

_SHOWN_BYTES = 120
_OURS = (
    os.path.dirname(os.path.dirname(__file__)) + os.sep,
    os.path.dirname(os.__file__) + os.sep + "asyncio",
)
_EXAMPLES = _OURS[0] + "examples"


class RunReplay:
    """``main`` calls the function. All methods below ``go_on`` are for its thread."""

    draft: Draft

    def __init__(self, history: RunHistory, main: Callable[[], None]) -> None:
        self.history = history
        self.position = 0
        """How many decisions the function has got through."""
        self.waits: Sequence[e.Wait] = ()
        """What the paused function waits for."""
        self.is_waiting = False
        """False if it has paused only because the page is full."""
        self.stop: e.Halted | None = None
        self.is_given_up = False
        """The function was ended, because it has caught its cancel again and again."""
        self.cancels = RunCancels(history, self.flag, self._give_up)
        self.thread = FunctionThread(main)
        self.block: Any = None
        """The open ``together`` block (oncekeeper/runs/step_block.py)."""
        self.moment = "start"
        """Names the last wait that has ended, alike in each replay. No time passes between two moments."""
        self.news: list[int] = []
        """The positions at which a message or a time has ended a wait."""
        self._branches: dict[str, bool] = {}
        self._marks_checked = 0  # a position

    def go_on(self, draft: Draft) -> bool:
        """As ``FunctionThread.go_on``. What the function decides goes into ``draft``."""
        self.draft = draft
        return self.thread.go_on(lambda: self.position)

    @property
    def now_ms(self) -> int:
        """Never before the end of a sleep or the time of a message, even if this machine's clock is behind."""
        return max(self.draft.now_ms, self.history.clock_ms + 1, self.history.heard_ms + 1)

    @property
    def is_live(self) -> bool:
        return self._next_position() >= len(self.history.decisions)

    # --- decisions ----------------------------------------------------------------------------------------------

    def decide[D: e.Decision](self, kind: type[D], fits: Callable[[D], bool], make: Callable[[], D]) -> D:
        """Returns the next decision: the recorded one, which must fit, or else a new one."""
        recorded = self._next()
        if recorded is None:
            self._record(made := make())
            return made
        if not isinstance(recorded, kind) or not fits(recorded):
            self._mismatch(recorded, describe(make()))
        self._pass()
        return recorded

    def begin[D: e.Decision](
        self, kind: type[D], fits: Callable[[D], bool], make: Callable[[int], D], doing: Doing, loss: str = ""
    ) -> D:
        """Does ``decide`` for a step, a sleep or a receive. ``make`` gets its serial. Raises RunCancelled.
        ``loss``: as in ``RunCancels.check``."""
        self.refuse_in_block()
        recorded = self._next()
        if recorded is None:
            due = self.cancels.due
            learns = due is not None and not self.cancels.spares(due, doing)
        else:
            learns = isinstance(recorded, e.GotCancel) and not recorded.serial
        if learns:
            self._learn_of_cancel(0)
        self.cancels.check(doing, loss)
        return self.decide(kind, fits, lambda: make(self.history.serial + 1))

    def add(self, entry: e.Entry) -> None:
        """Adds an entry that is no decision."""
        if self.thread.is_abandoned:
            self.thread.unwind()
        self.draft.add(entry)

    def declare(self) -> None:
        """Notes that the code says what undoes."""
        if not self.history.debts.is_declared:
            self.add(e.UndosDeclared())

    def flag(self, concern: Concern, text: str, steps: tuple[int, ...] = ()) -> None:
        if not self.thread.is_abandoned:
            self.draft.flag(concern, text, steps)

    def refuse_in_block(self) -> None:
        if self.block is not None:
            raise InvalidTask("together", "starts its steps at its end, so nothing in its block may wait")

    def has_branched(self, name: str, step: str = "", is_binding: bool = True) -> bool:
        """A run that had passed this place before the branch existed has other decisions here.
        ``step``: the handler that only the new way calls here."""
        if name not in self._branches:
            recorded = self._next()
            marks = self.history.decisions[self.position : self._next_position()]
            is_new = recorded is None or (isinstance(recorded, e.Called) and recorded.handler == step)
            is_marked = any(isinstance(each, e.Branched) and each.name == name for each in marks)
            self._branches[name] = is_new or is_marked
            if recorded is None and not is_marked:
                self.draft.add(e.Branched(name, is_binding))
        return self._branches[name]

    def _check_marks(self, end: int) -> None:
        """Stops the run if it has taken a branch before this position which the code has not asked for."""
        for mark in self.history.decisions[self._marks_checked : end]:
            if isinstance(mark, e.Branched) and mark.is_binding and mark.name not in self._branches:
                self.halt(
                    f"it has taken the new way of changed({mark.name!r}), which this code does not know. If the "
                    f"code has only that way by now, write workflows.settled({mark.name!r}) in its place"
                )
        self._marks_checked = end

    def check_end(self, what: str) -> None:
        """Stops the run if its history goes on, although the function has ended."""
        if (recorded := self._next()) is not None:
            self._mismatch(recorded, what)
        self._check_marks(len(self.history.decisions))

    def _next(self) -> e.Decision | None:
        if not self.thread.is_current:
            raise InvalidHandler(
                "a workflow must not use other threads, because a replay could not repeat their order. To run "
                "steps side by side, submit them first, and then ask for their results"
            )
        if self.thread.is_abandoned:
            self.thread.unwind()
        while self.draft.is_full:
            self.is_waiting = False
            self.thread.pause()
        position = self._next_position()
        decisions = self.history.decisions
        return decisions[position] if position < len(decisions) else None

    def _next_position(self) -> int:
        """Leaves out branches, because code may ask for them in any order."""
        position = self.position
        decisions = self.history.decisions
        while position < len(decisions) and isinstance(decisions[position], e.Branched):
            position += 1
        return position

    def _pass(self) -> None:
        self._check_marks(position := self._next_position())
        self.position = position + 1

    def _record(self, decision: e.Decision) -> None:
        history = self.history
        self._check_marks(len(history.decisions))
        if len(history.decisions) >= DECISIONS_MAX or history.size > HISTORY_BYTES_MAX:
            self.halt(
                f"its history has reached the limit of {DECISIONS_MAX:,} decisions or "
                f"{HISTORY_BYTES_MAX >> 20} MiB, at {_place()}. Let the workflow restart() now and then"
            )
        self.draft.add(decision)
        self.position = len(history.decisions)

    # --- waits --------------------------------------------------------------------------------------------------

    def wait(self, waits: Sequence[e.Wait]) -> e.Wait:
        """Lets the whole function wait, and returns the wait that is over; of several, the earliest step. Raises
        RunCancelled, but never while one of them is a step: the function must learn whether that took effect."""
        may_cancel = not any(isinstance(each, e.Called) for each in waits)
        while True:
            self.cancels.check("wait" if may_cancel else "result")
            if over := self.next_over(waits, may_cancel, most=1):
                return over[0]

    def next_over(self, waits: Sequence[e.Wait], may_cancel: bool, most: int | None = None) -> list[e.Wait]:
        """Returns those of the waits that are over; none if the function has learnt of a cancellation instead."""
        self.refuse_in_block()
        over = self._next_over(waits, may_cancel, most)
        if not all(isinstance(each, e.Called) for each in over):
            self.news.append(self.position)
        # After a retry, the same wait ends at the same position once more.
        ended = (f"{each.serial}{'!' * self._has_failed(each)}" for each in over[:1])
        self.moment = " ".join([str(self.position), *ended])
        return over

    def _next_over(self, waits: Sequence[e.Wait], may_cancel: bool, most: int | None) -> list[e.Wait]:
        while (recorded := self._next()) is None:
            # A cancel comes before the end of a sleep, because the step behind that may be spared.
            due = self.cancels.due if may_cancel else None
            if (due is None or due.rule == "0.3.0") and (ready := self._ready(waits)[:most]):
                # A failure comes alone, so that a retry can take back just that.
                ready = [*takewhile(lambda each: not self._has_failed(each), ready)] or ready[:1]
                if len(waits) > 1:
                    self._record(e.Woke(tuple(each.serial for each in ready)))
                return ready
            if due is not None:
                self._learn_of_cancel(waits[0].serial)
                return []
            self.pause_for(waits)
        by_serial = {each.serial: each for each in waits}
        if isinstance(recorded, e.GotCancel) and recorded.serial in by_serial:
            self._learn_of_cancel(recorded.serial)
            return []
        if len(waits) == 1 and (isinstance(waits[0], e.Receiving) or self._ready(waits)):
            return [*waits]
        if not isinstance(recorded, e.Woke) or not by_serial.keys() >= {*recorded.serials}:
            self._mismatch(recorded, f"waits for the end of this: it {describe(waits[0])}")
        self._pass()
        return [by_serial[serial] for serial in recorded.serials]

    def _ready(self, waits: Sequence[e.Wait]) -> list[e.Wait]:
        """Returns the waits that can end now, in the order in which they do."""
        history = self.history
        steps = [each for each in waits if isinstance(each, e.Called) and each.serial not in history.pending]
        steps.sort(key=lambda each: history.steps[each.serial].order)
        # Any sleep may be the timeout of a receive. So it ends only when all earlier messages have arrived.
        is_listening = any(isinstance(each, e.Receiving) for each in waits)
        clock_ms = history.heard_ms if is_listening else max(history.clock_ms, history.heard_ms)
        timed: list[tuple[int, bool, e.Wait]] = []
        for wait in waits:
            if isinstance(wait, e.Receiving) and (message := history.message_for(wait)):
                timed.append((message.at_ms, False, wait))
            elif not isinstance(wait, e.Called) and 0 < wait.until_ms <= clock_ms:
                timed.append((wait.until_ms, True, wait))
        timed.sort(key=lambda each: each[:2])
        # A message and a timeout come alone, because what the first does may end the wait for the second.
        return [*steps, *(wait for _, _, wait in timed[: 1 if is_listening else None])]

    def _has_failed(self, wait: e.Wait) -> bool:
        finished = self.history.steps[wait.serial].finished if isinstance(wait, e.Called) else None
        return finished is not None and finished.outcome.state in ("failed", "cancelled")

    def _learn_of_cancel(self, serial: int) -> None:
        number = self.history.cancel.number if self.history.cancel else 1
        got = self.decide(e.GotCancel, lambda _: True, lambda: e.GotCancel(serial, number))
        self.cancels.learn(self.history.cancels[got.number])

    def pause_for(self, waits: Sequence[e.Wait]) -> None:
        """Pauses the function until the history has news. That has one way on, so it needs no entry."""
        self.waits = waits
        self.is_waiting = True
        self.thread.pause()

    # --- stopping -----------------------------------------------------------------------------------------------

    def _give_up(self) -> NoReturn:
        self.is_given_up = True
        self.thread.unwind()

    def halt(self, error: str, needs: int = 0) -> NoReturn:
        self.stop = self.stop or e.Halted(self.history.serial + 1, error, position=self.position, needs=needs)
        self.thread.unwind()

    def _mismatch(self, recorded: e.Decision, now: str) -> NoReturn:
        place = f" at {found}" if (found := _place()) else ""
        self.halt(
            f"its code does not fit its history: the code now {now}{place}, "
            f"but at that point the history says that it {describe(recorded)}"
        )


def describe(decision: e.Decision) -> str:
    """Returns what the function does in this decision, such as "sleeps"."""
    match decision:
        case e.Called():
            verb = "submits" if decision.kind == "submit" else "starts"
            return f"{verb} {decision.handler} {cut_bytes(bytes(decision.body), _SHOWN_BYTES)}"
        case e.Receiving():
            return f"waits for the message {decision.name!r}"
        case e.Recorded():
            return f"calls {decision.name}()"
        case e.ValueSet():
            return f"publishes {decision.name!r}"
        case _:
            return _VERBS[type(decision)]


_VERBS = {
    e.Slept: "sleeps",
    e.Took: "gets a message or its timeout",
    e.Woke: "goes on after one of several waits",
    e.GotCancel: "gets the cancellation",
    e.MadeFinal: "makes its steps final",
    e.Undoing: "leaves a saga() by an error",
    e.Branched: "takes a branch",
    e.Emitted: "emits an item",
}


def _place() -> str:
    """Returns the file and line of the application's code that has called us; "" if it has ended."""
    frame = sys._getframe()
    while (file := frame.f_code.co_filename).startswith(_OURS) and not file.startswith(_EXAMPLES):
        if frame.f_back is None or frame.f_code.co_name == "_call_function":
            return ""
        frame = frame.f_back
    return f"{os.path.basename(file)}:{frame.f_lineno}"
