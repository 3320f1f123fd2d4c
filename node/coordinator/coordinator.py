"""Decides what one node does with the tasks of its partitions. It is pure: it has no I/O and no clock.

    log -> ready -> claiming -> running -> closing -> settled -> position moves
             ^         |           |          |
             +------ waiting <-----+----------+      waiting: claimed by another session, or due soon
             +---- store <- deferred      due later, or its queue is paused: the position passes the task,
                                          and the store returns it when it may run
                     suspect -> (testimony, check, policy) -> ready | settled

node/coordinator/waiting/delays.py gets tasks back from the store, and node/coordinator/suspects.py decides what
becomes of suspects.

The *log* has the submitted tasks, and the *store* beside it those that wait on disk. A partition's *position* is
the offset at which its next owner would begin to read. The *ledger* (the cluster's replicated record of tasks)
grants the *claim* to run a task, under a number, the *fence*. To *settle* is to tell the ledger how the attempt has
ended. From that end until the ledger answers, the task is *closing*. A task is *deferred* while it is written to
the store. A *piece* or *slice* is a part of one batch of tasks, or single tasks that the node has joined.

A *session* is this node's registration in the ledger. A *ticket* is the number by which an answer names its
request, such as a *proposal*: the commands that go to the ledger together.

A *suspect* is a task that may or may not have taken effect. The lost node's record of what it ran (*testimony*) may
decide that. Otherwise a *ruling* does, by the handler's ``on_doubt`` (*policy*), which may call the user's *check*.
A task that needs a person is *parked*: stored outside of the partitions.

``on(event)`` returns effects. The node performs them (node/effects/performer.py) and passes their outcomes back as
events. This class passes each event on to the part that it concerns, and then lets five parts, the *duties*, do
what has become possible. They share a ``CoordinatorState``:

- ``Reading`` reads the log and the store;
- ``Intake`` decides where each task waits, and its ``LineUp`` queues those that are due;
- ``Claimer`` proposes claims, settlements and rulings to the ledger, and its ``AnswerRouter`` takes the answers;
- ``Dispatcher`` hands granted tasks to the workers, and turns their reports into settlements;
- ``Lender`` lends ready tasks to nodes with free slots. Those that this node borrows go to the ``Claimer``.

Rules that hold:

- a task is dispatched only under a fence that the ledger granted during the node's present *lease*, the time for
  which the node is sure without a break that its session is live;
- this node claims an id at most once at a time (``ClaimedIds`` in node/coordinator/in_flight.py);
- a position moves over a task only when the ledger has the task executed, dead, cancelled or merged into another
  (which runs for both), when it is skipped as a repeated submit, or when it is durable elsewhere: parked, in the
  store, or forwarded to another partition. Settle first, then commit: the reverse order loses the task in a crash;
- "executed" is final, but "dead", "cancelled" and "held for a person" are not: somebody may have revived the task
  or ruled on it. Then the task was appended again, and this node may read the new copy while its replica of the
  ledger still has the old state. So the coordinator believes its replica about these three only after a
  ``Confirm``, which waits until that replica is up to date.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import assert_never

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.log.delay_port import LogPosition
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.fleet_messages import NodeLoad
from oncekeeper.node.coordinator.base.loans import Loan, Offers, Wish
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.partition_view import PartitionView
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.base.slices import SliceState, TaskSlice
from oncekeeper.node.coordinator.claimer import Claimer
from oncekeeper.node.coordinator.dispatcher import Dispatcher
from oncekeeper.node.coordinator.intake import Intake
from oncekeeper.node.coordinator.lender import Lender
from oncekeeper.node.coordinator.reading import Reading
from oncekeeper.node.coordinator.state import CoordinatorState, TaskHolder
from oncekeeper.node.coordinator.waiting.flows import Flows
from oncekeeper.node.coordinator.waiting.value_line import ValueLine
from oncekeeper.raft.ledger.commands import Result

_ROUTINE = frozenset({m.WasRead, m.Answers, m.Reported})
"""The events that come all the time while tasks flow. To keep them cheap, ``_poll`` skips some timers after them.
It checks those timers after the next event of another kind, such as a Tick (time has passed, or the ledger has
changed). At the latest, that event is the ``MoreToRead`` for all partitions, which comes every second."""


class Coordinator:
    def __init__(self, ledger: LedgerReads, settings: CoordinatorSettings) -> None:
        self._state = CoordinatorState(ledger, settings)
        """The clocks, the session, and all places where tasks wait."""
        self.lanes = self._state.lanes
        """The pools of workers, each with the tasks that are ready for it."""
        self._intake = Intake(self._state)
        self._reading = Reading(self._state, self._intake)
        self._dispatcher = Dispatcher(self._state, self._intake)
        self._claimer = Claimer(self._state, self._intake, self._dispatcher)
        self._lender = Lender(self._state, self._intake)
        state = self._state
        self._queued: tuple[TaskHolder, ...] = state.lanes, state.forwarding, state.dependents, state.copies
        """The parts whose tasks people see as "waiting": in a pool's queue, on their way to another node, waiting
        for other tasks (``after``), or in the check for a repeated submit (``copies``). A log such as Kafka stores
        every submit of an idempotency key. So the node looks for an earlier copy that still waits, and then does
        not run the new one, which could otherwise start the task before it is due."""
        waiting = state.partitions, *self._queued, state.suspects, state.delays, self._lender
        # The running slices come last. Such a slice still lists its finished tasks until all have ended, and
        # ``where`` must find their later state first.
        self._holders: tuple[TaskHolder, ...] = (
            *waiting, state.closings, self._claimer, state.moved_keys, state.parking, self._intake, state.working
        )  # fmt: skip
        """The parts that have tasks in memory. Left out are borrowed tasks that are not being claimed yet, and the
        *lines*: tasks that wait for the ledger's *permit* for their value of ``per``, such as one customer.

        ``moved_keys`` has claimed tasks whose handler a deploy has moved to another queue. They wait while the node
        checks whether their idempotency key was used for that handler in the other queue."""
        self._owes_poll = False
        """Whether an event was handled, and ``_poll`` has not run since. Events come in batches, and it runs only
        after the last one of each."""
        self._tells_load = False
        """Whether the coordinator has asked its node to tell the others how much it uses the remote workers
        (``TellLoad``), and the node has not fetched the numbers yet (``take_load``). Until then it does not ask
        again."""
        self._is_routine = True  # whether all events since the last poll were in _ROUTINE

    # --- events -------------------------------------------------------------------------------------------------

    def on(self, event: m.Event, now_ms: int, wall_ms: int, is_last: bool = True) -> list[m.Effect]:
        """Handles an event, and returns the effects to perform.

        ``now_ms`` is the machine's monotonic clock. ``wall_ms`` is the wall clock, for due times and the history.
        ``is_last=False`` says that more events follow at once. Then claims wait for the last event, so that they
        share a proposal.
        """
        state = self._state
        if type(event) is m.MoreToRead and not (state.partitions.more(event.partitions) or self._owes_poll):
            # None of these partitions is ours. A node may be told of every submit, so this must be quick.
            return []
        state.set_clocks(now_ms, wall_ms)
        if type(event) is m.MoreToRead and event.partitions is not None and not self._owes_poll:
            self._reading.read_more(is_routine=True)  # nothing has changed for the other duties
        else:
            if state.stops:
                state.stops.poll()
            self._intake.look_at_pauses()
            self._pass_on(event)
            self._owes_poll = not is_last
            self._is_routine &= type(event) in _ROUTINE
            if is_last:
                self._poll()
        effects = state.effects
        state.effects = []
        return effects

    def _pass_on(self, event: m.Event) -> None:
        """The most frequent events are first, because Python tries the cases in turn."""
        state = self._state
        intake = self._intake
        match event:
            case m.WasRead():
                self._reading.was_read(event)
            case m.Answers():
                self._claimer.answered(event.ticket, event.answers)
            case m.Reported():
                for report in event.reports:
                    self._dispatcher.reported(report)
            case m.OthersUse(node, load):
                state.fleet.others_use(node, load)
            case m.Offered(session, offers):
                state.borrower.heard.heard(session, offers, state.session, state.now_ms)
            case m.Borrowed():
                state.borrower.answered(event, state.session, state.now_ms)
            case m.MoreToRead() | m.Tick():
                pass
            case m.SessionBegan(session):
                state.session = session
                state.leased_at = state.ledger.applied_index
                # Tasks that must run in order may stand in several partitions, also in those of other nodes.
                # ``strays`` keeps their order, and remembers their due times for that. Without a session, this node
                # may have missed a change of these times, so they count as changed.
                state.strays.rescheduled()
                intake.session_opened()
            case m.SessionLost():
                state.session = 0
            case m.Assigned():
                intake.assign(event)
            case m.HandlersKnown():
                intake.know(event)
            case m.WorkersReady(slots):
                state.slot_finder.ready.update(slots)
            case m.WasParked(ticket):
                self._dispatcher.parked(ticket)
            case m.Confirmed(ticket) if ticket in self._reading.unconfirmed:
                self._reading.lines_loaded(self._reading.unconfirmed.pop(ticket))
            case m.Confirmed(ticket) if ticket in state.strays.confirming:
                state.strays.confirmed(ticket, state.lines.wake_value)
            case m.Confirmed(ticket):
                intake.confirmed(ticket)
                state.line_loads.hurry()
            case (
                m.Deferred()
                | m.DelayedMoved()
                | m.DueLoaded()
                | m.DueFetched()
                | m.DueEnqueued()
                | m.LookedUp()
                | m.LinesLoaded()
            ):
                self._reading.stored(event)
            case m.DelaysChanged(partitions):
                state.strays.rescheduled()
                self._reading.delays_changed(partitions)
            case m.ArgumentsFound():
                intake.compared(event)
            case m.HandlersFound():
                state.moved_keys.answered(event)
            case m.Forwarded(ticket):
                intake.forwarded(ticket)
            case m.TasksCancelled(ids):
                state.lanes.cancelled.note(ids)
                state.dependents.ended(ids)
                if ids is None:  # a snapshot has replaced our replica, so any permit may be free now
                    state.lines.freed(None)
            case m.PermitsFreed(keys):
                intake.freed(keys)
            case m.TasksEnded(ids):
                state.dependents.ended(ids)
            case m.FlowsWalked():
                state.dependents.walked(event, state.now_ms)
                state.strays.walked(state.lines.wake_value)
            case m.StraysSearched():
                state.strays.searched(event, state.lines.wake_value)
            case m.TaskStopped(task_id):
                state.stops.add(task_id)
            case m.OthersAsked(known):
                state.other_apps.answered(known, state.now_ms)
            case m.WorkerReached():
                intake.reached(event)
            case m.Unfollowed():
                self._dispatcher.unfollowed(event)
            case m.EconomyChanged(saves):
                self._claimer.may_delay_settlements = saves
            case m.Drain():
                state.draining = True
            case _:
                assert_never(event)

    def _poll(self) -> None:
        """Lets each duty do what has become possible. The order matters: later steps act on the results of earlier
        ones."""
        state = self._state
        intake = self._intake
        is_routine = self._is_routine
        self._is_routine = True
        if not is_routine or state.lines.has_met_rules or state.dependents.has_business:
            intake.poll()
        if not is_routine:
            self._lender.poll()
            state.borrower.poll(state.now_ms)
        self._claimer.look_at_classes()
        state.effects += state.suspects.poll(state.now_ms, state.session)
        state.effects += state.forwarding.moves()
        state.effects += state.moved_keys.questions()
        state.effects += state.suspects.unsure.take()
        if unknown := state.other_apps.to_ask():
            state.effects.append(m.AskOthers(unknown))
        for piece in state.suspects.returned.take():
            intake.back(piece)
        self._dispatcher.park_held()
        self._dispatcher.adopt_orphans()
        intake.confirm()
        self._claimer.propose()
        state.effects.extend(state.strays.confirms())
        if state.offering.has_news(state.paused, state.now_ms) and state.session:
            state.effects.append(m.TellOffers())
        while state.slot_finder.lack_workers:
            state.effects.append(m.StartWorker(state.slot_finder.lack_workers.popitem()[0]))
        state.effects += state.dependents.flows.walks()
        state.bodies.poll(self.in_hand, state.now_ms)
        self._reading.read_more(is_routine)
        if state.fleet.has_news and not self._tells_load:
            self._tells_load = True
            state.effects.append(m.TellLoad())

    def take_load(self) -> NodeLoad:
        """Returns how many slots of the remote workers this node uses, and for which pools and queues it finds no
        room there. The next change causes another ``TellLoad``."""
        self._tells_load = self._state.fleet.has_news = False
        return self._state.fleet.load()

    def offers(self, now_ms: int) -> Offers:
        """Returns the ready tasks for which this node has no room, and which its next heartbeat offers to the
        others."""
        return self._state.offering.for_heartbeat(self._state.paused, now_ms)

    def heeds(self, session: int, offers: Offers) -> bool:
        """Whether this heartbeat of another node's ``session`` is worth an ``Offered`` event: it offers to lend
        tasks, or that session's last offers must be withdrawn. Most heartbeats offer nothing."""
        is_news = bool(offers.offers) or self._state.borrower.heard.offers_any(session)
        return is_news and session != self._state.session

    def lend(self, wish: Wish, now_ms: int, wall_ms: int) -> Loan:
        """Returns ready tasks for another node that has asked for them. Send a Tick after it, so that the
        coordinator plans when to look at the lent tasks again."""
        self._state.set_clocks(now_ms, wall_ms)
        self._intake.look_at_pauses()
        return self._lender.lend(wish)

    def next_look_ms(self) -> int | None:
        """Returns when the next Tick is needed (monotonic clock), or None if nothing waits for a time."""
        state = self._state
        times = [state.partitions.next_due_ms(), state.lanes.cancelled.next_look_ms(), state.bodies.look_ms]
        # Leave out times for work that is impossible now. Such a time would stay due, and cause endless Ticks.
        times += self._claimer.looks_ms()
        if state.session:
            times.append(state.suspects.next_look_ms())
        times.append(state.delays.next_look_ms(state.now_ms, state.wall_ms))
        times.append(state.dependents.next_look_ms())
        times.append(state.permit_watch.next_look_ms())
        times += state.offering.look_ms, self._lender.next_look_ms(), state.borrower.next_look_ms()
        if state.lines.has_met_rules:
            times += state.line_loads.next_look_ms(), state.line_overflows.next_look_ms()
            times.append(state.strays.next_look_ms())
        return min([time for time in times if time is not None], default=None)

    def owns_any(self, partitions: frozenset[int]) -> bool:
        return self._state.partitions.owns_any(partitions)

    def wants(self, read: m.Read) -> bool:
        """Whether this node has owned the partition without a break since it asked for the read."""
        return self._state.partitions.is_current(read.partition, read.epoch)

    def commit_positions(self) -> dict[int, int]:
        """Returns the positions that moved since the last call, by partition.

        The caller asks for them at intervals. A commit after each task would cost a write for each task.
        """
        return self._state.partitions.moved()

    def delayed_drops(self) -> list[LogPosition]:
        """Returns the tasks whose rows the store may delete, each named by its place in the log. Each call returns
        only those found since the last one."""
        return self._state.delays.drops()

    # --- what other parts of the node ask -----------------------------------------------------------------------

    @property
    def session(self) -> int:
        """The number of this node's session; 0 while it has none, or is not sure that its session is live."""
        return self._state.session

    @property
    def settled_tasks(self) -> int:
        """How many tasks this node has settled as executed or dead since it started."""
        return self._dispatcher.settled_tasks

    @property
    def idle(self) -> bool:
        """Whether no task of this node is running, or is being claimed, settled, stored or forwarded."""
        state = self._state
        is_writing = state.store_writer.is_writing or state.forwarding.tasks or state.parking
        is_claiming = self._claimer.tickets or state.moved_keys.pieces()
        return not (is_writing or is_claiming or state.working or state.closings)

    def unsettled(self) -> list[tuple[Result, Ids]]:
        """Returns how the tasks have ended whose settlements the ledger has not answered yet."""
        proposed = (
            each for ticket in self._claimer.tickets.values() for some in ticket.settles for each in some
        )
        return [(closing.result, closing.piece.ids) for closing in (*proposed, *self._state.closings)]

    @property
    def has_dependents(self) -> bool:
        """Whether this node knows of tasks that wait for others (``after``), in memory or in the store. If so, it
        must send ``TasksEnded`` for the ids for which ``awaits_any`` holds."""
        return bool(self._state.dependents)

    @property
    def awaits_other_nodes(self) -> bool:
        """Whether tasks wait here for others (``after``) that another node may well run, so that this node should
        hear of ends quickly. Tasks in memory that wait only for those just before them in their partition do not
        count."""
        return self._state.dependents.awaits_other_nodes

    def awaits_any(self, ids: Ids) -> bool:
        """Whether a task may be waiting for one of these. Only a single id is looked up. For several the answer is
        always True, which at worst causes a needless ``TasksEnded``."""
        return self._state.dependents.awaits_any(ids)

    @property
    def flows(self) -> Flows:
        """What is known of the *flows* for which tasks wait: each is a task with all that it has submitted."""
        return self._state.dependents.flows

    def waits_for(self, keys: tuple[bytes, ...]) -> bool:
        """Whether tasks may wait here for a permit of one of these values of ``per``, so that the node must send
        ``PermitsFreed``. ``keys``: the hashes of the values."""
        return self._state.partitions.waits_for(keys) or self._state.lines.waits_for(keys)

    @property
    def running_tasks(self) -> int:
        """How many tasks this node is claiming, or has claimed and not settled yet. Not all of them run now. Tasks
        of remote workers count while this node awaits their result, whichever node has claimed them."""
        return len(self._state.claimed_ids)

    @property
    def unserved_queues(self) -> frozenset[str]:
        """The queues of tasks that this node has read, and that neither it nor the owner of any partition *serves*
        (is set up to run)."""
        return self._state.forwarding.unserved

    def has_busy_worker(self, queue: str, handler: str) -> bool:
        """Whether a remote worker that takes this queue and handler has tasks now. A ready task may then be
        waiting for that worker, and does not count as stalled."""
        return self._state.fleet.is_at_work(queue, handler)

    def where(self, task_id: TaskId) -> str:
        """Returns what this node does with an unfinished task now, as the end of the sentence "The node ..."; "" if
        it does not have the task in memory.

        This goes through all slices in memory, so it is slow.
        """
        found = next((piece for piece in self.in_hand() if piece.holds(task_id)), None)
        return found.state.value if found is not None else ""

    def claimed_ms(self, task_id: TaskId) -> int:
        """Returns when this node handed the task to a worker, or *adopted* it (wall clock). A node adopts a task of
        its partitions that a remote worker has already, usually from another node, and waits for the result.

        A worker gets several tasks in one message, and the time is kept while the node awaits a result of any of
        them. Returns 0 after that, or if the node has neither handed over nor adopted the task."""
        return self._state.working.claimed_ms(task_id)

    def in_hand(self) -> Iterator[TaskSlice]:
        """Yields the slices in memory: those of the lines, and those of ``_holders``."""
        yield from self._state.lines.pieces()
        yield from self.outside_of_lines()

    def by_queue(self) -> dict[str, tuple[int, int]]:
        """Returns for each queue at least how many of its tasks wait here, and about how many are being claimed or
        at the workers. Of the waiting ones, it counts only those that are ready for a worker, or in an *overflow*:
        the batches that are kept whole when one value of ``per`` has very many tasks
        (node/coordinator/waiting/value_line.py)."""
        found = self.lanes.by_queue()
        for piece in self._state.lines.in_overflows():
            waiting, running = found.get(piece.batch.queue, (0, 0))
            found[piece.batch.queue] = waiting + piece.count, running
        return found

    def value_lines(self) -> list[ValueLine]:
        """Returns the *lines* in memory: for each value of ``per``, the tasks that wait for a permit. They may be
        too many to go through without giving way to the event loop."""
        return self._state.lines.all()

    def awaits_search(self, line: ValueLine) -> bool:
        """Whether the line waits until this node has searched all partitions for earlier tasks of its value. A
        submitter that did not know the handler's ``per`` may have put such tasks into any partition."""
        return line.key in self._state.strays.awaiting_search(line.partition)

    def awaits_former_turn(self, key: bytes) -> bool:
        """A deploy that changes a handler's ``per``, or the name in ``ordered="name"``, may give each value a new
        key (hash). To keep the order, a line then waits while an earlier task has a permit under the old key.
        Returns whether a line waits for a permit with this old ``key``."""
        return key in self._state.lines.former.held

    def absent_from_lines(self) -> Iterator[tuple[int, int]]:
        """Yields (partition, lowest offset of an *absent* task), if the node has read the log past that offset.

        A task is absent if its line keeps its place, but another part of the node has the task, for example to
        write it to the store. It holds back the tasks behind it. If no slice in memory has that offset, the node
        has lost track of the task, and the caller reports that."""
        return self._state.line_loads.longest_absent()

    def outside_of_lines(self) -> Iterator[TaskSlice]:
        """Yields the slices of ``_holders``, which stand in no line of a value."""
        for holder in self._holders:
            yield from holder.pieces()

    def partition_views(self) -> list[PartitionView]:
        """Counts the tasks of each partition by state, for people. ``ready`` and ``further`` count as waiting, and
        ``doubted`` as suspect. ``kept`` counts as delayed: tasks that are being stored with a due time, or looked
        up in the store. ``views`` adds the tasks that wait in ``partitions``, and counts the rest as running.

        The variable ``in_hand`` is unrelated to the method ``in_hand()``. It counts the tasks of the store whose
        wait there may be over, and which this node has fetched or is going to fetch. Each of them also counts as
        waiting, delayed, suspect or running; before the fetch, as waiting. The view gives their number, so that the
        caller does not count them again with the store's rows.

        *Untimed* tasks wait in the store for something other than a time, such as a paused queue."""
        ready = [piece for holder in self._queued for piece in holder.pieces()]
        for ticket in self._claimer.tickets.values():
            ready += [piece for admitting in ticket.admits for piece in admitting.unclaimed()]
        ready += self._intake.unconfirmed()
        ready += [piece for piece in self._lender.pieces() if piece.state is SliceState.LENT]
        doubted = self._state.suspects.pieces()
        in_lines = self._state.lines.tasks_by_partition()
        not_delayed = self._state.store_writer.untimed_pieces()
        ready += not_delayed
        kept = [piece for piece in self._state.delays.pieces() if piece not in not_delayed]
        in_hand = self._state.delays.in_hand()
        further = in_lines + self._state.delays.waiting_in_store()
        views = self._state.partitions.views(ready, kept, doubted, in_hand, further)
        untimed = self._state.delays.in_hand_untimed()
        return [
            msgspec.structs.replace(view, in_hand_untimed=untimed.get(view.partition, 0)) for view in views
        ]

    @property
    def newest_ticket(self) -> int:
        """The number of the newest proposal without an answer, for ``answered_up_to``; 0 if there is none."""
        return max(self._claimer.tickets, default=0)

    def forwarding(self) -> set[TaskSlice]:
        """Returns the delayed tasks that were due, and are on their way to a node that serves their queue. A
        *reschedule* (a change of due times) waits until they have arrived."""
        return {piece for piece in self._state.forwarding.pieces() if piece.batch.due_ms}

    def answered_up_to(self, ticket: int) -> bool:
        """Whether the ledger has answered all proposals up to this one."""
        return min(self._claimer.tickets, default=ticket + 1) > ticket
