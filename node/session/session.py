"""Keeps this node's session in the ledger, and the lease that lets it start tasks (docs/internals/pauses.md).

The *session* is the node's registration in the ledger; it *lapses* if no heartbeat renews it in time. The *lease*
is the node's own, shorter count of that time. When the lease runs out, the node is *fenced*: it starts and claims
nothing. (This is not the *fence* that numbers a claim.) Its running tasks go on, each for a further time that its
claim names, the *grace*, and are then killed. The ledger waits at least as long before it gives up their claims.

A heartbeat that is confirmed later shows whether the session still exists. If it does not, the node joins again,
and tells the ledger what it did before (node/session/testimony.py).

The ledger numbers the sessions. The node numbers its *incarnations*: it takes a higher one at each start, and for
each new session. By that number the ledger tells a repeated Join, which only updates the session, from a new one,
which closes the node's older session.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.ports import Clock
from oncekeeper.raft.ledger.answers import Gone, Joined, Rejected, Renewed
from oncekeeper.raft.ledger.commands import Heartbeat, Join, Leave
from oncekeeper.raft.ledger.records import Session
from oncekeeper.raft.ledger.settings import LedgerSettings

_log = logging.getLogger("oncekeeper.session")

JOIN_AGAIN_MS = 500
"""How long a node waits for the ledger to note that it takes no more tasks, or takes them again."""
LATE_BEATS = 1.1
"""A heartbeat is late if the last confirmed one was sent more than so many intervals ago."""
LEAVE_MS = 2_000
LEAVE_POLL_S = 0.05


class Lease:
    """The time until which this node may start tasks. There is no lease before the first heartbeat is confirmed.

    The ledger lapses a session ``timeout_ms`` after it applied the last heartbeat. It counts by its own clock,
    which the leader moves in steps, and never faster than real time. A node cannot see when its heartbeat was
    applied, but it knows when it *sent* it, which was earlier. So a lease that ends ``margin_ms`` before sending
    time + timeout ends before the session can lapse (Gray and Cheriton, "Leases", 1989). Both sides add the grace
    for a running task, so it is killed before the ledger gives up its claim. The margin covers clock drift and the
    time that a kill takes. All times here are milliseconds of one monotonic clock of the machine.
    """

    def __init__(self, timeout_ms: int, margin_ms: int) -> None:
        if not 0 < margin_ms < timeout_ms:
            raise ValueError(
                f"fence_margin_ms={margin_ms} must be below session_timeout_ms={timeout_ms}: "
                "work must stop before its session can lapse"
            )
        self._span_ms = timeout_ms - margin_ms
        """How long the lease lasts after a heartbeat was sent."""
        self.deadline_ms = 0
        """No task may start after this time. The graces of running tasks count from it."""

    def confirmed(self, sent_ms: int) -> None:
        """A heartbeat (or join) that was sent at ``sent_ms`` was applied. Late confirmations change nothing."""
        self.deadline_ms = max(self.deadline_ms, sent_ms + self._span_ms)

    def lost(self) -> None:
        """The ledger says that the session is gone."""
        self.deadline_ms = 0

    def left_ms(self, now_ms: int) -> int:
        """For how long tasks may still start."""
        return max(0, self.deadline_ms - now_ms)


@define(eq=False, slots=False)
class SessionKeeper:
    """Joins the ledger, sends the heartbeats, and tells the rest of the node whether tasks may start."""

    _config: NodeConfig
    _proposer: Proposer
    _clock: Clock
    """Its ``lease_ms`` is monotonic, is the same in the workers, and runs on while the machine is suspended."""
    _next_incarnation: Callable[[int], int]
    """Returns the number under which the node joins next. It is at least the given one."""
    _heartbeat: Callable[[int], Heartbeat]
    """Makes the heartbeat command for a session."""
    _on_unfenced: Callable[[int, int], None]
    """Called with the session and the incarnation when tasks may start: after a join, and when a heartbeat renews
    a lease that had run out."""
    _on_lease: Callable[[int], None]
    """Called with the lease's deadline at each renewal."""
    _on_fenced: Callable[[], None]
    """Called when the lease has ended."""
    _on_closed: Callable[[], None]
    """Called when the ledger says that the session is gone."""
    _spawn: Callable[[Coroutine[Any, Any, None]], None]
    """Runs a coroutine in the background."""

    lease: Lease = field(init=False)
    _queues: tuple[str, ...] = field(init=False)
    """The queues whose tasks this node takes; empty: all queues."""
    session: int = field(default=0, init=False)
    """The number of this node's session in the ledger; 0 while it has none."""
    incarnation: int = field(default=0, init=False)
    """The number under which the node has joined, or is joining."""
    fenced: bool = field(default=True, init=False)
    """Whether the node has no valid lease, so that no task may start. Its session may still exist."""
    _fence_timer: asyncio.TimerHandle | None = field(default=None, init=False)
    """Fires when the lease runs out."""
    _is_closed: asyncio.Event = field(factory=asyncio.Event, init=False)
    """Set when the ledger has said that the session is gone, so that ``run`` joins again at once."""
    is_aside: bool = field(default=False, init=False)
    """Whether this node leaves its partitions to the others for now, because it has no log or no workers. It keeps
    its session. node/session/fitness.py sets this, and then calls ``correct_ledger``."""
    _trouble: str = field(default="", init=False)
    """Why the last heartbeat got no answer; "" if it got one. Each reason is logged once."""
    _is_draining: bool = field(default=False, init=False)
    """Whether the node is stopping, and leaves its partitions to the others while its last tasks end."""
    _stopping: bool = field(default=False, init=False)
    """Whether ``leave`` was called."""

    def __attrs_post_init__(self) -> None:
        self.lease = Lease(self._config.session_timeout_ms, self._config.fence_margin_ms)
        self._queues = tuple(sorted(self._config.served_queues))

    async def run(self, incarnation: int) -> None:
        """Keeps a session until it is cancelled, or ``leave`` is called."""
        self.incarnation = incarnation
        while not self._stopping:
            if not self.session:
                await self._join()
            self._is_closed.clear()
            try:
                async with asyncio.timeout(self._config.heartbeat_ms / 1000):
                    await self._is_closed.wait()
            except TimeoutError:
                # In the background. If the next heartbeat waited for this answer, a slow ledger would delay both
                # its sending and its confirmation.
                self._spawn(self._beat(self.session))

    def beat_now(self) -> None:
        """Sends a heartbeat at once, because it also carries news for the other nodes, such as offers of tasks."""
        if self.session:
            self._spawn(self._beat(self.session))

    def is_late(self) -> bool:
        """Whether the next heartbeat should have been confirmed by now."""
        config = self._config
        age_ms = (
            config.session_timeout_ms - config.fence_margin_ms - self.lease.left_ms(self._clock.lease_ms())
        )
        return age_ms > LATE_BEATS * config.heartbeat_ms

    async def stop_taking_tasks(self) -> None:
        """Tells the ledger that this node takes no more tasks, while its last ones end. Call it before ``leave``.

        The other nodes then get our partitions, unless the log assigns them itself, as Kafka's consumer group does.
        If the ledger cannot be reached now, the other nodes get the partitions when the session is closed."""
        self._is_draining = True
        await self._join_again()

    async def correct_ledger(self, known: Session | None) -> None:
        """Tells the ledger whether this node takes tasks, if its record of our session (``known``) is outdated."""
        if (
            known is not None
            and known.session == self.session
            and known.consumes != self._join_command().consumes
        ):
            await self._join_again()

    async def _join_again(self) -> None:
        """Proposes a Join under the same incarnation. That updates the open session, and does not end it."""
        if self.session and not self.fenced and self._proposer.reaches_majority:
            with suppress(Unavailable, OutcomeUnknown):
                await self._proposer.propose((self._join_command(),), timeout_ms=JOIN_AGAIN_MS)

    async def leave(self) -> None:
        """Closes the session. Call it when the work has ended.
        If the ledger cannot be reached, the session lapses."""
        self._stopping = True
        session = self.session
        self.session = 0
        if self._fence_timer is not None:
            self._fence_timer.cancel()
        if not session:
            return
        asking = asyncio.ensure_future(self._proposer.propose((Leave(session),), timeout_ms=LEAVE_MS))
        # The other nodes may be stopping too. Without a majority nobody can answer, so the last node does not wait.
        while not asking.done() and self._proposer.reaches_majority:
            await asyncio.wait({asking}, timeout=LEAVE_POLL_S)
        if not asking.done():
            asking.cancel()
            _log.info("no majority is left to close this node's session; it will lapse, which does no harm")
            return
        try:
            asking.result()
        except (Unavailable, OutcomeUnknown) as error:
            # This is usual if the whole cluster stops. Shutdown warns by itself if tasks are left unsettled.
            _log.info("this node's session was not closed, and will lapse: %s", error)

    def _join_command(self) -> Join:
        config = self._config
        # A node without an application reads no tasks, and one that stops begins none. As a consumer it would still
        # own partitions, and their tasks would not run.
        consumes = config.takes_tasks and not self._is_draining and not self.is_aside
        # The ledger's clock moves in steps, and the step after a heartbeat may count time that passed before it.
        # So ask for the longest possible step more. Otherwise the session could lapse before the lease ends.
        timeout_ms = config.session_timeout_ms + LedgerSettings().advance_ms_max
        return Join(
            config.node_id,
            self.incarnation,
            timeout_ms,
            consumes,
            str(config.http),
            self._heartbeat(0).speaks,  # the highest version of the ledger's rules that we know
            self._queues,
        )

    async def _join(self) -> None:
        sent_ms = self._clock.lease_ms()
        effects = await self._proposer.propose((self._join_command(),))
        match effects.answers[0]:
            case Joined(session, _):
                # The answer may take long, so the lease counts from the sending, as for a heartbeat.
                self.session = session
                self._confirmed(sent_ms)
            case Rejected(reason):
                _log.warning("the ledger refused incarnation %d: %s", self.incarnation, reason)
                self.incarnation = self._next_incarnation(self.incarnation + 1)
            case other:
                raise TypeError(f"a Join was answered by {other!r}")

    async def _beat(self, session: int) -> None:
        sent_ms = self._clock.lease_ms()
        try:
            effects = await self._proposer.propose(
                (replace(self._heartbeat(session), queues=self._queues),),
                timeout_ms=self._config.session_timeout_ms,
            )
        except (Unavailable, OutcomeUnknown) as error:
            if str(error) != self._trouble:
                _log.warning("heartbeat: %s", error)
            self._trouble = str(error)
            return
        self._trouble = ""
        if not session or session != self.session:
            return  # the answer to another heartbeat came first, or the node has left
        match effects.answers[0]:
            case Renewed():
                self._confirmed(sent_ms)
            case Gone():
                _log.warning("session %d lapsed: joining anew", self.session)
                self.session = 0
                self.lease.lost()
                self._on_closed()
                self._fence()
                self._is_closed.set()
                self.incarnation = self._next_incarnation(self.incarnation + 1)
            case other:
                raise TypeError(f"a Heartbeat was answered by {other!r}")

    def _confirmed(self, sent_ms: int) -> None:
        if not self.lease.left_ms(self._clock.lease_ms()):
            self._lease_ended()  # if this process was frozen, this answer may come before the timer
        self.lease.confirmed(sent_ms)
        left_ms = self.lease.left_ms(self._clock.lease_ms())
        if left_ms <= 0:
            return  # confirmed too late: the lease has ended
        self._on_lease(self.lease.deadline_ms)
        if self._fence_timer is not None:
            self._fence_timer.cancel()
        loop = asyncio.get_running_loop()
        self._fence_timer = loop.call_later(left_ms / 1000, self._lease_ended)
        if self.fenced:
            # This is the first confirmation of a session, or the lease had ended but the session still exists.
            self.fenced = False
            self._on_unfenced(self.session, self.incarnation)

    def _lease_ended(self) -> None:
        left_ms = self.lease.left_ms(self._clock.lease_ms())
        if left_ms > 0:
            self._fence_timer = asyncio.get_running_loop().call_later(left_ms / 1000, self._lease_ended)
            return
        if not self.fenced:
            _log.warning("no heartbeat was confirmed in time: running tasks go on, and no others start")
        self._fence()

    def _fence(self) -> None:
        if not self.fenced:
            self.fenced = True
            self._on_fenced()
