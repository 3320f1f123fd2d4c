"""Planted bugs in the rule for pauses (docs/internals/pauses.md)."""

from __future__ import annotations

from oncekeeper.chaos.simulation.faults.pauses import ABSENT
from oncekeeper.chaos.simulation.mutants.plant import Plant, edit, returns
from oncekeeper.node.coordinator import claimer
from oncekeeper.node.pools.work_dispatcher import WorkDispatcher
from oncekeeper.node.wiring import Wiring
from oncekeeper.raft.ledger import absences

PLANTS_IN_PAUSES = (
    Plant(
        "a-pause-kills",
        "a node kills its running tasks when its lease ends",
        edit(Wiring, "_fenced", "return_waiting", "kill_all"),
        {"fault": ABSENT},
    ),
    Plant(
        "hold-has-no-more-time",
        "a task that nobody would start again is killed as early as the others",
        edit(claimer, "grace_ms_of", 'info.on_doubt != "hold"', "True"),
        {"fault": ABSENT},
    ),
    Plant(
        "doubt-within-the-grace",
        "the ledger puts the claims of a silent node in doubt while their tasks may still run",
        returns(absences, "deadline_ms", 0),
        {"fault": ABSENT},
    ),
    Plant(
        "runs-after-its-grace",
        "a task is not killed at its deadline",
        edit(WorkDispatcher, "_note", "grace_ms=work.grace_ms", "grace_ms=60_000"),
        {"fault": ABSENT},
    ),
)
