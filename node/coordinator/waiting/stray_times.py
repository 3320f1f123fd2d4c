"""After a reschedule, decides which due times must be read again to keep an order (no I/O).

The tasks of a *value*, such as one customer, may have to start in order although they stand in several partitions.
Those of one partition are a *line*, and the first is its *head*. The *index*
(node/coordinator/waiting/stray_index.py) lists them all, with their due times. A head waits for an earlier task
that is due, and overtakes one that is not. Within a partition, *earlier* goes by the offset; between partitions, by
the time of the submit on the submitter's wall clock.

A person may *reschedule* a delayed task: give it another due time. A node hears that this has happened, but not to
which tasks, so any time in the index may be wrong. Building a new index would hold up all lines that need it. So a
line gets a *check* instead. The next *searches*, the reads that fill the index, look up the delayed tasks before
its head in the table of waiting tasks, and correct the index. After a check has ended, the head may rely on these
times, even if another reschedule came during the check. A stream of reschedules would otherwise hold it back for
ever.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from itertools import islice
from typing import NamedTuple

from attrs import define, field

from oncekeeper.log.delay_port import LogPosition
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.waiting.stray_index import FirstOfValue, StrayIndex, needs_permit

LOOK_UPS_MAX = 256
"""One search serves at most so many checks, and looks up at most so many *places* (ranges of offsets in the log).
Each look-up is a query, and the search must stay short, because lines with new tasks wait for it, too."""

_Line = tuple[int, bytes]
"""A line's partition, and the *key* (hash) of its value."""


class _Check(NamedTuple):
    head: FirstOfValue
    reschedules: int
    """How many reschedules the index had counted when the check began. The check ends when the due times that
    the head relies on were read after the last of these reschedules, or the head no longer waits."""


@define(eq=False, slots=False)
class StrayTimes:
    """The checks for one index. Each call must be given that same ``index``."""

    _ledger: LedgerReads
    """The cluster's record of tasks. It tells whether a head still *waits*: the head has not ended, and has never
    got the *permit* that it needs to run."""

    _open: OrderedDict[_Line, _Check] = field(factory=OrderedDict, init=False)
    """The checks that have not ended, by line. The next search *serves* the first ones: it looks up their due
    times. A check that needs a further search goes to the end."""
    _served: list[_Line] = field(factory=list, init=False)  # the lines that the running search serves
    _checked: OrderedDict[_Line, FirstOfValue] = field(factory=OrderedDict, init=False)
    """By line: the head whose check has ended since the last reschedule, and which so may rely on the index. Heads
    that no longer wait are removed a few at a time, as other checks end (``_forget_started``)."""

    @property
    def lines(self) -> Collection[_Line]:
        """The lines whose checks need a search."""
        return self._open

    def check(self, index: StrayIndex, key: bytes, head: FirstOfValue) -> bool:
        """Returns whether the head may rely on the due times in the index. It may if those that it needs were read
        after the last reschedule. Otherwise this begins a check for the line, unless one is open for this head, and
        returns True only if an earlier check of this same head has ended (``_checked``)."""
        line = head.partition, key
        if not index.unsure_before(key, head, index.reschedules):
            return True
        self._begin(index, line, head)
        return self._checked.get(line) == head

    def _begin(self, index: StrayIndex, line: _Line, head: FirstOfValue) -> None:
        if line not in self._open or self._open[line].head != head:
            self._open[line] = _Check(head, index.reschedules)

    def rescheduled(self, index: StrayIndex) -> None:
        """Call it after a reschedule. Begins a new check at once for each head in ``_checked``.

        Lines queue to ask the ledger for the permit to run their head, and that queue may be long. A line that
        still needs a check when it reaches the front must queue again. So if its check began only then, it would
        lose its place after every reschedule."""
        for line, head in self._checked.items():
            self._begin(index, line, head)
        self._checked.clear()

    def look_ups(self, index: StrayIndex) -> dict[LogPosition, bytes]:
        """Returns the places for the search that begins now, each with the key of its tasks' value."""
        found: dict[LogPosition, bytes] = {}
        for line in islice(self._open, LOOK_UPS_MAX):
            if len(found) == LOOK_UPS_MAX:
                break
            self._served.append(line)
            found |= dict.fromkeys(self._unsure(index, line)[: LOOK_UPS_MAX - len(found)], line[1])
        return found

    def _unsure(self, index: StrayIndex, line: _Line) -> list[LogPosition]:
        head, reschedules = self._open[line]
        return index.unsure_before(line[1], head, reschedules) if needs_permit(self._ledger, head.id) else []

    def searched(self, index: StrayIndex) -> list[_Line]:
        """A search has ended. Returns the lines whose checks end with it."""
        ended = []
        for line in self._served:
            self._open.move_to_end(line)  # so that a long check does not hold back the others
            if self._unsure(index, line):
                continue
            head, reschedules = self._open.pop(line)
            self._checked[line] = head
            ended.append(line)
            if reschedules < index.reschedules and needs_permit(self._ledger, head.id):
                self._begin(index, line, head)  # a reschedule came during the check: see ``rescheduled``
        self._served = []
        self._forget_started(2 * len(ended))
        return ended

    def _forget_started(self, lines_max: int) -> None:
        for _ in range(min(lines_max, len(self._checked))):
            line, head = self._checked.popitem(last=False)
            if needs_permit(self._ledger, head.id):
                self._checked[line] = head
