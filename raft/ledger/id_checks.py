"""Checks the task ids in a command, before the *ledger* (the cluster's replicated state) carries it out.

An id is a number or a *key* of 16 bytes. Numbers come in *runs* (ranges): a start and a count. The ledger's table
``states`` has one item for each key or range of ids that are neither new nor executed. The checks that need no
state are in raft/ledger/input_checks.py.
"""

from __future__ import annotations

from oncekeeper.dedup.ids import KEY_BYTES, RANGE_ID_MAX, Ids
from oncekeeper.raft.ledger.input_checks import reject
from oncekeeper.raft.ledger.state import LedgerState


def check_ids(state: LedgerState, field: str, ids: Ids) -> int:
    """Returns the number of ids. Raises BadInput if one is malformed or if there are too many."""
    total = len(ids.keys)
    for start, count in ids.runs:
        if start < 1 or count < 1 or start + count - 1 > RANGE_ID_MAX:
            reject(f"{field}.runs: ({start}, {count}) must lie within 1 .. {RANGE_ID_MAX}, count >= 1")
        total += count
    if ids.keys:
        sizes = set(map(len, ids.keys))
        if sizes != {KEY_BYTES}:
            reject(f"{field}.keys: a key must have {KEY_BYTES} bytes, not {max(sizes - {KEY_BYTES})}")
    if total > state.settings.command_ids_max:
        reject(f"{field}: {total} ids are too many: at most command_ids_max={state.settings.command_ids_max}")
    return total


def check_room(state: LedgerState, field: str, ids: Ids) -> None:
    """Raises BadInput if one more item for each range and key of ``ids`` would pass the setting
    ``entries_max``. This is an estimate: a range may split into several items, so ``state.entries`` can still
    pass that setting."""
    entries = state.entries + len(ids.runs) + len(ids.keys)
    if entries > state.settings.entries_max:
        reject(f"{field}: the ledger would hold {entries} entries, more than entries_max="
               f"{state.settings.entries_max}: settle, rule or wait first")  # fmt: skip
