"""The executed keyed ids of one generation: an exact hash table, with a Bloom filter in front of it.

The cluster must remember which tasks were executed. A *keyed id* (here: a *key*) is a task's id of 16 bytes: a
hash, as of an idempotency key, or random. A *generation* has those that were executed (or renewed, to be kept
longer) in one period of *ledger time* (the clock that all replicas share), and is forgotten as a whole. A *view*
shows a generation as it was at one moment, so that a thread can write a snapshot while keys are added.

The table uses linear hashing (Litwin 1980): it grows by one bucket at a time. A bucket is a ``bytes`` object that
holds its keys end to end, and ``bytes.find`` searches it in C. The low bits of a key's hash select its bucket. The
hash is seeded, because a client may send any 16 bytes as a keyed id, and could otherwise fill one bucket on
purpose. No two keys have the same 128-bit hash, because MurmurHash3 of one 16-byte block is a bijection. When the
buckets hold more than ``_FILL`` keys on average, the next bucket in turn splits in two. Hence:

- No add has to rebuild the whole table. Sorted arrays would have to be merged, and a plain hash table rehashed:
  each takes seconds at ten million keys, and the node could send no heartbeats meanwhile.
- A key needs about 17 bytes in the table, because a bucket is as long as its keys. Sorted arrays of 16-byte keys
  would be hardly smaller, and a look-up there is a bisection in Python (23 steps at ten million keys) instead of
  one ``find``.

A Bloom filter cannot grow, so it is replaced. When it is three quarters full, we begin a filter of at least twice
its capacity. Each add then copies the keys of a few buckets into the new filter, and by the time the old filter is
full, the new one is complete and takes its place. So the work of an add stays in proportion to its number of keys.

Table and filter depend on nothing but the sequence of adds, and a snapshot holds both as they are. A snapshot reads
them through a view (dedup/views.py). That works because an add replaces a bucket and never changes it in place.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from itertools import accumulate, compress, pairwise
from operator import itemgetter

from bitarray import bitarray

from oncekeeper.dedup.bloom import BloomFilter, FilterView, Hashes, hash_keys
from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.ids import KEY_BYTES
from oncekeeper.dedup.views import PIECE_BYTES, Views, untracked

FILTER_KEYS_MIN = 4096
"""The capacity of a generation's first Bloom filter."""
FILTER_ERROR_RATE = 0.01  # the rate of false positives of a full Bloom filter

_KEY_MASK = KEY_BYTES - 1  # ``offset & _KEY_MASK`` is 0 where a key begins in a bucket
_FILL = 64  # mean number of keys in a bucket above which the next bucket splits
_CARRY = 5
"""While a larger Bloom filter is being filled, an add copies about this many stored keys into it for each new key,
and at least one whole bucket. That is fast enough to complete it by the time the old filter is full."""
# The Bloom filter tests a batch of keys one bit (a *probe*) at a time. An exact look-up costs as much as about
# eight probes. So we stop probing when a probe rules out less than an eighth of the remaining keys: with many
# duplicates that is after the first probe.
_GAIN_MIN = 1 / 8
_BUCKETS_PER_PIECE = PIECE_BYTES // (_FILL * KEY_BYTES)
"""A snapshot is written and read in *pieces* of about PIECE_BYTES (1 MiB), so that no step keeps other threads
waiting for long. This many buckets of mean size make one piece."""
_keys_of = re.compile(b".{%d}" % KEY_BYTES, re.DOTALL).findall  # divides a bucket
_GENERATION = struct.Struct("<QQQQQ")  # in a snapshot: start_ms, newest_ms, count, len(_buckets), _carried
_FILTER = struct.Struct("<QB")  # before each filter: its length (0: none follows), whether it is ``_next``


