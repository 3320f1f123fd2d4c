"""The process of a node without a disk. It has a new name at each start, and finds nothing of the one before."""

from __future__ import annotations

import dataclasses
import random
from typing import Any

from oncekeeper.chaos.simulation.machines.database import DatabaseLink
from oncekeeper.chaos.simulation.machines.process import Process, build_parts, watched_callbacks
from oncekeeper.node.cluster.roster import Roster
from oncekeeper.node.diskless.mode import DisklessMode, StoredNote
from oncekeeper.node.node import Node
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.stored.replica import StoredReplica, WentBack


class SimulatedContainer(Process):
    def build_node(self) -> Node:
        world = self.world
        node_id = f"{self.name}-{self.incarnation}"
        self.machine.incarnations.clear()
        parts = build_parts(self)
        peers = {node_id: world.address(self.name)}
        note = StoredNote(self._notices_restore)
        roster = Roster(node_id, peers, 0, lambda index, peers: None)

        def make_replica(ledger: Ledger, *callbacks: Any) -> StoredReplica:
            others = [each for each in world.names if each != self.name]
            rows = DatabaseLink(world.database, world.network, self.loop, self.name, others)
            note.replica = StoredReplica(
                node_id,
                ledger,
                rows,
                lambda: (each.node for each in ledger.sessions.values()),
                **watched_callbacks(self, ledger, *callbacks),
                on_members=roster.follow,
                snapshot_rows=world.compact_entries,
                clock=self.machine.clock.time,
                draw=random.Random(world.random.getrandbits(64)),
            )
            rows.on_told = note.replica.announced
            return note.replica

        config = dataclasses.replace(parts.config, node_id=node_id, peers=peers)
        return Node(
            dataclasses.replace(
                parts, config=config, roster=roster, restore_note=note, make_replica=make_replica
            ),
            DisklessMode(note, config, parts.clock),
        )

    def _notices_restore(self) -> int:
        """The recovery also puts the tasks in doubt that were submitted between the restore and now."""
        self.world.values.restored(())
        return self.machine.clock.wall_ms()

    def may_stop_for(self, error: BaseException) -> bool:
        return isinstance(error, WentBack) and self.world.database.origin > 1
