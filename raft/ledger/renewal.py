"""Keeps the ledger from forgetting how a task ended while another task still waits for it.

The *ledger* is the replicated record of tasks. After a time, their *retention*, it forgets dead and cancelled
tasks, and executed ones whose id is not a number. The ledger does not know which tasks wait for these. So the
leader names the awaited ids again and again in the command ``Renew``, which restarts a retention that is half over
(node/leader/memory_renewer.py). The leader also names ended tasks whose messages in the task log are still unread,
as in a paused queue. If the ledger forgot such a task, it would look new when its message is read, and might run.

A renewal never changes the state of an id. An id that the ledger does not know stays unknown.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from oncekeeper.dedup.claims import Cancelled, Dead
from oncekeeper.dedup.ids import Ids
from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import Renew
from oncekeeper.raft.ledger.id_checks import check_ids, check_room
from oncekeeper.raft.ledger.state import LedgerState
from oncekeeper.raft.ledger.transitions import move

RENEWS_WHEN_FULL_SINCE: Final = 8
"""The ledger may store only so many task states (the setting ``entries_max``). From this version of its rules on,
it accepts a renewal even at that limit, because ended tasks do not count for it. Earlier versions reject the
renewal."""


def renew(state: LedgerState, command: Renew) -> Done:
    check_ids(state, "ids", command.ids)
    if state.version < RENEWS_WHEN_FULL_SINCE:
        check_room(state, "ids", command.ids)
    for part, count, value in _closed_long_ago(state, command.ids):
        move(state, part, count, value, msgspec.structs.replace(value, at_ms=state.now_ms))
    state.executed.renew(command.ids.keys, state.now_ms)
    return Done()


def is_fading(state: LedgerState, ids: Ids) -> bool:
    """Whether the retention of any of these tasks is half over, so that a ``Renew`` would restart it."""
    return any(_closed_long_ago(state, ids)) or bool(state.executed.fading(ids.keys, state.now_ms))


def _closed_long_ago(state: LedgerState, ids: Ids) -> Iterator[tuple[Ids, int, Dead | Cancelled]]:
    """Yields (ids, count, state) of the dead and cancelled tasks whose retention is half over."""
    before_ms = state.now_ms - state.settings.closed_retention_ms // 2
    for part, count, value in state.parts(ids):
        if isinstance(value, Dead | Cancelled) and value.at_ms < before_ms:
            yield part, count, value
