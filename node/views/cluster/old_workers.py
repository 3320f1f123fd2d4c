"""Tells which remote workers are too old for handlers that hold back their submits.

Workers up to release 0.3.0 look for marks and notes (oncekeeper/submits/owned_records.py) only in a log of tables.
In a log that assigns its partitions, such a worker would not find what a crashed attempt has submitted.
Those tasks would be lost, or submitted twice. So the ledger does not reach MARKS_SINCE while such a worker has a
lease, and from then on the nodes refuse it.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from oncekeeper.raft.ledger.ledger import Ledger

TOO_OLD = (
    "the worker's release is too old for this cluster, whose upgrade is finished. After a crash it would "
    "lose what handlers have submitted: upgrade the worker"
)
_OLD_RELEASE = re.compile(r"0\.[0-3](?!\d)")


def overlooks_marks(release: str) -> bool:
    return _OLD_RELEASE.match(release) is not None


def hosts_of_old_workers(ledger: Ledger, is_old: Callable[[str], bool]) -> list[str]:
    return sorted({lease.host for lease in ledger.all_leases() if is_old(lease.release)})
