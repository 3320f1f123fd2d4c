"""How long a node usually waits until the cluster has answered a *claim*, its request to run tasks (no I/O).

That is a few milliseconds on a healthy cluster. It is hundreds if disks are slow, nodes are far apart, or the
machine is overloaded."""

from __future__ import annotations

from collections import deque

ANSWERS = 5
"""The median of so many answers counts, so that one or two which a failover has delayed are ignored."""
ROUND_TRIP_MS_MAX = 500
"""An answer that took longer counts as this long. A node may claim short tasks before a worker is free, enough to
keep its workers busy for at least twice ``usual_ms``. This bound keeps those tasks few, because if the machine is
lost, nobody knows which of them have run."""


class RoundTrip:
    def __init__(self) -> None:
        self.usual_ms = 0  # the median of ``_last_ms``; 0 until the third answer
        self._last_ms = deque([0] * ANSWERS, ANSWERS)  # how long the last answers took; zeros at first

    def answered(self, after_ms: int) -> None:
        self._last_ms.append(min(after_ms, ROUND_TRIP_MS_MAX))
        self.usual_ms = sorted(self._last_ms)[ANSWERS // 2]
