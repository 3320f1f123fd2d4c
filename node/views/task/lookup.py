"""Collects all that is known of one task, from the log, the ledger and every node's history.

The test kit uses ``basic_facts``. ``gather`` adds what only a running cluster knows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from oncekeeper.dedup.first_submits import ARGUMENTS_BYTES
from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.fingerprints import shown_submitter
from oncekeeper.log.locating import Whereabouts, locate_one, parked_messages
from oncekeeper.log.port import EndedTask, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import after_texts
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import decode_refused
from oncekeeper.node.api import ApiError, LedgerAndLog, NodeApi, fresh
from oncekeeper.node.coordinator.waiting.delay_rules import far_retry_end_ms
from oncekeeper.node.fan_out import faults_of
from oncekeeper.node.history.model import EventKind
from oncekeeper.node.telemetry.notes import recovery_in
from oncekeeper.node.telemetry.stall import OF_OUTBOX
from oncekeeper.node.views.task.dependencies import Dependencies
from oncekeeper.node.views.task.histories import (
    TaskHistory,
    database_history,
    joined_histories,
    local_history,
    peer_histories,
)
from oncekeeper.node.views.task.limits_of_task import limit_in_the_way, limits_of
from oncekeeper.node.views.task.paused_task import paused_task_before
from oncekeeper.node.views.task.served_queues import unserved_queues
from oncekeeper.node.views.task.state import (
    FINAL,
    PENDING,
    ShownState,
    circumstances_of,
    ledger_left_ms,
    ledger_state,
    state_in_history,
    state_in_log,
    status_of,
)
from oncekeeper.node.views.task.task_facts import Facts, LogEntryRef, lead_of, with_lead
from oncekeeper.node.views.task.value_of_task import value_of
from oncekeeper.raft.ledger.absences import deadline_ms
from oncekeeper.runs.names import is_of_older_run
from oncekeeper.worker.messages import HandlerInfo

LETTERS_SEARCHED = 200


async def gather(node: NodeApi, task_id: TaskId, *, scan: bool = True, ended: bool = False) -> Facts:
    """Collects what all nodes know of a task. Raises ApiError 404 if no node knows the id.

    ``scan``: whether a log without an index is searched for the task's message. ``ended``: whether it is also
    searched if the task has ended. Only such a thorough question also searches the line of a waiting task's value,
    which would cost too much for programs that poll."""
    facts = await _own_facts(node, task_id, scan, searches_line=ended)
    if ended and facts.batch is None and facts.refused is None and facts.state in FINAL:
        facts = await _with_ended_message(node, facts)
    if (lead := lead_of(facts)) is None:
        return facts
    try:
        return with_lead(facts, await _own_facts(node, lead, scan))
    except ApiError:  # nothing is left of the lead, so only the task's own story can be told
        return facts


async def _with_ended_message(node: NodeApi, facts: Facts) -> Facts:
    firsts = node.ledger.firsts
    first = firsts.bound.get(facts.id) or firsts.of_executed(facts.id)
    times_ms = [each.claimed_ms for each in facts.attempts] + [each.at_ms for each in facts.events]
    task = EndedTask(
        facts.id,
        queue=facts.attempts[0].queue if facts.attempts else "",
        stored_by_ms=min(filter(None, times_ms), default=facts.now_ms),
        arguments=first and first[:ARGUMENTS_BYTES],
    )
    try:
        batch = await node.with_log(lambda log: log.ended_task(task))
    except LogUnusable:
        return facts  # the rest is still worth an answer
    return facts if batch is None else _with_message(facts, batch)


def _with_message(facts: Facts, batch: TaskBatch) -> Facts:
    return replace(
        facts,
        batch=batch,
        is_missing=False,
        handler=batch.handler,
        queue=batch.queue,
        queues=facts.queues | {batch.queue},
        key=batch.keys[0] if batch.keys else "",
        submitted_ms=batch.submitted_ms,
        submitted_by=shown_submitter(batch),
        # A reschedule leaves the message as it is, and its time is forgotten soon after the task's end.
        due_ms=batch.due_ms if facts.state in FINAL else facts.due_ms or batch.due_ms,
        after=tuple(after_texts(batch.after)),
    )


def refused_submits(task_id: TaskId, log: TaskLog) -> list[TaskId]:
    """Returns those of the newest dead letters that stand for later submits of this task's key."""
    newest = log.parked_before("dead", 2**62, LETTERS_SEARCHED) if isinstance(task_id, bytes) else []
    return [
        letter.id
        for _, letter in newest
        if (refused := decode_refused(letter.message)) is not None and task_id in refused.ids.keys
    ]


