"""Tells whether a remote worker of release 0.3.0 may get the turns of a workflow (pure).

Such a worker cannot read a history with a page of format 2 (oncekeeper/runs/entries.py). The ledger's version does
not tell of it, because remote workers may be upgraded long after the nodes. So while one has a lease, nodes choose
nothing that needs this format, unless the application asks for it.
"""

from __future__ import annotations

from oncekeeper.node.coordinator.base.messages import LedgerReads


def has_old_worker(ledger: LedgerReads, queue: str) -> bool:
    return any(
        lease.release.startswith("0.3.") and (not lease.queues or queue in lease.queues)
        for lease in ledger.all_leases()
    )
