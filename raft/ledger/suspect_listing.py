"""Lists the *suspects* (tasks in doubt) of the *ledger*, the cluster's replicated record of tasks.

The ledger groups them by the node or remote worker that had their *claim*, the right to run them, and then by the
claim's number (*fence*). People read them page by page in the order of their ids, which needs a sorted list.
"""

from __future__ import annotations

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.suspects import Suspect, SuspectRun, ordered
from oncekeeper.raft.ledger.state import LedgerState


def left_by(state: LedgerState, node: str) -> list[tuple[Ids, Suspect]]:
    """Returns the suspects whose claim this node had."""
    held = state.suspects.get(node)
    if held is None:
        return []
    return [
        (part, value)
        for fence in held.numbers()
        for part, _, value in state.under(held, fence)
        if isinstance(value, Suspect)
    ]


class SuspectListing:
    """Keeps all suspects of one state sorted, so that a further page needs no new sort. Another state, as after a
    snapshot was loaded, needs a new listing."""

    def __init__(self) -> None:
        self._runs: list[SuspectRun] = []
        self._version = -1
        """The state's count of changes to suspects (``suspects_version``) when ``_runs`` was made; -1: not made
        yet."""

    def of(self, state: LedgerState) -> list[SuspectRun]:
        """Returns all suspects: numbers ascending, then keys ascending. The caller must not change the list."""
        if self._version != state.suspects_version:
            self._runs = ordered(entry for node in sorted(state.suspects) for entry in left_by(state, node))
            self._version = state.suspects_version
        return self._runs