async def _own_facts(node: NodeApi, task_id: TaskId, scan: bool, *, searches_line: bool = False) -> Facts:
    async def ours() -> tuple[Whereabouts, bool, TaskHistory]:
        # In this order, the ledger knows the end of a task that the log's position has passed, and the history has
        # the decisions that the ledger has applied.
        ask = node.with_log if scan else node.read_log
        found = await ask(partial(locate_one, task_id, scan=scan))
        if not scan and found.parked and node.ledger.describe(task_id).state == "new":
            # The ledger has forgotten it, so only a search tells whether it was submitted again.
            found = await node.with_log(partial(locate_one, task_id))
        return found, await fresh(node), await local_history(node, task_id)

    (found, is_fresh, own), (others, silent), (old, away) = await asyncio.gather(
        ours(), peer_histories(node, task_id), database_history(node, task_id)
    )
    live = [own, *others]
    history = joined_histories([own, *others, old])
    progress = next((each.progress for each in live if each.progress), None)
    claimed_ms = max(each.claimed_ms for each in live)
    # The worker knows more than the node that follows the task, which may have changed or be down.
    if (told := await node.remote_progress(task_id)) is not None and told.held_ms is not None:
        progress = told.progress
        claimed_ms = max(1, wall_ms() - told.held_ms)
    # This reads the ledger last. So its state is never older than what the nodes have answered.
    facts = await basic_facts(
        node,
        task_id,
        found,
        history,
        node.handlers,
        wall_ms(),
        is_stale=not is_fresh,
        searches_line=searches_line,
    )
    if facts is None:
        raise ApiError(404, f"no task {id_text(task_id)} is known{_perhaps_in_outbox(node, task_id)}", "id")
    queue = facts.queue
    handler = facts.handler
    info = node.handlers.get(facts.handler)
    run_doubt = node.ledger.run_doubt
    is_anywhere = found.entries or found.rows or found.parked or any(each.now for each in live)
    was_in_doubt = any(event.kind is EventKind.SUSPECTED for event in facts.events)
    has_no_run = facts.standing.state == "executed" and not facts.attempts  # a recovery may have ended it
    return replace(
        facts,
        is_missing=scan and not is_anywhere and await _would_be_found(node, facts.standing.state),
        activities=tuple(each.activity for each in live if each.now),
        unreachable=tuple(sorted(silent | away)),
        faults=faults_of(silent),
        is_diskless=node.identity.diskless,
        no_container=node.identity.stands_in,
        awaited_recovery=recovery_in(node.local_status().notes) if node.identity.diskless else "",
        awaits_trust=run_doubt.is_open and is_of_older_run(facts.key, run_doubt.before_ms),
        is_pulled=info is not None and info.kind == "pulled",
        expires_ms=info.expires_ms if info is not None else 0,
        expires_from_ms=max(
            node.ledger.expires_from_ms(task_id),
            node.ledger.values.expires_from_ms(task_id),
            far_retry_end_ms(node.ledger, task_id, wall_ms()) if facts.batch and facts.batch.due_ms else 0,
        ),
        runs_apart=node.ledger.pasts(ids_of([task_id]))[0][1].runs_apart,
        queue_unserved=bool(queue) and queue in unserved_queues(node, {queue}),
        lacks_worker=node.lacks_worker(queue, handler) if handler else "",
        recovery=await node.with_log(_recovery) if was_in_doubt or has_no_run else (0, 0),
        now_ms=wall_ms(),
        claimed_ms=claimed_ms,
        progress=progress,
        doubt_in_ms=_doubt_in_ms(node, task_id),
    )


async def _would_be_found(node: NodeApi, state: str) -> bool:
    """Whether a search of the log finds the message of a task in this state of the ledger, unless it is gone. A
    dead letter is parked. A cancelled task is behind the committed position, where only an index looks."""
    if state == "cancelled":
        return await node.with_log(lambda log: log.costs.has_index)
    return state in ("suspect", "waiting", "dead")


