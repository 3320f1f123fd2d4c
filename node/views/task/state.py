"""Says in which state a task is, and why it waits (no I/O). Every view takes its answer from ``statuses``.

The ledger alone knows whether a task runs, is in doubt or has ended. Whether any other task could start also
depends on its message, its row in the store and the tasks before it. A view collects these ``Circumstances``: for
a page of the log at once, or by id (current_states.py). tests/property/test_one_state.py compares all views.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Flag, StrEnum, auto
from itertools import groupby
from typing import NamedTuple

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.log.delay_port import WaitRow, WaitsFor
from oncekeeper.log.locating import Whereabouts
from oncekeeper.log.pages import EVER_MS
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.slices import is_delayed
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.views.task.merged_tasks import acting_for
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.permit import Permit

LEDGER_LAG_MS = 2000
"""The ledger's clock moves in steps, so it is always a little behind."""
BROUGHT_BACK = "brought back by hand"
"""A retry parks a copy of the message with this reason. Such a copy does not mean that the task is dead:
only the ledger knows that."""


class ShownState(StrEnum):
    """The values are part of the HTTP API."""

    DELAYED = "delayed"
    """Its start time is in the future. At that time it becomes WAITING."""
    WAITING = "waiting"
    """It is due, and becomes RUNNING when a node claims it."""
    RUNNING = "running"
    """A node or a remote worker has claimed it. If the attempt fails and a retry is left, it becomes DELAYED."""
    IN_DOUBT = "suspect"
    """Its attempt has no known end. Evidence, ``on_doubt`` or a person resolves that."""
    EXECUTED = "executed"
    """It has taken effect, and stays in this state."""
    DEAD = "dead"
    """It has failed for good. A person can retry it (WAITING) or close it (CANCELLED)."""
    CANCELLED = "cancelled"
    """It does not start, unless a person retries it."""
    MERGED = "merged"
    """Another task runs in its place. Lists and counts leave it out; other views show the state of that task."""
    UNKNOWN = "unknown"
    """It was never submitted, or has ended so long ago that nothing says how."""


PENDING = (ShownState.WAITING, ShownState.DELAYED)
FINAL = (ShownState.EXECUTED, ShownState.DEAD, ShownState.CANCELLED)


class Reason(Flag):
    """Why a task does not start. A delayed task has one of the first three, a waiting one any of the next three."""

    DELAY = auto()
    """Its message or its row in the store has a later time, or the ledger has one from a reschedule."""
    RETRY = auto()
    DEBOUNCE = auto()
    PAUSE = auto()
    """Its queue is paused."""
    DEPENDENCY = auto()
    """A task before it (``after``) has not been executed."""
    FAILED_DEPENDENCY = auto()
    """That task will not be executed unless a person acts. It is set together with DEPENDENCY."""
    NONE = 0
    """A waiting task needs only its turn: for a worker, under a limit, or among the tasks of its value."""


class TaskStatus(NamedTuple):
    state: ShownState
    reason: Reason = Reason.NONE
    due_ms: int = 0
    """The time before which it does not start (epoch); 0 if there is none. It may be past."""

    @property
    def label(self) -> str:
        """The state as people see it, with "retrying", "blocked" and "paused" as states of their own."""
        for reason, label in _LABELS.items() if self.reason else ():
            if reason in self.reason:
                return label
        return str(self.state)


class Circumstances(NamedTuple):
    """What the ledger does not know of some tasks."""

    queue: str = ""
    due_ms: int = 0  # see ``due_ms_of``
    dependency: Reason = Reason.NONE
    if_new: ShownState = ShownState.WAITING
    """Their state if the ledger has no record of them. It forgets tasks some weeks after their end."""


_LABELS = {Reason.RETRY: "retrying", Reason.FAILED_DEPENDENCY: "blocked", Reason.PAUSE: "paused"}
_DECIDED = {
    Outcome.HELD: ShownState.RUNNING,
    Outcome.SUSPECT: ShownState.IN_DOUBT,
    Outcome.EXECUTED: ShownState.EXECUTED,
    Outcome.DEAD: ShownState.DEAD,
    Outcome.CANCELLED: ShownState.CANCELLED,
    Outcome.MERGED: ShownState.MERGED,
}


def by_outcome(ledger: Ledger, ids: Ids) -> Iterator[tuple[Ids, Outcome]]:
    """Divides ``ids`` into consecutive parts, and yields each with what the ledger would answer to its claim."""
    spans = [(span.count, span.outcome) for span in ledger.classify(ids)]
    return ((part, outcome) for part, _, outcome in cut(ids, spans))


def first_that_is(ledger: Ledger, ids: Ids, *outcomes: Outcome) -> TaskId | None:
    at = 0
    for span in ledger.classify(ids):
        if span.outcome in outcomes:
            return next(iter(ids.part(at, 1)))
        at += span.count
    return None


def statuses(ledger: Ledger, ids: Ids, known: Circumstances, now_ms: int) -> Iterator[tuple[Ids, TaskStatus]]:
    """Divides ``ids`` into consecutive parts, and yields each with its status. ``now_ms`` is of the epoch."""
    for part, outcome in by_outcome(ledger, ids):
        if outcome in _DECIDED:
            yield part, TaskStatus(_DECIDED[outcome], due_ms=known.due_ms)
            continue
        for some in _alike(ledger, part, is_postponed=outcome is Outcome.NEW and known.due_ms > now_ms):
            yield some, _unclaimed(ledger, next(iter(some)), known, now_ms)


