"""Reads a snapshot from its start to its end, so that not all its bytes need be in memory while it is loaded.

A *snapshot* is the cluster's replicated state, encoded as bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct
from typing import Any

from oncekeeper.dedup.views import PIECE_BYTES


class ByteReader:
    """Reads ``size`` bytes, which ``read(offset, size)`` fetches. ``len(reader)`` is the number of bytes not taken
    yet.

    After each ``take``, the reader calls ``passed`` with the offset below which nothing will be read again, so that
    the source can free these bytes."""

    def __init__(
        self, read: Callable[[int, int], bytes], size: int, passed: Callable[[int], None] | None = None
    ) -> None:
        self._read = read
        self._size = size
        self._passed = passed
        self._at = 0
        """How many bytes were taken."""

    @classmethod
    def of(cls, data: bytes | memoryview | ByteReader) -> ByteReader:
        if isinstance(data, ByteReader):
            return data
        return cls(lambda at, size: bytes(data[at : at + size]), len(data))

    def __len__(self) -> int:
        return self._size - self._at

    def __bytes__(self) -> bytes:
        return self.peek(len(self))

    def peek(self, size_max: int, skip: int = 0) -> bytes:
        """Returns up to ``size_max`` bytes that follow the next ``skip`` ones, and takes none."""
        return self._read(self._at + skip, min(size_max, len(self) - skip))

    def peek_pieces(self, size: int) -> Iterator[bytes]:
        """Yields the next ``size`` bytes in pieces, and takes none."""
        return (self.peek(min(PIECE_BYTES, size - at), at) for at in range(0, size, PIECE_BYTES))

    def take(self, size: int) -> bytes:
        """Returns the next ``size`` bytes. Raises ValueError if there are fewer."""
        if size > len(self):
            raise ValueError(f"the bytes end early: {size} more are needed, and {len(self)} are left")
        data = self._read(self._at, size)
        self._at += size
        if self._passed is not None:
            self._passed(self._at)
        return data

    def unpack(self, layout: Struct) -> tuple[Any, ...]:
        return layout.unpack(self.take(layout.size))