async def basic_facts(
    node: LedgerAndLog,
    task_id: TaskId,
    found: Whereabouts,
    history: TaskHistory,
    handlers: Mapping[str, HandlerInfo],
    now_ms: int,
    *,
    is_stale: bool = False,
    searches_line: bool = True,
) -> Facts | None:
    """Returns None if nothing is known of the task. ``is_stale``: the ledger may be behind. ``searches_line``:
    whether the log is searched for an earlier task of its value in a paused queue."""
    ledger = node.ledger
    batch = found.message
    dependencies = Dependencies(node)
    before = None
    if batch is not None and batch.after and ledger_state(ledger, task_id) in PENDING:
        await dependencies.load([batch])
        before = await dependencies.awaited(batch, now_ms)
    paused = await paused_task_before(node, found) if searches_line else None
    known = circumstances_of(found)._replace(
        dependency=dependencies.reason(batch), if_new=_state_if_new(found, history, is_stale)
    )
    status = status_of(ledger, task_id, known, now_ms)
    standing = ledger.describe(task_id)
    if status.state is ShownState.UNKNOWN and batch is None and not history.events:
        return None
    copies = [*parked_messages(found.parked), *(entry.batch for entry in found.entries)]
    refused = decode_refused(found.parked[0].message) if found.parked and batch is None else None
    copies += [] if refused is None else [refused]
    due_in_ms = max(ledger_left_ms(ledger, standing.due_ms, now_ms), status.due_ms - now_ms)
    facts = Facts(
        id=task_id,
        state=status.state,
        reason=status.reason,
        standing=standing,
        late_effect=ledger.late_effect(task_id),
        # A row loses its time when the task waits for something else. The ledger still has that of a reschedule.
        due_ms=0 if status.state in FINAL else status.due_ms or ledger.expires_from_ms(task_id),
        due_in_ms=max(0, due_in_ms) if status.state is ShownState.DELAYED else 0,
        queues=frozenset([*(each.queue for each in copies), *(each.queue for each in history.attempts)]),
        places=tuple(
            LogEntryRef(each.partition, each.offset, found.is_passed(each)) for each in found.entries
        ),
        parked=found.parked[0].kind if found.parked else "",
        parked_reason=found.parked[0].reason if found.parked else "",
        attempts=history.attempts,
        events=history.events,
        stale=is_stale,
        refused=refused,
    )
    if batch is None:
        return facts
    info = handlers.get(batch.handler)
    is_waiting = status.state is ShownState.WAITING
    return replace(
        _with_message(facts, batch),
        before=before if status.state in PENDING else None,
        on_doubt=info.on_doubt if info is not None else "",
        lacks_handler=info is None and bool(handlers),
        queue_paused=ledger.paused(batch.queue),
        limit=limit_in_the_way(ledger, batch.queue, batch.handler),
        limits=limits_of(ledger, batch.queue, batch.handler) if is_waiting else (),
        value=value_of(ledger, batch, handlers, is_waiting and before is None, now_ms, paused),
    )


def _state_if_new(found: Whereabouts, history: TaskHistory, is_stale: bool) -> ShownState:
    if found.current is None and history.events and history.events[-1].what == "closed":
        return ShownState.CANCELLED
    if (state := state_in_log(found)) is not ShownState.UNKNOWN:
        return state
    return ShownState.WAITING if is_stale and found.entries else state_in_history(history.attempts)


def _perhaps_in_outbox(node: NodeApi, task_id: TaskId) -> str:
    if isinstance(task_id, bytes) and any(stall.cause in OF_OUTBOX for stall in node.local_status().stalls):
        return "; it may be among the tasks that are stuck in the outbox: oncekeeper attention"
    return ""


def _recovery(log: TaskLog) -> tuple[int, int]:
    """Returns the ledger's last entry before its latest recovery, and the last entry of that recovery."""
    record = log.generation()
    return (0, 0) if record is None else record.recovery_entries


def _doubt_in_ms(node: NodeApi, task_id: TaskId) -> int:
    """Returns how soon a running task is in doubt, if its holder stays out of reach; 0 for other tasks."""
    ledger = node.ledger
    ((_, claim),) = ledger.claims(ids_of([task_id]))
    if claim is None or claim.session in node.reached_workers():
        return 0
    if (holder := ledger.absent.get(claim.session) or ledger.leases.get(claim.session)) is None:
        return 0
    return max(1, (deadline_ms(holder, claim) or holder.expires_ms) - ledger.now_ms)