class KeyGeneration:
    """Keys that were added within one period of ledger time. ``ExecutedSet`` forgets them all at once."""

    def __init__(self, seed: int, start_ms: int, error_rate: float = FILTER_ERROR_RATE) -> None:
        self.start_ms = start_ms
        """The ledger time at which the period began."""
        self.newest_ms = start_ms
        """The ledger time at which the last key was added. The time until the generation is forgotten counts from
        here."""
        self.count = 0
        """How many keys are here."""
        self._seed = seed
        """The seed of the keys' hashes. All replicas of a cluster have the same one."""
        self._error_rate = error_rate
        """The Bloom filters' rate of false positives."""
        self._buckets: list[bytes] = untracked([b""])
        """The table. Each bucket has its keys end to end. ``untracked`` hides it from the garbage collector."""
        self._views: Views[GenerationView] = Views()
        """The views from which snapshots are still being written. Each must be told before a bucket is replaced, so
        that it can keep the old content. A view disappears from here when its reader drops it."""
        self._mask = 1
        """Selects the low L + 1 bits of a hash, where 2**L <= len(buckets) < 2**(L+1). These bits are the number of
        the key's bucket. If that bucket does not exist yet, the low L bits are."""
        self._filter = BloomFilter(FILTER_KEYS_MIN, error_rate)
        """The Bloom filter in use, which has all keys."""
        self._next: BloomFilter | None = None
        """The larger filter that is being filled to replace ``_filter``, if any."""
        self._carried = 0
        """How many buckets, from the first on, have had their keys copied into ``_next``."""

    def find(self, keys: Sequence[bytes], hashes: Hashes) -> bitarray:
        """Returns one bit for each key: whether it is here. The answer is exact.

        ``hashes`` has two numbers for each key, ``a`` and ``b``. The filter uses both, and ``a`` selects the
        bucket."""
        found = self._filter.query(hashes, _GAIN_MIN)
        if not found.any():
            return found
        likely = None if found.all() else list(found.search(1))
        if likely is None:
            numbers = self._numbers(hashes.a)
            looked_for = keys
        else:
            numbers = self._numbers([hashes.a[at] for at in likely])
            looked_for = [keys[at] for at in likely]
        # Fetch all buckets before searching the first one. In this tight loop the processor loads many of them from
        # memory at the same time, and at ten million keys waiting for memory is most of the work. (The extra 0
        # makes ``itemgetter`` return a tuple even if there is only one number.)
        buckets = itemgetter(*numbers, 0)(self._buckets)
        offsets = list(map(bytes.find, buckets, looked_for, strict=False))
        # An offset that is a multiple of the key's size is a true match. Any other offset is -1 (not found), or a
        # chance match across the border of two keys. After a chance match, the key may still stand later in the
        # bucket.
        doubtful = [at for at, offset in enumerate(offsets) if offset & _KEY_MASK]
        for at in doubtful:
            if not _holds(buckets[at], looked_for[at], offsets[at]):
                found[at if likely is None else likely[at]] = 0
        return found

    def add(self, keys: Sequence[bytes], hashes: Hashes, now_ms: int) -> None:
        """Adds keys. None of them may be here already, and none may be in the batch twice."""
        buckets = self._buckets
        numbers = self._numbers(hashes.a)
        for view in self._views:
            view.about_to_replace(numbers)
        for key, number in zip(keys, numbers, strict=True):
            buckets[number] += key
        self.count += len(keys)
        self.newest_ms = max(self.newest_ms, now_ms)
        while self.count > _FILL * len(self._buckets):
            self._split()
        self._filter.add(hashes)
        if self._next is not None:
            self._next.add(hashes)
        self._tend_filter(len(keys))

    def view(self, grows: bool = True) -> GenerationView:
        """Returns a view of the generation as it is now.

        With ``grows=False`` the caller promises never to add a key again. Then the Bloom filters are not copied."""
        header = (self.start_ms, self.newest_ms, self.count, len(self._buckets), self._carried)
        filters = [(self._filter.view(grows), False)]
        if self._next is not None:
            filters.append((self._next.view(grows), True))
        view = GenerationView(_GENERATION.pack(*header), self.count, self._buckets, filters)
        self._views.add(view)
        return view

    @classmethod
    def restore(cls, data: ByteReader, seed: int, error_rate: float) -> KeyGeneration:
        """Reads a generation. Raises ValueError if the bytes are malformed. Damaged keys are not noticed here."""
        start_ms, newest_ms, count, buckets, carried = data.unpack(_GENERATION)
        generation = cls(seed, start_ms, error_rate)
        generation.newest_ms = newest_ms
        generation.count = count
        generation._carried = carried
        if buckets < 1 or carried > buckets or newest_ms < start_ms:
            raise ValueError(f"a generation of {buckets} buckets from {start_ms} to {newest_ms} cannot be")
        sizes = data.take(4 * buckets)
        behind = len(data) - count * KEY_BYTES
        generation._buckets.clear()
        for first in range(0, buckets, _BUCKETS_PER_PIECE):
            number = min(_BUCKETS_PER_PIECE, buckets - first)
            ends = [
                KEY_BYTES * keys for keys in accumulate(struct.unpack_from(f"<{number}I", sizes, 4 * first))
            ]
            keys = data.take(ends[-1])
            generation._buckets += [keys[start:stop] for start, stop in pairwise([0, *ends])]
        if len(data) != behind:
            raise ValueError(f"a generation does not hold the {count} keys that it should")
        generation._mask = (1 << buckets.bit_length()) - 1
        found: list[BloomFilter | None] = [None, None]
        while True:
            length, is_next = data.unpack(_FILTER)
            if length == 0:
                break
            if is_next > 1:
                raise ValueError(f"a Bloom filter of kind {is_next} cannot be")
            found[is_next] = BloomFilter.restore(data, length)
        if found[0] is None:
            raise ValueError("a generation is without its Bloom filter")
        generation._filter = found[0]
        generation._next = found[1]
        return generation

    def free(self, buckets_max: int) -> bool:
        """Frees some buckets of a generation that is not used any more. Returns True if none is left.

        Freeing millions of keys at once would stall the node. Nothing is freed while a snapshot reads them."""
        if not self._views:
            del self._buckets[-buckets_max:]
        return not self._buckets

    def _numbers(self, a: Sequence[int]) -> list[int]:
        """Returns the bucket number of each hash in ``a`` (see ``_mask``)."""
        mask = self._mask
        total = len(self._buckets)
        half = mask >> 1
        return [number if (number := x & mask) < total else number & half for x in a]

    def _split(self) -> None:
        """Splits the next bucket in turn: one more bit of the hash decides which keys move to the new bucket."""
        total = len(self._buckets)
        bit = (self._mask + 1) >> 1  # 2**L, so bucket total - 2**L is next
        number = total - bit
        for view in self._views:
            view.about_to_replace((number,))
        keys = _keys_of(self._buckets[number])
        moves = [a & bit for a in hash_keys(keys, self._seed).a]
        self._buckets[number] = b"".join([key for key, move in zip(keys, moves, strict=True) if not move])
        self._buckets.append(b"".join(compress(keys, moves)))
        if total + 1 == 2 * bit:
            self._mask = 2 * self._mask + 1

    def _tend_filter(self, added: int) -> None:
        """Copies some more keys into the next filter, in proportion to ``added``, the number of keys just added.
        Begins that filter when the present one is three quarters full, and changes to it when it has all keys."""
        if self._next is None:
            if 4 * self.count < 3 * self._filter.capacity:
                return
            self._next = BloomFilter(2 * max(self._filter.capacity, self.count), self._error_rate)
            self._carried = 0
        end = self._carried + 1 + added * _CARRY // _FILL
        keys = _keys_of(b"".join(self._buckets[self._carried : end]))
        self._next.add(hash_keys(keys, self._seed))
        # When a bucket splits after it was copied, some of its keys move to the end of the list and are copied once
        # more. That does no harm. So once the end of the list is reached, every key is in the next filter.
        self._carried = end
        if end >= len(self._buckets):
            self._filter = self._next
            self._next = None
            self._carried = 0


