"""Matches an answer of the *ledger* (the cluster's replicated record of tasks) with the pieces that it is about.

A *piece* is a part of one batch of tasks, or single tasks that the node has joined. One question may be about
several pieces, and the tasks of one piece may get different answers. Then the piece is split.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.raft.ledger.answers import Span


class SpanReader:
    """Reads an answer of the ledger, piece by piece. The answer covers the ids of several pieces in order. It is a
    list of *spans*, each with one outcome for the next ``count`` ids."""

    def __init__(self, spans: Iterable[Span]) -> None:
        self._rest = iter(spans)
        """The spans that were not begun yet."""
        self._span: Span | None = None
        """The span that is being read; None before the first."""
        self._left = 0
        """For how many more ids it holds."""

    def take(self, piece: TaskSlice) -> list[tuple[TaskSlice, Span]]:
        """Splits the piece where its answers differ, and returns each part with its answer."""
        parts: list[tuple[TaskSlice, Span]] = []
        at = 0
        while at < piece.count:
            if self._span is None or self._left == 0:
                self._span = next(self._rest)
                self._left = self._span.count
            count = min(self._left, piece.count - at)
            parts.append((piece.part(at, count), self._span))
            at += count
            self._left -= count
        return parts


def share_out(pieces: Iterable[TaskSlice], spans: Iterable[Span]) -> Iterator[tuple[TaskSlice, Span]]:
    """Yields each piece, split where its answers differ, with its part of an answer for all ids in order."""
    reader = SpanReader(spans)
    for piece in pieces:
        yield from reader.take(piece)
