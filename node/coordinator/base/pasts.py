"""Divides pieces (parts of batches, or joined tasks) by their tasks' *past*: what the *ledger* (the cluster's
replicated record of tasks) remembers of their earlier attempts, besides how many there were (no I/O).

For example, it counts the attempts that were lost in crashes (dedup/pasts.py). Nearly all tasks have no past,
which is NO_PAST. ``ledger.has_pasts`` says whether any task in the cluster has one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from oncekeeper.dedup.pasts import NO_PAST, Past
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice


def divided[T](piece: TaskSlice, spans: Iterable[tuple[int, T]]) -> Iterator[tuple[TaskSlice, T]]:
    """Cuts the piece into consecutive parts, and yields each with its value. ``spans``: for each part in order,
    (how many tasks it has, a value that holds for all of them)."""
    at = 0
    for count, value in spans:
        yield piece.part(at, count), value
        at += count


def by_past(ledger: LedgerReads, piece: TaskSlice) -> Iterable[tuple[TaskSlice, Past]]:
    """Divides the piece into parts whose tasks have the same past, and returns each part with that past."""
    return divided(piece, ledger.pasts(piece.ids)) if ledger.has_pasts else ((piece, NO_PAST),)


def past_of(ledger: LedgerReads, piece: TaskSlice) -> Past:
    """Returns the past of the piece's first task. Use it for a piece that ``by_past`` returned, or a part of it."""
    return ledger.pasts(piece.ids)[0][1] if ledger.has_pasts else NO_PAST
