"""What running and recent tasks have printed and logged, for people who look at one task.

The lines of each attempt are kept in memory: the first ones, which often say what it is about, and the last ones,
which say how it ended. If the attempt fails, is killed or is lost, they go into the history. The lines of other
attempts are forgotten when newer ones need the room.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable

import msgspec

from oncekeeper.dedup.ids import id_text
from oncekeeper.node.history.model import Attempt, Ending, OutputLine, TaskOutput
from oncekeeper.worker.output import PrintedLine

# Of one attempt.
FIRST_BYTES = 16 * 1024
LAST_BYTES = 16 * 1024
BYTES_MAX = 8 << 20
ATTEMPTS_MAX = 20_000
LINE_BYTES = 100  # what a line needs beside its text, roughly
KEPT = (Ending.RETRY, Ending.DEAD, Ending.DOUBT)


class _Lines(msgspec.Struct):
    attempt: int
    first: list[OutputLine] = []
    last: deque[OutputLine] = msgspec.field(default_factory=deque)
    first_bytes: int = 0
    last_bytes: int = 0
    left_out: int = 0  # lines between the two
    is_kept: bool = False  # the attempt has ended, and its later lines go into the history, too

    def add(self, line: OutputLine) -> None:
        size = _size(line)
        if not self.last and self.first_bytes + size <= FIRST_BYTES:
            self.first.append(line)
            self.first_bytes += size
            return
        self.last.append(line)
        self.last_bytes += size
        while self.last_bytes > LAST_BYTES and len(self.last) > 1:
            self.last_bytes -= _size(self.last.popleft())
            self.left_out += 1


def _size(line: OutputLine) -> int:
    return LINE_BYTES + len(line.text) + len(line.exception)


class TaskOutputs:
    """Use it only on the node's event loop. ``keep`` writes an output into the history."""

    def __init__(self, keep: Callable[[TaskOutput], None]) -> None:
        self._keep = keep
        self._lines: OrderedDict[tuple[str, int], _Lines] = OrderedDict()
        self._bytes = 0

    def add(self, line: PrintedLine, at_ms: int) -> None:
        """Notes a line of a task."""
        name = line.task, line.fence
        lines = self._lines.get(name)
        if lines is None:
            lines = self._lines[name] = _Lines(line.attempt)
        self._lines.move_to_end(name)
        new = OutputLine(at_ms, line.level, line.text, line.logger, line.exception)
        if lines.is_kept:  # this line came after the report of how the task ended
            self._keep(TaskOutput(*name, line.attempt, at_ms, (new,)))
            return
        before = lines.first_bytes + lines.last_bytes
        lines.add(new)
        self._bytes += lines.first_bytes + lines.last_bytes - before
        while self._bytes > BYTES_MAX or len(self._lines) > ATTEMPTS_MAX:
            _, oldest = self._lines.popitem(last=False)
            self._bytes -= oldest.first_bytes + oldest.last_bytes

    def ended(self, attempts: Iterable[Attempt]) -> None:
        """Keeps the lines of those attempts that did not end well."""
        if not self._lines:
            return  # no task prints anything, so this costs nothing
        for attempt in attempts:
            if attempt.ending in KEPT:
                for task_id in attempt.ids:
                    self._keep_one(id_text(task_id), attempt.fence, attempt.ended_ms)

    def _keep_one(self, task: str, fence: int, ended_ms: int) -> None:
        lines = self._lines.get((task, fence))
        if lines is None or lines.is_kept:
            return
        self._keep(_output(task, fence, lines, ended_ms))
        self._bytes -= lines.first_bytes + lines.last_bytes
        self._lines[task, fence] = _Lines(lines.attempt, is_kept=True)

    def of(self, task: str) -> list[TaskOutput]:
        """Returns what is in memory of a task, by attempt."""
        return [
            _output(name, fence, lines)
            for (name, fence), lines in self._lines.items()
            if name == task and not lines.is_kept
        ]


def _output(task: str, fence: int, lines: _Lines, ended_ms: int = 0) -> TaskOutput:
    told = [*lines.first]
    if lines.left_out:
        told.append(OutputLine(lines.last[0].at_ms, logging.INFO, f"({lines.left_out} lines are left out)"))
    return TaskOutput(task, fence, lines.attempt, ended_ms, (*told, *lines.last))
