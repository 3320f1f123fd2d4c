"""Reads from a work journal when its worker process must be dead (docs/internals/pauses.md).

The reaper and the node both use this. The reaper imports little, so the offsets that it needs are here, and not in
worker/work_journal.py.
"""

from __future__ import annotations

import struct

LIFE_AT = 168
"""The end of the node's lease (CLOCK_BOOTTIME, ns). 0: there is none, so nothing runs, and nothing is killed."""
REAPED_AT = 184
"""The reaper stores 1 here before it kills a worker at its deadline, so the node does not take that for a crash."""
RAN_ON_AT = 185
"""The reaper stores 1 here if the worker has outlived a deadline by OVERDUE_NS, as on a frozen machine."""
OVERDUE_NS = 1_000_000_000
"""The ledger's deadline is later than the worker's by more than this (node/session/session.py)."""
ENTRIES_AT = 12288
ENTRY = struct.Struct("<QIIIIII")  # fence, mode, data_at, runs, keys, count, crc; it follows the commit word
ENTRY_BYTES = 64
ENTRY_COUNT = 4096
GRACE_IN_ENTRY = 40
"""The offset in an entry of the time (ms) for which its tasks may run after the lease has ended."""
UNBOUND = 2**64 - 1
"""The grace of a check, which has no effect, and of a record whose tasks have all been reported."""
ID_BYTES = 16  # of a run, and of a key
POLL_NS = 100_000_000
"""How often to look while there is no lease. The node does not announce a new one, which lasts longer than this."""
SUSPENDED = 2
"""In a task's second byte: its handler waits until the node clears this (worker/suspension.py)."""
_FINISHED = 2  # the states below it are those of tasks that run, or may start


def is_overdue(journal: memoryview, now_ns: int) -> bool:
    """Whether a task is unfinished so long after its deadline that it may be in doubt already."""
    return not time_left_ns(journal, now_ns - OVERDUE_NS)


def may_take_effect(journal: memoryview, states_at: int, count: int) -> bool:
    """Whether a task of a record runs its handler, or may start to. A second byte for each task follows the state
    bytes. It is set for a task that can have no effect now, whatever its state says."""
    states = journal[states_at : states_at + count]
    exempt = journal[states_at + count : states_at + 2 * count]
    return any(state < _FINISHED and not is_exempt for state, is_exempt in zip(states, exempt, strict=True))


def time_left_ns(journal: memoryview, now_ns: int) -> int:
    """Returns 0 if the worker must be killed now; else how long it may surely live, until the next call."""
    words = journal.cast("Q")
    lease_ns = words[LIFE_AT // 8]
    if lease_ns > now_ns:
        return lease_ns - now_ns
    left_ns = POLL_NS
    are_valid = bytes(journal[ENTRIES_AT : ENTRIES_AT + ENTRY_BYTES * ENTRY_COUNT : ENTRY_BYTES])
    entry = -1
    while lease_ns and (entry := are_valid.find(1, entry + 1)) >= 0:
        at = ENTRIES_AT + ENTRY_BYTES * entry
        _, _, data_at, runs, keys, count, _ = ENTRY.unpack_from(journal, at + 8)
        states_at = data_at + ID_BYTES * (runs + keys)
        until_ns = lease_ns + 1_000_000 * words[(at + GRACE_IN_ENTRY) // 8]
        # A task that has not started counts, too: the worker may have been paused after it read the lease.
        if until_ns < now_ns + left_ns and may_take_effect(journal, states_at, count):
            left_ns = until_ns - now_ns
    # The node may have written a new lease meanwhile, and then new records.
    return max(0, left_ns) if words[LIFE_AT // 8] == lease_ns else 1
