"""The delayed tasks that this node has loaded from the store, and when it runs or enqueues them (no I/O, no clock).

The *store* is a table of waiting tasks beside the log (oncekeeper/log/delay_port.py). A *row* of it stands for
consecutive tasks of one partition that have the same due time. The *coordinator* is the caller of this class.

    store --LoadDue--> wheel --due--> FetchDue --> the coordinator runs them ----settled----> drops
                            `--due--> EnqueueDue (appended anew, and no longer here)

An *epoch* is a number that changes whenever this node gets a partition anew. Some rows wait for a paused queue, for
room in memory, for other tasks, or for their turn among the tasks of one *value*: what a handler's option ``per``
names, such as one customer. In place of a time they have a very large number, which ``waits_for`` decodes. They
never enter the wheel (see below), and are due when the caller says so. A row that was written for lack of room has
the same number as if its queue were paused. But a row that is due already keeps its time when room is lacking, and
the caller later calls ``again`` for it.

The *wheel* is a timer. It holds rows, not messages: those that are due within ``horizon_ms``, and at most about
twice ``rows_max`` for each partition. The rows of a partition are loaded in due order, a *page* with each LoadDue.
The *cursor* is the place in that order up to which all are loaded. A row that this node stores later, and that is
due before the cursor, goes directly into the wheel, because no later page will contain it.

A message is fetched when its row is due. The store returns it only if the row still has that due time. So if
another node deletes a row, or *moves* it to another time, its tasks do not run by the old time. If the new time is
before the cursor, the wheel gets the row only after a ``reload``.

Once a row is due, its tasks are *busy*, or *in hand*, whether they were fetched or not. That ends when they are
*settled* (have ended, or are on disk elsewhere) and ``drops`` has returned them. It also ends when they were moved,
were *released* to wait in their row again, or were *enqueued*: appended to the log again, which their submitter may
ask for (``row.then``). If a load brings busy tasks again, even in a row that begins or ends elsewhere, they are
ignored, so that they do not run twice. After a crash, or on another node, the row is fetched again, and the
*ledger* (the cluster's replicated record of tasks) says which of its tasks have run.

All times are wall-clock times, because users give due times by it. The clock may jump: see
node/coordinator/waiting/timing_wheel.py.

A row is deleted only after its tasks have ended, were skipped as repeated submits, or are on disk elsewhere.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.log.delay_port import ENQUEUE, RUN, LogPosition, WaitRow, WaitsFor, gathered, waits_for
from oncekeeper.node.coordinator.base.store_requests import ALL, EnqueueDue, FetchDue, LoadDue, PageLoad
from oncekeeper.node.coordinator.waiting.timing_wheel import TimingWheel

LOOK_MS_MAX = 1_000
"""The longest time between two calls of ``poll`` while rows are in the wheel or due, because the wall clock may be
set forward meanwhile."""


class DueSettings(msgspec.Struct, frozen=True):
    horizon_ms: int = 60_000
    """A load brings the rows that are due within this time from now. Once all of them are loaded, the next load
    waits until the cursor's time is less than half of this in the future."""
    rows_max: int = 5_000
    """Loads fill the wheel up to this many rows of one partition, and go on when half of them are gone. Rows that
    this node stores before the cursor are added even beyond that. If they bring the partition above twice this
    number, its rows are forgotten and loaded anew, so that only the soonest stay."""
    fetch_max: int = 4_096  # tasks of one FetchDue or EnqueueDue; its last row may exceed this
    fetch_rows_max: int = 256
    """Rows of one FetchDue. The event loop decodes their messages, and must not delay heartbeats."""


Effect = LoadDue | FetchDue | EnqueueDue


