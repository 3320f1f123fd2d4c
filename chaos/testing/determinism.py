"""Finds out in tests that the function of a workflow would not do the same at each replay.

The cluster in memory replays a function from its first line at nearly every turn, so many faults stop the run
there. But a function that asks the clock may take the same way a thousand times, and another one at midnight. So
its calls are watched, too.
"""

from __future__ import annotations

import os
import random
import sys
from types import FrameType
from typing import Any

from oncekeeper.chaos.testing.steps import OwnCode
from oncekeeper.runs.entries import Halted
from oncekeeper.runs.function_call import FunctionCall

_CLOCK = "workflows.now()"
_CHANCE = "workflows.random() or workflows.uuid4()"
_INSTEAD = {
    **dict.fromkeys(("time.time", "time.time_ns", "time.monotonic", "time.perf_counter"), _CLOCK),
    **dict.fromkeys(("datetime.now", "datetime.utcnow", "datetime.today", "date.today"), _CLOCK),
    **dict.fromkeys(("posix.urandom", "nt.urandom", "Random.random", "Random.getrandbits"), _CHANCE),
    **dict.fromkeys(("io.open", "_io.open", "_sqlite3.connect", "_posixsubprocess.fork_exec"), "a step"),
    **dict.fromkeys(("socket.connect", "socket.connect_ex", "socket.send", "socket.sendall"), "a step"),
    "time.sleep": "workflows.sleep()",
}
_NAMES = {each.rpartition(".")[2] for each in _INSTEAD}
_PASSED_ON = {"random", "uuid", "secrets", "pathlib", "subprocess", "_pydatetime"}
"""Modules whose calls count as those of their caller. Those of all others count only if they use the network."""
_HARMLESS = {"oncekeeper", "logging", "importlib", "structlog", "loguru", "sentry_sdk", "opentelemetry"}


class NotDeterministic(AssertionError):
    """The function of a workflow may do something else when it is replayed."""


class DeterminismWatch:
    def __init__(self) -> None:
        self._found: dict[str, None] = {}
        self._is_own = OwnCode(())

    def check(self) -> None:
        """Raises NotDeterministic for what was found since the last call."""
        __tracebackhide__ = True
        if found := [*self._found]:
            self._found.clear()
            raise NotDeterministic("\n".join(found))

    def on_stop(self, run: str, halt: Halted) -> None:
        if not halt.needs:
            self._found[f"run {run} has stopped: {halt.error}"] = None

    def watch(self, call: FunctionCall) -> None:
        def profile(frame: FrameType, event: str, function: Any) -> None:
            if event == "c_call" and function.__name__ in _NAMES and (name := _name_of(function)) in _INSTEAD:
                self._note(call.handler.name, frame, name)

        sys.setprofile(profile)

    def _note(self, workflow: str, frame: FrameType | None, name: str) -> None:
        shown = name
        while frame is not None and not self._is_own(frame.f_code.co_filename):
            module = frame.f_globals.get("__name__", "").partition(".")[0]
            if module in _HARMLESS or not (module in _PASSED_ON or name.startswith("socket.")):
                return
            shown = f"{module}.{frame.f_code.co_name}"
            frame = frame.f_back
        if frame is not None:
            place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
            why = f"calls {shown}() at {place}, and each replay would call it again: use {_INSTEAD[name]}"
            self._found[f"the workflow {workflow} {why}"] = None


def _name_of(function: Any) -> str:
    owner = function.__self__
    if isinstance(owner, random.Random) and owner is not getattr(random.random, "__self__", None):
        return ""  # it may have a seed that the run has recorded
    if function.__module__:
        return f"{function.__module__}.{function.__name__}"
    return f"{(owner if isinstance(owner, type) else type(owner)).__name__}.{function.__name__}"
