"""Looks up a task: its state, its attempts, its history and its result.

What is known of a task is spread over the log, the ledger and every node's history. ``gather`` collects it for
`oncekeeper task show`, for the story (node/views/task/why.py) and for programs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.errors import InvalidTask
from oncekeeper.log.delay_port import has_no_time
from oncekeeper.log.port import LOADED_AT_ONCE, KeyedLog, Located, ParkedTask, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import after_texts
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import decode_task
from oncekeeper.node.api import ApiError, NodeApi, ask_all, faults_of, fresh
from oncekeeper.node.coordinator.base.slices import is_delayed
from oncekeeper.node.coordinator.claimer import EXPIRED
from oncekeeper.node.history.model import Attempt, Ending, EventKind, HistoryAway, RecordedEvent
from oncekeeper.node.telemetry.stall import OF_OUTBOX
from oncekeeper.node.views.cluster.workers import doubt_in_ms
from oncekeeper.node.views.task.decisions import earliest
from oncekeeper.node.views.task.delayed_tasks import places_of, stored_due_ms, stored_places
from oncekeeper.node.views.task.flow_states import before_now
from oncekeeper.node.views.task.limits_of_task import limit_in_the_way, limits_of
from oncekeeper.node.views.task.merged_tasks import acting_for, recorded_lead
from oncekeeper.node.views.task.served_queues import unserved_queues
from oncekeeper.node.views.task.task_facts import Awaited, Facts, LogEntryRef, lead_of, with_lead
from oncekeeper.node.views.task.value_of_task import debounced_until, value_of
from oncekeeper.raft.ledger.commands import Outcome
from oncekeeper.raft.ledger.ledger import Ledger, TaskState
from oncekeeper.raft.ledger.value_table import LEAD_FAILED
from oncekeeper.submits.owned_records import is_note

# The ledger may know that a task is executed a moment before the node that ran it has written its history. So the
# result is asked for again after each of these pauses.
RESULT_PAUSES_MS = (50, 50, 100, 200, 400, 600, 600)
LEDGER_LAG_MS = 2000
"""The ledger's clock moves in steps, so it is always a little behind."""
CHAIN_MAX = 20
"""How many tasks of a chain are followed. Each costs a look into the log."""

DATABASE = "PostgreSQL"
"""How answers name the history database among the nodes that did not answer."""

BROUGHT_BACK = "brought back by hand"
"""A retry parks a copy of the message with this reason. Such a copy does not mean that the task is dead:
only the ledger knows that."""


class TaskHistory(msgspec.Struct, frozen=True):
    """What one node has recorded of one task. Nodes send it to each other as JSON."""

    attempts: tuple[Attempt, ...] = ()
    events: tuple[RecordedEvent, ...] = ()
    now: str = ""  # a sentence: what the node does with the task now
    progress: TaskProgress | None = None
    claimed_ms: int = 0  # if it runs on this node now


class FoundResult(msgspec.Struct, frozen=True):
    """The result of an executed task, or a note that says why it is not known."""

    known: bool
    body: bytes | None = None  # JSON; None if the handler returned nothing
    note: str = ""
    error: str = ""  # instead of a note: why the worker stored no result, in its words
    unreachable: tuple[str, ...] = ()  # nodes that may know the result and did not answer


def state_of(ledger: Ledger, task_id: TaskId, in_log: bool = True) -> str:
    """The state that people are shown. "unknown" if neither the ledger nor the log knows the task. A task that
    is merged now has the state of its lead (merged_tasks.py)."""
    acting = acting_for(ledger, task_id)
    standing = ledger.describe(acting)
    match standing.state:
        case "claimed":
            return "running"
        case "waiting":
            return "delayed" if standing.due_ms > ledger.now_ms else "waiting"
        case "new" | "unallocated":
            # Kafka does not find a merged task, because the position has passed it.
            return "waiting" if in_log or acting != task_id else "unknown"
        case other:
            return other


