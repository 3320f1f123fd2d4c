"""What the five duties of the coordinator (to read tasks, decide where they wait, and claim, dispatch and lend
them) share: the clocks, the session, and the places where tasks wait (no I/O).

The *ledger* (the cluster's replicated record of tasks) grants the *claim* to run a task, and a *settlement* tells
it how the attempt has ended. The *session* is this node's registration in the ledger. The node has a *lease* while
it is sure that this session is live. It loses the lease if the ledger confirms no heartbeat for too long, and may
get a new one for the same session.

The *store* is a table of waiting tasks beside the log. With the option ``per``, a task needs the ledger's *permit*
for its *value*, such as one customer, and waits for it in the value's *line*. A *slice* is a part of one batch of
tasks, or single tasks that the node has joined. A *dead letter* is a task that has failed for good.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Protocol

from oncekeeper.node.coordinator.backlog import Backlog
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.body_room import BodyRoom
from oncekeeper.node.coordinator.base.mailbox import Mailbox
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.partitions import Partitions
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.settlements import Closings
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.dead_letters import Parking
from oncekeeper.node.coordinator.in_flight import ClaimedIds
from oncekeeper.node.coordinator.moved_keys import MovedKeys
from oncekeeper.node.coordinator.other_apps import OtherApps
from oncekeeper.node.coordinator.scheduling.fleet import Fleet
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.scheduling.limit_gate import LimitGate
from oncekeeper.node.coordinator.scheduling.slot_finder import SlotFinder
from oncekeeper.node.coordinator.sharing.borrower import Borrower
from oncekeeper.node.coordinator.sharing.offering import Offering
from oncekeeper.node.coordinator.stops import Stops
from oncekeeper.node.coordinator.suspects import Suspects
from oncekeeper.node.coordinator.waiting.admissions import Admissions
from oncekeeper.node.coordinator.waiting.confirmations import Confirmations
from oncekeeper.node.coordinator.waiting.delays import Delays
from oncekeeper.node.coordinator.waiting.dependents import Dependents
from oncekeeper.node.coordinator.waiting.due_queue import DueQueue, DueSettings
from oncekeeper.node.coordinator.waiting.expiry_notes import ExpiryNotes
from oncekeeper.node.coordinator.waiting.former_turns import FormerTurns
from oncekeeper.node.coordinator.waiting.forwarder import Forwarder
from oncekeeper.node.coordinator.waiting.later_submits import LaterSubmits
from oncekeeper.node.coordinator.waiting.row_look_ups import RowLookUps
from oncekeeper.node.coordinator.waiting.second_copies import SecondCopies
from oncekeeper.node.coordinator.waiting.store_writer import StoreWriter
from oncekeeper.node.coordinator.waiting.strays import Strays
from oncekeeper.node.coordinator.waiting.value_cache import ValueCache
from oncekeeper.node.coordinator.waiting.value_holders import ValueHolders
from oncekeeper.node.coordinator.waiting.value_lines import ValueLines
from oncekeeper.node.coordinator.waiting.value_loads import ValueLoads
from oncekeeper.node.coordinator.waiting.value_overflows import ValueOverflows
from oncekeeper.node.coordinator.working import Working


class TaskHolder(Protocol):
    """A part that keeps tasks in memory. ``Coordinator`` goes through these parts to find a task, to count tasks
    for status reports, and to add up the bytes for ``bodies``."""

    def pieces(self) -> Iterable[TaskSlice]:
        """Returns the slices that this part has in memory."""


class CoordinatorState:
    """``Coordinator`` sets the clocks, ``session``, ``leased_at`` and ``draining``, and puts a new list into
    ``effects`` after an event. ``Intake`` sets ``paused``. The other attributes are never replaced."""

    def __init__(self, ledger: LedgerReads, settings: CoordinatorSettings) -> None:
        self.ledger = ledger
        """This node's replica of the ledger. It may lag behind the others."""
        self.settings = settings
        """This node's name, the queues that it *serves* (is set up to run), and its limits and intervals: how much
        it reads, keeps in memory and claims, and how long it waits. They are this node's own, not the ledger's."""
        self.now_ms = 0
        """The machine's monotonic clock at the present event."""
        self.wall_ms = 0
        """The wall clock at that event."""
        self.session = 0
        """This node's session. 0: it has none, or no lease, although the ledger may still have the session."""
        self.leased_at = 0
        """The index of the ledger's last entry that our replica had applied when the present lease began; 0 before
        the first lease. The node starts no task under a claim that this entry or an earlier one has granted: while
        the node had no lease, the ledger may have ended that claim, and put its task in doubt."""
        self.draining = False
        """Whether the node is about to stop, and so claims nothing more. If the ledger still grants a claim, the
        node gives it back without starting the task."""
        self.paused: frozenset[str] = frozenset()
        """The queues whose tasks this node does not claim now. A queue is here if somebody has paused it, or if
        this node has read tasks of it, and neither this node nor any owner of a partition serves it."""
        self.effects: list[m.Effect] = []
        """The actions that were decided since the last event, and that the coordinator has yet to return to its
        caller, which performs them."""
        self.numbers = itertools.count(1)
        """Gives out the numbers of requests and of messages to workers. An answer repeats the number of its
        request."""

        self.partitions = Partitions(settings)
        """The partitions that this node owns, how far each is read, and from where its next owner would have to
        read."""
        self.fleet = Fleet(ledger, settings.node)
        """The remote workers that this node reaches, and which of them has room."""
        self.lanes = Lanes(settings, self.fleet)
        """The pools of workers, each with the tasks that are ready for it."""
        self.slot_finder = SlotFinder(settings, self.lanes, self.fleet)
        """Says which of these tasks may be claimed now, and for which workers."""
        self.gate = LimitGate(ledger)
        """How much the limits of rate and concurrency, of queues and handlers, let this node claim."""
        self.bodies = BodyRoom(settings.bodies_bytes_max)
        """Bounds the memory that batches with large arguments take (over 1 KiB per task on average). When the tasks
        of one queue, handler and priority have used up their share, further large ones stay on disk, and are read
        again later. Once the whole bound is reached, all reading of the log pauses, even for small tasks.

        Delayed tasks, and those whose message has ``per``, are kept once they are read from the log, even beyond
        the bound. They may move to the store later. If they were left in the log, their due time would go
        unnoticed, or one value's backlog would hide all other values."""
        self.copies = SecondCopies(ledger, self.partitions, self.numbers)
        """Some logs (Kafka) store every submit of an idempotency key. This finds the later submits of a task that
        still waits for its first claim, so that they are skipped. Otherwise a later submit without a delay could
        start a delayed task early."""
        self.backlog = Backlog(
            settings, ledger, self.lanes, self.gate, self.partitions, self.bodies, self.copies
        )
        """Decides which waiting tasks stay in memory."""
        self.later_submits = LaterSubmits(ledger)
        """Keeps a later submit of an id from running in place of the first, once the id has been claimed (until
        then, ``copies`` does that). For example, while the first waits for a retry, a later one with other
        arguments could take that attempt. This is needed even in a log that refuses a second submit of a key,
        because a task without a key may have a number as its id, and a producer other than Oncekeeper's client may
        choose a number that another task has."""
        self.confirmations = Confirmations(self.numbers)
        """Our replica may lag, and show a task as dead although a person has retried it. So before the node acts on
        such a state, for example by skipping the task, the task waits here until the replica has all that the
        ledger had decided when the wait began. Then the node looks at it again."""
        self.dependents = Dependents(ledger, self.partitions)
        """The tasks that wait for other tasks (``after``)."""
        due = DueQueue(DueSettings(), 0)  # orders stored tasks by due time; 0: the wall clock, not known yet
        self.expiry_notes = ExpiryNotes(ledger, self.lanes.info)
        """Finds the times of postponed tasks that the ledger must learn, so that they do not expire early."""
        self.store_writer = StoreWriter(
            self.partitions, self.numbers, due, self.dependents, ledger, self.expiry_notes
        )
        """Puts waiting tasks into the store."""
        self.look_ups = RowLookUps(self.partitions, self.numbers)
        """A person may *reschedule* a task. Its new due time is then in the store, and its message in the log stays
        as it is. So this asks the store about delayed tasks and retries that were read from the log."""
        self.delays = Delays(self.partitions, due, self.dependents, self.store_writer, self.look_ups)
        """Gets tasks back from the store when they are due."""
        self.strays = Strays(ledger, self.partitions, self.numbers, self.dependents.flows)
        """If a value's tasks must start in order, submitters put them all into one partition. But a submitter that
        does not know the handler's present ``per``, such as older code, may use any. Its tasks are *strays*. This
        part keeps the order across partitions: of the first tasks of a value's lines, the one that was submitted
        earliest goes first.

        A task may wait for a *flow*: another task with all that it submits. Later tasks may overtake it during that
        wait, but not afterwards. So the value's lines wait until ``dependents.flows`` has found out whether that
        wait is over."""
        self.lines = ValueLines(
            settings.values,
            ledger,
            self.partitions,
            self.dependents,
            self.store_writer,
            self.lanes.rule_of,
            self.strays,
            # A deploy may change ``per``, or the name in ``ordered="name"``. The same customer then counts
            # as a new value. This holds an ordered line back while a task has a permit under the former rule.
            FormerTurns(ledger),
        )
        """The tasks that wait for a permit. A value has a line in each partition that has such tasks of it. These
        are the lines of this node's partitions."""
        self.line_overflows = ValueOverflows(settings.values, self.partitions, self.lines, self.delays)
        """If very many tasks of one value come, whole batches of them wait at the end of its line. This moves them
        to the store, which frees memory and lets the partition's saved read position move past them."""
        self.line_cache = ValueCache(settings.values, ledger, self.bodies, self.lines)
        """Decides which lines stay in memory, and which move to the store. For a line in memory, it decides whether
        the line can ask for a permit now, or must first load its next tasks from the store."""
        self.line_loads = ValueLoads(
            settings.values, self.partitions, self.delays, self.lines, self.line_cache
        )
        """Loads lines from the store."""
        self.permit_watch = ValueHolders(settings.values, ledger, self.lanes, self.lines, self.delays)
        """Goes through the permits at intervals, and does two jobs.

        It fetches tasks that have a permit but are stuck, and so would keep their whole value waiting. Such a task
        may still sit in its line, if the partition's former owner asked for the permit. Or it may sit in the store
        with too late a due time, for example because a deploy has shortened its ``debounce`` (only a value's newest
        task runs, once none has come for that long).

        It also updates the *rule* that each permit carries: the handler's settings of ``per``, such as a limit. If
        a deploy changes the rule's numbers or ``if_dead`` (whether a dead letter holds up its value), the permits
        of tasks that are not running get the new rule."""
        self.admissions = Admissions(settings.values, ledger, self.lines, self.line_cache)
        """Asks the ledger for permits."""
        self.forwarding = Forwarder(settings.served, self.numbers, self.fleet.serves)
        """Moves the tasks of queues that this node does not serve to nodes that do."""
        self.offering = Offering(ledger, self.lanes, self.slot_finder)
        """Offers other nodes the ready tasks for which this node's workers have no room."""
        self.borrower = Borrower(
            ledger, self.lanes, self.slot_finder, self.gate, self.numbers, self.forwarding.serves
        )
        """Borrows the ready tasks of other nodes."""
        self.other_apps = OtherApps()
        """During a deploy, this node's code may lack a task's handler, or refuse its arguments. This finds out
        whether other code, such as another node's newer version, may be able to run it. If so, the task waits. If
        not, it becomes a dead letter."""
        self.claimed_ids = ClaimedIds()
        """The ids that this node is claiming or has claimed, until the claim is refused or settled. So a task that
        is in the log twice is not claimed twice at once."""
        self.working = Working(self.numbers)
        """The tasks that were handed to workers to run, or taken from ``orphans``, and for which the worker's
        report has not come yet."""
        self.orphans: Mailbox[TaskSlice] = Mailbox()
        """Tasks of our partitions whose claim a remote worker holds. The node that made the claim may be gone, or
        may have stopped waiting for the report. Then nobody would settle the claim. So after the present events,
        the dispatcher takes these tasks out of this list, asks the worker for its report, and puts them into
        ``working``. If it cannot ask, as when the worker is out of reach, they wait in ``partitions`` and are
        looked at again later."""
        self.stops = Stops(ledger)
        """Claimed tasks that must not start any more, because somebody has cancelled them, or cancelled only their
        further attempts."""
        self.closings = Closings()
        """The settlements that were not sent to the ledger yet."""
        self.moved_keys = MovedKeys(ledger)
        """A deploy may move a handler to another queue, where an idempotency key gets another id. This finds the
        tasks whose key the handler may have used before in the other queue. They are neither run as new nor dropped
        as duplicates: they are put in doubt, and wait for a person. But a task with ``unique`` or ``debounce``
        runs, because it may have to run in place of newer tasks. These would be lost if a person decided that it
        counts as executed."""
        self.suspects = Suspects(ledger, settings, self.numbers, self.other_apps, self.moved_keys)
        """The tasks *in doubt*, which may or may not have taken effect."""
        self.parking = Parking(self.numbers)
        """The dead letters and tasks in doubt that are being written outside of the partitions, where they wait for
        a person."""

    def set_clocks(self, now_ms: int, wall_ms: int) -> None:
        self.now_ms = now_ms
        self.wall_ms = wall_ms
        self.lines.now_ms = now_ms
        self.lines.wall_ms = wall_ms
        self.gate.set_clocks(now_ms, wall_ms)
