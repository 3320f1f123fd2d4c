"""Faults, each with a *healer*: the function that undoes it. A healer always runs: also after an error, after
Ctrl-C, and if another healer fails."""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from oncekeeper.chaos.recording.events import Fault as Struck
from oncekeeper.chaos.recording.events import History

_log = logging.getLogger("oncekeeper.chaos")


def now_ns() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


@dataclass(frozen=True)
class Fault:
    """A fault. ``where`` names the nodes ("n1") and links ("n2-n1") that it strikes. ``heal`` must also work if
    ``strike`` failed in the middle."""

    name: str
    where: tuple[str, ...]
    strike: Callable[[], None]
    heal: Callable[[], None]


class Faults:
    """Starts (*strikes*) and ends (*heals*) faults, and records both in the history."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._standing: list[Fault] = []

    def strike(self, fault: Fault) -> int:
        """Strikes the fault, and returns the time in ns. The fault lasts until ``heal``."""
        self._standing.append(fault)
        at_ns = now_ns()
        self._history.faults.append(Struck(at_ns, "FAULT", fault.name, fault.where))
        fault.strike()
        return at_ns

    def heal(self, fault: Fault) -> int:
        self._standing.remove(fault)
        fault.heal()
        at_ns = now_ns()
        self._history.faults.append(Struck(at_ns, "HEAL", fault.name, fault.where))
        return at_ns

    @contextmanager
    def standing(self, fault: Fault) -> Iterator[int]:
        """Strikes the fault, and heals it at the end of the ``with`` block. Yields the time of the strike."""
        try:
            yield self.strike(fault)
        finally:
            if fault in self._standing:
                self.heal(fault)

    def heal_all(self) -> None:
        """Heals all faults, the last one first. If a healer fails, its error is logged, and the others still
        run."""
        for fault in reversed(self._standing[:]):
            try:
                self.heal(fault)
            except Exception:  # noqa: BLE001 - it is logged, and the other healers run
                # The nodes with this fault are about to be stopped anyway.
                _log.exception("%s could not be healed", fault.name)


@contextmanager
def signals_interrupt() -> Iterator[None]:
    """Makes SIGTERM and SIGHUP end a run as Ctrl-C does, so that faults are healed and processes are stopped."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    former = {number: signal.signal(number, interrupt) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