def true_due_ms(ledger: Ledger, task_id: TaskId, stored_ms: int) -> int:
    """Returns when a delayed task is due (epoch). The ledger's clock stands still while there is no majority, so a
    retry may be due later than its row in the store says."""
    standing = ledger.describe(task_id)
    left_ms = standing.due_ms - ledger.now_ms if standing.why in ("retry", "ruled") else 0
    due_ms = wall_ms() + left_ms
    return due_ms if left_ms > 0 and due_ms > stored_ms + LEDGER_LAG_MS else stored_ms


def is_dead_since(ledger: Ledger, task_id: TaskId, fence: int) -> bool:
    """Whether the attempt with this fence made the task a dead letter. If the task was retried, a later attempt
    may be the cause instead."""
    standing = ledger.describe(task_id)
    return standing.state == "dead" and standing.fence == fence


def ended_as(last: Attempt) -> str:
    """The state of a task that the ledger has forgotten, because it ended long ago."""
    states = {Ending.DONE: "executed", Ending.LAPSED: "executed", Ending.DEAD: "dead"}
    return states.get(last.ending, "waiting")


def is_forgotten_letter(
    places: Sequence[Located], parked: Sequence[ParkedTask], committed: Mapping[int, int], stored_ms: int
) -> bool:
    """Whether a task that the ledger does not know is a dead letter. Takes the answer of ``whereabouts``.

    The ledger forgets dead tasks after some weeks. Their messages stay parked until somebody retries them.
    """
    waits = stored_ms or any(place.offset >= committed.get(place.partition, 0) for place in places)
    return not waits and any(task.kind == "dead" and task.reason != BROUGHT_BACK for task in parked)


def state_in_log(log: TaskLog, task_id: TaskId) -> str:
    """Returns the state of a task that the ledger does not know: "waiting", "dead" or "unknown".

    A message below the committed position says only that the task has ended, and not how."""
    places, parked, committed, stored_ms = found = whereabouts(log, task_id)
    if is_forgotten_letter(*found):
        return "dead"
    is_ahead = any(place.offset >= committed.get(place.partition, 0) for place in places)
    return "waiting" if stored_ms or parked or is_ahead else "unknown"


# --- all that is known --------------------------------------------------------------------------------------


async def local_history(node: NodeApi, task_id: TaskId) -> TaskHistory:
    """What this node has recorded of a task, and what it does with the task now."""

    def recorded() -> tuple[tuple[Attempt, ...], tuple[RecordedEvent, ...]]:
        return tuple(node.records.attempts(task_id)), tuple(node.records.events(task_id))

    attempts, events = await asyncio.to_thread(recorded)  # it reads from the disk
    return TaskHistory(
        attempts, events, node.where(task_id), node.progress(task_id), node.claimed_ms(task_id)
    )


async def _database_history(node: NodeApi, task_id: TaskId) -> tuple[TaskHistory, dict[str, str]]:
    """Returns the task's history in PostgreSQL, which outlasts the nodes' files, or why PostgreSQL gave no
    answer."""
    database = node.history
    if database is None:
        return TaskHistory(), {}
    try:
        attempts = await database.ask(database.attempts, task_id)
        return TaskHistory(tuple(attempts), tuple(await database.ask(database.events, task_id))), {}
    except HistoryAway as error:
        return TaskHistory(), {DATABASE: str(error)}


async def recorded_attempts(node: NodeApi, task_id: TaskId) -> tuple[tuple[Attempt, ...], list[str]]:
    """Returns the attempts that any history has, and who gave no answer."""
    ours, (others, silent), (old, away) = await asyncio.gather(
        local_history(node, task_id), _ask_histories(node, task_id), _database_history(node, task_id)
    )
    return _united([ours, *others, old])[0], sorted(silent | away)


def _was_suspected(events: Iterable[RecordedEvent]) -> bool:
    return any(event.kind is EventKind.SUSPECTED for event in events)


def _recovery(log: TaskLog) -> tuple[int, int]:
    record = log.generation()
    return (0, 0) if record is None else record.recovery_entries


async def gather(node: NodeApi, task_id: TaskId) -> Facts:
    """Collects what all nodes know of a task. Raises ApiError 404 if no node knows the id."""
    facts = await _own_facts(node, task_id)
    if (lead := lead_of(facts)) is None:
        return facts
    try:
        return with_lead(facts, await _own_facts(node, lead))
    except ApiError:  # nothing is left of the lead, so only the task's own story can be told
        return facts


