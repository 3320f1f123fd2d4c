"""Limits for the whole cluster: how many tasks of a queue or handler run at once, and start within a time.

To run tasks, a node sends a *claim* for their ids, and the *ledger* (the replicated record of tasks) *grants* it.
The ledger knows the node by its *session*, the number of its present registration. The ledger sees every claim, so
it grants no more than a limit allows. The other ids of the claim are answered ``LIMITED``.

A limit belongs to a *scope*, ``queue:NAME`` or ``handler:NAME``. The ledger does not know the queue and the handler
of an id, so a claim names the scopes whose limits hold for its ids. It also names the last change of the limits
that its node knew (``revision``). A claim that was made under older limits is answered LIMITED as a whole.

**Never more than N run.** The ledger counts the open claims of a scope. A claim closes when the ledger records the
end of its attempt, when its session is closed, or some time (its *grace*) after its node has gone silent. A node
that cannot reach the ledger kills the task before then. So a running task is counted, unless it was claimed before
its scope had a limit, or runs on without its claim: on a machine that was frozen, or in an outside program whose
node was lost. A concurrency limit of 1 is slow, because each task waits until the end of the one before is
recorded.

**Never more than N start in any window of W.** The ledger keeps the grants of the last W, and grants no more than N
in that time (a sliding window log). Two things could make the tasks start closer together than their grants:

- A node starts a task some time after the grant. So its claim says how long after sending it the node may start the
  tasks (``start_within_ms``). It gives back the tasks that have not started by then, and these do not count. A node
  that gets slow answers asks for more time: with a fixed time, a busy cluster would give back all tasks for ever.
- *Ledger time*, the ledger's own clock, moves in steps: the leader reads its clock, appends the time since its last
  reading, and waits until that entry is applied. The leader may have read its clock for the first step after a
  grant before that grant was made. Then the second step, which adds the time since that reading, also contains time
  from before the grant. Counting these two would end the window too early, so the window begins after them.

So the ledger remembers each grant for W + ``start_within_ms`` after the second step. The price is that a queue that
always has work starts slightly fewer than N tasks in a window.

**Refused sessions queue up.** A session that a limit refuses gets a *ticket*: a place in the *limit queue*, which
holds sessions, not tasks (raft/ledger/limit_queue.py). A ``Waiter`` names the session, its pool of workers and the
scopes, and its *sort key* says how urgent and how old its first task is. Before version 6 of the ledger's rules,
under which old entries are still replayed, the refused sessions take turns in each scope (``Usage.waiting``).
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

import msgspec

from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.raft.ledger.limit_queue import LimitQueue, LimitTicket, SortKey, Waiter
from oncekeeper.raft.ledger.limit_queue import Scopes as Scopes

LIMIT_QUEUE_SINCE = 6
"""From this version of the ledger on, the refused sessions of all scopes wait in one limit queue."""
LONGEST_START_SINCE = 8
"""From this version on, a rate remembers the grants of one Raft entry with the longest ``start_within_ms`` of their
claims. Earlier versions use that of the entry's last claim."""
SLICES = 50
"""A window has this many slices of time. To save memory, the grants of one slice are kept as one, with the time of
the last."""
NO_LIMIT = 1 << 40
"""Stands for "any number of tasks"."""
ANY_REVISION = -1
"""A claim with this ``revision`` is never refused for older limits. A recovery, which rebuilds a ledger that has
lost changes, uses this value. It runs no tasks, and claims them only to record that they have ended, or that their
result is unknown."""


class Limit(msgspec.Struct, frozen=True, array_like=True):
    """What was set for a scope. 0 in ``starts`` or ``running`` means: no such limit."""

    starts: int = 0
    """At most this many tasks start in any ``window_ms``."""
    window_ms: int = 0
    running: int = 0  # at most this many tasks at the same time
    weight: int = 1
    """Only for a queue: queues that all have work share the workers' time in the ratio of their weights."""
    reserved: int = 0
    """Only for a queue: so many slots (places for one task) are kept for it in each pool of workers of each node,
    and on each remote worker that serves the queue; 0: none. Only *long* tasks of other queues must leave them
    free: those whose handler is declared long, or was not measured as short. There are two exceptions. Long tasks
    may use one slot even if all are reserved. And on a node, a handler that is not measured yet may try one task in
    a reserved slot, if at least one other slot of the pool has no long task."""
    owner: str = "hand"
    """Where the limit comes from. "code": the application declares it. "hand": a person has set it, and the code
    cannot replace it."""
    by: str = ""
    """With "hand": the person's name. With "code": for a queue, the name of the application that has declared the
    limit last; "" for a handler. Several applications may share a queue. So a node whose code declares no limit for
    the queue removes this one only if it runs the application named here."""
    since_ms: int = 0
    """When it was set (ledger time)."""

    @property
    def counts(self) -> bool:
        """Whether the ledger must count tasks for this limit. The nodes apply weights and reserved slots."""
        return bool(self.starts or self.running)


