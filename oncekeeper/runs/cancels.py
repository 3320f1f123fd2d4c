"""Where the function of a cancelled run gets RunCancelled. ``CancelAsked.rule`` in entries.py has the rules.

A plain function is one *strand*, and an async one has a strand for each asyncio task. The function learns of a
cancel at a recorded place. All that follows from there is the same in each replay, and needs no entry.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final, Literal, NoReturn

from oncekeeper.errors import RunCancelled
from oncekeeper.runs import entries as e
from oncekeeper.runs.blocks import open_shields
from oncekeeper.runs.concerns import Concern
from oncekeeper.runs.handwritten import (
    as_expected,
    handles_a_failure,
    handles_cancel,
    is_cleaning_up,
    is_fallback,
    running_frames,
)
from oncekeeper.runs.history import RunHistory

Doing = Literal["step", "wait", "timer", "result"]
"""A "timer" only limits another wait. The wait for a "result" goes on, because the step may take effect."""

RAISES_MAX: Final = 1_000
"""A strand that has caught so many cancels would do so for ever."""


class RunCancels:
    """``flag`` leaves a dead letter. ``give_up`` ends the function."""

    def __init__(
        self, history: RunHistory, flag: Callable[[Concern, str], None], give_up: Callable[[], NoReturn]
    ) -> None:
        self.known = history.cancel_before_restart
        """The last cancel of which the function has learnt."""
        self.to_cancel: dict[Any, None] = {}
        """The strands that will get it."""
        self.strand: Callable[[], object] = lambda: None
        self.strands: Callable[[], Iterable[object]] = lambda: [None]
        """The one that runs, and all."""
        self.raises = Counter[object]()
        self.is_missed = False
        """The main strand has ended before it got the cancel."""
        self.kept_out = ""
        """The first step that a cancel has kept from starting."""
        self._history = history
        self._flag = flag
        self._give_up = give_up

    @property
    def due(self) -> e.CancelAsked | None:
        """The run's last cancel, if the function has not learnt of it yet."""
        cancel = self._history.cancel
        return cancel if cancel and cancel.number > (self.known.number if self.known else 0) else None

    @property
    def is_lasting(self) -> bool:
        return self.known is not None and self.known.is_lasting

    @property
    def is_answered(self) -> bool:
        """Whether the function has got the run's last cancel, so that it gets none after a restart."""
        return self.known is not None and not (self.due or self.to_cancel or self.is_missed)

    @property
    def is_put_off(self) -> bool:
        """Whether the running code would have got a cancel by now, if it were not in a handwritten clean-up."""
        cancel = self._history.cancel
        if cancel is None or cancel.rule != "once" or open_shields():
            return False
        is_pending = bool(self.due or self.to_cancel or cancel.spares_steps)
        return is_pending and is_cleaning_up() and not handles_cancel()

    def learn(self, cancel: e.CancelAsked) -> None:
        if self.known is None or cancel.number > self.known.number:
            self.known = cancel
            self.to_cancel = dict.fromkeys(self.strands())

    @staticmethod
    def spares(cancel: e.CancelAsked, doing: Doing) -> bool:
        """Whether the running code may do this in spite of the cancel."""
        if doing == "result" or open_shields():
            return True
        if cancel.rule == "0.3.0":
            return doing == "step" and handles_a_failure()
        if doing == "step":
            return cancel.rule == "once" and (cancel.spares_steps or is_cleaning_up())
        return doing == "timer"

    def check(self, doing: Doing, loss: str = "") -> None:
        """Raises RunCancelled if it is this strand's turn. ``loss``: the step, if it may be a clean-up."""
        if self.known is None or not (self.is_lasting or self.strand() in self.to_cancel):
            return
        if not self.is_lasting and handles_cancel():
            del self.to_cancel[self.strand()]  # it has got that of another strand
        elif not self.spares(self.known, doing):
            self.kept_out = self.kept_out or loss
            # Code that says what it shields would have shielded such a step if it cleaned up.
            is_new_work = self.known.rule == "always" and is_fallback()
            self.report(loss, is_cleaning_up() and not is_new_work)
            raise self.error_here()

    def report(self, step: str, is_clean_up: bool) -> None:
        """Leaves a dead letter if the cancel may keep a clean-up from running. Without ``step``, it ends a wait."""
        assert self.known is not None
        what = f"has kept step {step} from starting" if step else "has ended a wait"
        if self.known.rule == "0.3.0" or (self.known.rule == "always" and not step):
            return
        if is_clean_up or self.known.spares_steps:
            self._flag(
                Concern.CLEAN_UP,
                f"its cancel {what} in an except or a finally. If that cleans up, it needs shield()",
            )
        elif self.known.rule == "once" and self.known.number > 1 and self.raises:
            self._flag(
                Concern.CLEAN_UP,
                f"its second cancel {what}. The function may have been cleaning up after the first",
            )

    def error_here(self) -> RunCancelled:
        """Returns the error to raise in the running strand."""
        return self.adapted(self.error_for(self.strand()), running_frames())

    def error_for(self, strand: object) -> RunCancelled:
        assert self.known is not None
        self.raises[strand] += 1
        if not self.is_lasting:
            self.to_cancel.pop(strand, None)
        elif self.raises[strand] > RAISES_MAX:
            self._flag(
                Concern.CAUGHT_CANCEL,
                f"its function was ended, because it has caught its cancel {RAISES_MAX:,} times",
            )
            self._give_up()
        return RunCancelled(f"run {self._history.run} was cancelled by {self.known.by}")

    def adapted(self, error: RunCancelled, frames: Iterable[Any]) -> RunCancelled:
        return error if self.known is None or self.known.rule == "0.3.0" else as_expected(error, frames)
