"""Connects the coordinator with the cluster's economy (raft/consensus/economy.py).

A node ends the economy of the whole cluster for a second if a caller of ``result()``, a dependent or a limit waits
for the end of a task that may run elsewhere. It does the same before it proposes a person's change, when the ledger
decides something that all nodes must follow, and when another node frees a value for which tasks wait here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from attrs import define

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.raft.ledger.events import Effects, MergeEnded, ScheduleChanged, TasksMerged, ValuesFreed
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.port import ReplicaPort

_USUAL = (ScheduleChanged, ValuesFreed, TasksMerged, MergeEnded)
"""Events of steady traffic. The node that has caused one is usually the only one that waits for it."""


@define(eq=False, slots=False)
class EconomyWatch:
    _replica: ReplicaPort
    _ledger: Ledger
    _coordinator: Coordinator
    _feed: Callable[[m.Event], None]

    _saves = False  # as the coordinator knows it

    def applied(self, result: Effects) -> None:
        """Ends the economy if tasks wait for the end of others, or if the ledger has decided something that all
        nodes must follow, such as a pause. Tells the coordinator when the economy has begun or ended."""
        has_decided = result.events and any(not isinstance(event, _USUAL) for event in result.events)
        if has_decided or self._coordinator.awaits_other_nodes or self._ledger.limits.charged:
            self._replica.want_news()
        if self._saves != self._replica.saves:
            self._saves = not self._saves
            asyncio.get_running_loop().call_soon(self._feed, m.EconomyChanged(self._saves))
