"""Everything that passes between the coordinator (node/coordinator/coordinator.py) and its caller, as plain data
(no I/O).

The caller gives it settings and reads of the ledger, then events. The coordinator answers each event with effects,
which the caller performs.

The *ledger* (the cluster's replicated record of tasks) grants a *claim*, the right to run a task, to a node's
*session* (its registration there) or to a remote worker. To *settle* a claim is to tell the ledger how the attempt
has ended. If nobody knows that, the task is *in doubt*, and its handler's *check* may tell whether it took effect.

The messages about the store, remote workers and the search for misplaced ordered tasks are defined in
node/coordinator/base/store_requests.py, node/coordinator/base/fleet_messages.py and
node/coordinator/base/stray_search.py. ``Event`` and ``Effect`` below list all messages.

These fields and words mean the same wherever they occur:

    ticket   a number that the coordinator gives to an effect. The event that answers the effect repeats it
    epoch    changes whenever this node gets ``partition`` anew. An answer for an earlier epoch is ignored
    number   as a field, names a Work: some tasks that were handed to a worker together
    lane     a pool of workers, such as "io" or "cpu", with a *slot* for each task that it can run at once
    parked   stored outside of the partitions, for a person: a *dead letter* (failed for good) or a task in doubt
    store    a table of waiting tasks beside the log, in which tasks have *rows*
    position the offset at which a partition's next owner would begin to read
    value    what the option ``per`` names, such as one customer. A task needs the ledger's *permit* for its value
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.log.port import Costs, Item, ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base.fleet_messages import OthersUse as OthersUse
from oncekeeper.node.coordinator.base.fleet_messages import TellLoad as TellLoad
from oncekeeper.node.coordinator.base.fleet_messages import Unfollowed as Unfollowed
from oncekeeper.node.coordinator.base.fleet_messages import WorkerReached as WorkerReached
from oncekeeper.node.coordinator.base.flow_walk import Flow, FlowState
from oncekeeper.node.coordinator.base.loans import Loan, Offers, Wish
from oncekeeper.node.coordinator.base.slices import Seat, TaskSlice
from oncekeeper.node.coordinator.base.store_requests import Defer as Defer
from oncekeeper.node.coordinator.base.store_requests import Deferred as Deferred
from oncekeeper.node.coordinator.base.store_requests import DelayedMoved as DelayedMoved
from oncekeeper.node.coordinator.base.store_requests import DelaysChanged as DelaysChanged
from oncekeeper.node.coordinator.base.store_requests import DueEnqueued as DueEnqueued
from oncekeeper.node.coordinator.base.store_requests import DueFetched as DueFetched
from oncekeeper.node.coordinator.base.store_requests import DueLoaded as DueLoaded
from oncekeeper.node.coordinator.base.store_requests import EnqueueDue as EnqueueDue
from oncekeeper.node.coordinator.base.store_requests import FetchDue as FetchDue
from oncekeeper.node.coordinator.base.store_requests import LinesLoaded as LinesLoaded
from oncekeeper.node.coordinator.base.store_requests import LoadDue as LoadDue
from oncekeeper.node.coordinator.base.store_requests import LoadLines as LoadLines
from oncekeeper.node.coordinator.base.store_requests import LookedUp as LookedUp
from oncekeeper.node.coordinator.base.store_requests import LookUp as LookUp
from oncekeeper.node.coordinator.base.store_requests import MoveDelayed as MoveDelayed
from oncekeeper.node.coordinator.base.stray_search import StraySearch as StraySearch
from oncekeeper.node.coordinator.base.stray_search import StraysSearched as StraysSearched
from oncekeeper.node.history.model import Attempt
from oncekeeper.raft.ledger import reads
from oncekeeper.raft.ledger.answers import Answer, Rejected
from oncekeeper.raft.ledger.commands import Command
from oncekeeper.worker.messages import HandlerInfo, Report, Work

# --- what the coordinator is given ----------------------------------------------------------------------------


LedgerReads = reads.LedgerReads
"""This node's replica of the ledger. The coordinator only reads it."""


# --- events ---------------------------------------------------------------------------------------------------


class SessionBegan(msgspec.Struct, frozen=True):
    """This node knows that its session is live, for the first time or after a gap. Claims may be made in the name
    of this session."""

    session: int


class SessionLost(msgspec.Struct, frozen=True):
    """The ledger has closed this node's session, or has confirmed no heartbeat for so long that the session may
    have expired (node/session/session.py). Nothing is claimed until the next SessionBegan."""


