"""Moves the overflows of long lines (value_line.py) to the store, in the background (no I/O).

A *line* has the waiting tasks of one value of ``per``, such as one customer. If very many of them come, they fill
whole batches. The line keeps such batches whole, as its *overflow*. That is quick, so the node soon reads the other
values' tasks that follow in the log. A line takes tasks from its overflow when it needs them. The rest must go to
the *store*, a table of waiting tasks beside the log. Until then they hold back the partition's committed offset, at
which its next owner would begin to read.

On Kafka, storing a task means writing a copy of it, which every node adds to its own index. That is much slower
than reading the log, so only a few tasks go at a time, unless the overflows take too much memory.
"""

from __future__ import annotations

from attrs import define

from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.waiting.delays import DEFERRING_MAX, Delays
from oncekeeper.node.coordinator.waiting.value_lines import ValueLines

STEP_MS = 100
"""The least time between two *steps*, each of which sends some tasks to the store. More are sent in between only if
the overflows take too much memory. A write for each batch would keep the log so busy that the submits of all other
values would have to wait."""
WITHOUT_COPIES = 32
"""If the store needs no copy of each task, as in a database, ``overflows_bytes_max`` is divided by this. Writes are
quick there, so overflows need not take as much memory before they go to the store at full speed."""


@define(eq=False, slots=False)
class ValueOverflows:
    _settings: ValueSettings
    """``overflow_copies``: the most tasks of one step, if the store needs copies. Otherwise a step takes up to
    DEFERRING_MAX, the bound on all tasks that are on their way to the store. ``overflows_bytes_max``: while all
    overflows together take more bytes than this, they go to the store as fast as it takes them."""
    _partitions: Partitions  # knows whether the log's store needs copies
    _lines: ValueLines
    """All lines in memory. Its ``overflows`` lists those that have an overflow. They take turns to send a batch."""
    _store: Delays  # says whether the writes to the store keep up

    _step_ms = 0
    """When the next step of writes may begin (monotonic clock). If the overflows take too much memory, writes do
    not wait for it."""
    _writing: TaskSlice | None = None
    """The tasks that were sent to the store last; None before the first. While their write is unfinished, a step
    sends nothing, so that writes do not pile up, unless the overflows take too much memory."""

    def next_look_ms(self) -> int | None:
        return self._step_ms if self._lines.overflows else None

    def poll(self) -> None:
        lines = self._lines
        settings = self._settings
        needs_copies = self._partitions.costs.store_has_copies
        bytes_max = settings.overflows_bytes_max // (1 if needs_copies else WITHOUT_COPIES)
        left = 0
        if lines.overflows and lines.now_ms >= self._step_ms:
            self._step_ms = lines.now_ms + STEP_MS
            if not lines.is_writing(self._writing):
                left = settings.overflow_copies if needs_copies else DEFERRING_MAX
        while lines.overflows and self._store.keeps_up and (left > 0 or lines.overflows_bytes > bytes_max):
            line = next(iter(lines.overflows))
            self._writing = lines.store_overflow(line, left if left > 0 else DEFERRING_MAX)
            left -= self._writing.count
