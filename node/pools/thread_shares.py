"""Divides ``App(threads=N)`` among the worker processes of a node.

Each process is told how many threads it may use. It uses that many, or fewer if it has fewer tasks. A process
gets more tasks only with a share that the others do not use. So at most N tasks run, also while a former process
finishes its tasks beside its successor.
"""

from __future__ import annotations

from collections.abc import Iterable

from oncekeeper.node.pools.slot import Slot


def used(slot: Slot) -> int:
    """Returns how many tasks may be running on the threads of the slot's process."""
    if slot.is_single:
        return 0
    tasks = slot.tasks - slot.coroutines
    return min(tasks, slot.share) if slot.share else tasks


def share_of(slot: Slot, slots: Iterable[Slot]) -> int:
    """Returns how many threads the slot's process may use for more tasks; 0: it must wait for the others."""
    free = slot.threads - sum(used(other) for other in slots if other is not slot)
    wanted = slot.threads_most if slot.kind == "io" else slot.room
    return 0 if free <= 0 else max(used(slot), min(free, wanted))
