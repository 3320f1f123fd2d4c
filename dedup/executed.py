"""The executed set: the ids of all tasks that count as executed.

That includes a task that was *in doubt* (nobody knew whether it took effect) and was declared executed. It also
includes a task that never ran because another was executed in its place, as after a debounce.

A *range id* is a number, and a *keyed id* (here also: a *key*) is 16 bytes: a hash, as of an idempotency key, or
random. A task's id is one of the two. Range ids stay in the set for ever, because a *run* of consecutive ones needs
next to no memory (dedup/ranges.py). Keyed ids stay for a set time, the *retention*, which begins anew if the key is
*renewed*. After that the task looks new although it may have run. So if a node reads such a task from the task log,
which stores the submits, and the task is older than the retention, the node puts it in doubt.

Keyed ids are kept in *generations*, one for each period of *ledger time*, the clock that all replicas share
(dedup/key_generation.py). A generation takes new keys for a quarter of the retention, and is removed (*retired*) as
a whole once its newest key is older than the retention. So, while the retention stays the same, a key is remembered
for at least the retention and, unless it is renewed, at most a quarter longer. And there are at most six
generations. Both upper bounds rely on the caller, which must call ``retire`` as time passes.

Answers are always exact. Each generation has a Bloom filter, which only saves the exact look-up of ids that are
surely new.

The set is a part of the *ledger*, the state that Raft replicates. So the set depends on nothing but the calls that
change it: no clock, no randomness, no order of a hash table. Equal calls give equal snapshot bytes, even if a
replica restored a snapshot in between.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator, Sequence
from itertools import chain, compress, starmap

from bitarray import bitarray
from bitarray.util import zeros

from oncekeeper.dedup.bloom import SEED_MAX, Hashes, hash_keys
from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId
from oncekeeper.dedup.key_generation import FILTER_ERROR_RATE, GenerationView, KeyGeneration
from oncekeeper.dedup.ranges import RangeSet, Spans
from oncekeeper.dedup.runmap import extend
from oncekeeper.dedup.views import in_pieces

RETENTION_MS = 14 * 24 * 3600 * 1000
"""The retention of keys if the caller names none. The ledger passes its own setting, which has another default."""
GENERATIONS_PER_RETENTION = 4  # a generation takes new keys for the retention divided by this

_MAGIC = b"OKEXEC"
_VERSION = 1  # of this set's snapshot format, not of the ledger
_HEADER = struct.Struct("<6sHQQdI")  # magic, version, seed, retention in ms, error rate, generation count
_CHECKSUM = struct.Struct("<I")  # CRC-32 of all before it
_FREE_PER_CALL = 2000
"""A generation stores its keys in a hash table. One call of ``add`` or ``retire`` frees up to this many buckets of
a removed generation. Freeing all at once would stall the node."""


class ExecutedSet:
    """An exact set of task ids. Its methods take batches. A recovery from a backup also uses this class for other
    sets of ids, which have nothing to do with execution."""

    def __init__(
        self,
        seed: int,
        keyed_retention_ms: int = RETENTION_MS,
        error_rate: float = FILTER_ERROR_RATE,
    ) -> None:
        if not 0 <= seed <= SEED_MAX:
            raise ValueError(f"seed={seed} must be from 0 to {SEED_MAX}")
        if keyed_retention_ms < GENERATIONS_PER_RETENTION:
            raise ValueError(
                f"keyed_retention_ms={keyed_retention_ms} must be {GENERATIONS_PER_RETENTION} or more"
            )
        self._seed = seed
        """The seed of the keys' hashes. Each cluster has its own."""
        self.keyed_retention_ms = keyed_retention_ms
        """The retention of keys. The ledger overwrites it when its setting changes."""
        self._error_rate = error_rate
        """The Bloom filters' rate of false positives."""
        self._ranges = RangeSet()
        """The executed range ids."""
        self._generations: list[KeyGeneration] = []  # oldest first
        self._garbage: list[KeyGeneration] = []
        """Generations that are no longer part of the set, and whose memory is not freed yet. Each ``add`` and
        ``retire`` frees a few of their buckets."""

    def __contains__(self, task_id: TaskId) -> bool:
        if isinstance(task_id, int):
            return task_id in self._ranges
        return self._known((task_id,), self._hashes((task_id,))).any()

    @property
    def count(self) -> int:
        """How many ids are in the set: those that were executed, less the retired ones. A renewed key may count
        twice."""
        return self._ranges.count + self.keyed_count

    @property
    def keyed_count(self) -> int:
        return sum(generation.count for generation in self._generations)

    @property
    def range_containers(self) -> int:
        """In how many blocks of 65,536 the range ids are stored. Neighbouring full blocks count as one. The work
        for a snapshot grows with this number."""
        return self._ranges.containers

    @property
    def generation_starts(self) -> list[int]:
        """When each generation of keys began (ledger time), the oldest first."""
        return [generation.start_ms for generation in self._generations]

    def spans(self, ids: Ids) -> list[tuple[int, bool]]:
        """Returns which of ``ids`` are executed, in their order, as *spans*: (how many in a row, executed).

        Neighbouring spans differ."""
        spans = self._ranges.spans(ids.runs)
        if ids.keys:
            _extend_by_bits(spans, self._known(ids.keys, self._hashes(ids.keys)))
        return spans

    def add(self, ids: Ids, now_ms: int) -> int:
        """Marks ``ids`` as executed at this ledger time, and returns how many of them were not executed before.

        A key that is in the set already stays in its generation: its retention counts from the first time.
        Raises ValueError on a malformed id, and changes nothing then.
        """
        RangeSet.check(ids.runs)
        self._free_some()
        if not ids.keys:
            return sum(starmap(self._ranges.add, ids.runs))
        keys = list(dict.fromkeys(ids.keys))
        hashes = self._hashes(keys)
        new = sum(starmap(self._ranges.add, ids.runs))
        known = self._known(keys, hashes)
        if known.any():
            known.invert()
            keys = [keys[at] for at in known.search(1)]
            hashes = hashes.pick(known)
        if keys:
            self._generation_at(now_ms).add(keys, hashes, now_ms)
        return new + len(keys)

    def fading(self, keys: Sequence[bytes], now_ms: int) -> list[bytes]:
        """Returns those of the keys that are in the set, and may be removed within half of the retention.

        A removed key looks like a task that has not run yet. So the caller should ``renew`` the key of an executed
        task in two cases: while another task waits for it (the option ``after``), and while the task log has an
        unread submit of it, as in a paused queue."""
        keys = list(dict.fromkeys(keys))
        if not keys:
            return []
        hashes = self._hashes(keys)
        found = self._known(keys, hashes)
        for generation in self._generations:
            if now_ms - generation.newest_ms <= self.keyed_retention_ms // 2:
                found &= ~generation.find(keys, hashes)
        return list(compress(keys, found))

    def renew(self, keys: Sequence[bytes], now_ms: int) -> None:
        """Restarts the retention of those keys that ``fading`` returns.

        A single key cannot be removed from a generation. So a renewed key is counted twice until its old generation
        is removed."""
        if keys := self.fading(keys, now_ms):
            self._generation_at(now_ms).add(keys, self._hashes(keys), now_ms)

    def retire(self, now_ms: int) -> int:
        """Removes the generations whose newest key is older than the retention. Returns how many ids they held."""
        self._free_some()
        retired = 0
        while self._generations and now_ms - self._generations[0].newest_ms > self.keyed_retention_ms:
            generation = self._generations.pop(0)
            retired += generation.count
            self._garbage.append(generation)
        return retired

    def view(self) -> ExecutedView:
        """Returns a view of the set as it is now. Another thread may read it while ids are added."""
        header = _HEADER.pack(
            _MAGIC,
            _VERSION,
            self._seed,
            self.keyed_retention_ms,
            self._error_rate,
            len(self._generations),
        )
        newest = len(self._generations) - 1  # the only one that still takes keys
        return ExecutedView(
            header,
            self._ranges.copy(),
            [generation.view(at == newest) for at, generation in enumerate(self._generations)],
        )

    def snapshot(self) -> bytes:
        """Returns the whole set as bytes, for ``restore``."""
        return b"".join(self.view().pieces())

    def succeed(self, other: ExecutedSet) -> None:
        """Makes this set free the memory of ``other``, which it replaces after a snapshot was loaded.

        The keys of ``other`` do not become members, and ``other`` must not be used any more. They are freed a few
        at a time, because freeing all at once would stall the node."""
        self._garbage += other._garbage + other._generations

    @classmethod
    def restore(cls, stored: bytes | memoryview | ByteReader) -> ExecutedSet:
        """Returns the set that ``snapshot`` turned into these bytes. Raises ValueError if they are damaged."""
        data = ByteReader.of(stored)
        if len(data) < _HEADER.size + _CHECKSUM.size or data.peek(len(_MAGIC)) != _MAGIC:
            raise ValueError(f"these {len(data)} bytes are not a snapshot of an executed set")
        checksum = 0
        for piece in data.peek_pieces(len(data) - _CHECKSUM.size):
            checksum = zlib.crc32(piece, checksum)
        _, version, seed, retention_ms, error_rate, generations = data.unpack(_HEADER)
        if version != _VERSION:
            raise ValueError(f"a snapshot of version {version} cannot be read: this program reads {_VERSION}")
        if data.peek(_CHECKSUM.size, len(data) - _CHECKSUM.size) != _CHECKSUM.pack(checksum):
            raise ValueError("a snapshot of an executed set is damaged: its checksum differs")
        executed = cls(seed, retention_ms, error_rate)
        executed._ranges = RangeSet.restore(data)
        executed._generations = [KeyGeneration.restore(data, seed, error_rate) for _ in range(generations)]
        data.take(_CHECKSUM.size)
        if data:
            raise ValueError(f"a snapshot of an executed set has {len(data)} bytes too many")
        return executed

    def _hashes(self, keys: Sequence[bytes]) -> Hashes:
        # The tables store keys end to end, so a key of another length would shift all keys behind it.
        if keys and set(map(len, keys)) != {KEY_BYTES}:
            raise ValueError(f"a keyed id must have {KEY_BYTES} bytes")
        return hash_keys(keys, self._seed)

    def _known(self, keys: Sequence[bytes], hashes: Hashes) -> bitarray:
        """Returns one bit for each key: whether it is in the set.

        Searches the newest generation first, because most duplicates come soon after the task that they repeat."""
        known = zeros(len(keys), endian="little")
        missing: Sequence[int] = range(len(keys))  # positions of the keys that are not found yet
        for generation in reversed(self._generations):
            found = generation.find(keys, hashes)
            if not found.any():
                continue
            known[list(compress(missing, found))] = 1
            if found.all():
                break
            found.invert()
            missing = list(compress(missing, found))
            keys = list(compress(keys, found))
            hashes = hashes.pick(found)
        return known

    def _generation_at(self, now_ms: int) -> KeyGeneration:
        """Returns the generation that takes keys at this time, and begins a new one when it is time for that.

        Ledger time never goes back, so this is always the last generation."""
        span_ms = self.keyed_retention_ms // GENERATIONS_PER_RETENTION
        if not self._generations or now_ms - self._generations[-1].start_ms >= span_ms:
            self._generations.append(KeyGeneration(self._seed, now_ms, self._error_rate))
        return self._generations[-1]

    def _free_some(self) -> None:
        if self._garbage and self._garbage[-1].free(_FREE_PER_CALL):
            self._garbage.pop()