class Assigned(msgspec.Struct, frozen=True):
    """The partitions that this node owns now, each with its committed position. The coordinator uses the position
    only for a partition that it did not own already."""

    positions: Mapping[int, int]
    queues: Mapping[int, str] = msgspec.field(default_factory=dict)
    """The queue of each partition, if the log gives every queue partitions of its own."""
    served: Mapping[int, frozenset[str]] = msgspec.field(default_factory=dict)
    """For each partition of the cluster: the queues whose tasks its owner runs (*serves*); an empty set: all. This
    node sees here where to pass on tasks of queues that it does not serve (``Forward``), and whether other nodes
    may forward tasks to it. Empty if the log itself assigns the partitions, or this node takes no tasks now."""
    costs: Costs = msgspec.field(default_factory=Costs)
    """What the kind of log makes cheap or costly, such as whether its store needs a copy of each task."""


class WorkersReady(msgspec.Struct, frozen=True):
    """How many tasks of each lane can run at once in the processes that have started. Only a node without a disk
    sends this event. A crash of such a node puts all its claimed tasks in doubt, even those that never started. So
    it claims only as many tasks as it has idle slots among these, and nothing for a lane with 0. That does not hold
    for handlers with ``on_doubt="rerun"``, whose tasks in doubt simply run again."""

    slots: Mapping[str, int]
    """By lane. All are 0, although processes have started, while the database that keeps the node's ledger refuses
    new logins. The node could not replace a lost connection then, and might fail to settle its claims."""


class HandlersKnown(msgspec.Struct, frozen=True):
    """What the application registers, and how many tasks each lane runs at once. A lane that ``slots`` does not
    name keeps its size."""

    handlers: Mapping[str, HandlerInfo]
    slots: Mapping[str, int]
    remote: frozenset[str] = frozenset()
    """Those of the handlers that only remote workers have."""
    without_spare: frozenset[str] = frozenset()
    """A pool usually keeps a tenth of its slots for tasks that were measured as short, so that these need not wait
    behind long ones (node/coordinator/scheduling/lane.py). These are the lanes of ``slots`` that keep none."""


class Offered(msgspec.Struct, frozen=True):
    """A heartbeat of another node's session has told which ready tasks that node has no room for, and would
    *lend*: let this node claim and run them (node/coordinator/base/loans.py)."""

    session: int
    offers: Offers


class Borrowed(msgspec.Struct, frozen=True):
    """The answer to Borrow; None if the node has given no readable answer."""

    ticket: int
    loan: Loan | None


class OthersAsked(msgspec.Struct, frozen=True):
    """The answer to AskOthers. ``known`` says for each handler whether its tasks, which this node cannot run, may
    run elsewhere (node/coordinator/other_apps.py):

    - True: another node has the handler, or new code or a later remote worker or node may bring it. The tasks wait.
      If this node has the handler, too, another node counts only if it has other parameters.
    - False: there is no such node. The tasks become dead letters. If this node has the handler, but has refused
      their arguments, it first tries them once more.
    - None: no node that answered has it, and some did not answer. The tasks wait for a limited time."""

    known: Mapping[str, bool | None]


class Forwarded(msgspec.Struct, frozen=True):
    """The answer to Forward: the tasks are in their new places."""

    ticket: int


class WasRead(msgspec.Struct, frozen=True):
    """The answer to Read. The next read starts at ``next_offset``. ``exhausted``: the read has reached the
    partition's end, as far as the log can tell. The node looks again at least once a second."""

    partition: int
    epoch: int
    items: tuple[Item, ...]
    """The batches of tasks that were read, entries that cannot be decoded, and gaps (offsets without a task)."""
    next_offset: int
    exhausted: bool


class MoreToRead(msgspec.Struct, frozen=True):
    """Tasks were appended to these partitions; None: perhaps to any of them."""

    partitions: frozenset[int] | None


class TaskStopped(msgspec.Struct, frozen=True):
    """Somebody has cancelled a claimed task, or its further attempts. If it has not started yet, it must not."""

    id: TaskId


class TasksCancelled(msgspec.Struct, frozen=True):
    """The ledger has cancelled these tasks; None: perhaps any, because a snapshot replaced the ledger's state."""

    ids: Ids | None


class TasksEnded(msgspec.Struct, frozen=True):
    """The ledger has applied a command that may have made these tasks executed or dead. So the tasks that wait for
    them (``after``) must be looked at again."""

    ids: Ids


class PermitsFreed(msgspec.Struct, frozen=True):
    """These values may have a free permit. Each is named by its key, a hash of the value."""

    keys: tuple[bytes, ...]


