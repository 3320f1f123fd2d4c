"""Recognises the claims of a recovery (no I/O).

A *claim* is the grant of the *ledger* (the cluster's replicated record of tasks) to run a task, and its *fence* is
a number that grows with time. A recovery from a backup claims the tasks that may have run since that backup, and
then *signs off*: it ends its registration in the ledger, and reports no results. So the tasks are *in doubt*: they
may or may not have run. The fence of such a claim is new, but the attempts for which it stands may be as old as the
tasks. So a check for their effects must look back to their submit, and not only to the claim.
"""

from __future__ import annotations

from oncekeeper.dedup.first_submits import FIRSTS_SINCE
from oncekeeper.node.coordinator.base.messages import LedgerReads


def may_be_of_recovery(ledger: LedgerReads, why: str, fence: int) -> bool:
    """Whether a recovery may have made the lost claim with this fence. ``why``: how it was lost; "left" means that
    its holder was signed off.

    A node or remote worker that is shut down signs off, too, and a recovery signs off all holders in the backup.
    The claim's time tells their claims from those of a recovery: this node's copy of the ledger remembers when
    recent claims were asked for (``claimed_not_before_ms``), but has 0 for a recovery's claim. It also has 0 if it
    has forgotten the time, or knows the claim only from a snapshot, so another holder's claim may give True as
    well.

    From the ledger's version FIRSTS_SINCE on, no claim of a recovery has a fence above ``firsts.unknown_until``.
    The ledger raises that number at the upgrade to this version, and at each later claim of a recovery."""
    if ledger.version >= FIRSTS_SINCE and fence > ledger.firsts.unknown_until:
        return False
    return why == "left" and not ledger.claimed_not_before_ms(fence)
