"""Planted bugs in nodes without disks (docs/internals/diskless.md)."""

from __future__ import annotations

from oncekeeper.chaos.simulation.machines.database import OUTAGE
from oncekeeper.chaos.simulation.mutants.plant import Plant, edit, misreads, returns, swap
from oncekeeper.node.pools.handed import Handed
from oncekeeper.raft.ledger import standstills
from oncekeeper.raft.stored import snapshots
from oncekeeper.raft.stored.rows import ListState

PLANTS_WITHOUT_DISKS = (
    Plant(
        "a-restore-is-not-noticed",
        "a new container takes a restored database for the old one",
        returns(ListState, "_confirms_no_loss", True),
        {"diskless": True, "fault": "cluster restored"},
    ),
    Plant(
        "a-dead-container-leads",
        "no container takes the lead from one that is silent",
        misreads(ListState, "_choose_leader", "body", patience_ms=2**62),
        {"diskless": True, "fault": "kill the leader"},
    ),
    Plant(
        "a-finished-task-has-a-deadline",
        "a task that only waits for the database is killed when its grace is over",
        edit(Handed, "handler_ended", "self.journal.exempt(self.record, position, 1)", "pass"),
        {"diskless": True, "fault": OUTAGE},
    ),
    Plant(
        "a-leap-ends-leases",
        "when the ledger's clock catches up after an outage, the leases stay behind",
        returns(standstills, "_prolong_holders", None),
        {"diskless": True, "fault": OUTAGE},
    ),
    Plant(
        "a-snapshot-of-a-later-row",
        "a snapshot names a row that was applied while it was written",
        swap(snapshots, "copy", lambda standing: standing),
        {"diskless": True, "fault": "power loss of all"},
    ),
)
