"""Moves the due time of a delayed task, exactly: the task runs by its new time and never by the old one.

Any node can do it. The difficulty: near its old due time the message may already be in the memory of some node,
where it waits for its turn. So:

1. ``Hold``: for HOLD_MS the ledger grants nobody the task. This is repeated until the reschedule ends. The ledger's
   answer says whether the task had started. The hold replaces the delay of a retry. If another reschedule of the
   task is at work, this one waits for its turn, and begins anew.
2. The log notes that a reschedule has begun, for a later recovery (node/recovery/reschedules.py). Then the task's
   row in the log's store gets the new time, durably. A task without a row (it is due soon, or was not read yet)
   gets one. A node that finds the task in its queue looks for a row before it starts the task
   (node/coordinator/waiting/row_look_ups.py). If a row's time has changed since before the first step, the
   reschedule may have stalled and lost its turn. It leaves that row as it is, and begins anew. If its
   hold may have let the task start earlier, it no longer answers that nothing was changed.
3. Every node with a live session forgets which delayed tasks it has fetched, and confirms it when no claim for them
   is under way. The reschedule waits for a node that does not answer until that node's lease has ended. A node that
   opens a session later reads the new time. The ``barrier`` before this step makes all earlier sessions known here.
   If a node has meanwhile written the later time of a former reschedule into the row, this one begins anew.
4. The hold is taken back. The ledger's answer says once more that the task has not started. That answer is valid
   only if the hold never ran out meanwhile.

A task that joins its queue when it is due (``then="enqueue"``) may have been appended to the queue while its
row was moved. A log that cannot do both atomically (Kafka) may then have the row and the copy in the queue.
This is checked before the fourth step: if the task is in its queue, the row is deleted, and the answer is
that the task is not delayed.

A task that was cancelled and retried is in the log twice, and each copy needs a row. So the reschedule first waits
until the leader has appended the second copy (node/leader/task_requeuer.py). A former leader may append a third one
at any time. So the fourth step also tells the ledger the new time (raft/ledger/steering.py).

If the node crashes before the second step, the task starts up to HOLD_MS late. If it crashes later, the task is
rescheduled. Every step may be repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

import msgspec
from attrs import define

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import (
    WaitsFor,
)
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import DUE_MS_MAX, DUE_RULE, duration_text, wall_ms
from oncekeeper.node.api import ApiError, NodeApi, OutcomeUnknown, PeerUnreachable, Unavailable, fresh
from oncekeeper.node.coordinator.waiting.delay_rules import is_far_retry
from oncekeeper.node.operations.cancel import refusal, too_late
from oncekeeper.node.operations.forgotten_keys import may_be_forgotten, remembered_since_ms
from oncekeeper.node.operations.reschedule_rows import (
    FoundCopies,
    MovedRows,
    due_message,
    find_copies,
    has_time,
    move_rows,
    note_reschedule,
    waits_for,
    was_forwarded,
)
from oncekeeper.node.views.task.state import PENDING, ledger_state
from oncekeeper.raft.ledger.answers import Answer, Answered, Outcome
from oncekeeper.raft.ledger.commands import Command, Hold
from oncekeeper.raft.ledger.ledger import Ledger

HOLD_MS = 5_000
PROPOSE_MS = 5_000
TELL_S = 14.0  # above a session's timeout
TELL_PAUSE_S = 0.1
ASK_PEER_MS = 1_500
ANSWER_PEER_MS = ASK_PEER_MS - 300  # the rest is for the network's round trip
MAY_BE = "it may or may not be rescheduled; ask again, it is safe"


class Rescheduled(msgspec.Struct, frozen=True):
    """The task runs by its new time, and by no other."""


class NoSuchTask(msgspec.Struct, frozen=True):
    pass


class NotDelayed(msgspec.Struct, frozen=True):
    """The task waits for its turn or for a worker, not for a time."""


class TooLate(msgspec.Struct, frozen=True):
    """The ledger says that the task has started or ended."""

    outcome: Outcome


class Untold(msgspec.Struct, frozen=True):
    """These nodes did not answer, so the task may still start by its old time. Asking again is safe."""

    nodes: frozenset[str]


class Overdue(msgspec.Struct, frozen=True):
    """The hold ended before we did, only some rows were moved, or we were overtaken under the hold and could not
    finish. So the task may have started, by its old time or its new one. Asking again is safe."""


Refused = NoSuchTask | NotDelayed | TooLate
Result = Rescheduled | Refused | Untold | Overdue
Propose = Callable[[tuple[Command, ...], int], Awaitable[tuple[Answer, ...]]]

_IF_ENDED: Mapping[str, Refused] = {
    "executed": TooLate(Outcome.EXECUTED),
    "dead": TooLate(Outcome.DEAD),
    "cancelled": TooLate(Outcome.CANCELLED),
}
"""The answer for an ended task, by its state in the ledger. The refusal must not be left to the ``Hold``, because
the ledger may forget the task just before that command. With a new time it would then run again."""


# --- what people ask for ----------------------------------------------------------------------------------------


async def reschedule(node: NodeApi, task_id: TaskId, due_ms: int) -> str:
    """Lets a delayed task run at another time. Returns its new state: "delayed", or "waiting" if the time has come.

    Raises ApiError if the task cannot be rescheduled, Unavailable if nothing was changed, and OutcomeUnknown if the
    task may or may not be rescheduled. Asking again is safe.
    """
    now_ms = wall_ms()
    if due_ms > now_ms + DUE_MS_MAX:
        raise ApiError(400, f"due: {DUE_RULE}", "due")
    await fresh(node)
    await _refuse_near_retry(node, task_id, due_ms - now_ms)

    async def tell(name: str, partitions: frozenset[int]) -> bool:
        if name == node.identity.node:
            return await node.delays_changed(partitions, ASK_PEER_MS)
        body = {"partitions": sorted(partitions)}
        try:
            answer = await node.ask_peer(name, "POST", "/v1/delays/changed", body, timeout_ms=ASK_PEER_MS)
        except PeerUnreachable:
            return False
        return answer.status == 200 and bool(answer.body.get("clear"))

    steps = Rescheduler(
        node.ledger,
        propose=node.propose,
        barrier=node.barrier,
        with_log=node.with_log,
        tell=tell,
        wall_ms=wall_ms,
        has_rule=lambda batch: bool(batch.per or node.handlers.get(batch.handler, batch).per),
    )
    try:
        result = await steps.reschedule(task_id, due_ms)
    except Unsent as error:
        raise Unavailable(str(error)) from error
    except UnknownAppend as error:
        raise OutcomeUnknown(f"{MAY_BE}: {error}") from error
    match result:
        case Rescheduled():
            return "delayed" if due_ms > now_ms else "waiting"
        case Untold(nodes):
            names = ", ".join(sorted(nodes))
            raise OutcomeUnknown(f"{MAY_BE}: no answer from {names}, which may start it at its old time")
        case Overdue():
            raise OutcomeUnknown(
                f"{MAY_BE}: it may have started meanwhile, at its old time or at the new one"
            )
        case _:
            raise _why_not(node, task_id, result)


async def _refuse_near_retry(node: NodeApi, task_id: TaskId, delay_ms: int) -> None:
    """A retry with a short delay waits in a node's memory. No row of the store can bring it forward there."""
    standing = node.ledger.describe(task_id)
    left_ms = standing.due_ms - node.ledger.now_ms if standing.why == "retry" else 0
    if left_ms <= HOLD_MS:
        return
    rows = await node.with_log(lambda log: log.delays.find(task_id))
    if any(row.due_ms > wall_ms() and row.reason is WaitsFor.TIME for row in rows):
        return
    if rows and delay_ms >= left_ms:
        return  # the node asks the store again before it starts the retry
    if is_far_retry(left_ms):
        why = "its attempt has only just failed, or its queue is paused: ask again later"
    else:
        why = f"its retry is due in {duration_text(left_ms // 1000 * 1000)}, which is too soon to move it"
    raise ApiError(
        409, f"cannot reschedule: {why}", outcome="not delayed", state="delayed", id=id_text(task_id)
    )