LOG_UNCONFIRMED = Rejected("the task log has not confirmed that it belongs to this ledger")
"""A ledger that is an old copy, or that a recovery has replaced, would let tasks run again. So the node asks for
claims and permits only once the log has confirmed that it belongs to this ledger. If that takes longer than
CLAIM_WAIT_S (node/session/generation.py), the coordinator gets this answer from its caller, in place of the
ledger's. It also gets it for granted claims that the caller has given back, because the log did not confirm in that
time that their tasks may start."""


class Answers(msgspec.Struct, frozen=True):
    """The answer to Propose."""

    ticket: int
    answers: tuple[Answer, ...]  # one for each command, in their order


class Reported(msgspec.Struct, frozen=True):
    """Workers have told how tasks have ended, that they never started, or what their checks have found."""

    reports: tuple[Report, ...]


class WasParked(msgspec.Struct, frozen=True):
    """The answer to Park."""

    ticket: int


class Confirmed(msgspec.Struct, frozen=True):
    """The answer to Confirm: our replica has applied all that any node had acknowledged before the Confirm."""

    ticket: int


class HandlersFound(msgspec.Struct, frozen=True):
    """The answer to LookUpHandlers."""

    handlers: Mapping[TaskId, str]
    """The handler of each id that was asked for; "" if the log has not found that earlier task. Then the new task
    with the same idempotency key may be a repeat of it, and waits for a person (see LookUpHandlers)."""


class ArgumentsFound(msgspec.Struct, frozen=True):
    """The answer to FindArguments."""

    checksums: Mapping[TaskId, set[bytes]]
    """For each id that was asked for: the checksums of handler and arguments of the tasks that may have run under
    it. An id is left out if the log has no such task any more, or if the search has given up before finding one.
    The task that was to be compared then becomes a dead letter."""


class FlowsWalked(msgspec.Struct, frozen=True):
    """The answer to WalkFlows."""

    states: dict[Flow, FlowState]


class Tick(msgspec.Struct, frozen=True):
    """Time has passed, or the ledger has changed, so waiting tasks may be free to run."""


class EconomyChanged(msgspec.Struct, frozen=True):
    """``saves``: whether settlements may wait a moment, to share a proposal and its disk write. It is True only
    while proposals come steadily, and no voting node is known to wait for what another one proposes, such as the
    end of a task (raft/consensus/economy.py)."""

    saves: bool


class Drain(msgspec.Struct, frozen=True):
    """The node is about to stop: it reads and claims nothing more, and gives back claims that are granted from now
    on. Running tasks may finish."""


StoreAnswer = Deferred | DelayedMoved | DueLoaded | DueFetched | DueEnqueued | LookedUp | LinesLoaded
Event = (
    SessionBegan | SessionLost | Assigned | HandlersKnown | WasRead | MoreToRead | Answers | Reported
    | WasParked | Confirmed | Deferred | DelayedMoved | DueLoaded | DueFetched | DueEnqueued | LookedUp
    | DelaysChanged | TasksCancelled | TasksEnded | TaskStopped | OthersAsked | Forwarded | Tick | Drain
    | EconomyChanged | WorkerReached | OthersUse | Unfollowed | PermitsFreed | LinesLoaded | FlowsWalked
    | WorkersReady | StraysSearched | Offered | Borrowed | ArgumentsFound | HandlersFound
)  # fmt: skip


# --- effects --------------------------------------------------------------------------------------------------


class Read(msgspec.Struct, frozen=True):
    """Read about ``tasks_max`` tasks of a partition, from ``offset`` on. The answer is WasRead."""

    partition: int
    epoch: int
    offset: int
    tasks_max: int


class Propose(msgspec.Struct, frozen=True):
    """Propose commands to the ledger. The answer is Answers. The node proposes them again until their outcome is
    known (node/effects/proposer.py)."""

    ticket: int
    commands: tuple[Command, ...]
    claimed: tuple[list[TaskSlice], ...] = ()
    """The tasks of each Claim among the commands, in their order. Before the granted ones start, the caller may
    have to note in the log how far tasks have started, for a recovery from the loss of the ledger
    (node/session/reach.py)."""


class Ready(NamedTuple):
    """Since when tasks could run (wall clock). Metrics need it."""

    queue: str
    since_ms: int


class Dispatch(msgspec.Struct, frozen=True):
    """Hand these tasks to a worker. It runs them, or for tasks in doubt checks whether they took effect."""

    work: Work
    ready: Ready | None = None
    """None: that time is unknown, or the tasks ran before, or the worker only checks them, or ``is_adopted``."""
    seat: Seat | None = None
    """The remote worker that gets the tasks, and holds their claim. None: this node's own workers get them. A check
    needs no claim, and always has None. If only remote workers have its handler, it goes to one of them."""
    is_adopted: bool = False
    """Whether the remote worker has the claim from earlier, usually through another node. Then it is only asked
    what became of the tasks."""