START_WITHIN_MS_MAX = 10_000
"""The longest ``start_within_ms`` that a claim may name."""


def usual_start_within_ms(window_ms: int) -> int:
    """Returns the ``start_within_ms`` that a node names under a rate with this window, if the ledger answers
    quickly: a tenth of the window, but from 0.1 to 5 seconds. It is kept short because each grant counts for the
    window plus this time, so a longer one lets fewer tasks start."""
    return min(max(window_ms // 10, 100), 5_000)


class Grants(msgspec.Struct, frozen=True, array_like=True):
    """``count`` tasks whose starts were granted by the ledger's entries with the indexes ``first`` to ``fence``."""

    first: int
    fence: int
    """The index of the last of these entries. The index of the entry that grants a claim is the claim's *fence*."""
    count: int
    at_ms: int = 0
    """The ledger time of the last step that ``steps`` has counted; 0 before the first. From the second step on,
    this is where the window begins. If a slice's grants are kept as one, it is the time of the last of them."""
    steps: int = 0
    """How many steps of ledger time have passed since the grant, up to 2. The window begins after the second,
    because both may contain time from before the grant."""
    within_ms: int = 0  # the claim's ``start_within_ms``; if a slice's grants are kept as one, the longest

    def remembered_ms(self, limit: Limit) -> int:
        return limit.window_ms + self.within_ms


class Usage(msgspec.Struct, array_like=True):
    """What is used of a scope's limit now."""

    running: int = 0
    """How many claimed tasks count for the scope."""
    grants: list[Grants] = []
    """The starts that still count for its rate, the oldest first."""
    waiting: dict[int, int] = {}
    """Before version 6: the refused sessions, in the order of their turns, each with the ledger time until which it
    keeps its place."""

    @property
    def is_empty(self) -> bool:
        return not (self.running or self.grants or self.waiting)


class LimitsRow(msgspec.Struct, frozen=True, array_like=True):
    """``LimitTable`` as it stands in a snapshot, without ``queue``: the snapshot has the tickets separately."""

    revision: int = 0
    by_scope: tuple[tuple[str, Limit], ...] = ()
    usage: tuple[tuple[str, Usage], ...] = ()
    charged: tuple[tuple[Ids, Scopes], ...] = ()


class LimitTable:
    """All limits, and what is used of them. A part of the ledger's state."""

    def __init__(self) -> None:
        self.revision = 0
        """The index of the last Raft entry that called ``put``, even just for a new weight; 0: none has."""
        self.by_scope: dict[str, Limit] = {}
        """The limit of each scope that has one."""
        self.usage: dict[str, Usage] = {}
        """What is used of each scope's limit. A missing scope uses nothing; ``tick`` removes the empty entries."""
        self.charged: RunMap[Scopes] = RunMap()
        """The ids of the open claims that count for a limit, each with its scopes. When the claim closes, the ids
        stop counting as running in these scopes."""
        self.queue = LimitQueue()
        """The limit queue: the sessions that were refused, and wait."""

    def put(self, index: int, scope: str, limit: Limit | None) -> None:
        """Sets the limit of a scope; None: removes it."""
        if limit is None:
            self.by_scope.pop(scope, None)
        else:
            self.by_scope[scope] = limit
        self.revision = index

    def step_ms(self, longest_ms: int, other_windows: Iterable[int] = ()) -> int:
        """Returns how often the leader should move ledger time: every 20th of the shortest window of any rate, but
        between 50 ms and ``longest_ms``. Each grant counts for two steps longer than its window, so long steps
        would let fewer tasks start. ``other_windows``: the windows (ms) of rates that are not in this table,
        because a handler sets them for each customer or the like (its option ``per``)."""
        windows = [limit.window_ms for limit in self.by_scope.values() if limit.starts]
        windows += other_windows
        return max(50, min(longest_ms, min(windows, default=20 * longest_ms) // 20))

    def of(self, queue: str, handler: str) -> Scopes:
        """Returns the scopes that a claim of such tasks must name."""
        if not self.by_scope:
            return ()
        names = (f"queue:{queue}", f"handler:{handler}")
        return tuple(name for name in names if name in self.by_scope and self.by_scope[name].counts)

    def row(self) -> LimitsRow:
        return LimitsRow(
            self.revision,
            tuple(sorted(self.by_scope.items())),
            tuple((scope, self.usage[scope]) for scope in sorted(self.usage)),
            tuple(self.charged.items()),
        )

    def load(self, row: LimitsRow, tickets: Iterable[LimitTicket]) -> None:
        self.queue = LimitQueue(tickets)
        self.revision = row.revision
        self.by_scope = dict(row.by_scope)
        self.usage = dict(row.usage)
        for ids, scopes in row.charged:
            self.charged.set(ids, scopes)

    # --- questions --------------------------------------------------------------------------------------------

    def free(self, scope: str, now_ms: int) -> tuple[int, int]:
        """Returns (count, wait_ms). ``count``: how many tasks the scope's limit allows to start now. ``wait_ms``:
        if its rate is used up, about how long it takes until the oldest grant stops counting; otherwise 0. If both
        are 0, only the limit on running tasks is in the way."""
        limit = self.by_scope.get(scope)
        if limit is None:
            return NO_LIMIT, 0
        used = self.usage.get(scope) or Usage()
        free = (limit.running or NO_LIMIT) - used.running
        if not limit.starts:
            return max(0, free), 0
        left = limit.starts - sum(grants.count for grants in used.grants)
        return max(0, min(free, left)), _wait_ms(used.grants[0], limit, now_ms) if left <= 0 else 0

    def wait_ms(self, scopes: Scopes, now_ms: int) -> int:
        """Returns about how long it takes until the rates of all these scopes allow a start (see ``free``)."""
        return max((self.free(scope, now_ms)[1] for scope in scopes), default=0)

    def room(self, waiter: Waiter, sort_key: SortKey, now_ms: int, version: int) -> tuple[int, int]:
        """Returns (count, wait_ms): how many tasks the waiter may start now. If that is none, ``wait_ms`` is the
        estimated time until the rates allow a start; otherwise it is 0.

        If both numbers are 0, no rate is used up: running tasks or earlier tickets are in the way.
        """
        if not waiter.scopes:
            return NO_LIMIT, 0
        if version >= LIMIT_QUEUE_SINCE:
            room = self.queue.share(waiter, sort_key, lambda scope: self.free(scope, now_ms)[0])
        else:
            room = min(self._share_in_scope(scope, waiter.session, now_ms) for scope in waiter.scopes)
        return room, 0 if room else self.wait_ms(waiter.scopes, now_ms)

    def _share_in_scope(self, scope: str, session: int, now_ms: int) -> int:
        """Before version 6: divides what is free equally between the session and those in front of it. A number
        near NO_LIMIT means that the scope has no limit, and is not divided."""
        free = self.free(scope, now_ms)[0]
        usage = self.usage.get(scope)
        return (
            free if usage is None or free >= NO_LIMIT // 2 else free // (_ahead(usage.waiting, session) + 1)
        )

    def ticket_until_ms(self, waiter: Waiter, sort_key: SortKey, version: int) -> int:
        """Returns until when the waiter keeps its ticket (ledger time); 0 if it has none. Also 0 if the ticket is
        for a newer or less urgent task than ``sort_key``, so that a new claim would get a better place."""
        if version >= LIMIT_QUEUE_SINCE:
            ticket = self.queue.ticket_of(waiter)
            return ticket.until_ms if ticket is not None and ticket.sort_key <= sort_key else 0
        queues = [usage.waiting for scope in waiter.scopes if (usage := self.usage.get(scope)) is not None]
        return min((waiting.get(waiter.session, 0) for waiting in queues), default=0)

    # --- changes ----------------------------------------------------------------------------------------------

    def charge(self, ids: Ids, count: int, scopes: Scopes, fence: int, within_ms: int, version: int) -> None:
        """Counts these ``count`` ids as running in each scope, and as starts for its rate, if it has one.
        ``fence``: the index of the entry that grants them. ``within_ms``: the claim's ``start_within_ms``."""
        self.charged.set(ids, scopes)
        for scope in scopes:
            usage = self._usage(scope)
            usage.running += count
            limit = self.by_scope.get(scope)
            if limit is None or not limit.starts:
                continue
            # One entry may call this several times: for several claims, or for several groups of a claim's ids.
            # Count them as one grant.
            grant = Grants(fence, fence, count, within_ms=within_ms)
            if usage.grants and usage.grants[-1].fence == fence:
                before = usage.grants.pop()
                longest_ms = max(within_ms, before.within_ms) if version >= LONGEST_START_SINCE else within_ms
                grant = Grants(fence, fence, before.count + count, within_ms=longest_ms)
            usage.grants.append(grant)

    def refused(self, ticket: LimitTicket, got: int, version: int) -> None:
        """Gives this ticket to a session that got fewer tasks than it asked for. ``got``: how many it got. If it
        got any, it has had its turn, and first loses the place that it had. Otherwise it keeps that place, unless
        the ticket's sort key has changed."""
        if got:
            self.satisfied(ticket.waiter)
        if version >= LIMIT_QUEUE_SINCE:
            self.queue.enter(ticket)
            return
        for scope in ticket.waiter.scopes:
            self._usage(scope).waiting[ticket.waiter.session] = ticket.until_ms

    def satisfied(self, waiter: Waiter) -> None:
        """Ends the waiter's ticket, because the limits have refused none of its tasks, even if it got none for
        other reasons. ``refused`` calls it, too, if the waiter got some and so has had its turn."""
        self.queue.leave(waiter)
        for scope in waiter.scopes:
            if scope in self.usage:
                self.usage[scope].waiting.pop(waiter.session, None)

    def release(self, ids: Ids) -> list[str]:
        """Stops counting these ids as running, because their claims have closed. Returns those of their scopes for
        which some session waits now."""
        awaited: list[str] = []
        for count, scopes in self.charged.spans(ids):
            for scope in scopes or ():
                usage = self.usage[scope]
                usage.running -= count
                if scope not in awaited and (usage.waiting or self.queue.awaits(scope)):
                    awaited.append(scope)
        self.charged.remove(ids)
        return awaited

    def never_started(self, ids: Ids, fence: int) -> None:
        """Stops counting these ids for the rates, because their node has given back the claim ``fence`` without
        starting them. Call it before ``release``, which forgets their scopes."""
        for count, scopes in self.charged.spans(ids):
            for scope in scopes or ():
                grants = self.usage[scope].grants
                for at, each in enumerate(grants):
                    if each.first <= fence <= each.fence:
                        grants[at] = msgspec.structs.replace(each, count=max(0, each.count - count))
                        break

    def tick(self, now_ms: int, sessions: Container[int]) -> None:
        """Forgets the grants and tickets that are over, after a step of ledger time. ``sessions``: the live
        ones."""
        for scope in list(self.usage):
            usage = self.usage[scope]
            limit = self.by_scope.get(scope)
            if limit is None or not limit.starts:
                usage.grants = []
            else:
                usage.grants = list(_remembered(usage.grants, limit, now_ms))
            usage.waiting = {
                session: until_ms
                for session, until_ms in usage.waiting.items()
                if until_ms > now_ms and session in sessions
            }
            if usage.is_empty:
                del self.usage[scope]
        self.queue.tick(now_ms, sessions, lambda scopes: self.wait_ms(scopes, now_ms))

    def _usage(self, scope: str) -> Usage:
        usage = self.usage.get(scope)
        if usage is None:
            usage = self.usage[scope] = Usage()
        return usage


def _wait_ms(oldest: Grants, limit: Limit, now_ms: int) -> int:
    if oldest.steps < 2:
        return oldest.remembered_ms(limit)
    return max(1, oldest.at_ms + oldest.remembered_ms(limit) - now_ms)


def _ahead(waiting: dict[int, int], session: int) -> int:
    """How many other sessions are in front of this one."""
    ahead = 0
    for other in waiting:
        if other == session:
            break
        ahead += 1
    return ahead


def _remembered(grants: list[Grants], limit: Limit, now_ms: int) -> Iterator[Grants]:
    """Yields the grants that still count after a step of ledger time."""
    kept: Grants | None = None
    slice_ms = max(1, limit.window_ms // SLICES)
    for each in grants:
        if each.steps < 2:
            each = Grants(each.first, each.fence, each.count, now_ms, each.steps + 1, each.within_ms)
        elif each.at_ms + each.remembered_ms(limit) <= now_ms:
            continue
        if not each.count:
            continue
        if kept is None:
            kept = each
        elif kept.steps == each.steps == 2 and each.at_ms // slice_ms == kept.at_ms // slice_ms:
            within_ms = max(kept.within_ms, each.within_ms)
            kept = Grants(kept.first, each.fence, kept.count + each.count, each.at_ms, 2, within_ms)
        else:
            yield kept
            kept = each
    if kept is not None:
        yield kept
