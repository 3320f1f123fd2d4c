"""Finds the handlers of remote workers whose schedules count (node/leader/declared_schedules.py)."""

from __future__ import annotations

from oncekeeper.node.remote.catalog import Catalog, decode_handlers
from oncekeeper.raft.ledger.reads import LedgerReads
from oncekeeper.worker.messages import HandlerInfo


def newest_handlers(ledger: LedgerReads, keeps_unused: bool) -> dict[str, HandlerInfo]:
    """Returns the handlers of a ``Catalog``, without those that a newer version has dropped. A code is such a
    version if it shares a handler with the older one, and one of its workers serves the queue."""
    catalog = Catalog(ledger, keeps_unused)
    catalog.refresh()
    served: dict[bytes, set[tuple[str, ...]]] = {}
    for lease in ledger.all_leases():
        served.setdefault(lease.code, set()).add(lease.queues)
    kept: set[str] = set()
    newer: dict[bytes, set[tuple[str, str]]] = {}
    for digest in sorted(ledger.codes if keeps_unused else served, key=lambda each: -ledger.codes[each].rank):
        infos = decode_handlers(ledger.codes[digest].handlers)
        names = {(info.app, info.name) for info in infos}
        taken = [queues for other, its in newer.items() if its & names for queues in served.get(other, ())]
        kept.update(info.name for info in infos if not any(_has(queues, info.queue) for queues in taken))
        newer[digest] = names
    return {name: info for name, info in catalog.handlers.items() if name in kept}


def _has(queues: tuple[str, ...], queue: str) -> bool:
    return not queues or queue in queues
