"""Remembers the queues that the application's code has declared for each handler. The table is a part of the
*ledger*, the cluster's replicated state.

If a task has an idempotency key, its id is the hash of its queue and that key. So after a deploy has moved a
handler to another queue, an old key gets a new id, and its task could run twice. With this table, a node finds the
key's other ids (node/coordinator/moved_keys.py). A former queue is not forgotten with time, because its tasks may
be delayed for years.
"""

from __future__ import annotations

from typing import Final

from oncekeeper.raft.ledger.input_checks import check_name
from oncekeeper.raft.ledger.state import LedgerState

HANDLER_QUEUES_SINCE: Final = 8
"""The first version of the ledger's rules that keeps this table."""
QUEUES_KEPT: Final = 8
"""How many queues of a handler are remembered: those that were declared last. The number is small, because each
further queue costs a node one more id to look up, for each task with a key."""
HANDLERS_KEPT: Final = 20_000
"""How many handlers are remembered: those that were declared last."""


def note_queues(state: LedgerState, declared: tuple[tuple[str, str], ...]) -> None:
    """Adds the pairs (handler, queue) in ``declared`` to the table. If a name is invalid, raises BadInput before it
    changes anything."""
    if state.version < HANDLER_QUEUES_SINCE:
        return
    for handler, queue in declared:
        check_name("handler", handler)
        check_name("queue", queue)
    table = state.handler_queues
    for handler, queue in declared:
        # Move the handler to the end of the table, and the queue to the end of the handler's list. So those that
        # were declared longest ago are at the front, and are dropped first.
        others = [each for each in table.pop(handler, ()) if each != queue]
        table[handler] = (*others, queue)[-QUEUES_KEPT:]
    for handler in list(table)[:-HANDLERS_KEPT]:
        del table[handler]
