"""Performs the coordinator's effects on the log's store of delayed tasks (oncekeeper/log/delay_port.py).

Reads run on the event loop. Writes run in the log's thread, and are repeated until they succeed.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import FetchedRows, WaitRow, WaitStore, fetched_up_to
from oncekeeper.log.delay_table import DueRanges
from oncekeeper.log.fingerprints import fingerprint_of
from oncekeeper.log.items import NotFinished
from oncekeeper.log.locating import handlers_of
from oncekeeper.log.port import Appended, TaskLog
from oncekeeper.log.unbound_numbers import unbound_arguments
from oncekeeper.node.chaos_hooks import CrashPoint
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.store_requests import ALL
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.coordinator.waiting.delays import RELOAD_MS
from oncekeeper.node.coordinator.waiting.resumed import is_scan
from oncekeeper.node.coordinator.waiting.store_answers import (
    FETCHED_BY_ID_MAX,
    answer_of_store,
    fingerprints_in,
)
from oncekeeper.node.coordinator.waiting.value_store import load_lines
from oncekeeper.node.effects.bulk_turns import BulkTurns
from oncekeeper.node.effects.key_probes import KeyProbes
from oncekeeper.node.effects.retrying_log import DISK_RETRY_MS, RetryingLog
from oncekeeper.node.ports import Clock, LogPart, LogReads

_log = logging.getLogger("oncekeeper.node")

POLL_MS = 5
_DUE = m.FetchDue, m.EnqueueDue


class OpenRows:
    """Wraps the store, and leaves out due tasks whose encryption key is missing, so that the other tasks can run.

    If a row is left out, the coordinator assumes that somebody has moved it. The row stays in the store, and
    the coordinator finds it again after RELOAD_MS. The rest of a value's line must not overtake such a row, so it
    is left out, too, and ``locked`` names the row.
    """

    def __init__(self, store: WaitStore, tell: Callable[[KeyMissing], None], has_lines: bool = False) -> None:
        self._store = store
        self._has_lines = has_lines
        self._tell = tell
        self.due = store.due
        self.standing = store.standing
        self.lines = store.lines
        self.reservations = store.reservations
        self.locked: dict[int, WaitRow] = {}
        """By the number of its line."""

    def fetch(self, rows: Sequence[WaitRow], bytes_max: int = 0) -> FetchedRows:
        if self.locked:
            rows = [row for row in rows if row.line not in self.locked]
        try:
            return self._store.fetch(rows, bytes_max) if rows else []
        except KeyMissing as error:
            if len(rows) > 1:
                half = len(rows) // 2
                halves = rows[:half], rows[half:]
                return fetched_up_to(bytes_max, (self.fetch(some, bytes_max) for some in halves))
            self._tell(error)
            if self._has_lines:
                self.locked[rows[0].line] = rows[0]
            return []

    def find(self, task_id: TaskId) -> list[WaitRow]:
        try:
            return self._store.find(task_id)
        except KeyMissing as error:
            self._tell(error)
            return []

    def enqueue(self, rows: Sequence[WaitRow]) -> list[Appended]:
        try:
            return self._store.enqueue(rows)
        except KeyMissing:
            return self._store.enqueue([row for row in rows if self.fetch([row])])


def load_open_lines(store: WaitStore, load: m.LoadLines, tell: Callable[[KeyMissing], None]) -> m.LinesLoaded:
    rows = OpenRows(store, tell, has_lines=True)
    loaded = load_lines(cast(WaitStore, rows), load)
    return replace(loaded, locked=tuple(rows.locked.values()))


def _fingerprints(ids: list[TaskId], log: LogReads) -> dict[TaskId, bytes | None]:
    return fingerprints_in(cast(WaitStore, log.delays), ids)


def _queue_of_keys(effect: m.LookUp) -> str | None:
    """Returns the queue of the tasks with keys whose earlier copies are asked for; None if there are none."""
    return next((each.batch.queue for each in effect.read if each.batch.keys), None) if effect.by_id else None


@define(eq=False, slots=False)
class DelayEffects:
    _log: LogPart
    _patient: RetryingLog
    _coordinator: Coordinator
    _clock: Clock
    _crash: CrashPoint
    _notes: dict[str, str]
    _feed: Callable[..., None]
    _spawn: Callable[[Coroutine[Any, Any, None]], None]
    _turns: BulkTurns

    _looked_up: list[m.Event] = field(factory=list, init=False)
    _writes = 0
    _locked_ms = 0.0  # when a row was left out last
    _looking_everywhere: dict[int, asyncio.Lock] = field(factory=dict, init=False)  # by partition
    _searching_long: dict[str, asyncio.Lock] = field(factory=dict, init=False)  # by queue
    _writing: set[int] = field(factory=set, init=False)

    def __attrs_post_init__(self) -> None:
        self._probes = KeyProbes(self._probe, self._clock, self._spawn)

    def watch(self) -> None:
        """From now on, tells the coordinator when other nodes have changed delayed tasks of our partitions."""
        self._log.delay_index.watch(lambda partitions: self._feed(m.DelaysChanged(partitions)))

    def joined(self) -> None:
        """Call it when the node has joined. While it had no session, other nodes may have rescheduled
        tasks without telling it. So it waits until its index has these changes before it starts a delayed task."""
        self._log.delay_index.expect()

    def may_lag(self, effect: m.LoadDue | m.LoadLines) -> bool:
        """Whether the read may miss rows that the partition's former owner has stored, because they are not in our
        index yet. Then an ordered task could overtake them."""
        may_lack = self._log.delay_index.may_lack(effect.epoch)
        return may_lack and (isinstance(effect, m.LoadLines) or is_scan(effect))

    async def load_when_current(self, effect: m.LoadDue | m.LoadLines) -> None:
        await self._log.delay_index.see_former_owners(effect.epoch)
        self.load(effect)

    def load(self, effect: m.LoadDue | m.LoadLines) -> None:
        if isinstance(effect, m.LoadDue):
            self._log.delay_index.with_ranges(partial(self._load_due, effect))
        else:
            self._turns.add(partial(self.read, effect))

    def _load_due(self, effect: m.LoadDue, ranges: DueRanges | None) -> None:
        if ranges is None or ranges.may_have(effect.partition, effect.until_ms, effect.after):
            self._turns.add(partial(self.read, effect))
        else:
            self._turns.add(partial(self._seen, effect, m.DueLoaded(effect, ())))

    def read(self, effect: m.StoreRead) -> None:
        if not isinstance(effect, m.LookUp) or (queue := _queue_of_keys(effect)) is None:
            self._read_store(effect)
        elif effect.is_wide:
            self._look_up(effect, queue)
        else:
            self._probes.after_probe(queue, effect.read, partial(self._look_up, effect, queue))

    def _look_up(self, effect: m.LookUp, queue: str) -> None:
        if effect.is_wide or queue in self._probes.scattered:
            self._spawn(self._look_everywhere(effect, queue, time.monotonic()))
        else:
            self._read_store(effect)

    def _read_store(self, effect: m.StoreRead) -> None:
        self._log.ask(
            lambda log: self._answer(log, effect),
            lambda event: self._seen(effect, event),
            lambda error: self._failed(effect, error),
        )

    def _answer(self, log: LogReads, effect: m.StoreRead | m.Defer | m.MoveDelayed | m.EnqueueDue) -> m.Event:
        store = cast(WaitStore, log.delays)  # effects that write come with the whole log
        if isinstance(effect, m.LoadLines):
            return load_open_lines(store, effect, self._locked)
        if isinstance(effect, _DUE):
            store = cast(WaitStore, OpenRows(store, self._locked))
        return answer_of_store(store, effect)

    def _locked(self, error: KeyMissing) -> None:
        """Shows a note that a key is missing. The note is removed when no row has needed the key for some time. Any
        thread may call this."""
        if "delayed keys" not in self._notes:
            _log.error("delayed tasks cannot be read: %s", error)
        self._notes["delayed keys"] = f"delayed tasks cannot be read: {error}"
        self._locked_ms = self._clock.monotonic_ms()

    def _failed(self, effect: m.StoreRead, error: LogUnusable) -> None:
        if "delays" not in self._notes:  # warn once, although each partition fails
            _log.warning("delayed tasks cannot be read: %s; trying again", error)
        self._notes["delays"] = f"delayed tasks cannot be read: {error}"
        asyncio.get_running_loop().call_later(DISK_RETRY_MS / 1000, self.read, effect)

    def _seen(self, effect: m.StoreRead, event: m.Event) -> None:
        self._notes.pop("delays", None)
        if self._locked_ms and self._clock.monotonic_ms() > self._locked_ms + 2 * RELOAD_MS:
            self._notes.pop("delayed keys", None)
            self._locked_ms = 0.0
        self._crash.reached("after_fetch", isinstance(effect, m.FetchDue))
        if isinstance(event, m.LinesLoaded) and self._log.costs.store_has_copies and event.needs_log_end:
            self._spawn(self._feed_with_log_end(event))
        elif not (isinstance(effect, m.LookUp) and effect.by_id and isinstance(event, m.LookedUp)):
            self._feed(event)
        elif len(event.stored) > FETCHED_BY_ID_MAX:
            self._spawn(self._add_fingerprints(event))
        else:
            self._gather(event)

    async def _look_everywhere(self, effect: m.LookUp, queue: str, read_s: float) -> None:
        """Asks the store last, because a task that its partition's position has passed meanwhile is there. The
        answers for one partition keep their order: the coordinator relies on it when a task gives way."""
        async with self._looking_everywhere.setdefault(effect.read[0].partition, asyncio.Lock()):
            earlier = await self._search_keys(queue, lambda log: log.earlier_submits(effect.read, read_s))
            event = await self._patiently(partial(self._ask, partial(self._answer, effect=effect)))
            assert isinstance(event, m.LookedUp)
            elsewhere = {task_id: fingerprint_of(task) for task_id, task in earlier.items()}
            await self._add_fingerprints(replace(event, elsewhere=elsewhere))

    async def _probe(self, queue: str) -> bool:
        return await self._search_keys(queue, lambda log: log.has_scattered_keys(queue))

    async def _search_keys[T](self, queue: str, search: Callable[[TaskLog], T]) -> T:
        """A search of a long backlog goes in steps. Each queue has one step under way, so that the searches of
        other queues wait for no more than that."""
        step = partial(self._patiently, partial(self._log.search_keys, search))
        with suppress(NotFinished):
            return await step()
        async with self._searching_long.setdefault(queue, asyncio.Lock()):
            self._notes[f"keys of {queue}"] = (
                f"tasks with keys in queue {queue} wait while this node searches its backlog for earlier submits"
            )
            try:
                while True:
                    with suppress(NotFinished):
                        return await step()
            finally:
                del self._notes[f"keys of {queue}"]

    async def _add_fingerprints(self, event: m.LookedUp) -> None:
        """Thousands of keys may have been submitted again, so they are fetched in turns."""
        stored = dict(event.stored)
        missing = [task_id for task_id, fingerprint in stored.items() if fingerprint is None]
        for at in range(0, len(missing), FETCHED_BY_ID_MAX):
            await self._turns.wait()
            fetch = partial(_fingerprints, missing[at : at + FETCHED_BY_ID_MAX])
            stored |= await self._patiently(partial(self._ask, fetch))
        self._gather(replace(event, stored=stored))

    async def find_arguments(self, effect: m.FindArguments) -> None:
        find = partial(unbound_arguments, effect.numbers, effect.unknown_until_ms)
        self._feed(m.ArgumentsFound(await self._patiently(partial(self._log.query, find))))

    async def find_handlers(self, effect: m.LookUpHandlers) -> None:
        find = partial(handlers_of, effect.ids)
        self._feed(m.HandlersFound(await self._patiently(partial(self._log.query, find))))

    def _ask[T](self, work: Callable[[LogReads], T]) -> asyncio.Future[T]:
        answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._log.ask(work, answer.set_result, answer.set_exception)
        return answer

    async def _patiently[T](self, ask: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                found = await ask()
            except LogUnusable as error:
                if "first submits" not in self._notes:
                    _log.warning("the task log cannot be searched for keys: %s; trying again", error)
                self._notes["first submits"] = f"the task log cannot be searched for keys: {error}"
                await asyncio.sleep(DISK_RETRY_MS / 1000)
            else:
                self._notes.pop("first submits", None)
                return found

    def _gather(self, event: m.LookedUp) -> None:
        if not self._looked_up:
            asyncio.get_running_loop().call_soon(self._feed_looked_up)
        self._looked_up.append(event)

    def _feed_looked_up(self) -> None:
        """On Kafka each read of tasks with keys needs a look-up. Those of one turn must still share a claim."""
        events = self._looked_up
        self._looked_up = []
        self._feed(*events)

    async def _feed_with_log_end(self, event: m.LinesLoaded) -> None:
        """An end from before the load would not do: a former owner may still read and store newer tasks."""
        ends = await self._patient.run(lambda log: log.ends())
        self._feed(replace(event, log_end=ends.get(event.load.partition, ALL)))

    async def write(self, effect: m.Defer | m.MoveDelayed | m.EnqueueDue) -> None:
        """Writes to the store until it succeeds. All these writes may be repeated."""
        is_defer = isinstance(effect, m.Defer)
        self._crash.reached("before_defer", is_defer)
        self._writes += 1
        number = self._writes
        self._writing.add(number)
        event = await self._patient.run(lambda log: self._answer(log, effect))
        if is_defer:
            await self._turns.wait()  # the coordinator has work for each row
        self._writing.discard(number)
        self._crash.reached("after_defer", is_defer)
        self._feed(event)

    async def changed(self, partitions: frozenset[int], timeout_ms: int) -> bool:
        """Forgets the delayed tasks that were loaded for these partitions, because some were rescheduled.

        Waits until no claim for them and no append to their queues is under way.
        Returns False if that takes too long.
        """
        await self._log.delay_index.see(timeout_ms / 2000)
        self._feed(m.DelaysChanged(partitions))
        ticket = self._coordinator.newest_ticket
        writing = frozenset(self._writing)
        until_ms = self._clock.monotonic_ms() + timeout_ms
        moving = self._coordinator.forwarding()
        while (
            not self._coordinator.answered_up_to(ticket)
            or not self._writing.isdisjoint(writing)
            or moving & self._coordinator.forwarding()
        ):
            if self._clock.monotonic_ms() > until_ms:
                return False
            await asyncio.sleep(POLL_MS / 1000)
        return True