async def _own_facts(node: NodeApi, task_id: TaskId) -> Facts:
    async def ours() -> tuple[bool, TaskHistory]:
        # In this order, because this node records the ledger's decisions when it applies them.
        return await fresh(node), await local_history(node, task_id)

    (is_fresh, history), (histories, silent), (old, away), where = await asyncio.gather(
        ours(),
        _ask_histories(node, task_id),
        _database_history(node, task_id),
        node.with_log(lambda log: whereabouts(log, task_id)),
    )
    places, parked, committed, stored_ms = where
    attempts, events = _united([history, *histories, old])
    # The worker knows more than the node that follows the task, which may have changed or be down.
    told = await node.remote_progress(task_id)
    # Read the ledger last. Then its state is never older than what the nodes have answered.
    standing = node.ledger.describe(task_id)
    batch = places[0].batch if places else message_of(parked)
    state = state_of(node.ledger, task_id, in_log=batch is not None)
    is_timed = stored_ms and not has_no_time(stored_ms)
    due_ms = stored_ms if is_timed else (batch.due_ms if batch is not None else 0)
    # If the task was made due earlier, its message still has the old time.
    has_time = is_timed or (not stored_ms and batch is not None and is_delayed(batch))
    if state == "waiting" and standing.state in ("new", "waiting") and has_time and due_ms > wall_ms():
        state = "delayed"
    if state == "waiting" and (debounce_ms := debounced_until(node.ledger, task_id)) > wall_ms():
        state, due_ms = "delayed", debounce_ms
    if standing.state == "new" and is_forgotten_letter(places, parked, committed, stored_ms):
        state = "dead"
    if standing.state == "new" and events and events[-1].what == "closed":
        is_ahead = stored_ms or any(place.offset >= committed.get(place.partition, 0) for place in places)
        state = state if is_ahead else "cancelled"  # the ledger has forgotten that it was closed
    if state == "unknown" and attempts:
        state = ended_as(attempts[-1])
    if state == "unknown" and not attempts and not events and not parked:
        raise ApiError(404, f"no task {id_text(task_id)} is known{_perhaps_in_outbox(node, task_id)}", "id")
    due_in_ms = _due_in_ms(state, standing, node.ledger.now_ms, due_ms)
    if is_timed:
        due_ms = true_due_ms(node.ledger, task_id, due_ms)
    handler = batch.handler if batch is not None else ""
    info = node.handlers.get(handler)
    before = None
    if state in ("waiting", "delayed") and batch is not None and batch.after:
        before = await _awaited(node, batch)
    progress = next((each.progress for each in (history, *histories) if each.progress), None)
    claimed_ms = max(each.claimed_ms for each in (history, *histories))
    if told is not None and told.held_ms is not None:
        progress, claimed_ms = told.progress, max(1, wall_ms() - told.held_ms)
    copies = [message_of(parked), *(place.batch for place in places), *attempts]
    return Facts(
        id=task_id,
        queues=frozenset(each.queue for each in copies if each is not None),
        batch=batch,
        state=state,
        standing=standing,
        due_in_ms=due_in_ms,
        handler=handler,
        queue=batch.queue if batch is not None else "",
        key=batch.keys[0] if batch is not None and batch.keys else "",
        submitted_ms=batch.submitted_ms if batch is not None else 0,
        submitted_by=batch.submitted_by if batch is not None else "",
        due_ms=due_ms,
        after=tuple(after_texts(batch.after)) if batch is not None else (),
        before=before,
        places=tuple(
            LogEntryRef(place.partition, place.offset, place.offset < committed.get(place.partition, 0))
            for place in places
        ),
        parked=parked[0].kind if parked else "",
        parked_reason=parked[0].reason if parked else "",
        attempts=attempts,
        events=events,
        now=tuple(each.now for each in (history, *histories) if each.now),
        unreachable=tuple(sorted(silent | away)),
        on_doubt=info.on_doubt if info is not None else "",
        is_pulled=info is not None and info.kind == "pulled",
        expires_ms=info.expires_ms if info is not None else 0,
        runs_apart=node.ledger.pasts(ids_of([task_id]))[0][1].runs_apart,
        queue_paused=batch is not None and node.ledger.paused(batch.queue),
        queue_unserved=batch is not None and batch.queue in unserved_queues(node, {batch.queue}),
        limit=limit_in_the_way(node.ledger, batch.queue, handler) if batch is not None else "",
        recovery=await node.with_log(_recovery) if _was_suspected(events) else (0, 0),
        stale=not is_fresh,
        now_ms=wall_ms(),
        faults=faults_of(silent),
        claimed_ms=claimed_ms,
        limits=limits_of(node.ledger, batch.queue, handler)
        if batch is not None and state == "waiting"
        else (),
        value=value_of(node.ledger, batch, info, state == "waiting" and before is None, wall_ms()),
        progress=progress,
        lacks_worker=node.lacks_worker(batch.queue, handler) if batch is not None else "",
        doubt_in_ms=doubt_in_ms(node, task_id),
    )