class ExecutedView:
    """An executed set as it was at one moment. A thread writes a snapshot from it while the set goes on changing
    (dedup/views.py)."""

    def __init__(self, header: bytes, ranges: RangeSet, generations: list[GenerationView]) -> None:
        self._header = header
        """The set's settings, packed as ``_HEADER``."""
        self._ranges = ranges
        """A copy of the range ids, which does not change."""
        self._generations = generations

    @property
    def size(self) -> int:
        """How many bytes all ``pieces`` have together. Takes time in proportion to the number of gaps between range
        ids."""
        ranges = sum(map(len, self._ranges.snapshot()))
        return len(self._header) + ranges + sum(view.size for view in self._generations) + _CHECKSUM.size

    def pieces(self) -> Iterator[bytes]:
        """Yields the bytes for ``ExecutedSet.restore``, in pieces. Every call yields equal bytes."""
        checksum = 0
        start = in_pieces(chain((self._header,), self._ranges.snapshot()))
        for piece in chain(start, *[view.pieces() for view in self._generations]):
            checksum = zlib.crc32(piece, checksum)
            yield piece
        yield _CHECKSUM.pack(checksum)

    def free(self) -> None:
        """Frees the old contents of hash buckets, which the view has kept while the set changed. The reading thread
        calls this when it needs no more pieces."""
        for view in self._generations:
            view.free()


def _extend_by_bits(spans: Spans, bits: bitarray) -> None:
    at = 0
    value = bool(bits[0]) if bits else False
    while at < len(bits):
        end = bits.find(not value, at)
        end = len(bits) if end < 0 else end
        extend(spans, end - at, value)
        at = end
        value = not value