class GenerationView:
    """A view of a generation as it was at one moment (dedup/views.py)."""

    def __init__(
        self, header: bytes, count: int, buckets: list[bytes], filters: list[tuple[FilterView, bool]]
    ) -> None:
        self._header = header
        """The generation's numbers, packed as ``_GENERATION``."""
        self._buckets = buckets  # the generation's own list, which goes on changing
        self._total = len(buckets)
        """How many buckets there were at that moment."""
        self._replaced: dict[int, bytes] = {}
        """The old content of the buckets that were replaced since, by number."""
        self._is_read = False
        """Whether the reader has finished, so that no more old buckets need be kept."""
        self._filters = filters
        """For each Bloom filter: (its view, whether it is the larger one that is being filled, ``_next``)."""
        self.size = len(header) + 4 * self._total + KEY_BYTES * count + _FILTER.size
        """How many bytes all ``pieces`` have together."""
        self.size += sum(_FILTER.size + view.size for view, _ in filters)

    def about_to_replace(self, numbers: Sequence[int]) -> None:
        """The generation calls this before it replaces these buckets. ``numbers`` may name a bucket twice."""
        if self._is_read:
            return
        buckets = self._buckets
        keep = self._replaced.setdefault
        for number in numbers:
            keep(number, buckets[number])

    def pieces(self) -> Iterator[bytes]:
        """Yields the header, each bucket's number of keys (4 bytes), all keys, and then the Bloom filters."""
        yield self._header
        for buckets in self._slices():
            yield struct.pack(f"<{len(buckets)}I", *[len(bucket) // KEY_BYTES for bucket in buckets])
        for buckets in self._slices():
            yield b"".join(buckets)
        for view, is_next in self._filters:
            yield _FILTER.pack(view.size, is_next)
            yield from view.pieces()
        yield _FILTER.pack(0, 0)

    def free(self) -> None:
        """Frees the old buckets that the view has kept, one by one.

        The reading thread calls this. One ``clear()`` would hold the GIL, and stall the event loop."""
        self._is_read = True
        while self._replaced:
            self._replaced.popitem()

    def _slices(self) -> Iterator[list[bytes]]:
        for start in range(0, self._total, _BUCKETS_PER_PIECE):
            buckets = self._buckets[start : min(self._total, start + _BUCKETS_PER_PIECE)]
            # The event loop may replace a bucket while this thread reads. So copy first, and then look into
            # ``_replaced``. In the reverse order, a bucket that is replaced in between would be read with its new
            # content.
            known = self._replaced.get
            yield [known(number, bucket) for number, bucket in enumerate(buckets, start)]


def _holds(bucket: bytes, key: bytes, offset: int) -> bool:
    """Whether ``bucket`` holds ``key`` at a multiple of the key's size.

    ``offset`` is the first match of its bytes; -1: there is none."""
    while offset & _KEY_MASK and offset >= 0:
        offset = bucket.find(key, offset + 1)
    return offset >= 0