class _Loaded(msgspec.Struct):
    """Which rows of one partition this node has loaded from the store."""

    epoch: int
    """The partition's epoch when loading began."""
    after: WaitRow | None = None
    """The cursor: all rows up to this one are loaded. This row may be a made-up one that the store does not have.
    None: no page has come yet."""
    may_have_more: bool = True
    """Whether further rows may be due soon after the cursor, because the last page was full or none has come
    yet."""
    page: PageLoad = PageLoad.NONE
    """Whether the next page is being loaded (UNDER_WAY) or not (NONE). OUTDATED: it is, but ``reload`` was called
    since, so it will be ignored."""
    load: LoadDue | None = None
    """The last request for a page; None: none yet. An answer to any other request is ignored. Such a request is
    from another epoch, or from before the partition's queue was paused and the loaded rows were forgotten."""
    rows: set[WaitRow] = msgspec.field(default_factory=set)
    """The loaded rows that wait in the timing wheel."""
    late: list[WaitRow] = msgspec.field(default_factory=list)
    """Rows that were stored while a page was being loaded. The page may lack them, and yet move the cursor past
    them. So they are looked at again when the page has come."""

    def holds(self, row: WaitRow) -> bool:
        """Whether a row that is stored now is before the cursor, so that no later page will contain it."""
        return self.after is not None and row <= self.after


class _Busy:
    """The busy tasks, each with the due time of its row. A task counts as busy only in a row with that due time. So
    if its row was moved to another time since, the row can become due again. But ``DueQueue.is_busy`` ignores the
    due time."""

    def __init__(self) -> None:
        self.by_partition: dict[int, RunMap[int]] = {}
        """For each partition, a map from offsets to the due time."""

    def __len__(self) -> int:
        return sum(map(len, self.by_partition.values()))

    def add(self, row: WaitRow) -> None:
        if row.partition not in self.by_partition:
            self.by_partition[row.partition] = RunMap()
        self.by_partition[row.partition].set(Ids(((row.offset, row.count),)), row.due_ms)

    def parts(self, row: WaitRow, are_busy: bool) -> list[WaitRow]:
        """Returns the parts of the row that are busy, or those that are not."""
        busy = self.by_partition.get(row.partition)
        if not busy:
            return [] if are_busy else [row]
        parts = []
        at = row.offset
        for count, due_ms in busy.spans(Ids(((row.offset, row.count),))):
            if (due_ms == row.due_ms) == are_busy:
                parts.append(row if count == row.count else part_of(row, at, count))
            at += count
        return parts

    def remove(self, row: WaitRow) -> bool:
        """Returns whether some of the row's tasks were busy."""
        parts = self.parts(row, True)
        for part in parts:
            self.by_partition[row.partition].remove(Ids(((part.offset, part.count),)))
        return bool(parts)


def part_of(row: WaitRow, offset: int, count: int) -> WaitRow:
    return WaitRow(row.due_ms, row.partition, offset, count, row.then)


def _way_of(row: WaitRow) -> str:
    return ENQUEUE if row.then == ENQUEUE else RUN


def _runs(rows: Iterable[WaitRow]) -> Iterator[tuple[WaitRow, list[WaitRow]]]:
    """Groups rows that follow each other without a gap and have the same due time. Yields (one row that covers the
    group, its rows). That saves time: single submits have a row each, and ``_Busy`` takes as long for one row as
    for a group."""
    run: list[WaitRow] = []
    due_ms = partition = end = 0
    for row in rows:
        if run and (row.offset != end or row.due_ms != due_ms or row.partition != partition):
            yield part_of(run[0], run[0].offset, end - run[0].offset), run
            run = []
        run.append(row)
        due_ms = row.due_ms
        partition = row.partition
        end = row.offset + row.count
    if run:
        yield part_of(run[0], run[0].offset, end - run[0].offset), run


