"""Recognises the claims of a recovery (no I/O).

A *claim* is the grant of the *ledger* (the cluster's replicated record of tasks) to run a task, and its *fence* is
a number that grows with time. A recovery from a backup claims the tasks that may have run since, and then *signs
off*: it ends its registration in the ledger, and reports no results. So the tasks are *in doubt*: they may or may
not have run. The fence of such a claim is new, but the attempts for which it stands may be as old as the tasks.
"""

from __future__ import annotations

from oncekeeper.dedup.first_submits import FIRSTS_SINCE
from oncekeeper.node.coordinator.base.messages import LedgerReads


def may_be_of_recovery(ledger: LedgerReads, why: str, fence: int) -> bool:
    """Whether a recovery may have made the lost claim with this fence. ``why``: how it was lost; "left" means that
    its holder has signed off, which a crashed node never does.

    This replica remembers when recent claims were asked for, but a recovery's claim has no such time. A node that
    stops signs off, too, so its claim also gives True once its time is forgotten. From the ledger's version
    FIRSTS_SINCE on, the upgrade to that version and each claim of a recovery move ``unknown_until`` to their own
    place among the fences. So no higher fence is a recovery's."""
    if ledger.version >= FIRSTS_SINCE and fence > ledger.firsts.unknown_until:
        return False
    return why == "left" and not ledger.claimed_not_before_ms(fence)
