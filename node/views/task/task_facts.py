"""What is known of one task (no I/O).

node/views/task/lookup.py collects the facts. The story (why.py), the summary (summary.py) and the answers of the
HTTP API are made from them.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.dedup.overruled import LateEffect
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.history.model import Attempt, RecordedEvent
from oncekeeper.node.telemetry.activity import TaskActivity
from oncekeeper.node.views.task.limits_of_task import TaskLimit
from oncekeeper.node.views.task.merged_tasks import recorded_lead
from oncekeeper.node.views.task.state import Reason, ShownState, TaskStatus
from oncekeeper.node.views.task.value_of_task import ShownValue
from oncekeeper.raft.ledger.ledger import TaskState

if TYPE_CHECKING:
    from oncekeeper.context import TaskProgress


class LogEntryRef(msgspec.Struct, frozen=True):
    """An entry of the log that holds the task, and whether the committed position has passed it."""

    partition: int
    offset: int
    passed: bool


class DeadEnd(StrEnum):
    """Why no simple retry of a task lets its dependents start."""

    EXPIRED = "expired"
    CLOSED = "closed"
    FORGOTTEN = "forgotten"  # a dead letter that the ledger no longer knows
    UNLISTED = "unlisted"  # the log has no list of its children


class Awaited(msgspec.Struct, frozen=True):
    """A task that another one waits for, and how many of all tasks before that one are executed."""

    id: TaskId
    state: ShownState | DeadEnd
    executed: int
    tasks: int
    first: tuple[TaskId, ShownState | DeadEnd] | None = None
    """If it waits for others itself: the task that the whole chain waits for, and its state."""
    is_of_flow: bool = False


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """All that is known of a task. Times are epoch milliseconds; 0 means unknown."""

    id: TaskId
    state: ShownState
    reason: Reason = Reason.NONE
    is_diskless: bool = False
    no_container: bool = False  # none runs or answers, so the facts come from the database alone
    awaited_recovery: str = ""  # sentences, while no task starts because of it
    awaits_trust: bool = False  # its run is older than a restore, and nobody has trusted the runs yet
    standing: TaskState  # in the ledger
    late_effect: LateEffect | None = None
    batch: TaskBatch | None = None  # the message, as a single task
    refused: TaskBatch | None = None  # the submit for which this dead letter stands, if that must never run
    due_in_ms: int = 0  # if the state is "delayed"
    handler: str = ""
    queue: str = ""
    queues: frozenset[str] = frozenset()  # of all its messages and attempts; submitters can choose ids
    key: str = ""
    submitted_ms: int = 0
    submitted_by: str = ""
    due_ms: int = 0  # if the task has ended: as it was submitted, even if it was rescheduled since
    after: tuple[str, ...] = ()  # the tasks before it: ids and ranges of ids
    before: Awaited | None = None  # which of them it waits for
    places: tuple[LogEntryRef, ...] = ()
    parked: str = ""  # "dead" or "suspect" if its message is parked; ``parked_reason`` says why
    parked_reason: str = ""
    # It is in doubt, waits for another attempt, or is dead or cancelled, but neither the log nor a node has its
    # message.
    is_missing: bool = False
    attempts: tuple[Attempt, ...] = ()
    events: tuple[RecordedEvent, ...] = ()
    activities: tuple[TaskActivity, ...] = ()  # of each node that has the task in memory
    unreachable: tuple[str, ...] = ()  # nodes whose history is missing here
    on_doubt: str = ""  # the handler's policy, where it is known
    lacks_handler: bool = False  # the application that runs now does not register it
    is_pulled: bool = False  # programs fetch the tasks of its handler
    expires_ms: int = 0  # the handler's ``expires``, as a duration
    expires_from_ms: int = 0  # from when ``expires`` counts after a reschedule, or for tasks merged into it
    runs_apart: bool = False  # it was in a shared process that died
    queue_paused: bool = False
    queue_unserved: bool = False
    limit: str = ""  # a sentence about the limits that let no such task start now
    # The entries that the ledger's latest recovery wrote: the index before the first, and that of the last.
    recovery: tuple[int, int] = (0, 0)
    stale: bool = False  # the ledger may be out of date
    progress: TaskProgress | None = None  # what the running task has reported
    now_ms: int = 0
    faults: dict[str, str] = {}  # those of ``unreachable`` that answered with an error
    claimed_ms: int = 0  # of the attempt that runs now
    limits: tuple[TaskLimit, ...] = ()  # if it waits
    lacks_worker: str = ""  # why no remote worker can get it now
    doubt_in_ms: int = 0  # above 0 only if the node or remote worker that runs it is out of reach
    value: ShownValue | None = None
    lead: Facts | None = None  # the task that stands for this one; ``state`` is then its state

    @property
    def label(self) -> str:
        return TaskStatus(self.state, self.reason).label


def lead_of(facts: Facts) -> TaskId | None:
    """Returns the task that stands, or stood, for a merged one."""
    into = facts.standing.into
    return recorded_lead(facts.state, facts.events, facts.attempts) if into is None else into


def with_lead(facts: Facts, lead: Facts) -> Facts:
    return msgspec.structs.replace(facts, state=lead.state, reason=lead.reason, lead=lead)


def expired_unpulled(facts: Facts) -> str:
    """Returns two sentences if a pulled task has expired but still waits, else "". Only a claim cancels it."""
    since_ms = max(facts.submitted_ms, facts.due_ms, facts.batch.due_ms if facts.batch else 0)
    since_ms = max(since_ms, facts.expires_from_ms)
    is_late = facts.expires_ms and 0 < since_ms < facts.now_ms - facts.expires_ms
    if not (facts.is_pulled and facts.state == ShownState.WAITING and is_late):
        return ""
    return "It has expired, and will not start. It is cancelled when a program asks for it."


def lacks_check(facts: Facts) -> bool:
    return bool(facts.lacks_worker) and facts.on_doubt == "check"


def undue_ms(facts: Facts) -> int:
    """Returns for how much longer a task in doubt waits for its due time. No node decides about it until then."""
    return max(0, facts.due_ms - facts.now_ms) if facts.now_ms and not facts.standing.held_by else 0


class ClosedBy(NamedTuple):
    by: str
    at_ms: int
    reason: str


def closing(facts: Facts) -> ClosedBy | None:
    """Returns who has closed the dead letter, when and why; None if the task is not a closed one."""
    now = facts.standing
    last = facts.events[-1] if facts.events else None
    if facts.state != ShownState.CANCELLED:
        return None
    if last is not None and last.what == "closed" and (now.is_closed or now.state == "new"):
        return ClosedBy(last.by, last.at_ms, last.reason)
    return ClosedBy(now.by, 0, now.reason) if now.is_closed else None
