"""The tasks that have ended without success: dead letters, and cancelled, expired and closed tasks. A *closed* task
is a dead letter that a person, its workflow or a recovery from a backup has given up.

The ledger (the cluster's replicated state) remembers them for weeks, so there may be millions. This map from ids to
states therefore keeps its entries as sorted bytes (dedup/sorted_records.py). An entry is a *key* (a 16-byte id: a
hash, as of an idempotency key, or random), or a *run* of consecutive *range ids* (numbers) with an equal state.

An entry's bytes are its *record*: first a *name* of 16 bytes, by which it is sorted, then ``at_ms``, then the rest
of its state. ``at_ms`` is when the task ended, by the ledger's own clock, or a later time if the ledger must
remember it for longer, as while another task waits for it. The name of a key's record is the key, and that of a
run's record is (end, start). Runs are thus sorted by their end, and to find an id we look only at the first run
that ends after it. Adjacent runs with an equal state are joined, so equal content has exactly one representation.

Most ids that are looked up are those of new tasks, and two shortcuts often save their search. A range id that lies
above all entries is not in the map. For keys, a bitmap has one bit for each possible *prefix* (a key's first bits),
and a key whose bit is 0 is not in the map. Unlike in a Bloom filter, a bit can be cleared again when its last key
is removed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import islice
from struct import Struct

import msgspec
from bitarray import bitarray
from msgspec.structs import replace

from oncekeeper.dedup.bloom import clear_bits
from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.claims import Cancelled, Closed, Dead
from oncekeeper.dedup.ids import RANGE_ID_MAX, Ids, TaskId, ids_of, joined
from oncekeeper.dedup.runmap import Runs, extend
from oncekeeper.dedup.sorted_records import NAME_BYTES, TIME_BYTES, RecordsView, SortedRecords, name_of

Failure = Dead | Cancelled | Closed
"""``Dead`` is a *dead letter*: a task that has failed, and gets no further attempt by itself. ``Cancelled`` also
stands for tasks that have *expired*: they or their retry did not start in time. ``Closed`` is a subclass of
``Cancelled``."""

_RUN = Struct(">QQ")  # the name of a run's record: end (exclusive), start
_PREFIX_BITS = 25  # a bitmap of 4 MiB; with two million keys here, 6 % of all other keys need a search
_SHIFT = 8 * NAME_BYTES - _PREFIX_BITS  # a key as a number, shifted by this, is its prefix
_BEYOND = RANGE_ID_MAX + 2
"""Above the end of every possible run."""
_encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[Failure] = msgspec.msgpack.Decoder(Failure)


class FailedMap:
    def __init__(self) -> None:
        self._runs = SortedRecords()
        """A record for each run of range ids."""
        self._keys = SortedRecords()
        """A record for each keyed id."""
        self._end = 0  # no range id from this number on has an entry; ``remove`` does not lower it
        self.entries = 0
        """How many records ``_runs`` and ``_keys`` have together."""

    @cached_property
    def _prefixes(self) -> bitarray:
        """One bit for each prefix of a key: whether an entry begins with it."""
        return clear_bits(1 << _PREFIX_BITS)

    @property
    def size(self) -> int:
        """About how many bytes all entries have. Replicas may differ in this."""
        return self._runs.size + self._keys.size

    def get(self, task_id: TaskId) -> Failure | None:
        return self.spans(ids_of((task_id,)))[0][1]

    def spans(self, ids: Ids) -> list[tuple[int, Failure | None]]:
        """Returns the states of ``ids`` in their order (runs, then keys), as *spans*: (how many ids in a row, their
        state). The state is None for ids that are not in the map. Neighbouring spans differ."""
        spans = self._read_runs(ids.runs) if ids.runs else []
        at = 0
        for position in (
            self._prefixes[_prefixes_of(ids.keys)].search(1) if ids.keys and self._keys.count else ()
        ):
            if (record := self._keys.get(ids.keys[position])) is None:
                continue
            if at < position:
                extend(spans, position - at, None)
            extend(spans, 1, _state_in(record[NAME_BYTES:]))
            at = position + 1
        if at < len(ids.keys):
            extend(spans, len(ids.keys) - at, None)
        return spans

    def add(self, ids: Ids, state: Failure) -> None:
        """Adds ids. None of them may be in the map already, and none may be in ``ids`` twice."""
        encoded = state.at_ms.to_bytes(TIME_BYTES) + _encode(replace(state, at_ms=0))
        if ids.keys:
            self._keys.add([key + encoded for key in ids.keys])
            self._prefixes[_prefixes_of(ids.keys)] = 1
        if ids.runs:
            # Join the new runs with the stored ones that touch them and have an equal state.
            alike = [record for record in self._touching(ids.runs) if record[NAME_BYTES:] == encoded]
            self._runs.remove(map(name_of, alike))
            runs = joined([*ids.runs, *map(_run_in, alike)])
            self._runs.add([_RUN.pack(start + count, start) + encoded for start, count in runs])
            self._end = max(self._end, sum(runs[-1]))
        self._count()

    def remove(self, ids: Ids) -> None:
        self._keys.remove(ids.keys)
        for prefix in _prefixes_of(ids.keys):
            # The prefix's bit stays set if another key begins with it.
            following = islice(self._keys.onwards((prefix << _SHIFT).to_bytes(NAME_BYTES)), 1)
            self._prefixes[prefix] = _prefixes_of(map(name_of, following)) == [prefix]
        for start, count in ids.runs:
            end = start + count
            rests = []
            records = list(self._within(start, end))
            for record in records:
                high, low = _RUN.unpack_from(record)
                if low < start:
                    rests.append(_RUN.pack(start, low) + record[NAME_BYTES:])
                if end < high:
                    rests.append(_RUN.pack(high, end) + record[NAME_BYTES:])
            self._runs.remove(map(name_of, records))
            self._runs.add(rests)
        self._count()

    def older(self, before_ms: int, entries_max: int) -> list[tuple[Ids, Failure]]:
        """Returns up to ``entries_max`` entries whose ``at_ms`` is before this time, for the ledger to forget:
        runs, then keys, both ascending, so that all replicas choose alike. Entries with an equal state come as one
        pair (ids, state)."""
        time = max(0, before_ms).to_bytes(TIME_BYTES)
        found: dict[bytes, tuple[list[tuple[int, int]], list[bytes]]] = {}
        runs = list(islice(self._runs.older(time), entries_max))
        for record in runs:
            found.setdefault(record[NAME_BYTES:], ([], []))[0].append(_run_in(record))
        for record in islice(self._keys.older(time), entries_max - len(runs)):
            found.setdefault(record[NAME_BYTES:], ([], []))[1].append(name_of(record))
        return [
            (Ids(tuple(some), tuple(keys)), _state_in(encoded)) for encoded, (some, keys) in found.items()
        ]

    def dead_after(
        self, after: TaskId | None, limit: int, entries_max: int
    ) -> tuple[list[TaskId], TaskId | None]:
        """Returns one page of dead letters: up to ``limit`` ids that follow the id ``after`` (None: from the
        first), numbers before keys. Also returns the ``after`` for the next page (None: there are no more). It
        looks at no more than ``entries_max`` entries of any state, so a page may be short or empty although more
        follow."""
        found: list[TaskId] = []
        for number, (ids, record) in enumerate(self._entries_after(after), 1):
            last = ids[-1]
            if isinstance(_decoder.decode(record[NAME_BYTES + TIME_BYTES :]), Dead):
                found += ids[: limit - len(found)]
                last = found[-1]
            if len(found) == limit or number == entries_max:
                return found, last
        return found, None

    def _entries_after(self, after: TaskId | None) -> Iterator[tuple[Sequence[TaskId], bytes]]:
        if not isinstance(after, bytes):
            first = (after or 0) + 1
            for record in self._within(first, _BEYOND):
                end, start = _RUN.unpack_from(record)
                yield range(max(start, first), end), record
        for record in self._keys.onwards(after if isinstance(after, bytes) else b""):
            if (key := name_of(record)) != after:
                yield (key,), record

    def view(self) -> FailedView:
        return FailedView(self._runs.view(), self._keys.view())

    def restore(self, data: ByteReader) -> Counter[type[Failure]]:
        """Fills an empty map from the bytes that ``FailedView.pieces`` has made. Returns how many ids have each
        kind of state.

        Raises ValueError or msgspec.DecodeError if the bytes are malformed."""
        numbers = Counter[type[Failure]]()
        for records in self._runs.restore(data):
            for (start, count), kind in zip(map(_run_in, records), _kinds(records), strict=True):
                if not max(1, self._end) <= start < start + count < _BEYOND:
                    raise ValueError(f"run ({start}, {count}) overlaps another, or holds what are no ids")
                self._end = start + count
                numbers[kind] += count
        for records in self._keys.restore(data):
            numbers.update(_kinds(records))
            self._prefixes[_prefixes_of(map(name_of, records))] = 1
        self._count()
        return numbers

    def _count(self) -> None:
        self.entries = self._runs.count + self._keys.count

    def _read_runs(self, runs: Runs) -> list[tuple[int, Failure | None]]:
        spans: list[tuple[int, Failure | None]] = []
        # The ids ``free_from .. free_to - 1`` are known to have no entry. The next run usually lies among them, and
        # needs no search.
        free_from = self._end
        free_to = _BEYOND
        unknown = 0  # ids without an entry that are not in ``spans`` yet
        for start, count in runs:
            at = start
            end = start + count
            if not (free_from <= start and end <= free_to) and 0 <= start < self._end:
                free_from = start
                free_to = _BEYOND
                for record in self._runs.onwards(_RUN.pack(start + 1, 0)):
                    high, low = _RUN.unpack_from(record)
                    if max(low, at) >= end:
                        free_to = low
                        break
                    if unknown := unknown + max(0, low - at):
                        extend(spans, unknown, None)
                    extend(spans, min(high, end) - max(low, at), _state_in(record[NAME_BYTES:]))
                    at = min(high, end)
                    free_from = high
                    unknown = 0
            unknown += end - at
        if unknown:
            extend(spans, unknown, None)
        return spans

    def _within(self, start: int, end: int) -> Iterator[bytes]:
        """Yields the records that hold any of the ids ``start .. end - 1``."""
        for record in self._runs.onwards(_RUN.pack(start + 1, 0)) if start < self._end else ():
            if _RUN.unpack_from(record)[1] >= end:
                return
            yield record

    def _touching(self, runs: Runs) -> Iterator[bytes]:
        for start, count in runs:
            yield from self._within(start - 1, start + count + 1)


class FailedView:
    """The map as it was at one moment. Another thread may read it."""

    def __init__(self, runs: RecordsView, keys: RecordsView) -> None:
        self._runs = runs
        self._keys = keys

    def each_run(self) -> Iterator[tuple[tuple[int, int], Failure]]:
        return ((_run_in(record), _state_in(record[NAME_BYTES:])) for record in self._runs)

    def each_key(self) -> Iterator[tuple[bytes, Failure]]:
        return ((name_of(record), _state_in(record[NAME_BYTES:])) for record in self._keys)

    def pieces(self) -> Iterator[bytes]:
        """Yields the bytes for ``FailedMap.restore``. Equal maps give equal bytes."""
        yield from self._runs.pieces()
        yield from self._keys.pieces()


def _prefixes_of(keys: Iterable[bytes]) -> list[int]:
    return [number >> _SHIFT for number in map(int.from_bytes, keys)]


def _run_in(record: bytes) -> tuple[int, int]:
    end, start = _RUN.unpack_from(record)
    return start, end - start


@lru_cache(maxsize=256)  # tasks that ended together are often asked for together
def _state_in(encoded: bytes) -> Failure:
    return replace(_decoder.decode(encoded[TIME_BYTES:]), at_ms=int.from_bytes(encoded[:TIME_BYTES]))


def _kinds(records: Iterable[bytes]) -> list[type[Failure]]:
    return [type(_decoder.decode(record[NAME_BYTES + TIME_BYTES :])) for record in records]
