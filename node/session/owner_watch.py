"""Notices partitions that no node reads, in a log that assigns them itself.

Each node looks for stuck tasks only in its own partitions, so nobody would see the tasks of these. A partition is
left without a node if the log has given it to a dead member or to another program, or if a node's client has not
carried out an assignment. Only the last can be mended here: the node joins the group anew.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from attrs import define, field

from oncekeeper.node.api import LocalStatus, NodeApi
from oncekeeper.node.fan_out import ask_all
from oncekeeper.node.telemetry.notes import blocked_partitions

LOOKS = 4
"""How often the other nodes are asked in ``stall_ms``."""
REJOIN_MS_MIN = 60_000
"""How long a partition has no node before this one joins anew. With Kafka's defaults, no session of a dead member
lasts longer. The time doubles while joining does not help."""
REJOIN_MS_MAX = 3_600_000


@define(eq=False, slots=False)
class OwnerWatch:
    _node: NodeApi
    _others: Callable[[], Mapping[int, str]]
    """Returns the partitions that this node could read, and has not got, each with its queue."""
    _rejoin: Callable[[str], None]
    """Joins the group anew, for this reason."""

    unowned: Mapping[int, str] = field(factory=dict, init=False)
    """The partitions that no node had at the last look, each with its queue."""
    _since_ms: dict[int, int] = field(factory=dict, init=False)
    """For each of these: when it was first found, or this node last joined anew."""
    _rejoin_ms = REJOIN_MS_MIN

    async def run(self, stall_ms: int, now_ms: Callable[[], int]) -> None:
        while True:
            await asyncio.sleep(stall_ms / LOOKS / 1000)
            await self.look(now_ms())

    async def look(self, now_ms: int) -> None:
        self.unowned = await self._find() if self._others() else {}
        self._since_ms = {partition: self._since_ms.get(partition, now_ms) for partition in self.unowned}
        if not self.unowned:
            self._rejoin_ms = REJOIN_MS_MIN
        elif now_ms - min(self._since_ms.values()) >= self._rejoin_ms:
            self._since_ms = dict.fromkeys(self.unowned, now_ms)
            self._rejoin_ms = min(2 * self._rejoin_ms, REJOIN_MS_MAX)
            self._rejoin(f"no node reads a partition of {', '.join(sorted({*self.unowned.values()}))}")

    async def _find(self) -> dict[int, str]:
        reports, silent = await ask_all(self._node, "/v1/status?local=1", LocalStatus)
        if not silent.keys().isdisjoint(self._node.ledger.served_queues()):
            return {}  # A silent node that takes tasks may have them. People are told that it does not answer.
        owned = {view.partition for report in reports.values() for view in report.partitions}
        # A partition that has lost tasks waits for a person, and its node says so.
        owned.update(
            map(int, blocked_partitions(note for report in reports.values() for note in report.notes))
        )
        return {partition: queue for partition, queue in self._others().items() if partition not in owned}
