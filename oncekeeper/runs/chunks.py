"""How the items that steps emit are sent and stored (no I/O).

They are no part of a history, so no replay reads them. A run has a second row of numbered records for them, the
*chunks*. As with pages, a chunk never changes, and the log takes the first one of each number. A chunk says how
many pages the history had by then, so a reader can put it between the items of the function.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw

from oncekeeper.log.run_port import PAGE_IDS, HistoryRecord
from oncekeeper.runs.entries import Opened, encode
from oncekeeper.runs.history_reader import Find
from oncekeeper.runs.names import digest
from oncekeeper.runs.pages import _decoded

PATH: Final = "/v1/streams/items"
CHUNK_FORMAT: Final = 1
SENT_STEPS_MAX: Final = 256
_PROBES: Final = 8

_Count = Annotated[int, Meta(ge=0, le=1 << 48)]


class StreamPosition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How many chunks and pages a run had at some time."""

    chunks: _Count
    pages: _Count


class SentItems(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Items of one attempt of a step."""

    key: Annotated[str, Meta(max_length=1000, description="of the step")]
    queue: Annotated[str, Meta(max_length=1000)]
    fence: Annotated[int, Meta(ge=0)]
    position: Annotated[
        StreamPosition | None,
        Meta(
            description="from an answer before `values` were first sent; null asks for one, and stores nothing"
        ),
    ] = None
    first: Annotated[int, Meta(ge=0, le=1 << 48, description="how many items came before these")] = 0
    values: list[Raw] = []
    is_last: Annotated[
        bool, Meta(description="the attempt has ended by itself, and has no further items")
    ] = False


class ChunkPart(msgspec.Struct, frozen=True):
    """As in SentItems. ``step`` is the id of its task, and ``serial`` its number in the run."""

    step: str
    serial: int
    fence: int
    first: int
    values: list[Raw]


class Chunk(msgspec.Struct, frozen=True):
    v: int
    pages: int
    """Its items come after those of so many pages."""
    parts: list[ChunkPart]


_decode_chunk = msgspec.json.Decoder(Chunk)


def chunk_in(record: HistoryRecord) -> Chunk:
    """Raises LogUnusable."""
    return _decoded(record.text, _decode_chunk)


def chunk_id(opened: Opened, number: int) -> bytes:
    return digest(f"{opened.run}/{opened.birth}/chunk/{number}", PAGE_IDS)


def floor_id(opened: Opened) -> bytes:
    """The *floor* is the number of the oldest chunk that counts. Only a run with deleted chunks has this record."""
    return digest(f"{opened.run}/{opened.birth}/floor", PAGE_IDS)


def floor_record(opened: Opened, floor: int) -> HistoryRecord:
    """Write it in the place of a summary, so that the highest floor counts."""
    return HistoryRecord(floor_id(opened), encode({"v": CHUNK_FORMAT}), opened.at_ms, floor)


def floor_of(opened: Opened, find: Find) -> int:
    return next((each.pages for each in find([floor_id(opened)])), 0)


def first_missing(id_of: Callable[[int], bytes], low: int, find: Find) -> int:
    """Returns the length of a row of records that has no gap from ``low`` on. It takes a few queries."""
    numbers = [low + 4**power - 1 for power in range(20)]
    while True:
        found = {each.id for each in find([id_of(number) for number in numbers])}
        low = max((number + 1 for number in numbers if id_of(number) in found), default=low)
        # The row may have grown beyond all of the numbers meanwhile.
        high = min((number for number in numbers if number >= low), default=low)
        if low == high:
            return low
        numbers = [*range(low, high, max(1, (high - low) // _PROBES)), high]
