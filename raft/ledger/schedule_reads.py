"""Reads of the schedules, and of the codes and clocks by which the leader keeps them. They change nothing.

The *ledger* is the cluster's replicated state. A *firing* is one time at which a schedule submits its task to the
*task log*. A *code* is one version of the application, which declares schedules. The leader makes the cluster's
schedules equal to those of each application's newest running code. Remote workers add the schedules of handlers
that no node has. The leader also compares the nodes' wall clocks to notice one that has jumped."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from oncekeeper.raft.ledger.code_versions import running_nodes
from oncekeeper.raft.ledger.leaps import clock_of
from oncekeeper.raft.ledger.overlaps import holds_back, overlap_of
from oncekeeper.raft.ledger.reads import LedgerReads
from oncekeeper.raft.ledger.records import Firing, NodeCode, Overlap, Schedule, ScheduleClock


class ScheduleReads(LedgerReads):
    @property
    def schedules(self) -> Mapping[str, Schedule]:
        return MappingProxyType(self._state.schedules)

    def overlap(self, schedule: str) -> Overlap:
        """Returns the schedule's last task, and its option ``overlap``: "allow", or "skip" if it leaves out
        firings while that task has not ended."""
        return overlap_of(self._state, schedule)

    def held_schedules(self) -> dict[str, Overlap]:
        """Returns the schedules that have left out a firing because their last task had not ended, if it still has
        not. Paused schedules do not count."""
        state = self._state
        return {
            name: overlap
            for name, overlap in sorted(state.overlaps.items())
            if overlap.in_a_row and not state.schedules[name].paused and holds_back(state, overlap)
        }

    @property
    def firings(self) -> Mapping[tuple[str, int], Firing]:
        """Firings that were decided, but may not be in the task log yet, by (schedule, due time by the wall
        clock)."""
        return MappingProxyType(self._state.firings)

    @property
    def node_codes(self) -> Mapping[bytes, NodeCode]:
        """By digest: the code that each node has declared last, and the newest code of each application, even if no
        node runs it. That code may be missing only because its nodes are restarting. So if the leader deletes or
        changes a schedule of that code meanwhile, the ledger keeps the former schedule for a day. If the code comes
        back in that time, the schedule goes on where it was."""
        return MappingProxyType(self._state.node_codes)

    def code_of(self, node: str) -> bytes | None:
        """Returns the digest of the code that this node has declared last, or None."""
        return self._state.code_of.get(node)

    def running_codes(self, asking: str) -> set[NodeCode]:
        """Returns the codes of the nodes that are live (send heartbeats), or are silent but may still run tasks.
        The code of the node named ``asking``, the caller's own, counts even if that node is neither."""
        state = self._state
        nodes = running_nodes(state) | {asking}
        return {state.node_codes[code] for node, code in state.code_of.items() if node in nodes}

    @property
    def declared_index(self) -> int:
        """The index of the last Raft entry in which a leader has changed the application's schedules; 0: none.
        The ledger refuses further changes from a leader that has not applied that entry yet, because they could
        undo a newer deploy."""
        return self._state.declared_index

    def clocks(self) -> dict[str, int | None]:
        """Returns the wall clock (ms) of each live node at its last heartbeat, by the node's name. None: its
        program is too old to tell it, or no heartbeat has come since it joined or a snapshot was loaded."""
        state = self._state
        return {each.node: state.clocks.get(number) or None for number, each in state.sessions.items()}

    def schedule_clock(self, schedule: str) -> ScheduleClock:
        """Returns the last jumps in the times of the schedule with this name (from a changed wall clock, or a long
        outage), and how often it was moved back to before a time that had fired. The record is empty if it has had
        no jump."""
        return clock_of(self._state, schedule)
