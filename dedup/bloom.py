"""A Bloom filter (Bloom 1970). It says of a key that it was surely not added, or perhaps added.

Double hashing (Kirsch & Mitzenmacher 2006): one 128-bit MurmurHash3 of a key gives two 64-bit numbers a and b, and
the key's k positions among the m bits are (a + i*b) mod m. A *probe* tests one of them. Double hashing is
asymptotically as good as k independent hashes, and needs only one. Each cluster has its own seed for the hash,
which makes it harder to prepare keys that collide.

Sizing: with n keys in m bits the error rate is p = (1 - e^(-k*n/m))^k, so m = -k*n / ln(1 - p^(1/k)). The filter is
smallest at k = log2(1/p). But near that minimum its size hardly depends on k, while the time of a query is linear
in k. So we take the smallest k that makes the filter at most 15 % larger than the smallest one. For p = 1 % that is
4 probes and 10.5 bits a key, instead of 7 probes and 9.6 bits.

Keys come in batches, because C code is much faster than Python loops: one ``struct.unpack`` splits all hashes, and
a bitarray reads and writes a whole list of positions at once. A query makes the first probe for all keys, the
second for those that are still possible, and so on. So unless the filter is overfull, a batch of new keys costs at
most about two probes a key at any k.

The filter holds ids of executed tasks, and is a part of the state that all nodes (*replicas*) share. A *view* shows
the filter as it was at one moment, so that a thread can write a snapshot of that state while keys are added.
"""

from __future__ import annotations

import math
import mmap
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress, repeat
from typing import NamedTuple

import mmh3
from bitarray import bitarray

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.views import PIECE_BYTES, Views

SEED_MAX = 2**64 - 1
PROBES_MAX = 64  # the highest k

_SIZE_SLACK = 1.15
"""The filter may be so many times as large as the smallest one, if that saves probes."""
_WORD = 64  # m, the number of bits, is a multiple of this
_SNAPSHOT = struct.Struct("<QQBQ")  # begins a filter in a snapshot: m, capacity, k, added


class Hashes(NamedTuple):
    """The two 64-bit numbers ``a`` and ``b`` of each key, in the order of the keys."""

    a: Sequence[int]
    b: Sequence[int]

    def pick(self, selectors: Iterable[int]) -> Hashes:
        """Returns the hashes of the keys for which ``selectors`` is true. Pass no iterator: it is read twice."""
        return Hashes(list(compress(self.a, selectors)), list(compress(self.b, selectors)))


def hash_keys(keys: Sequence[bytes], seed: int) -> Hashes:
    """Hashes a batch of keys. The result can be used for every filter and table with the same seed."""
    seed32 = (seed ^ (seed >> 32)) & 0xFFFFFFFF  # mmh3 takes 32 bits
    digests = map(mmh3.mmh3_x64_128_digest, keys, repeat(seed32))
    numbers = struct.unpack(f"<{2 * len(keys)}Q", b"".join(digests))
    return Hashes(numbers[::2], numbers[1::2])


def bits_and_probes(capacity: int, error_rate: float) -> tuple[int, int]:
    """Returns the number of bits and the number of probes (m, k) for ``capacity`` keys at ``error_rate``."""

    def bits(probes: int) -> float:
        return -probes * capacity / math.log1p(-(error_rate ** (1 / probes)))

    best = max(1, min(PROBES_MAX, round(-math.log2(error_rate))))
    limit = _SIZE_SLACK * bits(best)
    probes = next(k for k in range(1, best + 1) if bits(k) <= limit)
    # Rounded, because the logarithm may differ in its last bit between machines, and all replicas must agree.
    return _WORD * math.ceil(round(bits(probes), 3) / _WORD), probes