def _why_not(node: NodeApi, task_id: TaskId, refused: Refused) -> ApiError:
    match refused:
        case NoSuchTask():
            return ApiError(404, f"no task {id_text(task_id)} is known", "id")
        case TooLate(outcome):
            return refusal(node, task_id, outcome, "reschedule")
        case NotDelayed():
            state = ledger_state(node.ledger, task_id)
            if node.ledger.describe(task_id).into is not None:
                return refusal(node, task_id, Outcome.MERGED, "reschedule")
            if state not in PENDING:
                return too_late(state, task_id, "reschedule")
            why = "cannot reschedule: it waits for its turn in its queue, because it is due already"
            if (permit := node.ledger.values.permits.get(task_id)) is not None and permit.due_ms > wall_ms():
                why = "cannot reschedule: its debounce decides when it starts"
            return ApiError(409, why, outcome="not delayed", state=state, id=id_text(task_id))


# --- the steps --------------------------------------------------------------------------------------------------


class WithLog(Protocol):
    def __call__[T](self, work: Callable[[TaskLog], T], /) -> Awaitable[T]: ...


@define(eq=False, slots=False)
class Rescheduler:
    """``propose`` and ``barrier`` take a timeout in milliseconds and raise what NodeApi's methods raise.

    ``tell(node, partitions)`` tells a node, also this one, that delayed tasks of these partitions were moved.
    It returns True if the node confirmed that it has no claim for them under way (NodeApi.delays_changed).
    """

    _ledger: Ledger
    _propose: Propose
    _barrier: Callable[[int], Awaitable[None]]
    _with_log: WithLog
    _tell: Callable[[str, frozenset[int]], Awaitable[bool]]
    _wall_ms: Callable[[], int]
    _has_rule: Callable[[TaskBatch], bool] = lambda batch: bool(batch.per)
    """Whether the task waits in the line of its value when it is due."""

    async def reschedule(self, task_id: TaskId, due_ms: int) -> Result:
        """Takes all steps. Raises Unavailable, Unsent or LogUnusable if nothing was changed.

        Raises OutcomeUnknown or UnknownAppend if the task may be rescheduled. Asking again is safe.
        """
        was_overtaken = False
        for _ in range(round(TELL_S / TELL_PAUSE_S)):
            try:
                result = await self._in_turn(task_id, due_ms)
            except _NotOurTurn:
                pass
            except _Overtaken:
                was_overtaken = True
            except Unavailable, Unsent, LogUnusable:
                if was_overtaken:
                    return Overdue()
                raise
            else:
                is_refused = isinstance(result, Refused) and result != TooLate(Outcome.CANCELLED)
                return Overdue() if was_overtaken and is_refused else result
            await asyncio.sleep(TELL_PAUSE_S)
        if was_overtaken:
            return Overdue()
        raise Unavailable("another reschedule of the task is still at work: ask again")

    async def _in_turn(self, task_id: TaskId, due_ms: int) -> Result:
        standing = self._ledger.describe(task_id)
        was_freed = standing.state == "waiting" and standing.why != "held"
        if was_freed:
            await self._until_appended(task_id)
        known = await self._with_log(lambda log: find_copies(log, task_id, was_freed))
        if self._if_ended(task_id, known) is not None:
            # The ledger here may be behind, so wait until it has caught up. Otherwise a task that has just run
            # would be taken for one that the ledger has forgotten, and one that was just retried for an ended one.
            await self._barrier(PROPOSE_MS)
        if (refused := self._refused(task_id, known)) is not None:
            return refused
        standing = self._ledger.describe(task_id)
        awaits_retry = standing.why == "retry" and standing.due_ms > self._ledger.now_ms
        # After overlapping reschedules, a task may be in its line although the ledger has a later time for it. It
        # holds back its value until then anyway, so an earlier time can only help. The hold changes the ledger's
        # time, so this is read before. A call that is repeated finds its own time there.
        former_ms = self._ledger.rescheduled_to_ms(task_id)
        is_brought_forward = max(due_ms, self._wall_ms()) <= former_ms

        def has_permit() -> bool:
            return not is_brought_forward and self._has_unused_permit(task_id)

        def is_in_line(log: TaskLog) -> bool:
            """Whether the task's time has come, and it has joined the line of its value. It may get the value's
            permit at any moment then, also under a hold, and would keep it until its new time."""
            if awaits_retry or is_brought_forward:
                return False
            due = due_message(log, task_id, known, self._wall_ms())
            return due is not None and self._has_rule(due)

        def keep(log: TaskLog) -> MovedRows:
            if is_in_line(log):  # since the first look
                return MovedRows(frozenset(row.partition for row in log.delays.find(task_id)))
            note_reschedule(log, self._ledger.now_ms)
            return move_rows(log, known, task_id, due_ms)

        if has_permit() or await self._with_log(is_in_line):
            return NotDelayed()
        hold = _Hold(self._ledger, self._propose, task_id, due_ms)
        try:
            if (late := await hold.take()) is not None:
                return late
            if has_permit():
                # It became due before the hold began. With a new time, it would hold back its value until then.
                ended = await hold.give_back()
                return ended if isinstance(ended, TooLate) else NotDelayed()
            return await self._under(hold, keep, task_id, due_ms, former_ms)
        except Exception:
            await hold.drop()
            raise
        finally:
            hold.stop()

    async def _until_appended(self, task_id: TaskId) -> None:
        """Waits until the task is no longer parked. A copy that is appended later would run by its old time."""
        for _ in range(round(TELL_S / TELL_PAUSE_S)):
            if not await self._with_log(lambda log: log.find_parked(ids_of([task_id]))):
                return
            await asyncio.sleep(TELL_PAUSE_S)
        raise Unavailable("the task was retried, and is not in the log again yet: ask again")

    def _refused(self, task_id: TaskId, known: FoundCopies) -> Result | None:
        """Refuses a task that is not delayed before any command is proposed for it."""
        if known.is_delayed:
            return self._if_ended(task_id, known)
        is_known = known.places or self._ledger.describe(task_id).state not in ("new", "unallocated")
        return NotDelayed() if is_known else NoSuchTask()

    def _if_ended(self, task_id: TaskId, known: FoundCopies) -> Refused | None:
        """Returns the refusal for a task that has ended, or may have run before the ledger's memory begins."""
        state = self._ledger.describe(task_id).state
        if state != "new":
            return _IF_ENDED.get(state)
        if known.is_passed:
            return NoSuchTask()  # it has ended, so the ledger has forgotten it
        since_ms = remembered_since_ms(self._ledger, self._wall_ms())
        is_old = any(may_be_forgotten(task_id, each.batch, since_ms) for each in known.open_places)
        # Its owner puts so old a task in doubt. But it would take our row as proof that the task has not run.
        return NotDelayed() if is_old and not known.row_times else None

    def _has_unused_permit(self, task_id: TaskId) -> bool:
        return (permit := self._ledger.values.permits.get(task_id)) is not None and not permit.was_claimed

    async def _under(
        self, hold: _Hold, keep: Callable[[TaskLog], MovedRows], task_id: TaskId, due_ms: int, former_ms: int
    ) -> Result:
        """Takes steps 2 to 4. ``former_ms``: the time that the ledger had for the task before the hold; 0: none."""
        # The hold lowers a later time in the ledger, and ends the delay of a retry. A retry has a fence.
        may_start_earlier = (
            self._ledger.rescheduled_to_ms(task_id) == max(1, due_ms)
            or self._ledger.describe(task_id).fence > 0
        )
        kept = await self._with_log(keep)
        if kept.is_overtaken or not kept.stands:
            late = await hold.give_back()
            await asyncio.gather(*(self._tell(name, kept.partitions) for name in sorted(self._live())))
            if kept.stands:
                return Overdue()  # some rows have our time, so no answer may say that nothing was changed
            if kept.is_overtaken:
                raise _Overtaken if may_start_earlier else _NotOurTurn
            return late if isinstance(late, TooLate) else NotDelayed()
        try:
            await self._barrier(PROPOSE_MS)
            if self._ledger.describe(task_id).state == "cancelled":
                # The cancel may have looked for rows before we wrote ours. A later cancel finds them.
                await self._with_log(lambda log: log.delays.drop(kept.places))
            if silent := await self._untold(kept.partitions):
                return Untold(silent)  # they cannot start the task before the hold has run out
            # A node that finds a task due before the ledger's time writes that time into its row. It may have begun
            # to do so before our hold, and has finished now that it was told.
            if former_ms > due_ms and await self._with_log(lambda log: has_time(log, task_id, former_ms)):
                await hold.give_back()
                raise _Overtaken
            # A task that was claimed before may be a dead letter that was retried, and then it is in its queue.
            may_stand_in_queue = kept.takes_turn or self._ledger.describe(task_id).fence > 0
            waits_for_it = await self._with_log(
                lambda log: (
                    not (may_stand_in_queue or was_forwarded(log, task_id))
                    or waits_for(log, task_id, due_ms, self._wall_ms())
                )
            )
            late = await hold.give_back(is_moved=waits_for_it)
        except (Unavailable, Unsent, LogUnusable) as error:
            raise OutcomeUnknown(f"it was moved, and not everybody knows: {error}") from error
        if isinstance(late, TooLate) and late.outcome is not Outcome.CANCELLED:
            # It started under our hold, so another reschedule of the same task has taken the hold back. Our new
            # time is already stored, so we must not answer "refused", which means that nothing was changed.
            return Overdue()
        return late or (Rescheduled() if waits_for_it else NotDelayed())

    def _live(self) -> set[str]:
        return {session.node for session in self._ledger.sessions.values() if session.consumes}

    async def _untold(self, partitions: frozenset[int]) -> frozenset[str]:
        """Tells all nodes with a live session. Returns those that did not confirm it within TELL_S."""
        told: set[str] = set()
        until = asyncio.get_running_loop().time() + TELL_S
        while True:
            missing = sorted(self._live() - told)
            if not missing or asyncio.get_running_loop().time() > until:
                return frozenset(missing)
            answers = await asyncio.gather(*(self._tell(name, partitions) for name in missing))
            told.update(name for name, clear in zip(missing, answers, strict=True) if clear)
            if not all(answers):
                await asyncio.sleep(TELL_PAUSE_S)