class DueQueue:
    def __init__(self, settings: DueSettings, wall_ms: int) -> None:
        self._settings = settings
        self._wheel: TimingWheel[WaitRow] = TimingWheel(wall_ms)
        """The loaded rows that are not due yet."""
        self._known: dict[int, _Loaded] = {}
        """How far each of our partitions was loaded. If each queue has its own partitions, as on Kafka, those of
        paused queues have no entry."""
        self._due: dict[str, deque[WaitRow]] = {RUN: deque(), ENQUEUE: deque()}
        """The due rows that wait to be fetched and run (RUN), or to be appended to their queue (ENQUEUE)."""
        self._busy = _Busy()
        """The tasks that are due, and that this node has not finished with."""
        self._settled: list[WaitRow] = []
        """The tasks that ``settled`` was given, whose rows the store may delete. They stay busy until ``drops``
        returns them, so that a load which finds their rows meanwhile causes no fetch. A later load may still find
        the rows before the store has deleted them; the ledger then prevents a second run."""
        self._drops: list[LogPosition] = []
        """The places in the log (partition, offset, count) of tasks that have ended without being fetched from the
        store (``forget``). ``drops`` returns them, so that the store deletes their rows, if it has any."""

    # --- partitions -----------------------------------------------------------------------------------------

    def assign(self, epochs: Mapping[int, int]) -> None:
        """Keeps exactly these partitions, each with its epoch. Rows that belong to another epoch are forgotten."""
        gone = {number for number, known in self._known.items() if epochs.get(number) != known.epoch}
        if gone:
            for number in gone:
                self._busy.by_partition.pop(number, None)
                for row in self._known.pop(number).rows:
                    self._wheel.cancel(row)
            self._due = {
                way: deque(row for row in due if row.partition not in gone) for way, due in self._due.items()
            }
        for number in epochs.keys() - self._known.keys():
            self._known[number] = _Loaded(epochs[number])

    def reload(self, partition: int) -> int:
        """Loads a partition anew from its beginning, because rows may have been moved, or the wheel has too many.

        Returns how many rows it took out of the wheel. That takes time, so the caller spreads large reloads out.
        """
        known = self._known.get(partition)
        if known is None:
            return 0
        for row in known.rows:
            self._wheel.cancel(row)
        # A page that is being loaded now may have been read before the change, so it will be ignored.
        self._known[partition] = _Loaded(known.epoch, page=known.page.after_change(), load=known.load)
        return len(known.rows)

    # --- loading --------------------------------------------------------------------------------------------

    def _loads(self, wall_ms: int) -> Iterator[LoadDue]:
        s = self._settings
        for number, known in self._known.items():
            if known.page is not PageLoad.NONE or len(known.rows) > s.rows_max // 2:
                continue
            cursor_ms = known.after.due_ms if known.after is not None else 0
            if not known.may_have_more and cursor_ms >= wall_ms + s.horizon_ms // 2:
                continue
            known.page = PageLoad.UNDER_WAY
            until_ms = max(cursor_ms, wall_ms + s.horizon_ms)
            known.load = LoadDue(number, known.epoch, until_ms, known.after, s.rows_max - len(known.rows))
            yield known.load

    def loaded(self, load: LoadDue, rows: Sequence[WaitRow]) -> None:
        known = self._known.get(load.partition)
        if known is None or known.load is not load:
            return
        is_outdated = known.page is PageLoad.OUTDATED
        known.page = PageLoad.NONE
        late = known.late
        known.late = []
        if is_outdated:
            return
        known.may_have_more = len(rows) >= load.limit
        # A page that is not full has all rows up to ``until_ms``. Then the cursor goes behind the last row that
        # could have that time (ALL is above all offsets).
        known.after = rows[-1] if known.may_have_more else WaitRow(load.until_ms, load.partition, ALL)
        for row in rows:
            self._insert(known, row)
        self.stored(late)

    def stored(self, rows: Iterable[WaitRow]) -> None:
        """This node has written these rows to the store. Those before the cursor go into the wheel."""
        for row in rows:
            known = self._known.get(row.partition)
            if known is None:
                continue
            if known.holds(row):
                self._insert(known, row)
                if len(known.rows) > 2 * self._settings.rows_max:
                    self.reload(row.partition)  # too many in the wheel: keep only the soonest
            elif known.page is not PageLoad.NONE:
                known.late.append(row)

    def _insert(self, known: _Loaded, row: WaitRow) -> None:
        if row not in self._wheel and self._busy.parts(row, False):
            self._wheel.insert(row.due_ms, row)
            known.rows.add(row)

    # --- time -----------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        return not any(self._due.values()) and self._wheel.next_due_ms() is None

    def poll(self, wall_ms: int, room: int) -> list[Effect]:
        """Returns the requests to make now. The fetch among them is for about ``room`` tasks at most."""
        for row in self._wheel.advance(wall_ms):
            self._known[row.partition].rows.discard(row)
            self._is_due(row, _way_of(row))
        effects: list[Effect] = []
        s = self._settings
        if self._due[RUN] and (run := self._take(RUN, wall_ms, min(room, s.fetch_max), s.fetch_rows_max)):
            effects.append(FetchDue(run))
        if self._due[ENQUEUE] and (enqueue := self._take(ENQUEUE, wall_ms, s.fetch_max, s.fetch_max)):
            effects.append(EnqueueDue(enqueue))
        effects.extend(self._loads(wall_ms))
        return effects

    def _is_due(self, row: WaitRow, way: str) -> None:
        for part in self._busy.parts(row, False):
            self._busy.add(part)
            self._due[way].append(part)

    def _take(self, way: str, wall_ms: int, room: int, rows_max: int) -> tuple[WaitRow, ...]:
        taken: list[WaitRow] = []
        due = self._due[way]
        while due and room > 0 and len(taken) < rows_max:
            row = due.popleft()
            if row.due_ms > wall_ms and row.reason is WaitsFor.TIME:  # the clock was set back meanwhile
                self._busy.remove(row)
                self._insert(self._known[row.partition], row)
            else:
                room -= row.count
                taken.append(row)
        return tuple(taken)

    def next_look_ms(self, wall_ms: int) -> int | None:
        """Returns when to call ``poll`` again (wall clock), or None if no task waits here.

        Rows that are due already cause no earlier call: they wait for room or for another request, not for a time.
        This ignores the loading of further pages, because the coordinator calls ``poll`` about every second anyway.
        """
        due_ms = self._wheel.next_due_ms()
        if due_ms is None and not any(self._due.values()):
            return None
        latest = wall_ms + LOOK_MS_MAX
        return latest if due_ms is None else min(due_ms, latest)

    def resumed(self, rows: Iterable[WaitRow]) -> None:
        """Makes rows without a due time due now: their queue is not paused any more, they were stored only for
        lack of room in memory, or a task that they wait for may have ended."""
        for whole, run in _runs(rows):
            if whole.partition not in self._known:
                continue
            if self._busy.parts(whole, True):
                for row in run:
                    self._is_due(row, RUN)
            else:
                self._busy.add(whole)
                self._due[RUN].extend(run)

    def hurry(self, row: WaitRow) -> None:
        """Makes a row due now, without waiting until its page is loaded. The caller has found that the row's time
        has come, or that the tasks which it waits for may have ended. The row is urgent because it has a task that
        must run in order, and so holds back the later tasks of its value.

        Unlike ``resumed``, this also takes a row with a due time, and enqueues it if the row asks for that."""
        if row.partition in self._known:
            self._is_due(row, _way_of(row))

    def is_busy(self, partition: int, offset: int) -> bool:
        busy = self._busy.by_partition.get(partition)
        return busy is not None and busy.get(offset) is not None

    def not_busy(self, row: WaitRow) -> list[WaitRow]:
        return self._busy.parts(row, False)

    def take(self, row: WaitRow) -> None:
        """Makes tasks busy that another part of the coordinator has fetched. Does nothing if the partition is not
        in ``_known``, as while its queue is paused. ``assign`` clears the busy tasks only of partitions in
        ``_known``, so the row's tasks would otherwise stay busy even after the node has lost the partition."""
        if row.partition in self._known:
            self._busy.add(row)

    @property
    def has_due(self) -> bool:
        """Whether rows wait to be fetched."""
        return bool(self._due[RUN])

    # --- how they ended -------------------------------------------------------------------------------------

    def fetched[T](self, fetch: FetchDue, found: Sequence[tuple[WaitRow, T]]) -> list[tuple[WaitRow, int, T]]:
        """Returns what to run: (row, epoch of its partition, message).

        Tasks that were moved or deleted in the store meanwhile are missing in ``found``, and are no longer busy. If
        that affects only some tasks of a row, ``found`` has the rest in parts, each as a row of its own. A row
        whose encryption key is missing is not in ``found`` either. It stays in the store, and is found again after
        the caller's periodic ``reload``.

        The answer to an EnqueueDue comes here, too. Then ``found`` has only the entries that were not appended,
        usually because they cannot be decoded. The other tasks are no longer busy.
        """
        there = {whole.partition for whole, _ in _runs(fetch.rows) if self._busy.remove(whole)}
        ours = [
            (row, self._known[row.partition].epoch, item) for row, item in found if row.partition in there
        ]
        for whole, _ in _runs([row for row, _, _ in ours]):
            self._busy.add(whole)
        return ours

    def put_off(self, rows: Sequence[WaitRow]) -> None:
        """These rows of a FetchDue were not fetched, because the answer was large enough. The next fetch begins
        with them. They must stay busy, so leave them out of the FetchDue that is given to ``fetched``."""
        self._due[RUN].extendleft(part for row in rows[::-1] for part in self._busy.parts(row, True)[::-1])

    def settled(self, row: WaitRow, offset: int, count: int) -> None:
        """Lets the store delete these tasks of a due row. They have ended, or are on disk elsewhere. For example, a
        task whose outcome is unknown waits in the log's table of *parked* tasks until a person decides."""
        self._settled.append(part_of(row, offset, count))

    def forget(self, place: LogPosition) -> None:
        """Lets the store delete these tasks, because they have ended without being fetched from it."""
        self._drops.append(place)

    def moved(self, row: WaitRow, offset: int, count: int, due_ms: int) -> None:
        """The store has moved these tasks of a due row to another due time, durably."""
        self.release(row, offset, count)
        self.stored((msgspec.structs.replace(row, offset=offset, count=count, due_ms=due_ms),))

    def again(self, row: WaitRow, offset: int, count: int) -> None:
        """Fetches these tasks of a due row again before they run. They were left in the store for lack of room. Or
        they waited in memory, and somebody may have deleted or moved their row meanwhile.

        If the row asks for ENQUEUE, they go into an EnqueueDue instead of a fetch."""
        if row.partition in self._known:
            part = part_of(row, offset, count)
            self._busy.add(part)
            self._due[_way_of(part)].append(part)

    def release(self, row: WaitRow, offset: int, count: int) -> None:
        """These tasks of a due row are no longer busy, and their row stays."""
        self._busy.remove(part_of(row, offset, count))

    def drops(self) -> list[LogPosition]:
        """Returns what the store may delete, as found since the last call."""
        for row in self._settled:
            self._busy.remove(row)
            self._drops.append(LogPosition(row.partition, row.offset, row.count))
        self._settled = []
        drops = gathered(self._drops)
        self._drops = []
        return drops

    # --- what people see ------------------------------------------------------------------------------------

    def unfetched_by_partition(self) -> Counter[int]:
        """Counts the tasks in hand that still wait for a FetchDue or EnqueueDue."""
        tasks: Counter[int] = Counter()
        for rows in self._due.values():
            for row in rows:
                tasks[row.partition] += row.count
        return tasks

    def untimed_by_partition(self) -> dict[int, int]:
        """Counts the tasks in hand whose rows have no due time: they waited for a paused queue, for room in
        memory, for other tasks, or for their turn in a value of ``per``."""
        return {
            number: sum(
                len(offsets) for offsets, due_ms in busy.items() if waits_for(due_ms) is not WaitsFor.TIME
            )
            for number, busy in self._busy.by_partition.items()
        }

    def in_hand_by_partition(self) -> dict[int, int]:
        """Counts the tasks in hand, and those from ``forget`` that ``drops`` has not returned yet.

        Their rows are still in the store. Status reports subtract this number from the store's count, so that no
        task counts twice (node/views/counts/open_tasks.py). A task from ``forget`` may have no row. This class
        cannot tell, and counts it all the same.
        """
        tasks = {number: len(busy) for number, busy in self._busy.by_partition.items() if busy}
        for place in gathered(self._drops):
            tasks[place.partition] = tasks.get(place.partition, 0) + place.count
        return tasks