def _perhaps_in_outbox(node: NodeApi, task_id: TaskId) -> str:
    if isinstance(task_id, bytes) and any(stall.cause in OF_OUTBOX for stall in node.local_status().stalls):
        return "; it may be among the tasks that are stuck in the outbox: oncekeeper attention"
    return ""


async def _awaited(node: NodeApi, batch: TaskBatch) -> Awaited | None:
    """The task that a dependent waits for; None if it waits for none any more."""
    (awaited, _), flow = await before_now(node, batch)
    if awaited is None:
        return None
    state = await _state_now(node, awaited)
    if state == "dead" and batch.if_fails in ("run", "cancel"):
        state = "forgotten"  # if the ledger still knew it as dead, `if_fails` would have ended the wait
    first = await _first_of_chain(node, awaited) if state == "waiting" else awaited
    head = (first, await _state_now(node, first)) if first != awaited else None
    if flow is not None:
        state = "unlisted" if awaited == flow.unlisted else state
        return Awaited(awaited, state, flow.executed, flow.tasks, head, is_of_flow=True)
    spans = node.ledger.classify(batch.after)
    executed = sum(span.count for span in spans if span.outcome is Outcome.EXECUTED)
    return Awaited(awaited, state, executed, len(batch.after), head)


async def _state_now(node: NodeApi, task_id: TaskId) -> str:
    found = await node.with_log(lambda log: state_in_log(log, task_id))
    standing = node.ledger.describe(task_id)
    if standing.state in ("new", "unallocated"):
        return found
    return ended_by(standing) or state_of(node.ledger, task_id)


def ended_by(standing: TaskState) -> str:
    """Returns "expired" or "closed" for a cancelled task that no retry brings back; else an empty text."""
    if standing.state == "cancelled" and standing.by == EXPIRED:
        return "expired"
    return "closed" if standing.is_closed else ""


async def _first_of_chain(node: NodeApi, task_id: TaskId) -> TaskId:
    """Follows ``after`` from a task to the one that waits for no other, for at most CHAIN_MAX tasks."""
    passed: set[TaskId] = set()  # with flows, tasks can wait for each other
    while task_id not in passed and len(passed) < CHAIN_MAX and state_of(node.ledger, task_id) == "waiting":
        passed.add(task_id)
        places = await node.with_log(partial(places_of, task_id=task_id))
        before = (await before_now(node, places[0].batch))[0].awaited if places else None
        if before is None:
            break
        task_id = before
    return task_id


async def _ask_histories(node: NodeApi, task_id: TaskId) -> tuple[list[TaskHistory], dict[str, str]]:
    """The histories of all other nodes, and for each node that gave none the reason."""
    answers, silent = await ask_all(node, f"/v1/tasks/{id_text(task_id)}?local=1", TaskHistory)
    return list(answers.values()), silent


def _due_in_ms(state: str, standing: TaskState, now_ms: int, due_ms: int) -> int:
    """Milliseconds until a delayed task may run: the later of its retry time (ledger clock) and its due time."""
    if state != "delayed":
        return 0
    retry_ms = standing.due_ms - now_ms if standing.state == "waiting" else 0
    return max(0, retry_ms, due_ms - wall_ms() if due_ms else 0)


