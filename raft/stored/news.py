"""When a replica announces its rows, and when it reads those that others have announced.

Nodes append their commands for the *ledger* (the replicated record of tasks) as *rows* to a table in the database,
and *announce* them by a notification. Each announcement wakes every node, and each node then makes a query. So the
cost grows with the square of the nodes. From MANY nodes on, an announcement therefore stands for all rows of a
short *window*: nobody announces another row within it, except near its end (QUIET_SHARE), and all read at its end.
A node on which a caller waits for the rows of others is *impatient*, and still announces and reads at once. Times
are monotonic seconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

NEWS_S: Final = 0.02
"""Unless the node is impatient, news of a row causes a read only so long after the last read, or a window's length
if that is longer."""
IMPATIENT_S: Final = 1.0
"""For how long one call of ``want`` makes the node announce and read at once."""
MANY: Final = 10  # nodes
WINDOW_S_EACH: Final = 0.003  # a window lasts this long for each node
WINDOW_S_MAX: Final = 0.1
QUIET_SHARE: Final = 0.75
"""Nodes hear an announcement at slightly different times, so their windows end at different times. A row that is
written late in our window could miss another node's read. So a node relies on an announcement only for this share
of the window, and then announces its rows itself."""


class News:
    """Calls ``read`` when the replica should look for new rows."""

    def __init__(self, clock: Callable[[], float], read: Callable[[], None]) -> None:
        self._clock = clock
        self._read = read
        self.nodes = 1
        """How many nodes are live, this one included."""
        self.read_s = -inf
        """When the replica's last read began."""
        self._impatient_until_s = -inf
        """Until this time a caller here waits for other nodes, so nothing is delayed."""
        self._announced_s = -inf
        """When this node last heard an announcement, perhaps its own."""
        self._is_read_due = False
        """Whether a timer is set that will call ``read``."""
        self._is_in_window = False
        """Whether a window is open. A timer will call ``read`` at its end."""

    @property
    def _window_s(self) -> float:
        return min(WINDOW_S_EACH * self.nodes, WINDOW_S_MAX) if self.nodes >= MANY else 0.0

    @property
    def _is_impatient(self) -> bool:
        return self._clock() < self._impatient_until_s

    def want(self) -> None:
        """Makes the node announce and read without delay for a while, because a caller waits for other nodes."""
        self._impatient_until_s = self._clock() + IMPATIENT_S

    @property
    def must_announce(self) -> bool:
        """Whether the other nodes would miss a row that this one has just written."""
        is_covered = self._clock() < self._announced_s + QUIET_SHARE * self._window_s
        return self.nodes > 1 and (self._is_impatient or not is_covered)

    def found(self) -> None:
        """Plans a read, because there is a row that the replica has not read. In a window, the read at its end will
        do."""
        if not self._is_read_due and (self._is_impatient or not self._is_in_window):
            self._is_read_due = True
            pause_s = max(NEWS_S, self._window_s)
            wait_s = 0 if self._is_impatient else max(0, self.read_s + pause_s - self._clock())
            asyncio.get_running_loop().call_later(wait_s, self._read_now)

    def _read_now(self) -> None:
        self._is_read_due = False
        self._read()

    def announced(self) -> None:
        """Notes that some node has announced a row, perhaps this one, and opens a window if none is open."""
        self._announced_s = self._clock()
        if self._window_s and not self._is_in_window:
            self._is_in_window = True
            asyncio.get_running_loop().call_later(self._window_s, self._end_window, self._announced_s)

    def _end_window(self, began_s: float) -> None:
        self._read()
        self._is_in_window = self._announced_s > began_s  # an announcement during this window opens another
        if self._is_in_window:
            asyncio.get_running_loop().call_later(self._window_s, self._end_window, self._announced_s)
