"""Millions of small records, sorted, in pages of bytes.

    record   name (16 bytes) | time in ms (6 bytes, big-endian) | any further bytes

A record's *name* is its sort key, and no two records have the same one. The caller chooses the time, and can ask
for the records before a time. A page is a MessagePack array of some dozen records, like a leaf of a B-tree. Hence:

- A record is no Python object. It needs little more memory than its bytes, and the garbage collector never sees it.
- A change decodes one page and replaces it. Nothing is ever rebuilt as a whole.
- A *view*, from which a snapshot is written, shares all pages. So it is made quickly, and another thread may read
  it while the original changes.

The *ledger*, the cluster's replicated state, keeps its dead and cancelled tasks in such records. Where one page
ends and the next begins may differ between the nodes' copies of the ledger. Only ``size`` depends on that. All
copies must decide alike, so no rule of the ledger may use ``size``.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, groupby, islice, repeat
from operator import itemgetter, lt
from struct import Struct

import msgspec

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.views import untracked

NAME_BYTES = 16
TIME_BYTES = 6
PAGE_RECORDS = 32
"""The usual number of records in a page. A page with twice as many is divided."""
BLOCK_RECORDS = 3072
"""How many records a snapshot stores together. This is a part of its format."""

_LENGTH = Struct(">I")  # in a snapshot: the size of the next block in bytes; 0: no block follows
_NEVER = b"\xff" * TIME_BYTES
"""A time after all others. It is the earliest time of an empty page."""

name_of: Callable[[bytes], bytes] = itemgetter(slice(NAME_BYTES))
time_of: Callable[[bytes], bytes] = itemgetter(slice(NAME_BYTES, NAME_BYTES + TIME_BYTES))
_encode = msgspec.msgpack.Encoder().encode
_decode: Callable[[bytes], list[bytes]] = msgspec.msgpack.Decoder(list[bytes]).decode


class SortedRecords:
    def __init__(self) -> None:
        self.count = 0
        """How many records there are."""
        self._pages = untracked([_encode([])])
        """The encoded pages, in the order of their records' names. Only the first may be empty. ``untracked`` hides
        this list and the next two from the garbage collector."""
        self._bounds = untracked([])
        """``_bounds[n]`` is the lowest name that belongs into page n + 1."""
        self._oldest = untracked([_NEVER])  # the earliest time in each page
        self._none_before = _NEVER
        """A lower bound on the times of all records. So ``older`` can often answer without looking at each page.
        ``remove`` does not raise it, but a complete pass of ``older`` does."""

    @property
    def size(self) -> int:
        """How many bytes all pages have."""
        return sum(map(len, self._pages))

    def get(self, name: bytes) -> bytes | None:
        page = self._pages[bisect_right(self._bounds, name)]
        if name not in page:  # much faster than decoding it
            return None
        records = _decode(page)
        at = bisect_left(records, name)
        return records[at] if at < len(records) and records[at].startswith(name) else None

    def onwards(self, name: bytes) -> Iterator[bytes]:
        """Yields the records from this name on. The caller must change nothing meanwhile."""
        for number in range(bisect_right(self._bounds, name), len(self._pages)):
            records = _decode(self._pages[number])
            yield from records[bisect_left(records, name) :]

    def add(self, new: Sequence[bytes]) -> None:
        """Adds records whose names are not here yet."""
        for number, some in self._by_page(new):
            records = _decode(self._pages[number]) + some
            records.sort()
            oldest = min(self._oldest[number], *map(time_of, some))
            self._none_before = min(self._none_before, oldest)
            if len(records) < 2 * PAGE_RECORDS:
                self._pages[number] = _page(records)
                self._oldest[number] = oldest
            else:
                self._replace(number, records)
        self.count += len(new)

    def remove(self, names: Iterable[bytes]) -> None:
        """Removes the records with these names, as far as they are here."""
        for number, some in self._by_page(names):
            gone = set(some)
            records = _decode(self._pages[number])
            kept = [record for record in records if record[:NAME_BYTES] not in gone]
            self.count -= len(records) - len(kept)
            self._replace(number, kept)

    def older(self, time: bytes) -> Iterator[bytes]:
        """Yields the records from before this time, which is encoded as in a record, in the order of their names.
        The caller must change nothing meanwhile."""
        if self._none_before >= time:
            return
        for page in compress(self._pages, map(time.__gt__, self._oldest)):
            records = _decode(page)
            yield from compress(records, map(time.__gt__, map(time_of, records)))
        self._none_before = min(self._oldest)

    def view(self) -> RecordsView:
        return RecordsView(untracked(self._pages.copy()))

    def restore(self, data: ByteReader) -> Iterator[list[bytes]]:
        """Fills an empty table from the bytes that ``RecordsView.pieces`` has made, and yields the records of each
        block. The table is complete only when the caller has taken all blocks.

        Raises ValueError or msgspec.DecodeError on damaged bytes."""
        last = b""
        while size := data.unpack(_LENGTH)[0]:
            records = _decode(data.take(size))
            names = [last, *map(name_of, records)]
            if min(map(len, records)) < NAME_BYTES + TIME_BYTES or not all(
                map(lt, names, names[1:], strict=False)
            ):
                raise ValueError("records are too short, or out of order")
            self._replace(len(self._pages) - 1, _decode(self._pages[-1]) + records)
            self.count += len(records)
            last = names[-1]
            yield records
        self._none_before = min(self._oldest)

    def _by_page(self, items: Iterable[bytes]) -> Iterator[tuple[int, list[bytes]]]:
        """Groups names or records by their page's number. The last page comes first, so the caller may divide or
        delete each page without changing the numbers that are still to be yielded."""
        ordered = sorted(items, reverse=True)
        at = 0
        for number, same in groupby(list(map(bisect_right, repeat(self._bounds), ordered))):
            yield number, ordered[at : (at := at + len([*same]))]

    def _replace(self, number: int, records: list[bytes]) -> None:
        """Replaces a page by as many as these records need."""
        if number and not records:
            del self._pages[number], self._oldest[number], self._bounds[number - 1]
            return
        pages = len(records) // PAGE_RECORDS or 1
        parts = [
            records[at * len(records) // pages : (at + 1) * len(records) // pages] for at in range(pages)
        ]
        self._pages[number : number + 1] = map(_page, parts)
        self._oldest[number : number + 1] = [min(map(time_of, part), default=_NEVER) for part in parts]
        self._bounds[number:number] = [name_of(part[0]) for part in parts[1:]]


class RecordsView:
    """The records as they were at one moment. Another thread may read them."""

    def __init__(self, pages: list[bytes]) -> None:
        self._pages = pages

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(map(_decode, self._pages))

    def pieces(self) -> Iterator[bytes]:
        """Yields the bytes for ``SortedRecords.restore``. Equal records give equal bytes."""
        records = iter(self)
        while some := list(islice(records, BLOCK_RECORDS)):
            block = _encode(some)
            yield _LENGTH.pack(len(block)) + block
        yield _LENGTH.pack(0)


def _page(records: list[bytes]) -> bytes:
    # The encoder's result keeps the spare room of its buffer, up to half of its size. A copy has none.
    return memoryview(_encode(records)).tobytes()