def _alike(ledger: Ledger, ids: Ids, *, is_postponed: bool) -> Iterable[Ids]:
    """Divides tasks that ``classify`` takes for equal. Each debounced task has a time of its own, and a retry that
    is due in the ledger may have been postponed in the store. A reschedule or a person's retry may give a task its
    own time, too."""
    permits = ledger.values.permits
    retried = set(ledger.retried(ids) if is_postponed else ())
    if not retried and not ledger.has_due_times(ids) and (not permits or permits.keys().isdisjoint(ids)):
        return [ids]
    kinds = groupby(
        (debounced_until(permits.get(each)), each in retried, ledger.rescheduled_to_ms(each)) for each in ids
    )
    return (part for part, _, _ in cut(ids, [(len(list(alike)), None) for _, alike in kinds]))


def ledger_left_ms(ledger: Ledger, due_ms: int, now_ms: int) -> int:
    """Returns how far a time of the ledger is ahead. While no container runs, the ledger's clock stands still, and
    the next container makes up for that. ``now_ms`` is of the epoch."""
    return due_ms - (ledger.time_at(now_ms) if now_ms < EVER_MS else ledger.now_ms)


def _unclaimed(ledger: Ledger, task_id: TaskId, known: Circumstances, now_ms: int) -> TaskStatus:
    standing = ledger.describe(task_id)
    permit = ledger.values.permits.get(task_id)
    due_ms = known.due_ms
    if standing.state != "waiting" and permit is None and known.if_new is not ShownState.WAITING:
        return TaskStatus(known.if_new)
    # After overlapping reschedules, the ledger may have a later time than the row. No claim is granted before it.
    if (rescheduled_ms := ledger.rescheduled_to_ms(task_id)) > max(due_ms, now_ms):
        due_ms = rescheduled_ms
    left_ms = ledger_left_ms(ledger, standing.due_ms, now_ms)
    # The ledger's clock stands still while there is no majority, so a retry may be due later than its row says.
    if left_ms > 0 and standing.why in ("retry", "ruled") and now_ms + left_ms > due_ms + LEDGER_LAG_MS:
        due_ms = now_ms + left_ms
    if (debounce_ms := debounced_until(permit)) > now_ms:
        return TaskStatus(ShownState.DELAYED, Reason.DEBOUNCE, max(due_ms, debounce_ms))
    if left_ms > 0 or due_ms > now_ms:
        return TaskStatus(
            ShownState.DELAYED, Reason.RETRY if standing.why == "retry" else Reason.DELAY, due_ms
        )
    reason = known.dependency | Reason.PAUSE if ledger.paused(known.queue) else known.dependency
    return TaskStatus(ShownState.WAITING, reason, due_ms)


def status_of(ledger: Ledger, task_id: TaskId, known: Circumstances, now_ms: int) -> TaskStatus:
    """Returns the status of one task, or of the task that it is merged into."""
    ((_, status),) = statuses(ledger, ids_of([acting_for(ledger, task_id)]), known, now_ms)
    return status


def ledger_state(ledger: Ledger, task_id: TaskId, if_new: ShownState = ShownState.WAITING) -> ShownState:
    """Returns the state as far as the ledger alone tells it. Without the log and the clock, a task is WAITING also
    if it has a delay or a debounce."""
    return status_of(ledger, task_id, Circumstances(if_new=if_new), EVER_MS).state


def debounced_until(permit: Permit | None) -> int:
    return permit.due_ms if permit is not None and permit.is_open else 0


def due_ms_of(batch: TaskBatch | None, row: WaitRow | None) -> int:
    """Returns the time before which the tasks do not start; 0 if there is none. A row overrules the message."""
    if row is not None:
        return row.due_ms if row.reason is WaitsFor.TIME else 0
    return batch.due_ms if batch is not None and is_delayed(batch) else 0


def circumstances_of(found: Whereabouts) -> Circumstances:
    """Returns what its copies say of a task. They do not tell its ``dependency``."""
    current = found.current
    message = found.message
    if isinstance(current, WaitRow):
        due_ms = due_ms_of(None, current)
    else:
        due_ms = due_ms_of(message if current is None else current.batch, None)
    return Circumstances("" if message is None else message.queue, due_ms, if_new=state_in_log(found))


def state_in_log(found: Whereabouts) -> ShownState:
    """Returns the state of a task that the ledger does not know: WAITING, DEAD or UNKNOWN. An entry below the
    committed position says only that the task has ended, and not how."""
    if found.current is not None:
        return ShownState.WAITING
    if any(state_of_parked(task) is ShownState.DEAD for task in found.parked):
        return ShownState.DEAD
    return ShownState.WAITING if found.parked else ShownState.UNKNOWN


def state_of_parked(task: ParkedTask) -> ShownState:
    """Returns the state of a parked task that the ledger does not know."""
    return ShownState.DEAD if task.kind == "dead" and task.reason != BROUGHT_BACK else ShownState.WAITING


def state_in_history(attempts: Sequence[Attempt]) -> ShownState:
    """Returns the state of a task that neither the ledger nor the log knows."""
    states = {
        Ending.DONE: ShownState.EXECUTED,
        Ending.LAPSED: ShownState.EXECUTED,
        Ending.DEAD: ShownState.DEAD,
    }
    return states.get(attempts[-1].ending, ShownState.WAITING) if attempts else ShownState.UNKNOWN


def is_dead_since(ledger: Ledger, task_id: TaskId, fence: int) -> bool:
    """Whether the attempt with this fence made the task a dead letter. If the task was retried, a later attempt
    may be the cause instead."""
    standing = ledger.describe(task_id)
    return standing.state == "dead" and standing.fence == fence