class BloomFilter:
    """A filter for ``capacity`` keys at ``error_rate``. It takes more keys too, but then the error rate rises."""

    def __init__(self, capacity: int, error_rate: float) -> None:
        if capacity < 1:
            raise ValueError(f"capacity={capacity} must be at least 1")
        if not 0 < error_rate < 1:
            raise ValueError(f"error_rate={error_rate} must be between 0 and 1, both exclusive")
        # ``_probes`` is k, the number of bits that each key sets.
        size, self._probes = bits_and_probes(capacity, error_rate)
        self._bits = clear_bits(size)
        """The filter's m bits."""
        self._views: Views[FilterView] = Views()
        """The views from which snapshots are still being written. Each must be told before a bit is set, so that it
        can still show that bit as 0."""
        self.capacity = capacity
        self.added = 0
        """How many keys were added; a key that was added twice counts twice. Snapshots store this number, but
        nothing is decided by it."""

    @property
    def bits(self) -> int:
        return len(self._bits)

    def add(self, hashes: Hashes) -> None:
        size = len(self._bits)
        bits = self._bits
        views = list(self._views)
        bit_indices = [x % size for x in hashes.a]
        steps = [y % size for y in hashes.b]  # reduced first, because Python adds small numbers faster
        for probe in range(self._probes):
            if probe:
                bit_indices = [(bit + step) % size for bit, step in zip(bit_indices, steps, strict=True)]
            if views:
                unset = list(compress(bit_indices, ~bits[bit_indices]))
                for view in views:
                    view.about_to_set(unset)
            bits[bit_indices] = 1
        self.added += len(bit_indices)

    def query(self, hashes: Hashes, gain_min: float = 0.0) -> bitarray:
        """Returns one bit for each key: 0 = surely not added, 1 = perhaps added.

        Stops after a probe that rules out less than the share ``gain_min`` of the keys that were still possible.
        More keys may then get a 1. That suits a caller that looks these keys up in an exact table anyway: further
        probes would cost more time than they save. With 0, it never stops for this reason.
        """
        size = len(self._bits)
        bits = self._bits
        steps = hashes.b
        bit_indices = [x % size for x in hashes.a]
        perhaps = hits = bits[bit_indices]
        possible: Sequence[int] | None = None  # positions of the keys that ``hits`` is about; None = all keys
        for _ in range(1, self._probes):
            hit_count = hits.count()
            if hit_count == 0 or len(hits) - hit_count < gain_min * len(hits):
                break
            if hit_count < len(hits):
                bit_indices = list(compress(bit_indices, hits))
                steps = list(compress(steps, hits))
                possible = list(compress(range(len(hits)) if possible is None else possible, hits))
            bit_indices = [(bit + step) % size for bit, step in zip(bit_indices, steps, strict=True)]
            hits = bits[bit_indices]
            if possible is None:
                perhaps = hits
            else:
                perhaps[possible] = hits
        return perhaps

    def view(self, grows: bool = True) -> FilterView:
        """Returns a view of the filter as it is now.

        With ``grows=False`` the caller promises never to add a key again. Then the bits are not copied."""
        header = _SNAPSHOT.pack(self.bits, self.capacity, self._probes, self.added)
        view = FilterView(header, self._bits, grows)
        if grows:
            self._views.add(view)
        return view

    @classmethod
    def restore(cls, data: ByteReader, length: int) -> BloomFilter:
        """Reads a filter from the next ``length`` bytes, which ``FilterView.pieces`` has made. Raises ValueError if
        the header is impossible or does not fit that length. Damage to the bits is not noticed here."""
        if not _SNAPSHOT.size <= length <= len(data):
            raise ValueError(f"a Bloom filter of {length} bytes is shorter than its header, or ends early")
        size, capacity, probes, added = data.unpack(_SNAPSHOT)
        length -= _SNAPSHOT.size
        if size < 1 or size % _WORD or capacity < 1 or not 1 <= probes <= PROBES_MAX:
            raise ValueError(f"a Bloom filter of {size} bits, {capacity} keys and {probes} probes cannot be")
        if 8 * length != size:
            raise ValueError(f"a Bloom filter of {size} bits has {length} bytes of them")
        bloom = cls.__new__(cls)
        bloom._bits = clear_bits(size)
        for at in range(0, length, PIECE_BYTES):
            memoryview(bloom._bits)[at : at + PIECE_BYTES] = data.take(min(PIECE_BYTES, length - at))
        bloom._views = Views()
        bloom._probes = probes
        bloom.capacity = capacity
        bloom.added = added
        return bloom


class FilterView:
    """A filter as it was at one moment. Another thread may read it while keys are added."""

    def __init__(self, header: bytes, bits: bitarray, grows: bool) -> None:
        self.size = len(header) + len(bits) // 8
        """How many bytes all ``pieces`` have together."""
        self._header = header
        """The filter's numbers, packed as ``_SNAPSHOT``."""
        self._source = bits
        """The filter's own bits, which go on changing."""
        self._bits = None if grows else bits
        """The bits as they were at that moment; None: not copied yet."""
        self._set_since: list[list[int]] = []
        """The positions of the bits that the filter has set since that moment, a list for each call of
        ``about_to_set``. They are collected until ``pieces`` has made ``_bits``."""

    def about_to_set(self, bit_indices: list[int]) -> None:
        """The filter calls this before it changes these bits from 0 to 1."""
        if self._bits is None:
            self._set_since.append(bit_indices)

    def pieces(self) -> Iterator[bytes]:
        if self._bits is None:
            # A filter never clears a bit. So copy the bits while keys are being added, and then clear those that
            # were set since the view was taken.
            bits = clear_bits(len(self._source))
            _copy(memoryview(self._source), bits)
            for bit_indices in self._set_since:
                bits[bit_indices] = 0
            self._bits = bits
            self._set_since = []
        yield self._header
        data = memoryview(self._bits)
        for at in range(0, len(data), PIECE_BYTES):
            yield bytes(data[at : at + PIECE_BYTES])


def _copy(source: memoryview, target: bitarray) -> None:
    """Copies all bytes in small steps, so that other threads can run in between."""
    data = memoryview(target)
    for at in range(0, len(data), PIECE_BYTES):
        data[at : at + PIECE_BYTES] = source[at : at + PIECE_BYTES]


def clear_bits(size: int) -> bitarray:
    """Returns ``size`` bits (a multiple of 8), all 0, in memory that the kernel clears page by page on first use.

    Memory from the heap would be cleared at once: for megabytes that is a stall of tens of milliseconds.
    """
    pages = mmap.mmap(-1, size // 8, access=mmap.ACCESS_COPY)
    return bitarray(buffer=pages, endian="little")
