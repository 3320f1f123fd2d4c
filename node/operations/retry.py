"""Lets a dead or cancelled task run again. Where the outcome is unknown (504), asking again is safe.

A ledger command is not enough. The committed position has passed the place of a dead or cancelled task, so no
node would read the task again. Appending the message again before the command loses the task too: the owner of the
partition may read the new place in between, see that the task is dead, and pass it. So the message is *parked* in
the log's store first (a dead letter is there already). Then the ledger revives the task, and the leader appends
every parked task that may run (node/leader/task_requeuer.py):

    park -> Revive -> [leader] append again -> remove from the parked tasks

- A crash after the first step leaves a parked copy of a task that is still dead. The leader ignores it.
- A crash after the second step leaves a parked task that may run. The leader appends it when it looks next.
- A crash after the third step appends the task twice. Only one claim is granted.

The retry of a task with an order is answered only after the third step, so that no later submit can pass the task.

The ledger forgets dead tasks after some weeks, and a ``Revive`` of a task that it does not know changes nothing.
But the dead letter is still parked. So a second ``Revive`` says that the task is forgotten, which makes it known
again. A cancelled task that is forgotten stays cancelled.

The ledger also forgets that a task with a key was executed, and a cancel then takes its id for a new one. So
"cancelled" does not prove that so old a task has not run, and its retry is refused.

When a person resolves a parked task in doubt as not executed, that replaces the second step.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import InvalidTask, LogUnusable
from oncekeeper.log.delay_port import has_order
from oncekeeper.log.fingerprints import fingerprint_of
from oncekeeper.log.locating import valid_copy
from oncekeeper.log.port import ParkedTask, TaskLog
from oncekeeper.message.envelope import ENQUEUED, TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import decode_task, encode_task
from oncekeeper.node.api import ApiError, LedgerAndLog, fresh
from oncekeeper.node.operations.forgotten_keys import may_be_forgotten, remembered_since_ms
from oncekeeper.node.operations.proposals import (
    AT_ONCE,
    PROPOSE_MS,
    Refusals,
    outcomes_of,
    piecewise,
    propose_all,
    propose_one,
)
from oncekeeper.node.views.task.dependencies import forgotten_letters
from oncekeeper.node.views.task.state import BROUGHT_BACK, ledger_state
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Cancel, Revive
from oncekeeper.raft.ledger.steering import STEERING_SINCE
from oncekeeper.runs.names import is_flag_key, run_in, run_of_step

APPENDED_LOOK_MS = 20

_MAY_HAVE_RUN = (
    "cannot retry: it is older than the cluster remembers keys (keys_keep_ms), so it may have run before it was "
    "cancelled. Look for its effect; if there is none, submit it under a new key"
)
_NOT_DEAD = {
    "cancelled": "it was cancelled while this retry was on its way; ask again if it shall run",
    "executed": "it is executed, for good",
    "suspect": "it is in doubt: decide that with `oncekeeper in-doubt resolve`",
    "running": "it is running, or about to",
}


async def retry(node: LedgerAndLog, task_id: TaskId, by: str, now_ms: int = 0) -> None:
    """Lets a dead or cancelled task run again, from attempt 1. ``now_ms``: the wall clock; 0: this machine's.

    Raises ApiError: 409 if the task is neither, if its message is gone, or if it may have run, 404 if the task is
    unknown.
    """
    for error in (await retry_all(node, [task_id], by, now_ms)).values():
        raise error


async def retry_all(node: LedgerAndLog, task_ids: Sequence[TaskId], by: str, now_ms: int = 0) -> Refusals:
    """Does what ``retry`` does for all tasks, with one command for nearly all of them."""
    await fresh(node)
    refused: Refusals = {}
    for task_id in task_ids:
        standing = node.ledger.describe(task_id)
        is_ended = standing.state in ("dead", "cancelled") and not standing.is_closed
        if not is_ended and not await _forgotten(node, task_id):
            refused[task_id] = _not_dead(node, task_id)
    rest = [task_id for task_id in task_ids if task_id not in refused]
    return refused | await _revive_all(node, rest, by, now_ms or wall_ms(), PROPOSE_MS)


async def revive(
    node: LedgerAndLog, task_id: TaskId, by: str, now_ms: int, timeout_ms: int = PROPOSE_MS
) -> None:
    """Does what ``retry`` does, but does not check the task's state first: only the ledger's answer decides."""
    for error in (await _revive_all(node, [task_id], by, now_ms, timeout_ms)).values():
        raise error


async def _revive_all(
    node: LedgerAndLog, task_ids: Sequence[TaskId], by: str, now_ms: int, timeout_ms: int
) -> Refusals:
    refused: Refusals = {}
    copies: dict[TaskId, ParkedTask] = {}
    unindexed: dict[TaskId, TaskBatch] = {}
    ordered: list[TaskId] = []
    bound = {task_id: node.ledger.firsts.bound.get(task_id) for task_id in task_ids}
    standings = {task_id: node.ledger.describe(task_id) for task_id in task_ids}
    since_ms = remembered_since_ms(node.ledger, now_ms)

    def park(log: TaskLog, some: Sequence[TaskId]) -> None:
        passed = functools.cache(lambda: log.find_passed(some))
        for task_id in some:
            is_cancelled = standings[task_id].state == "cancelled"
            # A task with a fence was claimed, so its owner has already looked at its age.
            its_since_ms = since_ms if is_cancelled and not standings[task_id].fence else 0
            try:
                batch, copy = _park(log, task_id, passed, is_cancelled, bound[task_id], its_since_ms)
            except ApiError as error:
                refused[task_id] = error
            else:
                if copy is not None:
                    copies[task_id] = copy
                if log.look_up(task_id) is None:
                    unindexed[task_id] = batch
                if has_order(batch):
                    ordered.append(task_id)

    seen = node.ledger.applied_index, node.ledger.now_ms
    await piecewise(node, task_ids, park)
    ids = ids_of([task_id for task_id in task_ids if task_id not in refused])
    if not len(ids):
        return refused
    answer = await propose_one(node, _bound(Revive(ids, by, *seen), unindexed), "the retry", timeout_ms)
    outcomes = dict(outcomes_of(ids, answer))
    unknown = [task_id for task_id, outcome in outcomes.items() if outcome is Outcome.NEW]
    forgotten = ids_of([task_id for task_id in unknown if await _forgotten(node, task_id)])
    if len(forgotten):
        commands: tuple[Cancel | Revive, ...] = (
            _bound(Revive(forgotten, by, *seen, forgotten=True), unindexed),
        )
        if node.ledger.version < STEERING_SINCE:
            commands = Cancel(forgotten, by), Revive(forgotten, by)
        *_, answer = await propose_all(node, commands, "the retry", timeout_ms)
        outcomes |= outcomes_of(forgotten, answer)
    useless = []
    for task_id, outcome in outcomes.items():
        if outcome is not Outcome.SETTLED:
            refused[task_id] = _not_dead(node, task_id)
            # Another retry may rely on our copy.
            is_needed = outcome is Outcome.CANCELLED or node.ledger.describe(task_id).why == "revived"
            if task_id in copies and not is_needed:
                useless.append(copies[task_id])
    if useless:
        await node.with_log(lambda log: log.drop_parked(useless))
    await _until_in_line(node, [each for each in ordered if each not in refused], timeout_ms)
    return refused


def _bound(command: Revive, parked: Mapping[TaskId, TaskBatch]) -> Revive:
    """Adds what keeps a later submit of each id from running in place of its parked message. ``parked`` is empty if
    the log stores no later submits."""
    if not parked:
        return command
    tasks = [parked[task_id] for task_id in command.ids]
    due_times_ms = tuple(0 if task.then == ENQUEUED else task.due_ms for task in tasks)
    return replace(command, fingerprints=tuple(map(fingerprint_of, tasks)), due_times_ms=due_times_ms)


async def _until_in_line(node: LedgerAndLog, retried: list[TaskId], timeout_ms: int) -> None:
    """Waits until the leader has appended these tasks again. A task that has its permit holds back later ones
    without that. Raises ApiError 504 if it takes too long."""

    def is_outside(task_id: TaskId) -> bool:
        return node.ledger.describe(task_id).why == "revived" and task_id not in node.ledger.values.permits

    pauses = timeout_ms // APPENDED_LOOK_MS
    while retried:
        ids = ids_of(list(filter(is_outside, retried[-AT_ONCE:])))
        with contextlib.suppress(LogUnusable):
            if not ids or not await node.with_log(lambda log: log.find_parked(ids)):  # noqa: B023
                del retried[-AT_ONCE:]
                continue
        if (pauses := pauses - 1) < 0:
            raise ApiError(504, "it is retried, but later tasks of its value may start first", unknown=True)
        await asyncio.sleep(APPENDED_LOOK_MS / 1000)


async def _forgotten(node: LedgerAndLog, task_id: TaskId) -> bool:
    """Whether the task is a dead letter that the ledger has forgotten."""
    if node.ledger.describe(task_id).state != "new":
        return False
    return bool(await node.with_log(functools.partial(forgotten_letters, [task_id])))


def _not_dead(node: LedgerAndLog, task_id: TaskId) -> ApiError:
    if node.ledger.describe(task_id).state == "unallocated":
        return ApiError(404, f"no task {id_text(task_id)} is known", "id")
    state = ledger_state(node.ledger, task_id)
    why = _NOT_DEAD.get(state, "it waits to run already")
    if node.ledger.describe(task_id).is_closed:
        why = "it is a dead letter that was closed for good: submit a new task"
    return ApiError(409, f"nothing to retry: {why}", outcome="not dead", state=state, id=id_text(task_id))


def _unless_step(batch: TaskBatch) -> TaskBatch:
    """Its run may have been told that the step had no effect. A step that merges stands for the tasks of
    others, too."""
    merges = (rule := parse_rule(batch.per)) is not None and rule.merges
    if not merges and (run := run_of_step(batch.keys[0] if batch.keys else "")):
        why = f"it is a step of run {run}, which decides what follows: oncekeeper why {run}"
        raise ApiError(409, f"cannot retry: {why}", "id", outcome="step")
    return batch


def _refuse_flag(letter: TaskBatch, task_id: TaskId) -> None:
    """Such a letter only tells a person what a run has left behind, so it would die again."""
    if letter.keys and is_flag_key(letter.keys[0]):
        why = f"it only tells of run {run_in(letter.keys[0], '')}, and retries nothing"
        advice = f"When you have seen to what it says: oncekeeper task close {id_text(task_id)}"
        raise ApiError(409, f"cannot retry: {why}. {advice}", "id", outcome="step")


def _park(
    log: TaskLog,
    task_id: TaskId,
    passed: Callable[[], Mapping[TaskId, TaskBatch]],
    is_cancelled: bool,
    bound: bytes | None = None,
    since_ms: int = 0,
) -> tuple[TaskBatch, ParkedTask | None]:
    """Parks the task's message in the log's store, unless it is there already. Runs in the log's thread.

    Returns the task, and the copy if it has parked one. ``passed`` searches where ``log.find`` does not, slowly.
    ``bound``: the fingerprint of the first submit, if the ledger has it. ``since_ms``: as in ``may_be_forgotten``.

    Raises ApiError 409 if the message is gone or cannot be decoded, or if the task may have run.
    """
    unusable = ""
    for task in log.find_parked(ids_of([task_id])):
        if task.kind == "dead":
            try:
                parked = _unless_step(decode_task(task.message))
            except InvalidTask as error:
                unusable = str(error)
                continue
            _refuse_flag(parked, task_id)
            if is_cancelled:
                # The leader may have appended this copy for an earlier retry, and be about to drop it.
                log.park([replace(task, at_ms=max(task.at_ms + 1, wall_ms()))])
            return parked, None
    batch = _first_submit(log, task_id, dict if unusable else passed, bound)
    if batch is not None:
        if batch.submitted_ms and may_be_forgotten(task_id, batch, since_ms):
            raise ApiError(409, _MAY_HAVE_RUN, "id", outcome="gone")
        copy = ParkedTask("dead", task_id, encode_task(_unless_step(batch)), BROUGHT_BACK, wall_ms())
        log.park([copy])
        return batch, copy
    outcome = "undecodable" if unusable else "gone"
    why = f"its message cannot be decoded ({unusable})" if unusable else "its message is no longer kept"
    raise ApiError(409, f"{why}: submit a new task", "id", outcome=outcome)


def _first_submit(
    log: TaskLog, task_id: TaskId, passed: Callable[[], Mapping[TaskId, TaskBatch]], bound: bytes | None
) -> TaskBatch | None:
    if (indexed := log.look_up(task_id)) is not None:
        return indexed[-1].batch if indexed else None  # an earlier task with this key was forgotten

    def fits(batch: TaskBatch) -> bool:
        return bound is None or fingerprint_of(batch) == bound

    copies = [each.batch for each in log.find(task_id) if fits(each.batch)]
    may_be_later = bound is None and any(batch.keys for batch in copies)
    if (may_be_later or not copies) and (earlier := passed().get(task_id)) is not None and fits(earlier):
        copies.insert(0, earlier)
    return valid_copy(copies) if copies else None