def whereabouts(log: TaskLog, task_id: TaskId) -> tuple[list[Located], list[ParkedTask], dict[int, int], int]:
    """Returns where the task stands in the log, its parked copies, the committed positions, and its due time if it
    is in the store of delayed tasks. Runs in the log's thread."""
    parked = log.find_parked(ids_of([task_id]))
    return places_of(log, task_id), parked, log.committed(), stored_due_ms(log, task_id)


def message_of(parked: list[ParkedTask]) -> TaskBatch | None:
    for task in parked:
        try:
            return decode_task(task.message)
        except InvalidTask:
            continue  # the task was parked because it cannot be decoded; people are shown that reason instead
    return None


def _united(histories: Sequence[TaskHistory]) -> tuple[tuple[Attempt, ...], tuple[RecordedEvent, ...]]:
    """Merges the histories of several nodes. Each of the ledger's decisions is kept only once."""
    attempts = {(a.fence, a.attempt, a.node, a.ended_ms): a for h in histories for a in h.attempts}
    events = earliest(event for history in histories for event in history.events)
    return tuple(attempts[key] for key in sorted(attempts)), tuple(events)


def messages_of(
    log: TaskLog, ids: list[TaskId], *, with_bodies: bool = False
) -> dict[TaskId, tuple[TaskBatch | None, str | None]]:
    """The message of each suspect, and the reason if it was parked. Runs in the log's thread."""

    def kept(batch: TaskBatch) -> TaskBatch:
        return batch if with_bodies else batch.without_bodies()

    found: dict[TaskId, tuple[TaskBatch | None, str | None]] = {}
    for at in range(0, len(ids), LOADED_AT_ONCE):
        for task in log.find_parked(ids_of(ids[at : at + LOADED_AT_ONCE])):
            if task.kind == "suspect":
                try:
                    found[task.id] = (kept(decode_task(task.message)), task.reason)
                except InvalidTask:
                    found[task.id] = (None, task.reason)  # show the suspect without its message
    for task_id in ids:
        if task_id not in found and (places := log.find(task_id)):
            found[task_id] = (kept(places[-1].batch), None)
    return found


# --- results ------------------------------------------------------------------------------------------------


async def wait_until_ended(node: NodeApi, task_id: TaskId, wait_ms: int) -> str:
    """Waits up to ``wait_ms`` until the task has ended, and returns its state. Raises ApiError 404 for no task."""
    standing = node.ledger.describe(task_id)
    if standing.state not in ("executed", "dead", "cancelled"):
        if standing.state in ("new", "unallocated"):
            await _must_exist(node, task_id)
        if wait_ms:
            await node.wait_settled(task_id, wait_ms)
        else:
            await fresh(node)
    if node.ledger.describe(task_id).state == "new" and await node.with_log(
        lambda log: is_forgotten_letter(*whereabouts(log, task_id))
    ):
        return "dead"
    return state_of(node.ledger, task_id)


async def is_unserved(node: NodeApi, task_id: TaskId) -> bool:
    """Whether nodes are up and none takes tasks, while this task has neither started nor ended."""

    def seems_so() -> bool:
        if not node.ledger.sessions or node.ledger.served_queues():
            return False
        return state_of(node.ledger, task_id) in ("waiting", "delayed", "suspect")

    if not seems_so():
        return False
    await fresh(node)
    return seems_so()


async def _must_exist(node: NodeApi, task_id: TaskId) -> None:
    """Raises ApiError 404 unless the task is in the log or, by now, in the ledger."""

    def is_found(log: TaskLog) -> bool:
        # In the order in which a task moves. Kafka's ``find`` leaves out the tasks in the store.
        return bool(log.find(task_id) or stored_places(log, task_id) or log.find_parked(ids_of([task_id])))

    if await node.with_log(is_found):
        return
    await fresh(node)
    if node.ledger.describe(task_id).state in ("new", "unallocated"):
        raise ApiError(404, f"no task {id_text(task_id)} is known", "id")