class StartWorker(msgspec.Struct, frozen=True):
    """Start another process for the lane, if it starts them on demand, none is starting, and it has too few."""

    lane: str


class TellOffers(msgspec.Struct, frozen=True):
    """Send a heartbeat now, with the ready tasks that this node would lend (``Coordinator.offers()``)."""


class Borrow(msgspec.Struct, frozen=True):
    """Ask the other ``node`` to lend ready tasks (its ``Coordinator.lend(wish)``). The answer is Borrowed."""

    ticket: int
    node: str
    wish: Wish


class Park(msgspec.Struct, frozen=True):
    """Store these dead letters or tasks in doubt outside of the partitions. The answer is WasParked."""

    ticket: int
    tasks: tuple[ParkedTask, ...]
    handler: str
    """The handler that all these tasks have. "": a log entry could not be decoded, or its id is invalid or belongs
    to another task."""
    has_attempt: bool
    """True for dead letters: their claim is still open, and a later ``Remember`` reports their attempt. False for
    tasks in doubt, for which none follows, so the node logs and counts them now."""
    notices: tuple[TaskBatch, ...] = ()
    """Tasks that tell the application about the parked tasks. They are appended to the log once ``tasks`` are
    stored. After a crash they may be appended again, but their idempotency keys make them run only once."""


class Confirm(msgspec.Struct, frozen=True):
    """Wait until our replica of the ledger has caught up with all that was acknowledged before. The answer is
    Confirmed."""

    ticket: int


class LookUpHandlers(msgspec.Struct, frozen=True):
    """Ask the log which handlers these tasks have. The ledger does not know that. The answer is HandlersFound.

    A task's id is the hash of its queue and its idempotency key. So after a handler has moved to another queue, a
    repeated submit gets a new id. It is a repeat only if the task with that key in the former queue has the same
    handler. A repeat is not dropped, but waits for a person (node/coordinator/moved_keys.py)."""

    ids: tuple[bytes, ...]  # the ids that the keys have in the handler's other queues


class FindArguments(msgspec.Struct, frozen=True):
    """A program that is not Oncekeeper's client has submitted tasks with these numbers as ids, but earlier tasks
    have used the same ids. Search the log for the earlier tasks, to compare the arguments
    (node/coordinator/waiting/later_submits.py). The answer is ArgumentsFound."""

    numbers: Ids
    unknown_until_ms: int
    """Tasks that were claimed before this time (wall clock) may have no checksum of their arguments in the ledger.
    The search looks for tasks that may have run without one: all that Oncekeeper has numbered itself, and those
    that other programs have written to the log up to this time."""


class WalkFlows(msgspec.Struct, frozen=True):
    """Search on in these *flows* (a task with all that it submits, to any depth) for a task that has not ended. The
    answer is FlowsWalked."""

    flows: tuple[Flow, ...]


class AskOthers(msgspec.Struct, frozen=True):
    """Ask the other nodes which of these handlers their application has. The answer is OthersAsked."""

    handlers: frozenset[str]


class Forward(msgspec.Struct, frozen=True):
    """Append these tasks to the given partitions, whose owners serve their queues. The answer is Forwarded."""

    ticket: int
    tasks: tuple[tuple[int, TaskBatch], ...]
    """Each batch with its new partition."""


class Remember(msgspec.Struct, frozen=True):
    """Write these attempts to the history, in which people see what has run. The node's metrics and log lines about
    ended attempts come from this effect, too."""

    attempts: tuple[Attempt, ...]


class CheckUnsure(msgspec.Struct, frozen=True):
    """Tell people that the handler's check could not find out whether these tasks in doubt took effect, and why.
    The check is asked again until the coordinator's setting ``check_wait_ms`` is over, and a node reports only the
    first such answer that it gets."""

    ids: Ids
    handler: str
    reason: str


class Release(msgspec.Struct, frozen=True):
    """A worker's journal records the start and end of each task, as evidence after a crash. It may now forget these
    tasks of a Work, because the ledger has answered their settlement, or they never started."""

    number: int
    at: int
    """With ``count``: which tasks of that Work, by their index in it."""
    count: int


StoreRead = LoadDue | FetchDue | LookUp | LoadLines
Effect = (
    Read | Propose | Dispatch | Park | Confirm | Remember | CheckUnsure | Release | WalkFlows
    | Defer | MoveDelayed | LoadDue | FetchDue | EnqueueDue | LookUp | AskOthers | Forward | TellLoad
    | LoadLines | StartWorker | StraySearch | TellOffers | Borrow | FindArguments | LookUpHandlers
)  # fmt: skip
