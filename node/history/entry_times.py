"""Says when an entry of the ledger was made, for the history.

A node that was down applies an entry long after the others. So the time comes from the node that has proposed the
entry, and every node shows a decision with about the same time.
"""

from __future__ import annotations

from collections.abc import Callable

from oncekeeper.raft.ledger.commands import Proposal


class EntryTimes:
    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._last_ms = 0

    def of(self, proposal: Proposal) -> int:
        """Call it for every entry, in their order.

        A proposal may have waited for a leader, and its node's clock may be wrong. So an entry is never older than
        the one before it, and never in the future.
        """
        now_ms = self._wall_ms()
        if not proposal.wall_ms:
            return now_ms
        self._last_ms = min(now_ms, max(self._last_ms, proposal.wall_ms))
        return self._last_ms
