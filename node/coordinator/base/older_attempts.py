"""Recognises the claims of a recovery (pure).

A recovery from a backup claims the tasks that may have run since, and signs off, so that they are in doubt. The
fence of such a claim is new, but the attempts for which it stands may be as old as the tasks.
"""

from __future__ import annotations

from oncekeeper.dedup.first_submits import FIRSTS_SINCE
from oncekeeper.node.coordinator.base.messages import LedgerReads


def may_be_of_recovery(ledger: LedgerReads, why: str, fence: int) -> bool:
    """``why``: how the claim was lost, as in ``Suspect``. A recovery's claim has no time. A node that stops signs
    off, too, and looks the same once this replica has forgotten the time of its claim. A crashed one does not.
    From FIRSTS_SINCE on, the ledger knows a fence after which no recovery has claimed anything."""
    if ledger.version >= FIRSTS_SINCE and fence > ledger.firsts.unknown_until:
        return False
    return why == "left" and not ledger.claimed_not_before_ms(fence)