class _NotOurTurn(Exception):
    """Another reschedule of the task is at work, or has come in between. Nothing was changed."""


class _Overtaken(Exception):
    """Somebody else has moved the row. But our hold may have lowered the ledger's time for the task, or ended the
    delay of its retry, so the task may now start earlier."""


class _Hold:
    """Keeps the ledger from granting a task. Each command holds for HOLD_MS of ledger time and is repeated until
    the reschedule ends. So if this node dies, the task is late by HOLD_MS at most."""

    def __init__(self, ledger: Ledger, propose: Propose, task_id: TaskId, due_ms: int) -> None:
        self._ledger = ledger
        self._propose = propose
        self._task_id = task_id
        self._due_ms = max(1, due_ms)
        self._turn = 0  # its number, once the ledger has given one
        self._until_ms = 0
        self._ran_out = False
        self._ended = asyncio.Event()
        self._renewing: asyncio.Task[None] | None = None

    async def take(self) -> TooLate | None:
        late = await self._ask(HOLD_MS)
        if late is None and self._ledger.describe(self._task_id).due_ms > self._ledger.now_ms + HOLD_MS:
            # It waits for a retry. If the ledger kept that time, a node that fetches the task by its new time would
            # be told to wait, and would move the row back.
            late = await self._ask(HOLD_MS, ends_retry_delay=True)
        if late is None:
            self._renewing = asyncio.get_running_loop().create_task(self._renew())
        return late

    async def give_back(self, is_moved: bool = False) -> TooLate | Overdue | None:
        """Returns None if the task has not started and could not have started since ``take``."""
        self.stop()
        if self._renewing is not None:
            await self._renewing  # a renewal that is applied after the next command would hold the task again
        return await self._ask(0, is_moved=is_moved) or (Overdue() if self._ran_out else None)

    async def drop(self) -> None:
        """Takes the hold back after an error, if the ledger can be reached."""
        if self._renewing is not None:
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self.give_back()

    def stop(self) -> None:
        """Renews the hold no more, so that it runs out."""
        self._ended.set()

    async def _renew(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HOLD_MS / 3000):
                    await self._ended.wait()
                return
            with contextlib.suppress(Unavailable, OutcomeUnknown):  # if the hold runs out, _ask() notices it
                await self._ask(HOLD_MS)

    async def _ask(
        self, hold_ms: int, ends_retry_delay: bool = False, is_moved: bool = False
    ) -> TooLate | None:
        # This replica may be behind. So its clock before the command is at most the time at which the command is
        # applied, and its clock afterwards is at least that time.
        until_ms = self._ledger.now_ms + hold_ms
        ids = ids_of([self._task_id])
        hold = Hold(ids, hold_ms, self._due_ms if hold_ms or is_moved else 0, self._turn)
        holds = (
            (Hold(ids, 0, turn=self._turn), hold) if ends_retry_delay else (hold,)
        )  # one proposal, so no claim comes between
        *_, answer = await self._propose(holds, PROPOSE_MS)
        if not isinstance(answer, Answered):
            raise Unavailable(f"the ledger refused to hold it: {answer!r}")
        outcome = answer.spans[0].outcome
        if outcome is Outcome.HELD and not self._until_ms:
            raise _NotOurTurn
        if outcome in (Outcome.HELD, Outcome.STALE):  # HELD: we began before the ledger had version 8
            self._ran_out = True
            return None
        if outcome is not Outcome.SETTLED:
            return TooLate(outcome)
        self._turn = answer.spans[0].fence
        if self._until_ms and self._ledger.now_ms >= self._until_ms:
            self._ran_out = True
        if hold_ms:
            self._until_ms = until_ms
            if self._ledger.describe(self._task_id).due_ms < until_ms:
                self._ran_out = True  # another reschedule of the same task has taken the hold back
        return None
