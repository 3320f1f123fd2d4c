"""How much the cluster's limits let this node claim now (no I/O).

A queue or handler may have a *limit* of rate or concurrency. To *claim* a task is to ask the *ledger* (the
cluster's replicated record of tasks) for the right to run it, and the ledger enforces the limits then
(raft/ledger/limits.py). This node reads its own replica first, so that it rarely asks in vain. If the limit allows
no more, it claims one task anyway, in order to be refused: that gives it a *ticket*, a place in the ledger's *limit
queue* of those who wait for the limit. Then it waits for its turn. A ticket expires, so the node renews it in time
by another such claim.

A *lane* is one of the node's pools of workers, and has a *slot* for each task that it can hold. Each lane asks for
itself, so that none of them can starve another. A *look* is one round in which the node decides what to claim.

A *scope* names a limit, such as "queue:mail". A task's *sort key* is a pair: the time since which it is ready (made
earlier if it is urgent), and a number that breaks ties. The lowest key is first. (Tickets are sorted by it, too,
but not served strictly in that order.) Within a node the key's time is by the monotonic clock, and in the ledger by
the wall clock.

The application's code may *declare* limits. The node proposes them to the ledger once the node has a *session*, a
registration there. Until the ledger has answered, the node claims no task that they concern.
"""

from __future__ import annotations

from collections.abc import Mapping

from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.raft.ledger.commands import PutLimit
from oncekeeper.raft.ledger.limit_queue import TICKET_MS, Scopes, SortKey, Waiter
from oncekeeper.raft.ledger.limits import (
    NO_LIMIT,
    START_WITHIN_MS_MAX,
    Limit,
    usual_start_within_ms,
)
from oncekeeper.worker.messages import HandlerInfo

LIMITED_SINCE = 2
"""The first version of the ledger that knows limits. While the cluster runs an older one, none is proposed."""
LOOK_MS_MIN = 20
LOOK_MS_MAX = 500
"""After a limit has held tasks back, a look is due when the rates allow a start, but after at least LOOK_MS_MIN and
at most LOOK_MS_MAX. If no rate is used up, it is due after LOOK_MS_MIN."""
ANSWER_TIME_FACTOR = 4
"""Some deadlines allow for this multiple of the ledger's answer time (``answer_ms``), because a machine that is
slow to answer is slow at other things, too. First: under a rate, a claimed task must start soon or be given back.
Its deadline for that is at least this multiple, but at most START_WITHIN_MS_MAX (``start_within_ms``). Second: when
a node lends ready tasks to another, the borrower keeps slots for them this much longer, and the lender takes them
back this much later."""
FADING = 0.9
"""With each new answer, ``answer_ms`` shrinks by this factor, but not below the time of that answer. So one slow
answer is forgotten gradually."""
CLOCKS_DIFFER_MS = 1_000
"""How far clocks may disagree. If the wall clock moves against the monotonic one by up to this much, the conversion
of sort keys does not change (``set_clocks``). And a task's ready time, which may come from its client's clock,
counts as at most this far in the future."""


def declared_limits(handlers: Mapping[str, HandlerInfo]) -> dict[str, Limit]:
    """Returns the limits that the application declares, by scope. A rate allows ``starts`` tasks in each
    ``window_ms``. A queue's limit also has the queue's weight (its share of the workers' time) and its reserved
    slots. ``owner="code"`` tells these limits from those that a person has set. For a queue, ``by`` names the
    application."""
    found: dict[str, Limit] = {}
    for name, info in handlers.items():
        if info.starts or info.concurrency:
            found[f"handler:{name}"] = Limit(info.starts, info.window_ms, info.concurrency, owner="code")
        for each in info.queues:
            found[f"queue:{each.name}"] = Limit(
                each.starts,
                each.window_ms,
                each.concurrency,
                each.weight,
                each.reserved,
                owner="code",
                by=info.app,
            )
    return found


def too_many_reserved(reserved: int, slots: Mapping[str, int]) -> str:
    """Returns an error text if all queues together reserve too many slots; "" if the slots fit.

    ``slots``: how many each kind of pool has. Reservations are compared with the pool of threads ("io"), in which
    one slot must stay unreserved."""
    most = max(0, slots.get("io", 0) - 1)
    if reserved <= most:
        return ""
    return f"all queues together reserve {reserved} slots, and the pool of a node can spare {most}"


