"""The node's account of one *Work*: some tasks of one handler that it has handed to a worker.

The account says which tasks the worker has reported, and which have run out of time or are to be stopped. It lasts
until the node frees the Work's *record* in the work journal. That is shared memory, in which the worker notes how
far each task is, in its *state byte*. A task's *position* is its index in its Work.
"""

from __future__ import annotations

from oncekeeper.context import TaskProgress
from oncekeeper.host.systems import boot_ns
from oncekeeper.node.pools.events import AwaitedItems
from oncekeeper.worker.frames import HandlerEnded, ItemsTrouble, Leftover
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Part, Work
from oncekeeper.worker.work_journal import Journal, Record, State

UNTOLD = 0
TOLD = 1
RELEASED = 2
_RELEASE = bytes.maketrans(bytes((TOLD,)), bytes((RELEASED,)))


class Handed:
    """A Work that was handed over, until its record is freed."""

    __slots__ = (
        "awaited_items", "info", "journal", "progress", "record", "stopped", "storing", "timed_out", "told",
        "untold", "work",
    )  # fmt: skip

    def __init__(self, work: Work, info: HandlerInfo, record: Record, journal: Journal) -> None:
        self.work = work
        self.info = info
        self.journal = journal
        self.record = record
        self.told = bytearray(len(work.bodies))
        """For each task: UNTOLD until it is reported, then TOLD, and RELEASED once its state byte is not needed."""
        self.untold = len(work.bodies)
        """How many tasks are not reported yet."""
        self.progress: dict[str, TaskProgress] = {}  # what running tasks have told, by id
        self.stopped: set[int] = set()  # positions of tasks that somebody wants to be stopped
        self.timed_out: set[int] = set()  # positions of tasks that have exceeded their time limit
        self.storing: dict[int, Leftover | None] = {}
        """By position: the unreported tasks whose handlers have ended, and which wait for the task log."""
        self.awaited_items: dict[int, AwaitedItems] = {}
        """By position: the unreported steps that wait for items which cannot be stored."""

    @property
    def is_on_loop(self) -> bool:
        """Whether the tasks run on the event loop of their process, and so need no threads."""
        return self.work.mode is Mode.RUN and self.info.is_async

    def running_at(self, position: int) -> int:
        """Returns the position of the task that a cell of the journal means by ``position``; -1: none."""
        if position < len(self.told):
            return position
        # The last one that has started. Earlier ones may have ended in doubt, and keep their state byte.
        return bytes(self.record.states).rfind(State.STARTED)

    def is_stopped(self, position: int) -> bool:
        """``position``: as in a cell of the journal."""
        return self.running_at(position) in self.stopped

    def handler_ended(self, told: HandlerEnded) -> None:
        """Ignores a task that is not one of these, or was reported meanwhile."""
        if self.work.mode is not Mode.RUN or self.work.fence != told.fence or told.id not in self.work.ids:
            return
        position = list(self.work.ids).index(told.id)
        # A coroutine that was cancelled may return, although what it has started still runs.
        if self.told[position] == UNTOLD and not (self.is_on_loop and position in self.timed_out):
            self.journal.exempt(self.record, position, 1)
            if told.only_stores:
                self.storing[position] = told.leftover

    def items_trouble(self, told: ItemsTrouble) -> None:
        """Ignores a step that is not one of these, or was reported meanwhile."""
        if self.work.fence != told.fence or told.id not in self.work.ids:
            return
        position = list(self.work.ids).index(told.id)
        before = self.awaited_items.pop(position, None)
        if told.trouble and self.told[position] == UNTOLD:
            since_ns = boot_ns() if before is None else before.since_ns
            self.awaited_items[position] = AwaitedItems(self.work.handler, told.id, since_ns, told.trouble)

    def leftovers(self) -> dict[int, Leftover]:
        """Returns by position what the tasks that have not finished have left to store."""
        states = self.record.states
        return {at: left for at, left in self.storing.items() if left and states[at] == State.STARTED}

    def take(self, part: Part) -> bool:
        """Records that a part was reported. Returns False if the part is not valid."""
        at = part.at
        end = part.at + part.count
        if at < 0 or part.count < 1 or end > len(self.told):
            return False
        if self.told.count(UNTOLD, at, end) != part.count:
            return False
        if part.results is not None and len(part.results) != part.count:
            return False
        self.told[at:end] = bytes((TOLD,)) * part.count
        self.untold -= part.count
        if not self.untold:
            self.journal.unbind(self.record)
        elif part.ended is not Ended.DONE:  # its state byte may be that of a task that runs, or may start
            self.journal.exempt(self.record, at, part.count)
        for position in range(at, end) if self.storing or self.awaited_items else ():
            self.storing.pop(position, None)
            self.awaited_items.pop(position, None)
        return True

    def has_unfinished(self) -> bool:
        """Whether a task has started, and has neither ended nor been reported."""
        return (UNTOLD, State.STARTED) in zip(self.told, self.record.states, strict=False)

    def hung(self) -> int:
        """Returns how many tasks have exceeded their time limit and not ended."""
        return sum(self.told[position] == UNTOLD for position in self.timed_out)

    def release(self, at: int, count: int) -> bool:
        """Releases the state bytes of some positions. Returns True if the record is not needed any more."""
        # Release only positions that were reported. The state bytes of the others are still needed.
        self.told[at : at + count] = self.told[at : at + count].translate(_RELEASE)
        return self.told.count(RELEASED) == len(self.told)
