"""Scans the log's store for waiting tasks that have no due time, such as those of a resumed queue (no I/O).

The store is a table beside the log, sorted by due time. Each *row* has some waiting tasks of one partition. Rows
that wait for a paused queue have no real due time, but a very large number that stands for the queue
(``when_resumed`` in oncekeeper/log/delay_port.py), so they lie beside each other. Tasks that were stored only for
lack of room in memory have that number, too. A scan goes through all such rows of a partition, page by page, and
leaves out the queues that are paused: their rows are not even read, however many there are. A queue also counts as
paused if this node has found no node that serves it.

A partition is scanned when this node gets it, when a queue was paused or resumed, and again at intervals, because a
write of the partition's former owner may reach the store late. A scan also finds the tasks that wait for other
tasks (node/coordinator/waiting/dependents.py): their rows come after those of the queues.

Last come the rows that *wait for a value*: for their turn among the tasks of one customer, or of whatever else a
handler's option ``per`` names. In place of a due time, such a row has a hash of its value, and the hashes of one
handler lie in one range. There are only 32 ranges, so several handlers may share one
(node/coordinator/waiting/hash_range.py). There may be millions of these rows, so a scan only finds out which ranges
have some.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from oncekeeper.log.delay_port import (
    RANGE_SIZE,
    WHEN_RESUMED_MS,
    WaitRow,
    WaitsFor,
    range_start_of,
    when_resumed,
)
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.store_requests import ALL, LoadDue, PageLoad

PAGE_ROWS = 1_024  # the most rows in one page of a scan
_END_MS = 2 * WHEN_RESUMED_MS  # above all numbers that stand in place of a due time


@dataclass(slots=True)
class _Scan:
    epoch: int
    """Changes whenever this node gets the partition anew. A page of another epoch is ignored."""
    after: WaitRow
    """The cursor: the next page begins behind this row. It is the last row of the previous page, or a made-up one
    that stands before all rows of some due time (``_before``)."""
    page: PageLoad = PageLoad.NONE
    """Whether the next page is being loaded. OUTDATED: it is, but the scan has begun again since, so it will be
    ignored."""


class ResumedTasks:
    def __init__(self) -> None:
        self._scans: dict[int, _Scan] = {}
        """The scans that are under way, by partition."""
        self._epochs: dict[int, int] = {}
        """The partitions that the last ``assign`` was given, each with its epoch (see ``_Scan``). The next
        ``assign`` starts scans only for those that are missing here, or have another epoch. If each queue has its
        own partitions (Kafka), those of the queues that were paused at that time are missing. A resume does not add
        them, because ``pause`` starts the scans itself."""
        self._paused: list[int] = []
        """The number that stands for each paused queue in place of a due time, ascending. A scan skips these."""
        self.hash_ranges: Mailbox[tuple[int, int]] = Mailbox()
        """The ranges in which scans have met rows that wait for a value: (partition, first hash of the range). The
        caller takes them out, and has their rows loaded (node/coordinator/waiting/hash_range.py)."""

    def pause(self, queues: Iterable[str], epochs: Mapping[int, int]) -> None:
        """Notes that exactly these queues are paused now, and scans anew. ``epochs``, here and below: the epoch of
        each partition that this node owns, without a paused queue's own partitions."""
        self._paused = sorted(map(when_resumed, queues))
        self.scan_again(epochs)

    def scan_again(self, epochs: Mapping[int, int]) -> None:
        """Scans these partitions from the beginning. A scan that is under way begins again."""
        for number in epochs.keys() & self._scans.keys():
            scan = self._scans[number]
            scan.page = scan.page.after_change()
            scan.after = _before(number, WHEN_RESUMED_MS)
        self.scan(epochs)

    def scan(self, epochs: Mapping[int, int]) -> None:
        """Scans these partitions. A scan that is under way continues."""
        for number, epoch in epochs.items():
            scan = self._scans.get(number)
            if scan is None or scan.epoch != epoch:
                self._scans[number] = _Scan(epoch, _before(number, WHEN_RESUMED_MS))

    def assign(self, epochs: Mapping[int, int]) -> None:
        """Scans the partitions that this node has just got: their queues may have been resumed before."""
        new = {number: epoch for number, epoch in epochs.items() if self._epochs.get(number) != epoch}
        self._epochs = dict(epochs)
        self._scans = {number: scan for number, scan in self._scans.items() if number in epochs}
        self.scan(new)

    @property
    def is_scanning(self) -> bool:
        return bool(self._scans)

    def loads(self) -> Iterator[LoadDue]:
        """Yields a request for the next page of each scan that is not loading one. A page ends before the next
        paused queue."""
        for number, scan in self._scans.items():
            if scan.page is PageLoad.NONE:
                scan.page = PageLoad.UNDER_WAY
                paused_ms = next((due_ms for due_ms in self._paused if due_ms > scan.after.due_ms), _END_MS)
                yield LoadDue(number, scan.epoch, paused_ms - 1, scan.after, PAGE_ROWS)

    def loaded(self, load: LoadDue, rows: Sequence[WaitRow]) -> Sequence[WaitRow]:
        """Takes a page of a scan. Returns its rows whose wait may be over: all except those that wait for a
        value."""
        scan = self._scans.get(load.partition)
        if scan is None or scan.epoch != load.epoch:
            return ()
        is_outdated = scan.page is PageLoad.OUTDATED
        scan.page = PageLoad.NONE
        if is_outdated:
            return ()
        if len(rows) == load.limit:
            last = rows[-1]
            is_of_value = last.reason is WaitsFor.VALUE
            scan.after = (
                _before(last.partition, range_start_of(last.due_ms) + RANGE_SIZE) if is_of_value else last
            )
        elif load.until_ms < _END_MS - 1:
            # The page has ended just before a paused queue, so skip that queue. Each of its rows has one of two
            # numbers: ``until_ms + 1``, or ``until_ms + 2`` if the tasks may have run so long ago that the cluster
            # has forgotten the run. (The log may still have the message of a task that has run. If the message is
            # that old, the node does not simply start the task, but treats its outcome as unknown: ``may_have_run``
            # in node/coordinator/base/partitions.py.)
            scan.after = _before(load.partition, load.until_ms + 3)
        else:
            del self._scans[load.partition]
        firsts = {range_start_of(row.due_ms): None for row in rows if row.reason is WaitsFor.VALUE}
        self.hash_ranges += [(load.partition, first) for first in firsts]
        return [row for row in rows if row.reason is not WaitsFor.VALUE] if firsts else rows


def is_scan(load: LoadDue) -> bool:
    """Whether the load belongs to a scan. All other loads end at a real time."""
    return load.until_ms > WHEN_RESUMED_MS


def _before(partition: int, due_ms: int) -> WaitRow:
    """Returns a cursor before all rows of this due time. ALL is above all offsets."""
    return WaitRow(due_ms - 1, partition, ALL)
