"""The records that tell whether the items of a step are all stored (no I/O).

A worker that has died, or that a node refuses, cannot say that items are missing. So it is the other way round. A
node stores one *receipt* before the first item of an attempt, and a second one when the attempt has ended by itself
and its last item is stored. If a step ends with only the first, its items may be incomplete.

The receipts of a step are a row of numbered records. A receipt never changes, and the log takes the first one of
each number. So a late request cannot replace what a later attempt has stored.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from oncekeeper.log.run_port import PAGE_IDS
from oncekeeper.runs.entries import Opened
from oncekeeper.runs.history_reader import Find
from oncekeeper.runs.names import digest
from oncekeeper.runs.pages import _decoded


class ItemReceipt(msgspec.Struct, frozen=True):
    v: int
    step: str
    """The id of its task."""
    fence: int
    """That of the attempt."""
    is_whole: bool
    """Whether all items of the attempt are stored. Otherwise its first ones are about to be."""
    pages: int
    """The history had at least so many pages. So an end of the step on an earlier page is not this attempt's."""

    def follows(self, other: ItemReceipt) -> bool:
        return (self.fence, self.is_whole) > (other.fence, other.is_whole)


_decode_receipt = msgspec.json.Decoder(ItemReceipt)


def receipt_id(opened: Opened, serial: int, number: int) -> bytes:
    return digest(f"{opened.run}/{opened.birth}/receipt/{serial}/{number}", PAGE_IDS)


def receipts_of(opened: Opened, serials: Iterable[int], find: Find) -> dict[int, list[ItemReceipt]]:
    """Returns the receipts of the steps with these serials, the oldest first. Raises LogUnusable."""
    rows: dict[int, list[ItemReceipt]] = {serial: [] for serial in serials}
    unread = rows
    count = 0
    while unread:
        numbers = range(count, 4 * count + 1)  # most steps have none, and most others two
        ids = {serial: [receipt_id(opened, serial, number) for number in numbers] for serial in unread}
        found = {each.id: each.text for each in find([each for some in ids.values() for each in some])}
        for serial, some in ids.items():
            for each in some:
                if each not in found:
                    break
                rows[serial].append(_decoded(found[each], _decode_receipt))
        count = numbers.stop
        unread = {serial: row for serial, row in unread.items() if len(row) == count}
    return rows


def cut_step(receipts: list[ItemReceipt], page: int) -> str:
    """Returns the id of a step that ends on this page, if its items may be incomplete there; otherwise ""."""
    last = next((each for each in reversed(receipts) if each.pages <= page), None)
    return "" if last is None or last.is_whole else last.step
