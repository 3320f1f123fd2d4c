"""What a node does before it takes part in a cluster that is recovered from a copy of its ledger.

The copy is a backup, or the ledger of a surviving node, which may have lagged behind the others.
The copy does not know what happened after it was made. We call that period the *lost time*. Ids were given out in
it, and effects of tasks with these ids stand in users' databases, each with a mark that names its id. The task log
may be a copy, too. Or it is in a database or on a broker, was not lost, and knows more than the ledger. So, before
any node takes work or gives out an id:

0. The nodes keep a *record* about their ledger in the log (node/session/generation.py). It now says that a
   recovery runs, and all other nodes stop claiming. It may also know until when the lost cluster ran. At the end
   it names the recovered ledger.
1. Ids begin anew, far above all that the lost time can have given out. So no new task has the id of a mark from the
   lost time.
2. All sessions of the copy are closed, because the nodes that had them have lost their work. Remote workers outlive
   the nodes, so their leases are closed only when their time has passed.
3. If the ledger and the log have different times for a rescheduled task, the newer one counts (reschedules.py).
4. The tasks that may have started in the lost time are put in doubt, and the ledger learns which have ended.
   task_recovery.py has these steps, and says which tasks are in doubt afterwards.

All steps can be repeated after a crash. One node does them, and the others wait.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids
from oncekeeper.log.former_data import FormerData
from oncekeeper.log.generation import Generation
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.cluster.locks import Locked
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.history.model import Finished
from oncekeeper.node.leader.schedule_firer import Append
from oncekeeper.node.ports import RestoreNotePart
from oncekeeper.node.recovery.recovery_claims import RecoveryClaims
from oncekeeper.node.recovery.reschedules import correct_ledger, correct_rows
from oncekeeper.node.recovery.task_recovery import TaskRecovery
from oncekeeper.node.recovery.unrecorded_time import UnrecordedTime
from oncekeeper.node.session.generation import (
    HORIZONS_SINCE,
    LEAP_MIN,
    LEASE_MS,
    progress_of,
    put,
    put_restored_ids,
    reach_from_now,
    read_state,
)
from oncekeeper.raft.ledger.commands import AllocateIds, Command, Leave, RaiseVersion, StartIds
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.messages import VERSION

_log = logging.getLogger("oncekeeper.node")

IDS_A_SECOND: Final = 1 << 20
"""More ids than any cluster gives out in a second on average. So (seconds since the epoch) times this number is
above all ids that were given out before that time."""
LEAPS = 2048  # for a ledger of version 1: after so many minutes, a restore skips the same number of ids again
WAIT_S = 0.1


@dataclass(frozen=True, slots=True)
class Recovery:
    note: RestoreNotePart
    """Says that this node's data are a copy, and since when. It is removed when the recovery is done."""
    config: NodeConfig
    ledger: Ledger
    log: RetryingLog
    proposer: Proposer
    incarnation: int
    """The incarnation for the claims of the recovery. This node does nothing else under it."""
    fire: Callable[[int, Append], Awaitable[None]]
    """Fires the schedules that were due by a time, and stores their tasks with the given function."""
    is_log_shared: bool = False
    """Whether nodes on other machines can reach the log."""
    finished: Callable[[Ids], Awaitable[list[Finished]]] | None = None
    """Asks the history in PostgreSQL, if there is one, which of these tasks have finished."""
    has_outbox: bool = False
    """Whether workers have just emptied an outbox into the log (outbox_rows.py)."""

    async def run(self, now_ms: int) -> None:
        """Returns when the cluster has recovered, by this node's work or another's."""
        tasks = self._task_recovery()
        while self.note.at_ms():
            try:
                with self.note.lock():
                    # Look again. Another node may have finished this just before we got the lock, and a second
                    # recovery would put tasks in doubt that have run since.
                    if at_ms := self.note.at_ms():
                        await self._begin_generation(tasks, at_ms, now_ms)
                        self.note.remove()
            except Locked:
                await asyncio.sleep(WAIT_S)

    def _task_recovery(self) -> TaskRecovery:
        return TaskRecovery(
            self.ledger,
            self.log,
            self.proposer,
            RecoveryClaims(self.config, self.ledger, self.proposer, self.incarnation),
            self.fire,
            self.is_log_shared,
            self.finished,
        )

    async def _begin_generation(self, tasks: TaskRecovery, noted_ms: int, now_ms: int) -> None:
        seen = await self.log.run(read_state)
        former = seen.record or Generation()
        if self._is_done_elsewhere(former, noted_ms):
            return
        begun = replace(
            former, number=former.number + 1, is_recovering=True, recovered_by=self.config.node_id, stores={}
        )
        if former.rescheduled_ms and not self._has_leapt_since(former):
            # The log has been recovered since this ledger was copied. So the time in it is of another clock, and
            # may stand for any reschedule.
            begun = replace(begun, rescheduled_ms=max(1, self.ledger.now_ms))
        begun = await self.log.run(lambda log: put(log, begun))
        # The record's *horizon* is a submit time: the lost nodes have claimed no later task. Its *reach* says the
        # same in offsets. Both hold only if the database server has the same *life*: it was not restarted since.
        has_horizon = bool(seen.life) and seen.life == former.life
        at_ms = noted_ms
        if self.is_log_shared:
            if seen.record is not None:  # nodes of the former generation may run, and be cut off from the log
                await asyncio.sleep(LEASE_MS / 1000)
            if not self.note.is_exact:
                at_ms = begun.horizon_ms if has_horizon else max(noted_ms, now_ms)
        await self._outwait_workers()
        before = self.ledger.applied_index
        is_whole = begun.reach.is_whole_for(self.ledger.counts().allocated, self.ledger.now_ms)
        has_reach = has_horizon and is_whole and self.is_log_shared
        # A ledger that lacks more than the last moment may also lack that a person has let a retry run earlier.
        # After an interrupted recovery the ids have leapt, and the comparison says nothing.
        is_recent = not former.is_recovering and progress_of(self.ledger) >= former.progress
        # But a recovery does not move the ledger's clock, so the times can still be compared then.
        has_reschedules = begun.rescheduled_ms >= max(1, self.ledger.now_ms)
        await self._close_sessions()
        if has_reschedules or has_reach or former.progress.now_ms > self.ledger.now_ms:
            await correct_ledger(self.ledger, self.log, self.proposer)
        else:
            await correct_rows(self.ledger, self.log)
        data = await self._former_data()
        ids_ms = max(noted_ms, now_ms) if data is None else data.ids_ms
        await self._start_ids(ids_ms, max(seen.progress, begun.progress).allocated)
        # A program with a fast clock may have pushed the horizon far ahead. That has not made any task due.
        due_ms = min(at_ms, max(noted_ms, now_ms) + LEASE_MS)
        lost = UnrecordedTime(at_ms, due_ms if data is None else data.due_before(due_ms), None, former=data)
        if has_reach and not self.note.is_exact:
            retries_ms = former.progress.now_ms + LEASE_MS if is_recent else inf
            lost = UnrecordedTime(at_ms, due_ms, begun.reach, retries_ms)
        lost = dataclasses.replace(lost, has_reschedules=has_reschedules)
        await tasks.recover(lost, now_ms)
        # If the server was restarted meanwhile, its tasks have moved up, and old ones may have seemed new.
        while lost.former is not None:
            data = await self._former_data()
            if data is not None and data.life == lost.former.life:
                break
            lost = UnrecordedTime(at_ms, lost.due_ms, None, former=data, has_reschedules=has_reschedules)
            await tasks.recover(lost, now_ms)
        done = replace(
            begun,
            is_recovering=False,
            progress=progress_of(self.ledger),
            ledger_version=self.ledger.version,
            horizon_ms=at_ms,
            reach=begun.reach if has_reach else reach_from_now(self.ledger),
            life=seen.life if self.ledger.version >= HORIZONS_SINCE else "",
            recovered_by=self.config.node_id,
            recovered_ms=now_ms,
            rescheduled_ms=min(begun.rescheduled_ms, 1),
            recovery_entries=(before, self.ledger.applied_index),
        )
        if seen.life:
            await self.log.run(lambda log: put_restored_ids(log, done.progress.allocated))
        await self.log.run(lambda log: put(log, done))

    async def _former_data(self) -> FormerData | None:
        data = await self.log.run(self.note.former_data)
        if data is None or not self.has_outbox:
            return data
        # Each container waits this long before it lets its workers move rows (node/diskless/mode.py).
        wait_ms = self.config.session_timeout_ms + self.config.grace_ms
        return dataclasses.replace(data, outbox_ms=data.recovery_ms + wait_ms)

    def _is_done_elsewhere(self, record: Generation, noted_ms: int) -> bool:
        """Whether a node on another machine, which had a note too, has recovered this ledger since."""
        by = record.recovered_by
        is_other = by != self.config.node_id and by in self.config.peers and not self.note.is_of(by)
        is_later = not record.is_recovering and record.recovered_ms >= noted_ms
        return is_other and is_later and self._has_leapt_since(record)

    def _has_leapt_since(self, record: Generation) -> bool:
        """Whether this ledger has the new ids of the record's last recovery, or the record knows of none."""
        return self.ledger.counts().allocated >= record.recovered_ms // 1000 * IDS_A_SECOND - 1

    async def _start_ids(self, at_ms: int, known: int) -> None:
        """``known``: how many ids the log knows to be given out. It counts if this machine's clock is behind."""
        first = max(at_ms // 1000 * IDS_A_SECOND, known + IDS_A_SECOND)
        settings = self.ledger.settings
        if self.ledger.version == 1 and known >= LEAP_MIN and self.ledger.speaks > 1:
            await self.proposer.propose((RaiseVersion(2, ()),), kind=VERSION)
        if self.ledger.version >= 2:
            await self.proposer.propose((StartIds(first),))
            return
        # Version 1 has no StartIds: allocate about four thousand million ids, and use none. How many it allocates
        # depends on the minute. Otherwise a second restore of the same copy would give out the ids again that were
        # used after the first restore.
        leaps = settings.commands_max + at_ms // 60_000 % LEAPS * 32
        while leaps > 0:
            some: tuple[Command, ...] = (AllocateIds(settings.range_ids_max),) * min(
                leaps, settings.commands_max
            )
            await self.proposer.propose(some)
            leaps -= len(some)

    async def _outwait_workers(self) -> None:
        """Waits until remote workers have stopped their tasks. They outlive the nodes by a lease and a grace, and
        no node renews a lease now. Otherwise a check could be asked, or a task run again, while it still runs."""
        if self.ledger.codes or self.config.coordinate_only:
            leases_ms = (lease.timeout_ms for lease in self.ledger.all_leases())
            wait_s = (max([self.config.worker_lease_ms, *leases_ms]) + self.config.grace_ms) / 1000
            _log.warning("the recovery waits %g s, until the leases of remote workers have ended", wait_s)
            await asyncio.sleep(wait_s)

    async def _close_sessions(self) -> None:
        # Leases, too. Their workers have forgotten tasks that this ledger still has as claimed.
        for number in [*self.ledger.sessions, *self.ledger.leases, *self.ledger.absent]:
            await self.proposer.propose((Leave(number),))
