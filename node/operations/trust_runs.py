"""Ends the doubt about the runs of workflows that are older than a restore (raft/ledger/run_doubts.py)."""

from __future__ import annotations

import logging

from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.operations.proposals import PROPOSE_MS, propose_one
from oncekeeper.raft.ledger.commands import TrustRuns

_log = logging.getLogger("oncekeeper.node")


async def trust_runs(node: LedgerAndLog, by: str) -> bool:
    """Returns whether runs were in doubt. Raises ApiError as ``propose_one`` does."""
    await node.barrier(PROPOSE_MS)
    if not node.ledger.run_doubt.is_open:
        return False
    await propose_one(node, TrustRuns(), "the end of the doubt")
    _log.warning("%s trusts the runs from before the restore, so their further steps are not in doubt", by)
    return True
