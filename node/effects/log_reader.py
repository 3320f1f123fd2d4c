"""Reads the partitions that the coordinator asks for."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from attrs import define, field

from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.partitioning import PER_TASKS_MAX, ROW_BYTES_MAX
from oncekeeper.log.port import READ_ITEMS_MAX, Fetched, Item, bytes_of
from oncekeeper.message.envelope import BATCH_TASKS_MAX
from oncekeeper.message.value_keys import values_of
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.effects.bulk_turns import BulkTurns
from oncekeeper.node.effects.retrying_log import DISK_RETRY_MS
from oncekeeper.node.effects.wake_pacer import WakePacer
from oncekeeper.node.ports import GuardPart, LogPart, ReadSpan, RecordsPart

_log = logging.getLogger("oncekeeper.node")

HISTORY_WAIT_MS = 100
READ_BYTES_MAX = 8 << 20
PER_READ_MAX = ValueSettings().read_max
REST_MS = 1
SMALL_READ_TASKS = 64
RUN_TASKS = 16
"""So many neighbours with one value cost about as much as one task that needs a line of its own."""


def _has_rule(item: Item) -> bool:
    return type(item) is Fetched and bool(item.batch.per)


def _steps(item: Item) -> int:
    """Estimates the work for the lines of values, in tasks that enter a line one by one. A submit sorts its tasks
    by value, so a row that ends with its first value usually has no other."""
    if type(item) is not Fetched or not item.batch.per:
        return 0
    batch = item.batch
    count = item.end - item.base
    if count < RUN_TASKS or batch.due_ms or batch.after or (rule := parse_rule(batch.per)) is None:
        return count
    is_run = values_of(rule, batch.bodies[0]) == values_of(rule, batch.bodies[-1])
    return count // RUN_TASKS if is_run else count


def _for_one_turn(items: list[Item]) -> tuple[list[Item], int]:
    """Returns the first items and their steps. Leaves the rest for the next read once the steps are enough.

    The coordinator asks for fewer tasks only after it has met such ones."""
    steps = 0
    for count, item in enumerate(items, 1):
        if (steps := steps + _steps(item)) >= PER_READ_MAX:
            return items[:count], steps
    return items, steps


def _is_load(item: Item) -> bool:
    """A large submit for one value has many long rows. They must not make the node read later: that would save
    nothing, and the tasks of all other values would wait."""
    return not (_has_rule(item) and item.end - item.base >= SMALL_READ_TASKS)


@define(eq=False, slots=False)
class LogReader:
    """Most logs are read on the event loop, which also serves Raft: so each read is short.

    ``wants``: whether the partition is still owned as it was when the read was asked for."""

    _log: LogPart
    _guard: GuardPart
    _records: RecordsPart
    _notes: dict[str, str]
    _wants: Callable[[m.Read], bool]
    _feed: Callable[..., None]
    _pacer: WakePacer
    _turns: BulkTurns
    _answers: list[m.WasRead] = field(factory=list, init=False)
    _locked: set[int] = field(factory=set, init=False)  # partitions whose next task needs a missing key
    _rests: bool = field(default=False, init=False)  # a large read has just held up the event loop

    def perform(self, effect: m.Read) -> None:
        """Reads now, or again later if that is not possible. Feeds the answer to the coordinator."""
        if not self._wants(effect):
            # This node gave up the partition meanwhile. Do not read it:
            # some logs delete what is below the last read.
            self._unlock(effect.partition)
            return
        if not self._records.room or not self._guard.is_sure:
            # The disk of the work history is behind, or the log may have gone to another ledger.
            self._again(effect, HISTORY_WAIT_MS)
            return
        if self._rests:
            # The reads of all partitions may be due in one turn of the loop, and a large one takes milliseconds.
            self._again(effect, REST_MS)
            return
        self._log.read(
            ReadSpan(effect.partition, effect.offset, effect.tasks_max, READ_BYTES_MAX),
            lambda items: self._was_read(effect, items),
            lambda error: self._failed(effect, error),
        )

    def _failed(self, effect: m.Read, error: LogUnusable) -> None:
        self._again(effect, DISK_RETRY_MS)
        if isinstance(error, KeyMissing):  # only this partition waits, so the others do not remove the note
            if not self._locked:
                _log.error("tasks wait: %s", error)
            self._locked.add(effect.partition)
            self._notes["keys"] = f"tasks wait: {error}"
            return
        if "read" not in self._notes:  # log it once, although each partition fails
            _log.error("the task log cannot be read: %s; trying again", error)
        self._notes["read"] = f"the task log cannot be read: {error}"

    def _was_read(self, effect: m.Read, items: list[Item]) -> None:
        self._notes.pop("read", None)
        if self._locked:
            self._unlock(effect.partition)
        self._guard.has_read(
            max((each.batch.submitted_ms for each in items if type(each) is Fetched), default=0)
        )
        count = len(items)
        steps = 0
        if items and items[-1].end - effect.offset >= PER_TASKS_MAX:
            items, steps = _for_one_turn(items)
        next_offset = items[-1].end if items else effect.offset
        tasks = next_offset - effect.offset
        size = sum(map(bytes_of, items))
        is_large = size >= ROW_BYTES_MAX or steps >= PER_TASKS_MAX
        if is_large and not self._rests:
            self._rests = True
            asyncio.get_running_loop().call_later(REST_MS / 1000, self._has_rested)
        # A read ends before a batch that would exceed its limits. So it has reached the partition's end only if it
        # is empty, or had room for another batch. Then the next read waits for a wake-up. (A body of many megabytes
        # may also end a read early. Then the node finds it when it looks again after TICK_MS of node/node.py.)
        had_room = tasks + BATCH_TASKS_MAX < effect.tasks_max
        exhausted = not items or (had_room and len(items) < READ_ITEMS_MAX // 2 and size < ROW_BYTES_MAX)
        self._pacer.count(len(items) if tasks == len(items) else sum(map(_is_load, items)))
        answer = m.WasRead(
            effect.partition, effect.epoch, tuple(items), next_offset, exhausted and len(items) == count
        )
        if is_large:
            self._turns.add(lambda: self._feed(answer))
            return
        if not self._answers:
            asyncio.get_running_loop().call_soon(self._answer)
        self._answers.append(answer)

    def _answer(self) -> None:
        """Feeds all reads of one turn of the event loop together, so that their tasks share a claim."""
        answers = self._answers
        self._answers = []
        self._feed(*answers)

    def _has_rested(self) -> None:
        self._rests = False

    def _unlock(self, partition: int) -> None:
        self._locked.discard(partition)
        if not self._locked:
            self._notes.pop("keys", None)

    def _again(self, effect: m.Read, after_ms: int) -> None:
        asyncio.get_running_loop().call_later(after_ms / 1000, self.perform, effect)