class LimitGate:
    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self._asked: dict[tuple[int, Scopes], int] = {}
        """How many tasks are in claims that the ledger has not answered yet, by lane number and scopes. Our replica
        does not count them against the limits yet, so this node must."""
        self._wall_ahead_ms = 0
        """How far the wall clock is ahead of the monotonic one, to within CLOCKS_DIFFER_MS (see ``set_clocks``)."""
        self._unconfirmed: dict[str, PutLimit] = {}
        """By scope: the commands that set or remove the application's limits, until the ledger has answered."""
        self._new_handlers: Mapping[str, HandlerInfo] | None = None
        """The handlers of the last ``declare``, while the node has yet to find out which limits in the ledger they
        no longer declare; else None. ``declarations`` does that, and proposes to remove those limits. ``declare``
        cannot do it, because the replica may still be catching up when a node loads its code."""
        self._declaring: dict[str, PutLimit] = {}
        """The commands that were proposed and are not answered yet, by scope. If there are any, this is the same
        object as ``_unconfirmed``, unless ``declare`` has replaced that since. Then the new commands are proposed
        after the answer."""
        self._session = 0
        """This node's session at the last ``begin``; 0: none yet."""
        self._now_ms = 0
        """The time of that call (monotonic clock)."""
        self._revision = -1
        """Which state of the limits ``_weights`` and ``reserved`` were copied from: the index of the ledger's last
        entry that had changed a limit. ``begin`` copies them anew if that has changed. 0: no entry had changed a
        limit; -1: they were never copied."""
        self.answer_ms = 0.0
        """How long the ledger's slowest recent answer to a claim took (see FADING); 0 before the first. It
        lengthens deadlines (ANSWER_TIME_FACTOR). Also, a node without a disk usually claims only for idle slots, so
        a slot may stand idle that long for each task. That time then counts as used by the task's queue, when
        queues share the pool."""
        self._weights: dict[str, int] = {}
        """For each queue that has settings in the ledger: its weight, by which queues share the workers' time.
        Others have 1."""
        self.reserved: dict[str, int] = {}
        """For each queue that reserves slots: how many. Long tasks of other queues usually do not get these."""
        self.look_ms: int | None = None
        """When the next look is due (monotonic clock), because a limit may allow more then. None: no limit has held
        anything back in the last look."""

    # --- what the code declares -------------------------------------------------------------------------------

    def declare(self, handlers: Mapping[str, HandlerInfo]) -> None:
        """Notes what to propose: the application's limits, and the removal of those that it no longer declares."""
        self._unconfirmed = {
            scope: PutLimit(scope, limit) for scope, limit in declared_limits(handlers).items()
        }
        self._new_handlers = handlers

    def _removals(self, handlers: Mapping[str, HandlerInfo]) -> dict[str, PutLimit]:
        apps = {info.app for info in handlers.values()}

        def is_ours(scope: str, limit: Limit) -> bool:
            """Whether code has declared the limit for a handler that we have, or our application has declared it
            for a queue. Other nodes may run another application, or newer code with further handlers, and their
            limits must stay. So the limit of a handler that was deleted stays, too."""
            kind, _, name = scope.partition(":")
            return limit.owner == "code" and (name in handlers if kind == "handler" else limit.by in apps)

        return {
            scope: PutLimit(scope, None, "code")
            for scope, limit in self._ledger.limits.by_scope.items()
            if is_ours(scope, limit) and scope not in self._unconfirmed
        }

    @property
    def has_business(self) -> bool:
        """Whether there may be limits to propose, or there are tasks that a limit has held back."""
        return bool(self._unconfirmed) or self._new_handlers is not None or self.look_ms is not None

    def declarations(self) -> list[PutLimit]:
        """Returns what to propose now. Call it only once the node has a session, and so has caught up."""
        if self._declaring or self._ledger.version < LIMITED_SINCE:
            return []
        if self._new_handlers is not None:
            self._unconfirmed |= self._removals(self._new_handlers)
            self._new_handlers = None
        self._declaring = self._unconfirmed
        return list(self._unconfirmed.values())

    def declared(self) -> None:
        """The ledger has answered the declarations."""
        if self._unconfirmed is self._declaring:  # else the application was changed meanwhile
            self._unconfirmed = {}
        self._declaring = {}

    def is_limited(self, queue: str, handler: str) -> bool:
        if not self._ledger.limits.by_scope and not self._unconfirmed:
            return False
        return self._counts(f"queue:{queue}") or self._counts(f"handler:{handler}")

    def _counts(self, scope: str) -> bool:
        """Whether the scope has a limit of rate or concurrency, or may have one when the ledger has answered the
        declarations. A weight alone is no such limit."""
        declared = self._unconfirmed.get(scope)
        limits = self._ledger.limits.by_scope.get(scope), declared.limit if declared else None
        return any(limit is not None and limit.counts for limit in limits)

    # --- sort keys --------------------------------------------------------------------------------------------

    def set_clocks(self, now_ms: int, wall_ms: int) -> None:
        """Notes how far the wall clock is ahead of the monotonic one. Sort keys are converted by that difference.
        The difference is updated only after a large jump. If it followed each small change, two tasks that were
        submitted a millisecond apart could swap places."""
        if abs(wall_ms - now_ms - self._wall_ahead_ms) > CLOCKS_DIFFER_MS:
            self._wall_ahead_ms = wall_ms - now_ms

    def since_ms(self, piece: TaskSlice, wall_ms: int) -> int | None:
        """Returns since when the piece's tasks could run (monotonic clock); None if no limit holds for them."""
        batch = piece.batch
        if not self.is_limited(batch.queue, batch.handler):
            return None
        # All these are wall-clock times, and 0 if they are unknown.
        since_ms = piece.ready_ms or max(batch.submitted_ms, batch.due_ms) or wall_ms
        # A client whose clock is far ahead must not put its tasks behind all that come later.
        return min(since_ms, wall_ms + CLOCKS_DIFFER_MS) - self._wall_ahead_ms

    def own_ms(self, wall_ms: int) -> int:
        """Converts a time of the wall clock to this node's monotonic clock."""
        return wall_ms - self._wall_ahead_ms

    def shared_sort_key(self, sort_key: SortKey) -> SortKey:
        """Returns a sort key of this node by the wall clock, which all nodes can compare."""
        return sort_key[0] + self._wall_ahead_ms, sort_key[1]

    # --- claims -----------------------------------------------------------------------------------------------

    def begin(self, session: int, now_ms: int) -> None:
        """Begins a look at what this session may claim."""
        self._session = session
        self._now_ms = now_ms
        self.look_ms = None
        limits = self._ledger.limits
        if limits.revision != self._revision:
            self._revision = limits.revision
            queues = {
                scope.removeprefix("queue:"): limit
                for scope, limit in limits.by_scope.items()
                if scope.startswith("queue:")
            }
            self._weights = {name: limit.weight for name, limit in queues.items()}
            self.reserved = {name: limit.reserved for name, limit in queues.items() if limit.reserved}

    def weight(self, queue: str) -> int:
        return self._weights.get(queue, 1)

    def scopes(self, queue: str, handler: str) -> Scopes:
        """Returns the scopes that limit the rate or concurrency of such tasks; empty if none does."""
        return self._ledger.limits.of(queue, handler)

    def room(self, queue: str, handler: str, lane: int, sort_key: SortKey) -> int:
        """How many tasks of the handler and queue may be claimed now. ``lane``: the number of their lane.
        ``sort_key``: that of the first task. The result is NO_LIMIT if they have no limit.

        If nothing is free, the result is still 1 if the lane needs a new ticket. The lane needs one if it has none,
        if its ticket ends within half of TICKET_MS, or if its ticket is for a less urgent task than this one. The
        lane asks for no ticket while one of its claims for the same limits awaits its answer. The result is always
        0 while the ledger has not answered a declaration for the queue or handler."""
        return self._room(queue, handler, lane, sort_key, queues_up=True)

    def free(self, queue: str, handler: str, lane: int, sort_key: SortKey) -> int:
        """Like ``room``, but never asks for a ticket. That is for tasks that this node borrows from another one.
        They do not wait here for the limit, so their ticket would stay behind and hold up other nodes."""
        return self._room(queue, handler, lane, sort_key, queues_up=False)

    def _room(self, queue: str, handler: str, lane: int, sort_key: SortKey, queues_up: bool) -> int:
        if self._unconfirmed and not self._unconfirmed.keys().isdisjoint(
            (f"queue:{queue}", f"handler:{handler}")
        ):
            return 0
        limits = self._ledger.limits
        scopes = limits.of(queue, handler)
        if not scopes:
            return NO_LIMIT
        asked = sum(count for (_, others), count in self._asked.items() if not set(scopes).isdisjoint(others))
        waiter = Waiter(self._session, lane, scopes)
        sort_key = self.shared_sort_key(sort_key)
        ledger = self._ledger
        room, wait_ms = limits.room(waiter, sort_key, ledger.now_ms, ledger.version)
        if room > asked:
            return room - asked
        has_ticket = (
            limits.ticket_until_ms(waiter, sort_key, ledger.version) >= ledger.now_ms + TICKET_MS // 2
        )
        if queues_up and not has_ticket and (lane, scopes) not in self._asked:
            return 1  # the ledger will probably refuse this task, and so give us a ticket
        look_ms = self._now_ms + min(max(wait_ms, LOOK_MS_MIN), LOOK_MS_MAX)
        self.look_ms = look_ms if self.look_ms is None else min(self.look_ms, look_ms)
        return 0

    def rival(self, queue: str, handler: str, lane: int) -> SortKey | None:
        """Returns the sort key, by this node's clock, of the most urgent ticket that competes with these tasks for
        one of their limits; None if there is none. Their own ticket does not count. So the ticket that is found
        belongs to another node or lane, or to this lane's tasks with another set of scopes. If it has a higher
        level of urgency than the caller's tasks, as by its priority, the caller counts its tasks as overtaken.
        Being older is not enough. Tasks that are overtaken for long are made more urgent, so that they do not
        starve."""
        limits = self._ledger.limits
        if not limits.queue.tickets or not (scopes := limits.of(queue, handler)):
            return None
        own = Waiter(self._session, lane, scopes)
        for ticket in limits.queue.tickets:
            if ticket.waiter != own and not set(scopes).isdisjoint(ticket.waiter.scopes):
                return self.own_ms(ticket.sort_key[0]), ticket.sort_key[1]
        return None

    def start_within_ms(self, scopes: Scopes, value_window_ms: int = 0) -> int:
        """Returns the time within which tasks must start, counted from when their claim was sent; 0: no deadline.

        A task that starts late would crowd the next window of its rate. The ledger allows for this time when it
        counts starts, so a longer time lowers the rate that tasks can reach. Therefore it is as short as the
        ledger's answers allow.

        ``value_window_ms``: the window of a rate that holds for each customer or other value of ``per``; 0 if the
        tasks have no such rate.
        """
        limits = (self._ledger.limits.by_scope.get(scope) for scope in scopes)
        windows = [limit.window_ms for limit in limits if limit is not None and limit.starts]
        if value_window_ms:
            windows.append(value_window_ms)
        if not windows:
            return 0
        return min(
            max(usual_start_within_ms(min(windows)), int(ANSWER_TIME_FACTOR * self.answer_ms)),
            START_WITHIN_MS_MAX,
        )

    def claimed(self, lane: int, scopes: Scopes, count: int) -> None:
        if scopes:
            self._asked[lane, scopes] = self._asked.get((lane, scopes), 0) + count

    def answered(self, lane: int, scopes: Scopes, count: int, after_ms: int) -> None:
        """The ledger has answered a claim of ``count`` tasks ``after_ms`` after it was proposed."""
        self.answer_ms = max(float(after_ms), FADING * self.answer_ms)
        if scopes:
            self._asked[lane, scopes] -= count
            if not self._asked[lane, scopes]:
                del self._asked[lane, scopes]
