"""Tells whether a remote worker of release 0.3 serves a queue, and so might get a workflow's tasks (no I/O).

Each run (one call) of a workflow records what it has done in a history, and such a worker cannot read histories of
the newer format 2 (oncekeeper/runs/entries.py). Remote workers may be upgraded long after the nodes, so the
cluster's version does not show whether one is left. But the *ledger* (the cluster's replicated record) has a
*lease* for each worker, its registration, which names its release. While an old worker that serves the queue has a
lease, nodes avoid format 2 where they have the choice, as when they record a cancel. A workflow that uses newer
features needs that format anyway.
"""

from __future__ import annotations

from oncekeeper.node.coordinator.base.messages import LedgerReads


def has_old_worker(ledger: LedgerReads, queue: str) -> bool:
    """A lease that names no queues serves all. A worker that has gone silent counts until its lease is closed."""
    return any(
        lease.release.startswith("0.3.") and (not lease.queues or queue in lease.queues)
        for lease in ledger.all_leases()
    )
