"""Makes sure that this node's ledger is the one that belongs to the task log.

A ledger that is empty, or an older copy, would give out ids again and run tasks again. So would the old nodes of a
cluster that has been recovered elsewhere. Therefore the nodes write into the task log how far their ledger has come
(the *record*; oncekeeper/log/generation.py), and no node works with a ledger that is behind it. A *recovery* makes
such a ledger usable again, by putting the tasks in doubt that may have run since. It begins a new *generation*: it
skips a large range of ids (node/recovery/recovery.py), so all former ledgers are behind for ever. The last three
points below let a recovery doubt fewer tasks.

- **Admission.** Until a node has compared its ledger with the record, it gives out no ids, opens no session and
  does not move the ledger's clock. So a ledger that is behind stays behind. A node that cannot reach the log is
  admitted by the heartbeat of another node, because that one has compared.
- **A new log.** The first record is written before any node is admitted. So if the ledger has had a session, a log
  without a record has taken the place of a lost one, and no node works with it until a recovery.
- **The lease** (not that of the node's session). If the log is on another machine, a node claims, reads and writes
  only for LEASE_MS after it last compared. A recovery first notes itself in the record, and then waits for
  LEASE_MS. Tasks that run already are not killed: an outage of the log must put no task in doubt.
- **The horizon.** Before a node claims a task, the record must name a time after the task's submit, and after the
  present. So a recovery knows that later tasks have never started. The horizon counts only if the log can prove
  that it was not restored from a backup itself. PostgreSQL can.
- **The reach.** In PostgreSQL the record also says how far the tasks of each handler have started, so that a
  backlog is not in doubt (node/session/reach.py). A restart of the database (which begins a new *life* of the log)
  may lose a part of the reach. Then the record names a ledger time by which all nodes have noticed the restart, and
  the reach counts only for ledgers that have passed this time.
- **The ledger's time.** With PostgreSQL, a node also starts tasks only until LEASE_MS after the ledger's time in
  the record. So a recovery knows that retries which were due later have not started.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple, Protocol

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.ids import ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.generation import RESTORE_MARK, Generation, Progress, StoreEnd
from oncekeeper.log.port import Gap, TaskLog, TaskResult, UnknownAppend, Unsent
from oncekeeper.log.reach import Reach
from oncekeeper.node.ports import Clock, LogPart, RestoreNotePart
from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

COMPARE_S: Final = 1.0
LEASE_MS: Final = 10_000
HORIZON_MS: Final = 1_000
"""How far ahead a node sets the horizon. It sets the next one when half of that is left."""
HORIZONS_SINCE: Final = 6
"""From this version of the ledger on, all nodes are of a release that keeps the record and its horizon."""
WAIT_S: Final = 0.02
CLAIM_WAIT_S: Final = 0.5
LEAP_MIN: Final = 1 << 32
"""The ids of a cluster that was recovered begin above this."""
COMMAND: Final = "oncekeeper cluster recover"


class LedgerBehind(Exception):
    """The log has worked with a ledger that had come further than this one."""

    def __init__(self, ours: Progress, known: Progress) -> None:
        if not ours.last_session:
            text = (
                "this cluster's ledger is empty, but its task log has been in use: the nodes have lost their data. "
                "Tasks would get the ids of former ones, and be lost or run twice. If the data are only out of "
                f"reach, bring them back. Otherwise run `{COMMAND}`, with --from BACKUP if there is one"
            )
        elif known.allocated >= max(LEAP_MIN, ours.allocated + LEAP_MIN):
            text = (
                "this cluster was put back from a backup elsewhere, and the restored one takes the tasks now. "
                "Delete the data directory here, and add the machine to the other cluster by `oncekeeper node "
                f"add`. If this one shall take the tasks instead, stop the other, and run `{COMMAND}` here"
            )
        else:
            text = (
                "this cluster's ledger is older than its task log: the nodes were put back from a copy, or another "
                f"cluster has taken their place. Tasks would run twice. If no other one runs, run `{COMMAND}`"
            )
        super().__init__(text)


class LogIsNew(Exception):
    """The cluster has worked with another log than the one that it finds now."""

    def __init__(self) -> None:
        super().__init__(
            "this cluster has run before, but its task log is missing or new, so the tasks that waited are gone. "
            "If the log is only out of reach, bring it back: mount its volume, put back tasks.db together with "
            "tasks.db-wal, or restore its database or topics. To go on without its tasks, run "
            f"`{COMMAND}`; with several machines, run `oncekeeper cluster restored` on each instead"
        )


class LogTakenOver(Exception):
    """A recovery has begun on the log since this node last compared its ledger with it, or it never has."""

    def __init__(self) -> None:
        super().__init__(
            "it has had a recovery that this node has not seen yet, so it may belong to other nodes"
        )


class LogState(NamedTuple):
    """What a look at the log has found."""

    record: Generation | None
    """What the nodes have written into the log about their ledger. None if they have written nothing."""
    life: str
    """Changes with each start of the database server. Empty for a log that cannot tell."""
    progress: Progress
    """How far a ledger must have come to belong to this log: the ids given out, its last session, and its time."""
    bases: Mapping[int, int] = {}
    """The offset at which each partition began this life. A task that was read below it may have a new place."""

    @property
    def is_new(self) -> bool:
        """Whether nothing in the log shows that nodes have worked with it."""
        return self.record is None and self.progress == Progress()


class LossWatch(Protocol):
    """Looks after a log that is older than it was (node/session/log_loss.py)."""

    async def has_gone_back(self, before: LogState | None, seen: LogState) -> bool: ...

    async def doubt_runs(self, seen: LogState) -> None: ...

    async def keep(self, progress: Progress) -> None: ...


def progress_of(ledger: Ledger) -> Progress:
    return Progress(ledger.counts().allocated, ledger.last_session, ledger.now_ms)


def reach_from_now(ledger: Ledger) -> Reach:
    """Returns a new reach, marked as incomplete for tasks that have started until now, or that nodes may still
    start because they trust an earlier look at the log.

    The second LEASE_MS is for a deposed leader, whose last entries may move its clock without the others' claims.
    """
    return Reach(since=(ledger.counts().allocated, ledger.now_ms + 2 * LEASE_MS))


def read_state(log: TaskLog) -> LogState:
    life = log.life
    record = log.generation()
    progress = record.progress if record else Progress(last_session=int(_has_passed_tasks(log)))
    if life and (restored := read_restored_ids(log)) > progress.allocated:
        return LogState(record and replace(record, life=""), life, Progress(restored))
    return LogState(record, life, progress, log.bases)


def _has_passed_tasks(log: TaskLog) -> bool:
    """Whether nodes have settled tasks of this log. Programs may submit before a cluster's first start, and
    PostgreSQL moves the positions over gaps at each of its starts."""
    for partition, committed in log.committed().items():
        at = 0
        while at < committed:
            items = log.read(partition, at, 1, 1)
            if not items or not isinstance(items[0], Gap) or items[0].base > at:
                return True
            at = items[0].end
    return False


def read_restored_ids(log: TaskLog) -> int:
    """Returns how many ids were given out as of the last recovery; 0 if there was no recovery. Releases that know
    no generations use this entry in PostgreSQL instead."""
    return next((int(each.text) for each in log.kept_results(ids_of([RESTORE_MARK]))), 0)


def put_restored_ids(log: TaskLog, allocated: int) -> None:
    log.keep_results([TaskResult(RESTORE_MARK, "", b"%d" % allocated)])


def put(log: TaskLog, record: Generation) -> Generation:
    return log.put_generation(record)


@define(eq=False, slots=False)
class GenerationGuard:
    """``is_shared``: whether nodes on other machines can reach the log. ``barrier`` returns True when our ledger
    has all that was decided before the call."""

    _log: LogPart
    _is_shared: bool
    _ledger: Ledger
    _clock: Clock
    _note: RestoreNotePart
    """Tells whether this node's data were put back from a backup, so that it must recover first."""
    _barrier: Callable[[], Awaitable[bool]]
    _notes: dict[str, str]
    """What this node shows to people about its troubles, by topic."""
    _address: str
    """How this node names itself when it tells a recovery that it still runs."""
    _own_end: Callable[[], dict[str, StoreEnd]] = dict
    """Returns how far this node's Raft store has come, for the record (node/recovery/rollback.py)."""
    _losses: LossWatch | None = None

    is_admitted = False
    """Whether the ledger is known to belong to the log, so that the node may take part in the cluster."""
    is_refused = False
    """Whether the last comparison showed that this ledger must not be used now."""
    seen: LogState | None = field(default=None, init=False)
    """The last look at which the ledger belonged to the log."""
    _sure_until_ms = -inf
    """Until this time (``Clock.lease_ms``) the last comparison lets the node use the log."""
    _knows_until_ms = -inf
    """Until this ledger time the node may trust the reach that it saw at that comparison."""
    _newest_ms = 0
    """The latest submit of all tasks that this node has read. The horizon must be after it."""
    _took_ms = 0
    """How long the last write of the record took."""
    _end_noted_ms = -inf
    """The ledger's time in the record when this node last wrote ``_own_end`` into it."""
    _has_claimed = False
    """Whether the node has wanted to claim since that write."""
    _wants_horizon = False
    """Whether the next write must move the horizon ahead, because the node is claiming."""
    _hurry: asyncio.Event = field(factory=asyncio.Event, init=False)
    """Set to make the next comparison begin at once."""
    _refreshed: asyncio.Event = field(factory=asyncio.Event, init=False)
    """Set, and replaced by a new event, each time that ``record`` may have changed."""

    # --- what the node asks -------------------------------------------------------------------------------------

    @property
    def is_sure(self) -> bool:
        """Whether the node may use the log now."""
        return self._clock.lease_ms() < self._sure_until_ms

    @property
    def lacks_log(self) -> bool:
        """Whether the node cannot be admitted, because it does not reach the log."""
        return not self.is_admitted and not self.is_refused and "generation" in self._notes

    @property
    def keeps_reach(self) -> bool:
        return bool(self._life)

    @property
    def knows_reach(self) -> bool:
        """Whether the node may start tasks that the reach of ``record`` covers."""
        until_ms = min(self._knows_until_ms, self.record.progress.now_ms + LEASE_MS)
        return self.is_sure and self._ledger.now_ms < until_ms

    def run_if_ours[T](self, work: Callable[[TaskLog], T], log: TaskLog) -> T:
        """Does the work of a request, or raises LogTakenOver. Call it in the log's thread, because the lease may
        end while the work waits for that thread.

        A request cannot wait for a new lease, which a node without a majority may never get. So it looks at the
        record itself. A recovery that begins after that look waits for LEASE_MS, as after a comparison."""
        is_unsure = self.is_admitted and not self.is_sure
        if is_unsure and (log.generation() or Generation()).stage != self.record.stage:
            raise LogTakenOver
        return work(log)

    async def until_refreshed(self) -> None:
        """Returns when ``record`` may have changed."""
        await self._refreshed.wait()

    async def until_sure(self) -> None:
        while not self.is_sure:
            await self._refreshed.wait()

    async def until_admitted(self) -> None:
        """Returns when the node may take part, or when there is a note that it must recover first."""
        while not self.is_admitted and not self._note.at_ms():
            before = dict(self._ledger.heard)
            await asyncio.sleep(WAIT_S)
            has_heard = any(
                before.get(number, beat) is not beat for number, beat in self._ledger.heard.items()
            )
            self.is_admitted |= has_heard and not self.is_refused

    async def recovered_until(self) -> int:
        """Returns the ledger's last entry before its latest recovery; 0 if there was none."""
        while self.seen is None and self._ledger.counts().allocated >= LEAP_MIN:
            await self._refreshed.wait()
        return self.record.recovery_entries[0]

    @property
    def record(self) -> Generation:
        return (self.seen and self.seen.record) or Generation()

    def has_read(self, submitted_ms: int) -> None:
        """Call it with the latest submit of the tasks that were read. A program's clock may be ahead of ours."""
        self._newest_ms = max(self._newest_ms, submitted_ms)

    async def may_claim(self) -> bool:
        """Whether the node may claim the tasks that it has read. Waits a little for the log."""
        self._has_claimed = True
        needed_ms = self._needed_ms()
        # The horizon may be far ahead because of a program's clock. Then only the ledger's time needs a write.
        is_old = self.keeps_reach and self._ledger.now_ms > self.record.progress.now_ms + LEASE_MS // 2
        if is_old or not self._covers(needed_ms + HORIZON_MS // 2):
            self._wants_horizon = True
            self.hurry()
        if not self._covers(needed_ms):
            with suppress(TimeoutError):
                async with asyncio.timeout(CLAIM_WAIT_S):
                    while not self._covers(needed_ms):
                        await self._refreshed.wait()
        return self._covers(needed_ms)

    def hurry(self) -> None:
        self._hurry.set()

    def _needed_ms(self) -> int:
        return max(self._clock.wall_ms(), self._newest_ms)

    def _covers(self, time_ms: int) -> bool:
        return self.is_sure and (not self._life or time_ms < self.record.horizon_ms)

    @property
    def _life(self) -> str:
        """The life of the log, if the nodes keep a horizon in it."""
        return self.seen.life if self.seen and self._ledger.version >= HORIZONS_SINCE else ""

    # --- comparing ----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Raises LedgerBehind or LogIsNew."""
        while True:
            self._hurry.clear()
            wait_s = WAIT_S
            if not self._note.at_ms():
                wait_s = COMPARE_S
                try:
                    await self._compare()
                except (Unsent, UnknownAppend, LogUnusable) as error:
                    self._hurry.clear()
                    if not self.is_sure or self._wants_horizon:
                        self._tell(f"the task log cannot be reached: {' '.join(str(error).split())}")
                    await asyncio.sleep(COMPARE_S / 4)
                    wait_s = COMPARE_S / 4
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._hurry.wait()

    async def _compare(self) -> None:
        asked_ms = self._clock.lease_ms()
        ledger_ms = self._ledger.now_ms
        before = self.seen
        seen = await self._log.run_urgent(read_state)
        if not await self._fits(seen) or self._note.at_ms() or not await self._heed_loss(before, seen):
            return
        self.seen = seen
        self.is_admitted |= seen.record is not None
        self.is_refused = False
        self._sure_until_ms = asked_ms + LEASE_MS if self._is_shared else inf
        self._knows_until_ms = ledger_ms + LEASE_MS
        self._announce()
        if self._is_write_due():
            await self._write()
            self.is_admitted |= self.seen.record is not None
        elif self._is_end_due() and (end := self._own_end()):
            # Leave the progress as it is. New progress would make the other nodes write, and so on for ever.
            await self._put(seen, replace(self.record, stores=self.record.stores | end))
        self._notes.pop("generation", None)
        await self._keep(self.record.progress)

    async def _fits(self, seen: LogState) -> bool:
        if seen.record is not None and seen.record.is_recovering:
            self._refuse(
                f"{seen.record.recovered_by} recovers the cluster. If that node is gone for good, run `{COMMAND}`"
            )
            return False
        if seen.is_new:
            return await self._may_use_new_log()
        if progress_of(self._ledger) >= seen.progress:
            return True
        # Our replica may only be behind the other nodes.
        is_current = await self._barrier()
        if (ours := progress_of(self._ledger)) >= seen.progress:
            return True
        self._sure_until_ms = -inf
        if is_current:
            self._ask_for_recovery(LedgerBehind(ours, seen.progress))
        return False

    async def _heed_loss(self, before: LogState | None, seen: LogState) -> bool:
        """Puts the runs of workflows in doubt if the log has gone back. Returns whether the node may use it."""
        if self._losses is None:
            return True
        if await self._losses.has_gone_back(before, seen):
            self._sure_until_ms = -inf
            if not await self._barrier():
                return False
            await self._losses.doubt_runs(seen)
        return True

    async def _keep(self, progress: Progress) -> None:
        if self._losses is not None:
            await self._losses.keep(progress)

    async def _may_use_new_log(self) -> bool:
        if not await self._barrier():
            return False
        if not self._ledger.last_session or self._ledger.version < HORIZONS_SINCE:
            return True
        # Look again, because another node may have written the first record and joined since our last look.
        if (await self._log.run_urgent(read_state)).is_new:
            self._sure_until_ms = -inf
            self._ask_for_recovery(LogIsNew())
        else:
            self.hurry()
        return False

    def _ask_for_recovery(self, error: LedgerBehind | LogIsNew) -> None:
        if self._note.at_ms():
            return
        if self.is_admitted or not self._note.is_awaited:
            raise error
        self._refuse(str(error))

    def _refuse(self, why: str) -> None:
        self._sure_until_ms = -inf
        self.is_refused = True
        self._tell(why)

    def _tell(self, why: str) -> None:
        if self._notes.get("generation") != why:
            _log.error("this node takes no tasks: %s", why)
        self._notes["generation"] = why

    def _announce(self) -> None:
        refreshed = self._refreshed
        self._refreshed = asyncio.Event()
        refreshed.set()

    # --- writing ------------------------------------------------------------------------------------------------

    def _is_write_due(self) -> bool:
        record = self.record
        ours = progress_of(self._ledger)
        if ours.last_session > record.progress.last_session or record.asked > record.answered[0]:
            return True
        if self._ledger.version > record.ledger_version:
            return True
        if self._life != record.life or (self._life and self._wants_horizon):
            return True
        every_ms = self._log.costs.progress_every_ms
        is_busy = self._has_claimed or ours.allocated > record.progress.allocated
        return is_busy and ours > record.progress and not 0 <= ours.now_ms - record.progress.now_ms < every_ms

    def _is_end_due(self) -> bool:
        """Whether another node has written progress since this one last wrote."""
        has_record = self.seen is not None and self.seen.record is not None
        return has_record and self.record.progress.now_ms > self._end_noted_ms

    async def _put(self, seen: LogState, new: Generation) -> None:
        """Writes a record that has ``_own_end``."""
        self._written(seen, await self._log.run_urgent(lambda log: put(log, new)))
        self._end_noted_ms = new.progress.now_ms

    async def _write(self) -> None:
        """Writes the ledger's progress into the log. Raises Unsent, UnknownAppend or LogUnusable."""
        seen = self.seen
        new = self.record
        if seen is None or not self.is_sure:
            return
        # A recovery may ask in the record whether old nodes still run (``asked``). Without a majority a node claims
        # nothing, so it must not answer that it runs. It must not move the horizon either, or a recovery would put
        # tasks in doubt that were submitted during the outage.
        if (self._life or new.asked > new.answered[0]) and not await self._barrier():
            return
        if self._life:
            # If writes are slow, the horizon must not have passed when this one is done.
            ahead_ms = HORIZON_MS + 2 * min(self._took_ms, LEASE_MS) if self._wants_horizon else 0
            new = replace(new, horizon_ms=self._needed_ms() + ahead_ms)
        if self.keeps_reach and self._life != new.life and (new.life or self._has_had_tasks):
            new = replace(new, reach=reach_from_now(self._ledger))
        new = replace(
            new,
            progress=progress_of(self._ledger),
            ledger_version=self._ledger.version,
            life=self._life,
            stores=self.record.stores | self._own_end(),
            answered=(new.asked, self._address) if new.asked > new.answered[0] else new.answered,
        )
        self._has_claimed = False
        began_ms = self._clock.lease_ms()
        await self._put(seen, new)
        self._took_ms = self._clock.lease_ms() - began_ms
        # A claim that came during this write may need a further one.
        self._wants_horizon &= self._has_claimed and not self._covers(self._needed_ms())

    @property
    def _has_had_tasks(self) -> bool:
        counts = self._ledger.counts()
        return any((counts.executed, counts.claimed, counts.suspect, counts.dead, counts.retrying))

    async def put_reach(self, more: Reach) -> None:
        """Adds to the record's reach. If that fails, the tasks are given back, and the next comparison tells
        why."""
        seen = self.seen
        if seen is None or not self.is_sure:
            return
        new = replace(self.record, reach=more)
        try:
            self._written(seen, await self._log.run_urgent(lambda log: put(log, new)))
        except Unsent, UnknownAppend, LogUnusable:
            self._wants_horizon = True
            self.hurry()

    def _written(self, seen: LogState, stands: Generation) -> None:
        if stands.stage != (seen.record or Generation()).stage:  # a recovery has begun since we looked
            self._sure_until_ms = -inf
            self.hurry()
        elif self.seen is not None and self.seen.life == seen.life:
            self.seen = self.seen._replace(record=stands)
            self._announce()

    async def close(self, within_s: float) -> None:
        """Writes the last progress, if the log takes it soon."""
        last = replace(
            self.record, progress=progress_of(self._ledger), stores=self.record.stores | self._own_end()
        )
        if self._has_claimed and self.is_sure and last.progress > self.record.progress:
            with suppress(TimeoutError, Unsent, UnknownAppend, LogUnusable):
                async with asyncio.timeout(within_s):
                    await self._log.run_urgent(lambda log: put(log, last))
                    await self._keep(last.progress)
