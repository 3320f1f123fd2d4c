"""Finds out what has become of each task, when a cluster is recovered from a copy of its ledger (recovery.py).

The copy does not know what happened after it was made, in the *lost time*. The task log may know more. So:

1. Every task that waits in the log and may have started is put in doubt, as if a node had been lost with it: it is
   claimed in a session that ends at once. ``UnrecordedTime`` tells which tasks cannot have started.
   For containers, the database tells which tasks it has got since it went back (oncekeeper/log/former_data.py).
   Then each handler's ``on_doubt`` decides. The session's incarnation is in no work journal, so nobody reports
   that the task never started.
2. Tasks that were parked in the lost time are dead letters again, or wait for a person again. Ordered ones
   hold back their values again. If the ledger may have lost the merge of a task, its dependents wait for a person,
   and later ones for each task that may stand for it (lost_merges.py). A dead task that is no longer parked, and
   waits in the log, also waits for a person.
3. The ledger learns which tasks have ended in the lost time: those that the log's positions have passed, and that
   wait nowhere else. This is certain, because a node moves a position only after it has settled the tasks below it.
   If such a task has a second copy that waits, it is in doubt: it may have run at the first place.
   They count as executed, except for dead tasks that were never appended again: their letters were closed.
   Tasks in doubt have ended, too, if the history in PostgreSQL has an attempt that finished after their submit.
   Of debounced tasks, the ledger also learns which is the newest that may have run (debounced_tasks.py).
4. Schedules fire for the times that they have missed. These tasks are in doubt, because they may have been fired
   in the lost time, too. If the log may be a copy, so are the steps that older runs of workflows start from now
   on (raft/ledger/run_doubts.py).
5. Tasks in doubt that the log does not have wait for a person. So do those that it has only as the notes of a
   task in doubt (noted_children.py). If such a task is stored later, the node that reads it parks it.
6. Other tasks that the log does not have are cancelled if they have a permit for their value. They would hold back
   that value for ever, or later submits would be merged into them.

With the log in PostgreSQL, these tasks are in doubt afterwards, besides those that were running:

- For a handler with ten or more claims a second: the tasks that would have started in the next second.
- Tasks that wait for a retry or for other tasks, if a later task of the same handler and partition has overtaken
  them. If a node has survived, this does not affect a task that failed more than 10 s before the loss, and whose
  retry was due more than 10 s after it.
- Tasks that ended while an earlier task of their partition was unfinished, if the ledger lacks their end. With a
  backup's ledger these may be many, unless the history is in PostgreSQL.
- All waiting tasks, if PostgreSQL was restarted or the cluster was upgraded from 0.1.0. This does not apply if that
  happened more than 20 s before the ledger's last entry.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Final

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.executed import ExecutedSet
from oncekeeper.dedup.ids import NO_IDS, Ids, TaskId, ids_of
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import HELD_WITHOUT_MESSAGE, WAS_MISSING
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.log.delay_port import WHEN_RESUMED_MS, WaitRow
from oncekeeper.log.pages import ParkedCursor, StoreCursor, pages
from oncekeeper.log.port import Fetched, ParkedTask, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.history.model import Finished, HistoryAway, SearchTooLong
from oncekeeper.node.leader.schedule_firer import Append
from oncekeeper.node.recovery.debounced_tasks import DebouncedTasks
from oncekeeper.node.recovery.lost_merges import ENDED, LostMerges
from oncekeeper.node.recovery.noted_children import noted_children
from oncekeeper.node.recovery.parked_permits import admissions_of
from oncekeeper.node.recovery.partition_pages import partition_pages
from oncekeeper.node.recovery.recovery_claims import RecoveryClaims, in_batches
from oncekeeper.node.recovery.unrecorded_time import UnrecordedTime
from oncekeeper.node.session.generation import LEASE_MS
from oncekeeper.node.telemetry.stall import NOT_IN_LOG
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import (
    Admit,
    Cancel,
    Close,
    DoubtRuns,
    Result,
    Revive,
    Rule,
    Verdict,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.run_doubts import RUN_DOUBTS_SINCE
from oncekeeper.raft.ledger.value_table import SUBMITS_SINCE, VALUES_SINCE
from oncekeeper.raft.ledger.versions import NEW_COMMANDS

_log = logging.getLogger("oncekeeper.node")

PAGE = 1000  # how many stored, parked or doubtful tasks are read at once
SUBMIT_MS_MAX = 60_000  # a message that was stored later than this after its submit may be that of a retry
BY: Final = "restore"
WAS_PARKED: Final = "it was a dead letter, or waited for a person, when the cluster was recovered"
WAS_UNPARKED: Final = "its dead letter was gone at the recovery, so it may have been retried or closed"
WAS_CLOSED: Final = "its dead letter was gone at the recovery, and the task log shows no retry"


@dataclass(frozen=True, slots=True)
class TaskRecovery:
    ledger: Ledger
    log: RetryingLog
    proposer: Proposer
    claims: RecoveryClaims
    fire: Callable[[int, Append], Awaitable[None]]
    """Fires the schedules that were due by a time, and stores their tasks with the given function."""
    is_log_shared: bool = False
    """Whether nodes on other machines can reach the log."""
    finished: Callable[[Ids], Awaitable[list[Finished]]] | None = None
    """Asks the history in PostgreSQL, if there is one, which of these tasks have finished."""
    _parked: ExecutedSet = field(default_factory=lambda: ExecutedSet(0))
    """The tasks that the log has parked."""
    _found: ExecutedSet = field(default_factory=lambda: ExecutedSet(0))
    """The tasks that still wait somewhere in the log."""
    _found_dead: RunMap[bool] = field(default_factory=RunMap)
    """Those of them that the ledger had as dead when they were found."""
    _submitted_ms: RunMap[int] = field(default_factory=RunMap)
    """The submit times of the waiting tasks that may have started."""

    async def recover(self, lost: UnrecordedTime, now_ms: int) -> None:
        """Does all steps. It may be called again, with a better ``lost``."""
        # A running handler writes *notes* of the tasks that it submits, and these are stored when it returns. A
        # copy of the log may have only the notes. Any other log has deleted the notes of all that it has stored.
        if lost.reach is None:  # the log may be a copy
            async for ids, reason in noted_children(self.ledger, self.log):
                for part in in_batches([ids]):
                    await self.claims.hold(part, HELD_WITHOUT_MESSAGE, reason)
        committed = await self.log.run(lambda log: log.committed())
        merges = LostMerges(self.ledger, self.log, self._found)
        debounced = DebouncedTasks(self.ledger, self.proposer, self.claims, now_ms, lost.due_ms)
        unretried: RunMap[bool] = RunMap()
        passed = [
            each
            for number, end in committed.items()
            for each in await self._passed(number, end, lost, merges, debounced, unretried)
        ]
        # Read the ends of the partitions last, because tasks move there from the stores.
        await self._doubt_delayed(tuple(committed), lost)
        stand_ins = await self._restore_parked(min(committed, default=0))
        for partition, offset in committed.items():
            await self._doubt_partition(partition, offset, lost, debounced)
        await self._hold_dependents(merges, committed, now_ms)
        await self._hold_unparked()
        # Not the parked ones: a person may have freed one by now, and no node would read it once it is in doubt.
        copies = self._among((begun for _, begun in passed), is_found=True)
        await self.claims.doubt(self._unparked(self._without_postponed(copies, lost)))
        await self._close_letters(ids for ids, is_unretried in unretried.items() if is_unretried)
        await debounced.admit_last_runs(self._found.__contains__)
        ended = await self._end(self._among((ids for ids, _ in passed), is_found=False))
        await debounced.admit_suspects()
        for admit in stand_ins:  # these change nothing for a task that has just got its permit
            await self.proposer.propose((admit,))
        await self._doubt_runs(lost, (submitted_ms for _, submitted_ms in self._submitted_ms.items()))
        await self.fire(lost.due_ms, partial(self._store_firings, lost))
        ended += await self._end_finished()
        missing = await self._hold_missing()
        await self._cancel_missing_with_permits(tuple(committed), lost)
        _log.critical(
            "this cluster was recovered. New ids begin far above those of before. %d tasks are in doubt, because "
            "they may have run without its ledger's knowledge. The ledger has learnt that %d tasks have ended. "
            "%d tasks that had begun are not in the task log, and wait for a person",
            self.ledger.counts().suspect,
            ended,
            missing,
        )
        if names := ", ".join(sorted(self.ledger.access)):
            _log.critical(
                "the keys of %s are valid, as the recovered ledger has them. Take away again what was taken away "
                "later: oncekeeper access remove NAME",
                names,
            )

    async def _doubt_runs(self, lost: UnrecordedTime, submits_ms: Iterable[int]) -> None:
        """``submits_ms``: the submit times of tasks in doubt. Each may begin a run again. The time of a firing or
        of an outbox's row may be after the lost time."""
        is_copy = lost.reach is None  # only a copy of the log can lack the end of a run's history
        if is_copy and self.ledger.version >= RUN_DOUBTS_SINCE:
            until_ms = lost.until_ms if lost.former is None else lost.former.ids_ms
            await self.proposer.propose((DoubtRuns(max(until_ms, max(submits_ms, default=0) + 1)),))

    async def _store_firings(self, lost: UnrecordedTime, batches: Sequence[TaskBatch]) -> None:
        """The tasks that wait in the log already have been judged by their places there."""
        ids = [batch.ids for batch in batches]
        await self.claims.doubt(self._among(ids, is_found=False))
        await self._doubt_runs(lost, (batch.submitted_ms for batch in batches))
        await self.log.run(lambda log: log.append(batches))
        self._find(ids)

    async def _hold_dependents(self, merges: LostMerges, committed: Mapping[int, int], now_ms: int) -> None:
        await merges.find(committed)
        async for tasks in merges.dependents(committed, now_ms):
            await self.log.run(partial(_park, tasks))
            await self._restore_page(tasks, tasks[0].reason)
        if self.ledger.version >= SUBMITS_SINCE:
            async for note in merges.notes():
                await self.proposer.propose((note,))

    # --- tasks that wait ----------------------------------------------------------------------------------------

    async def _doubt_partition(
        self, partition: int, offset: int, lost: UnrecordedTime, debounced: DebouncedTasks
    ) -> None:
        """A task that was moved to an earlier time may have run, although its message is not due. Its row is
        deleted then. So after a reschedule, only a row shows that a task still waits."""
        async for entries in partition_pages(self.log, partition, offset):
            self._find(item.batch.ids for item, _ in entries)
            as_before = []
            perhaps_moved = []
            for item, row in entries:
                debounced.note(item)
                if row is None and lost.has_reschedules:
                    perhaps_moved.append((item, lost.submitted(item)))
                elif row is None and item.batch.due_ms >= lost.due_ms:
                    as_before.append((item, self._moved_before(lost.submitted(item))))
                else:
                    as_before.append((item, lost.begun(item)))
            await self._doubt_begun(as_before, lost)
            await self._doubt_begun(perhaps_moved, lost, trusts_times=False)

    def _moved_before(self, ids: Ids) -> Ids:
        """Returns those of the tasks for which the ledger shows that the time in their message may be outdated:
        a reschedule has worked on them, or they wait for a further attempt."""
        if not self.ledger.counts().retrying:  # it counts all tasks that the ledger has as waiting
            return NO_IDS

        def was_touched(task: TaskId) -> bool:
            known = self.ledger.describe(task)
            # Before version 8, "held" is the only trace of a reschedule.
            return known.fence > 0 or known.why == "held" or self.ledger.has_reschedules(ids_of([task]))

        return ids_of(filter(was_touched, ids))

    async def _doubt_delayed(self, partitions: Sequence[int], lost: UnrecordedTime) -> None:
        """Puts stored tasks in doubt if they were due in the lost time, or if their queue was paused: it may have
        been resumed in the lost time. For the other stored tasks, see ``_timed_by_rule``."""
        # If a row was due, ignore the ledger's due time for the retry: somebody may have rescheduled the retry.
        by_rows = replace(lost, retries_ms=inf)
        due = StoreCursor(PAGE, partitions, until_ms=lost.due_ms)
        untimed = StoreCursor(PAGE, partitions, after=WaitRow(WHEN_RESUMED_MS, 0, 0), any_order_from_ms=0)
        for cursor, period in (due, by_rows), (untimed, lost):
            async for items in self._read(cursor):
                await self._doubt_begun(((item, period.reached(item)) for item in items), period)

    async def _read(self, cursor: StoreCursor) -> AsyncIterator[list[Fetched]]:
        """Yields waiting tasks page by page, and notes them as found."""
        async for entries in pages(self.log.run, cursor):
            self._find(item.batch.ids for item, _ in entries)
            yield [item for item, _ in entries]

    async def _doubt_begun(
        self, found: Iterable[tuple[Fetched, Ids]], lost: UnrecordedTime, *, trusts_times: bool = True
    ) -> None:
        """``found``: entries of the log, each with those of its tasks that may have started. ``trusts_times``:
        whether to leave out those for which the ledger has a later time, of a retry or a reschedule."""
        doubtful: list[Ids] = []
        for item, ids in found:
            outcomes = [(span.count, span.outcome) for span in self.ledger.classify(ids)]
            for part, _, outcome in cut(ids, outcomes):
                if outcome in ENDED:
                    continue
                self._submitted_ms.set(part, item.batch.submitted_ms)
                if trusts_times and outcome is Outcome.EARLY and lost.retries_ms < inf:
                    doubtful.append(ids_of(task for task in part if not self._is_late_retry(task, lost)))
                else:
                    doubtful.append(part)
        await self.claims.doubt(self._without_postponed(doubtful, lost) if trusts_times else doubtful)

    def _without_postponed(self, found: Iterable[Ids], lost: UnrecordedTime) -> Iterator[Ids]:
        """Leaves out the tasks that the ledger has as rescheduled to after the lost time."""
        for ids in found:
            if self.ledger.has_due_times(ids):
                yield ids_of(task for task in ids if self.ledger.rescheduled_to_ms(task) <= lost.due_ms)
            else:
                yield ids

    def _is_late_retry(self, task: TaskId, lost: UnrecordedTime) -> bool:
        """Whether the task waits for a retry that was not due before the lost cluster stopped."""
        known = self.ledger.describe(task)
        # The last entries of a deposed leader may never have been committed, and the other nodes may have decided
        # otherwise.
        has_counted = known.since_ms + LEASE_MS <= self.ledger.now_ms
        return known.why == "retry" and has_counted and known.due_ms >= lost.retries_ms

    async def _restore_parked(self, partition: int) -> list[Admit]:
        """Makes the ledger know the parked tasks. It may have forgotten why they were parked, or that they were.
        Gives ordered ones their permits. Returns the requests for debounced ones, because these should rather get
        permits with their real offsets, if the log still has their messages."""
        debounced = []
        async for tasks in pages(self.log.run, ParkedCursor(PAGE)):
            self._find([ids := ids_of(task.id for task in tasks)])
            self._parked.add(ids, 0)
            await self._restore_page(tasks, WAS_PARKED)
            for admit in admissions_of(tasks, partition) if self.ledger.version >= VALUES_SINCE else ():
                if admit.rule.debounce_ms:
                    debounced.append(admit)
                else:
                    await self.proposer.propose((admit,))
        return debounced

    async def _restore_page(self, tasks: Sequence[ParkedTask], reason: str) -> None:
        dead = []
        held = []
        for task in tasks:
            known = self.ledger.describe(task.id)
            if known.held_by or known.state in ("executed", "cancelled", "merged", "unallocated"):
                continue
            if task.kind != "dead" or known.state not in ("new", "dead"):
                held.append(task.id)
            elif known.state == "new":
                dead.append(task.id)
        if dead:
            await self.claims.close(ids_of(dead), Result.DEAD)
        if held:
            ids = ids_of(held)
            await self.claims.hold(ids, BY, reason, Revive(ids, BY))

    async def _hold_unparked(self) -> None:
        """Lets dead tasks wait for a person if they wait in the log, and their dead letter is gone. If they stayed
        dead, the nodes would pass them, and nobody would see them again.

        Such a task was retried, and may have run. But it may also have been closed, or the log is older than its
        death. So its ``on_doubt`` must not run it. The node that reads it parks it."""
        for ids in in_batches(self._unparked(ids for ids, _ in self._found_dead.items())):
            await self.claims.hold(ids, HELD_WITHOUT_MESSAGE, WAS_UNPARKED, Revive(ids, BY))

    # --- tasks that have ended ----------------------------------------------------------------------------------

    async def _passed(
        self,
        partition: int,
        end: int,
        lost: UnrecordedTime,
        merges: LostMerges,
        debounced: DebouncedTasks,
        unretried: RunMap[bool],
    ) -> list[tuple[Ids, Ids]]:
        """Returns the tasks below the committed position that wait for no time, and that have not ended in the
        ledger. They have ended, or were stored elsewhere. Each pair has some of these ids, and those among them
        that may have started. Also puts the tasks in doubt that wait only for the time of a rule, and notes
        the dead ones in ``unretried``."""
        found: list[tuple[Ids, Ids]] = []
        async for entries in partition_pages(self.log, partition, 0, end):
            for item, row in entries:
                debounced.note(item)
                ids = item.batch.ids
                if row is not None:
                    self._find([ids])
                    continue
                outcomes = [(span.count, span.outcome) for span in self.ledger.classify(ids)]
                begun = len(lost.begun(item))
                at = 0
                for part, count, outcome in cut(ids, outcomes):
                    if outcome not in ENDED:
                        found.append((part, part.part(0, max(0, min(count, begun - at)))))
                        merges.note_passed(item.batch.part(at, count))
                    if outcome is Outcome.DEAD:
                        _note_place(unretried, part, item)
                    at += count
            if lost.reach is None:  # else the log is no copy, and a task's row is moved before it starts
                later = (item for item, row in entries if row and lost.due_ms < row.due_ms < WHEN_RESUMED_MS)
                await self._doubt_begun(((item, self._timed_by_rule(item, lost)) for item in later), lost)
        return found

    def _timed_by_rule(self, item: Fetched, lost: UnrecordedTime) -> Ids:
        """Returns the tasks that may have started although their row is not due. A deploy in the lost time may have
        relaxed their rule (node/coordinator/waiting/value_holders.py)."""
        ids = lost.begun(item)
        rule = parse_rule(item.batch.per)
        if rule is None or not rule.merges:  # the nodes' code may have one
            ids = ids_of(permit.id for permit in self.ledger.values.of(ids) if permit.rule.merges)
        return ids_of(task for task in ids if self.ledger.describe(task).why != "retry")

    async def _close_letters(self, unretried: Iterable[Ids]) -> None:
        """Closes those of these dead tasks whose letter is gone. If they counted as executed, their dependents
        would run."""
        if self.ledger.version >= NEW_COMMANDS[Close]:
            for ids in in_batches(self._among(unretried, is_found=False)):
                await self.proposer.propose((Close(ids, BY, WAS_CLOSED),))

    async def _end(self, found: Iterable[Ids]) -> int:
        count = 0
        for ids in in_batches(found):
            await self.claims.close(ids, Result.DONE, Revive(ids, BY))
            await self.proposer.propose(
                (Rule(ids, Verdict.EXECUTED, BY, "its place in the task log was passed"),)
            )
            count += len(ids)
        return count

    async def _end_finished(self) -> int:
        """Resolves the tasks in doubt that the history shows as finished. Returns how many. A key may be used
        again after some weeks, so an attempt from before the submit says nothing.

        Does nothing with the embedded log, because the log's copy lacks the tasks that these attempts have
        submitted."""
        if self.finished is None or not self.is_log_shared:
            return 0
        before = self.ledger.counts().suspect
        for asked in in_batches(run.ids for run in self.ledger.suspects(None, before)):
            try:
                attempts = await self.finished(asked)
            except (HistoryAway, SearchTooLong) as error:
                _log.warning("the history cannot tell which of the tasks in doubt have finished: %s", error)
                break
            done = {
                task
                for ids, ended_ms in attempts
                for part, _, submitted_ms in cut(ids, self._submitted_ms.spans(ids))
                if submitted_ms and submitted_ms <= ended_ms
                for task in part
            }
            if ids := ids_of(task for task in asked if task in done):
                reason = "the history has an attempt that finished"
                await self.proposer.propose((Rule(ids, Verdict.EXECUTED, BY, reason),))
        return before - self.ledger.counts().suspect

    async def _hold_missing(self) -> int:
        count = 0
        after = None
        while runs := self.ledger.suspects(after, PAGE):
            after = list(runs[-1].ids)[-1]
            lost = [run.ids for run in runs if not run.suspect.held_by]
            for ids in in_batches(self._among(lost, is_found=False)):
                await self.claims.hold(ids, HELD_WITHOUT_MESSAGE, WAS_MISSING)
                count += len(ids)
        return count

    async def _cancel_missing_with_permits(self, partitions: Sequence[int], lost: UnrecordedTime) -> None:
        def missing() -> list[Ids]:
            return list(in_batches(self._among([ids_of(self.ledger.values.permits)], is_found=False)))

        if missing():  # they may be among the stored tasks that were not due
            async for _ in self._read(
                StoreCursor(PAGE, partitions, WaitRow(lost.due_ms, 0, 0), WHEN_RESUMED_MS)
            ):
                pass
        for ids in missing():
            await self.proposer.propose((Cancel(ids, BY), Close(ids, BY, NOT_IN_LOG)))

    # --- which tasks the log has -----------------------------------------------------------------------------

    def _find(self, found: Iterable[Ids]) -> None:
        for ids in found:
            self._found.add(ids, 0)
            outcomes = [(span.count, span.outcome) for span in self.ledger.classify(ids)]
            for part, _, outcome in cut(ids, outcomes):
                if outcome is Outcome.DEAD:
                    self._found_dead.set(part, True)

    def _unparked(self, some: Iterable[Ids]) -> Iterator[Ids]:
        for ids in some:
            yield from (part for part, _, is_parked in cut(ids, self._parked.spans(ids)) if not is_parked)

    def _among(self, some: Iterable[Ids], *, is_found: bool) -> Iterator[Ids]:
        """Yields those of the tasks that still wait somewhere in the log, or the others."""
        for ids in some:
            yield from (part for part, _, waits in cut(ids, self._found.spans(ids)) if waits == is_found)


def _note_place(unretried: RunMap[bool], dead: Ids, item: Fetched) -> None:
    """Notes for each task whether its only place so far is that of its submit. A retry adds a place, and the log
    may have deleted the first one by now."""
    is_of_submit = 0 < item.stored_ms <= item.batch.submitted_ms + SUBMIT_MS_MAX
    for part, _, before in list(cut(dead, unretried.spans(dead))):
        unretried.set(part, is_of_submit and before is None)


def _park(tasks: Sequence[ParkedTask], log: TaskLog) -> None:
    log.park(tasks)