async def find_result(node: NodeApi, task_id: TaskId) -> FoundResult:
    """Returns the result of the attempt that finished. Only the node that ran it has stored the result, so all
    nodes are asked."""
    silent: dict[str, str] = {}
    for pause_ms in (*RESULT_PAUSES_MS, 0):
        known, silent = await _recorded(node, task_id)
        if (lead := recorded_lead("executed", known.events, known.attempts)) is not None:
            return await find_result(node, lead)
        finished = finished_attempt(known.attempts)
        if finished is not None:
            if finished.error and not finished.results:
                return FoundResult(False, error=finished.error)
            return FoundResult(True, finished.results[0] if finished.results else None)
        if silent:
            break  # a silent node may have the result; each try costs its whole timeout, so the caller asks again
        if _settled_by_evidence(known.events) or not pause_ms:
            break  # no node has the result
        await asyncio.sleep(pause_ms / 1000)
    if kept := await node.with_log(partial(_kept_result, task_id=task_id)):
        return FoundResult(True, kept)
    missing = f" (no answer from {', '.join(sorted(silent))})" if silent else ""
    note = "it is executed, and no result is recorded: it was settled by evidence, or its history is lost"
    return FoundResult(False, note=note + missing, unreachable=tuple(sorted(silent)))


def _kept_result(log: TaskLog, task_id: TaskId) -> bytes | None:
    """Returns the result that the log keeps for later tasks. None on Kafka, which would have to read all
    results."""
    if not isinstance(log, KeyedLog):
        return None
    return next((each.text for each in log.kept_results(ids_of([task_id])) if not is_note(each)), None)


def finished_attempt(attempts: Sequence[Attempt]) -> Attempt | None:
    """The attempt that executed the task. None if evidence settled the task and no worker reported."""
    done = [each for each in attempts if each.ending is Ending.DONE]
    # If the session lapsed before the end, the node's report was taken as testimony. Its result is valid.
    done = done or [each for each in attempts if each.ending is Ending.LAPSED and not each.error]
    return done[-1] if done else None


def _settled_by_evidence(events: Iterable[RecordedEvent]) -> bool:
    """Whether the ledger ruled that the task was executed, after its node was lost."""
    return any(event.kind is EventKind.RESOLVED and event.what == "executed" for event in events)


async def last_error(node: NodeApi, task_id: TaskId) -> str:
    known, _ = await _recorded(node, task_id)
    for attempt in reversed(known.attempts):
        if attempt.error:
            return attempt.error
    parked = await node.with_log(lambda log: log.find_parked(ids_of([task_id])))
    return parked[0].reason if parked else "no reason is recorded"


async def who_runs(node: NodeApi, task_id: TaskId) -> TaskId:
    """Returns the lead of a merged task, and any other task itself."""
    await fresh(node)
    state = node.ledger.describe(task_id).state
    if state not in ("executed", "cancelled"):
        return acting_for(node.ledger, task_id)
    known, _ = await _recorded(node, task_id)
    lead = recorded_lead(state, known.events, known.attempts)
    return task_id if lead is None else lead


async def failed_lead(node: NodeApi, task_id: TaskId) -> TaskId | None:
    """Returns the lead of a task that was cancelled because its lead has failed; None for any other task."""
    if not node.ledger.describe(task_id).by.startswith(LEAD_FAILED):
        return None
    known, _ = await _recorded(node, task_id)
    return recorded_lead("cancelled", known.events, known.attempts)


async def _recorded(node: NodeApi, task_id: TaskId) -> tuple[TaskHistory, dict[str, str]]:
    """Asks this node, the others, and PostgreSQL, until one of them knows how the task has ended."""

    def has_lead(known: TaskHistory) -> bool:
        return recorded_lead(node.ledger.describe(task_id).state, known.events, known.attempts) is not None

    mine = await local_history(node, task_id)
    # A cancelled task may have been retried and merged again, and this node may lack those decisions.
    is_final = has_lead(mine) and node.ledger.describe(task_id).state == "executed"
    if is_final or any(attempt.ending is Ending.DONE for attempt in mine.attempts):
        return mine, {}
    histories, silent = await _ask_histories(node, task_id)
    known = TaskHistory(*_united([mine, *histories]))
    if known.attempts or has_lead(known):
        return known, silent
    old, away = await _database_history(node, task_id)
    return TaskHistory(*_united([known, old])), silent | away
