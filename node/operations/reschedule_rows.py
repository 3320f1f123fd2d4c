"""What a reschedule (node/operations/reschedule.py) reads and writes in the task log.

A delayed task has a row with its due time in the log's store of waiting tasks, once a node has read it. These
functions block, so they run in the log's thread.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import (
    ENQUEUE,
    RUN,
    Deferral,
    LogPosition,
    WaitRow,
    WaitsFor,
    fetch_heads,
)
from oncekeeper.log.pages import decoded
from oncekeeper.log.port import Fetched, Located, TaskLog
from oncekeeper.message.envelope import ENQUEUED, TaskBatch
from oncekeeper.node.coordinator.base.slices import is_delayed
from oncekeeper.node.coordinator.waiting.store_writer import MOVE_STEP_MS


class FoundCopies(msgspec.Struct, frozen=True):
    in_store: bool = False
    places: list[Located] = msgspec.field(default_factory=list)
    """Where the task is in the log. Only looked up if the task is not in the store, because a log without an index
    is searched from end to end."""

    open_places: list[Located] = msgspec.field(default_factory=list)
    """Copies of the task that the committed positions have not passed. They may have no row yet."""

    is_passed: bool = False
    """The task is not in the store, and the committed positions have passed all its places."""

    row_times: dict[tuple[int, int], int] = msgspec.field(default_factory=dict)
    """The due time of each of its rows, by partition and offset."""

    def due_ms_at(self, row: WaitRow) -> int | None:
        """The time that the row has unless somebody has moved it since. A new row has that of its message."""
        places = (*self.places, *self.open_places)
        times = {(each.partition, each.offset): each.batch.due_ms for each in places} | self.row_times
        return times.get((row.partition, row.offset))

    @property
    def is_delayed(self) -> bool:
        in_queue = any(place.batch.then == ENQUEUED for place in self.places)
        return self.in_store or (not in_queue and any(is_delayed(place.batch) for place in self.places))


def find_copies(log: TaskLog, task_id: TaskId, may_have_copies: bool) -> FoundCopies:
    delays = log.delays
    committed = log.committed()  # first: a position passes a delayed task only when the store has it
    if rows := delays.find(task_id):
        copies = log.find(task_id) if may_have_copies else log.look_up(task_id) or []
        open_places = [place for place in copies if place.offset >= committed.get(place.partition, 0)]
        row_times = {(row.partition, row.offset): row.due_ms for row in rows}
        if any(row.reason is WaitsFor.TIME for row in rows):
            return FoundCopies(in_store=True, open_places=open_places, row_times=row_times)
        # Its queue is paused. The task counts as delayed only if it was submitted with a due time. The same rule
        # holds for tasks in memory.
        found = delays.fetch(rows)
        kept = [Located(row.partition, row.offset, it.batch) for row, it in found if isinstance(it, Fetched)]
        return FoundCopies(places=kept, open_places=open_places, row_times=row_times)
    places = log.find(task_id)
    open_places = [place for place in places if place.offset >= committed.get(place.partition, 0)]
    return FoundCopies(places=places, open_places=open_places, is_passed=not open_places)


def due_message(log: TaskLog, task_id: TaskId, known: FoundCopies, now_ms: int) -> TaskBatch | None:
    """Returns the message of a delayed task if its time has come."""
    delays = log.delays
    rows = delays.find(task_id)
    timed = [row for row in rows if row.reason is WaitsFor.TIME]
    if any(row.due_ms > now_ms for row in timed):
        return None
    if due := timed or [row for row in rows if row.reason is WaitsFor.VALUE]:
        return next((item.batch for _, item in fetch_heads(delays, due) if isinstance(item, Fetched)), None)
    return next((place.batch for place in known.places if place.batch.due_ms <= now_ms), None)


class MovedRows(msgspec.Struct, frozen=True):
    partitions: frozenset[int]
    stands: bool = False
    """The task is in the store, with its new time."""
    takes_turn: bool = False
    places: tuple[LogPosition, ...] = ()  # of its rows
    is_overtaken: bool = False
    """Somebody else has changed a row since ``find_copies``, and it keeps their time. ``stands`` then says whether
    another row has ours."""


def note_reschedule(log: TaskLog, ledger_ms: int) -> None:
    """Call it before a reschedule changes the log, with the ledger's present time. By that note, a recovery tells
    whether its ledger lacks a reschedule (node/recovery/reschedules.py). The noted time is a little ahead, so that
    the next reschedules need no write."""
    record = log.generation()
    if record is not None and record.rescheduled_ms < max(1, ledger_ms):
        log.put_generation(replace(record, rescheduled_ms=ledger_ms + log.costs.progress_every_ms))


def move_rows(log: TaskLog, known: FoundCopies, task_id: TaskId, due_ms: int) -> MovedRows:
    """Gives the task's rows in the store the new time. Makes rows for its copies in the log that have none.

    A row moves only from the time in ``known``. The caller may have stalled and lost its turn. If it overwrote the
    time of another reschedule, the log and the ledger would disagree."""
    delays = log.delays
    rows = delays.find(task_id)
    stored = {(row.partition, row.offset) for row in rows}
    places = known.open_places if rows else known.places or known.open_places
    if missing := [
        each for each in places if is_delayed(each.batch) and (each.partition, each.offset) not in stored
    ]:
        delays.defer([deferral_of(place, due_ms) for place in missing])
    if missing or not rows:
        rows = delays.find(task_id)  # the owner may have stored the task first, with the old time
    # A copy that has joined its queue must get no time, or ``_in_queue`` would take it for a retry.
    untimed = decoded(fetch_heads(delays, [row for row in rows if row.reason is not WaitsFor.TIME]))
    in_queue = {row for item, row in untimed if item.batch.then == ENQUEUED}
    rows = [row for row in rows if row not in in_queue]
    others = [row for row in rows if row.due_ms != due_ms]
    by_time: dict[int, list[LogPosition]] = {}
    for row in others:
        if (was_ms := known.due_ms_at(row)) is not None:
            by_time.setdefault(was_ms, []).append(LogPosition(row.partition, row.offset))
    moved = sum(delays.move(some, due_ms, was_ms) for was_ms, some in by_time.items())
    # A row that was not moved has another time, is gone, or has a message that Kafka's store cannot decode.
    left = {(row.partition, row.offset) for row in others} if moved < len(others) else set()
    is_overtaken = bool(left) and any(
        (row.partition, row.offset) in left and row.due_ms not in (due_ms, known.due_ms_at(row))
        for row in delays.find(task_id)
    )
    stands = moved > 0 or (len(others) < len(rows) and (is_overtaken or not others))
    partitions = {row.partition for row in rows} | {place.partition for place in (*places, *known.places)}
    takes_turn = any(row.then == ENQUEUE for row in rows)
    positions = tuple(LogPosition(row.partition, row.offset) for row in rows)
    return MovedRows(frozenset(partitions), stands, takes_turn, positions, is_overtaken)


def has_time(log: TaskLog, task_id: TaskId, due_ms: int) -> bool:
    """Whether a row of the task has this time, or that time as a node rounds it up when it moves a row."""
    return any(due_ms <= row.due_ms < due_ms + MOVE_STEP_MS for row in log.delays.find(task_id))


def deferral_of(place: Located, due_ms: int) -> Deferral:
    way = ENQUEUE if place.batch.then == ENQUEUE else RUN
    return Deferral(place.partition, place.offset, due_ms, way, place.batch)


def _in_queue(log: TaskLog, task_id: TaskId, rows: list[WaitRow]) -> list[Located]:
    """The copies that were appended to the task's queue. Empty if such a copy has run and waits for its retry."""
    copies = [place for place in log.find(task_id) if place.batch.then == ENQUEUED]
    retries = any(
        row.partition == copy.partition and row.offset <= copy.offset < row.end
        for copy in copies
        for row in rows
    )
    return [] if retries else copies


def was_forwarded(log: TaskLog, task_id: TaskId) -> bool:
    """Whether the task was due on a node that does not serve its queue. That node appends it elsewhere at once, but
    deletes its row only later (node/coordinator/waiting/forwarder.py)."""
    return bool(_in_queue(log, task_id, []))


def waits_for(log: TaskLog, task_id: TaskId, due_ms: int, wall_ms: int) -> bool:
    """Whether the task waits for this time. False: it is in its queue already, because its old time has come.

    Then its rows in the store are deleted. The ledger holds the task meanwhile, so no node can start it.
    """
    delays = log.delays
    rows = [row for row in delays.find(task_id) if row.due_ms == due_ms]
    if wall_ms >= due_ms:
        return True  # the new time has come, so the task may start from its queue as well
    copies = _in_queue(log, task_id, rows)
    if not copies:
        return bool(rows)
    if any(copy.batch.due_ms == due_ms for copy in copies):
        return True  # its owner's clock is ahead of ours: there the task was due, by the new time
    delays.drop([LogPosition(row.partition, row.offset) for row in rows if row.then == ENQUEUE])
    return False
