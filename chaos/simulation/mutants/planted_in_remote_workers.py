"""Planted bugs in remote workers, and in how nodes and the ledger treat them."""

from __future__ import annotations

from msgspec.structs import replace

from oncekeeper.chaos.simulation.faults.aimed_at_workers import (
    LATE_CLAIM,
    LATE_WORK,
    LOST_REPORT,
    NODE_DIES,
    OUTLIVES,
    QUICK_RESTORE,
)
from oncekeeper.chaos.simulation.mutants.plant import Plant, edit, returns, several, wrap
from oncekeeper.node.agent.agent import Agent
from oncekeeper.node.agent.held_works import HeldWorks
from oncekeeper.node.recovery.recovery import Recovery
from oncekeeper.node.remote.gateway import Gateway
from oncekeeper.raft.ledger import claims

PLANTS_IN_REMOTE_WORKERS = (
    Plant(
        "works-after-its-lease",
        "a remote worker lets its tasks run after its lease has ended",
        several(
            edit(Agent, "_confirmed", "set_lease(deadline_ms", "set_lease(2 * deadline_ms"),
            returns(Agent, "_fence", None),
        ),
        {"fault": OUTLIVES},
    ),
    Plant(
        "checked-before-the-lease-ends",
        "a node gives up a silent worker, and has its tasks checked while they may still run",
        edit(
            Gateway,
            "_detach",
            "del self._workers[worker.lease]",
            "del self._workers[worker.lease]; asyncio.ensure_future(self.keeper.ask(Leave(worker.lease)))",
        ),
        {"fault": OUTLIVES},
    ),
    Plant(
        "late-work-is-taken",
        "a remote worker runs work of which it has said that it never got it",
        returns(HeldWorks, "may_take", True),
        {"fault": LATE_WORK},
    ),
    Plant(
        "forgets-before-the-settlement",
        "a remote worker forgets a task that has ended, although its claim is still open",
        wrap(HeldWorks, "forget_settled", lambda real, held, index, still_open: real(held, index, ())),
        {"fault": LOST_REPORT},
    ),
    Plant(
        "lease-claim-twice",
        "a claim that a remote worker holds is granted for that worker again",
        wrap(
            claims,
            "_claimable",
            lambda real, state, command, value: real(
                state, replace(command, session=claims._holder(state, command)), value
            ),
        ),
        {"fault": LATE_CLAIM, "workers": 1},
    ),
    Plant(
        "workers-die-with-their-node",
        "a remote worker kills its tasks when it loses its connection",
        wrap(Agent, "_tell", lambda real, agent, trouble: real(agent, trouble) or agent.pools.kill_all()),
        {"fault": NODE_DIES},
    ),
    Plant(
        "recovery-outruns-workers",
        "a recovery closes the leases of remote workers that may still run tasks",
        returns(Recovery, "_outwait_workers", None),
        {"fault": QUICK_RESTORE},
    ),
)
