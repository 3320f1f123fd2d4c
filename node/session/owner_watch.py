"""Notices partitions of Kafka that no node reads.

On Kafka the nodes are members of a consumer group, which assigns the partitions to them. Each node looks for stuck
tasks only in its own partitions, so nobody would notice the tasks of a partition without a node. That happens if
the group has given it to a dead member or to another program, or if a node's Kafka client has not carried out an
assignment. Only the last can be mended here: this node joins the group anew, so that all partitions are assigned
again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from attrs import define, field

from oncekeeper.node.api import LocalStatus, NodeApi
from oncekeeper.node.fan_out import ask_all
from oncekeeper.node.telemetry.notes import blocked_partitions

LOOKS = 4
"""How often the nodes are asked for their partitions within ``stall_ms``, the time for which tasks may stand still
before a person is told."""
REJOIN_MS_MIN = 60_000
"""How long a partition has no node before this one joins anew. With its defaults, Kafka drops a dead member from
the group within this time, which mends that case by itself. The time doubles while joining does not help."""
REJOIN_MS_MAX = 3_600_000


@define(eq=False, slots=False)
class OwnerWatch:
    _node: NodeApi
    """This node: its copy of the ledger, and its way to ask the other nodes."""
    _others: Callable[[], Mapping[int, str]]
    """Returns the partitions that other nodes should have, each with its queue: this node could read them, but the
    group has not given them to it. Always empty if the log is not Kafka."""
    _rejoin: Callable[[str], None]
    """Joins the group anew, for this reason."""

    unowned: Mapping[int, str] = field(factory=dict, init=False)
    """The partitions that no node had at the last look, each with its queue."""
    _since_ms: dict[int, int] = field(factory=dict, init=False)
    """For each partition in ``unowned``: when it was first found so, or when this node last joined anew."""
    _rejoin_ms = REJOIN_MS_MIN
    """How long a partition must be without a node before the next joining."""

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
        """Asks all nodes for their partitions, and returns those of ``_others`` that none has."""
        reports, silent = await ask_all(self._node, "/v1/status?local=1", LocalStatus)
        # ``served_queues`` names the live nodes that take tasks. If one of them is silent, it may have the
        # partitions, so none is reported. People are told elsewhere that this node does not answer.
        if not silent.keys().isdisjoint(self._node.ledger.served_queues()):
            return {}
        owned = {view.partition for report in reports.values() for view in report.partitions}
        # If Kafka has deleted tasks before they ran, their partition's node stops reading it until a person
        # decides. The node then names the partition only in a note, but it has it.
        owned.update(
            map(int, blocked_partitions(note for report in reports.values() for note in report.notes))
        )
        return {partition: queue for partition, queue in self._others().items() if partition not in owned}
