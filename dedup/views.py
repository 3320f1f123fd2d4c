"""Views: another thread reads an object as it was at one moment, while the object goes on changing.

Such an object holds, for example, the *keys* (hashed ids) of executed tasks. Taking a view is quick, because the
keys are not copied then. Instead, the object tells its views what it is about to change, and a view keeps the old
value. So writing a *snapshot* (the stored state) of fifty million keys does not stop the thread that adds keys, and
needs memory only for what changes meanwhile, and for a copy of those Bloom filters (which speed up the look-up of
keys) that still get keys.

This is safe between two threads, because CPython runs the simple list, dict and bitarray operations that views use
as one step each. The object must tell its views *before* it changes a value. The reader must first copy the present
value, and only then look whether the view has kept an old one. In the reverse order it could miss a change in
between.

To store a snapshot of the ids of executed tasks, the event loop makes such a view, and a thread writes it to the
snapshot's file. We do not fork for that. Updates of reference counts would make the kernel copy the shared pages,
which doubles the memory. And a fork is unsafe in a process with threads.

The executed keys are in one table for each period of time (dedup/key_generation.py), and only the newest table gets
keys. So each older table could be written once, to a file of its own. We do not do that, because the newest table
would still need a view, and such files would need a second format and could go missing.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Iterable, Iterator

PIECE_BYTES = 1 << 20
"""Approximate size of the pieces that a view yields. Making one takes less than a millisecond, so the reader does
not hold up other threads."""


def in_pieces(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Joins many small parts into pieces of about an eighth of PIECE_BYTES; a part is never split. The parts are
    made one by one in Python, so making a piece of the full size would keep other threads waiting."""
    piece = bytearray()
    for part in parts:
        piece += part
        if len(piece) >= PIECE_BYTES // 8:
            yield bytes(piece)
            piece.clear()
    if piece:
        yield bytes(piece)


def untracked(items: list[bytes]) -> list[bytes]:
    """Excludes a list from cyclic garbage collection, and returns it.

    The list holds bytes, so it can be part of no cycle. But a full collection would read each of its objects, and
    at fifty million keys that stops all threads for a tenth of a second, each time."""
    ctypes.pythonapi.PyObject_GC_UnTrack(ctypes.py_object(items))
    return items


class Views[V]:
    """The views of one object that are still in use. A view disappears from here when its reader drops it."""

    __slots__ = ("_refs",)

    def __init__(self) -> None:
        self._refs: list[weakref.ref[V]] = []

    def add(self, view: V) -> None:
        self._refs.append(weakref.ref(view))

    def __bool__(self) -> bool:
        return bool(self._refs) and any(True for _ in self)

    def __iter__(self) -> Iterator[V]:
        alive = [(ref, view) for ref in self._refs if (view := ref()) is not None]
        self._refs = [ref for ref, _ in alive]
        return iter([view for _, view in alive])
