"""One replica, as the node uses it: the node proposes bytes, gets their outcome, and reads the status.

The replicated state machine is the *ledger*, the record of tasks. The *engine* decides all of Raft without I/O, and
this class gives it disk, network, timers and threads. The *store* is the *journal* (the Raft log on disk) and the
snapshot. A *link* is the connection to a peer, and a *list* is an entry that names the cluster's members.

Every replica applies every entry. So the result of a proposal comes from the proposer's own state machine, and no
results are sent between nodes. Everything runs on the event loop that called ``start``. Other threads write
snapshots, and wait for a slow disk (raft/consensus/durability.py). If the engine raises an exception, the replica
stops for good: see ``_fail``.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import secrets
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from attrs import define, field

from oncekeeper.raft.consensus.base import Ports, StateMachine
from oncekeeper.raft.consensus.engine import Engine
from oncekeeper.raft.members import Member, Members
from oncekeeper.raft.messages import (
    FOR_THE_MACHINE,
    INDEX_MAX,
    PAYLOAD,
    TOKEN_END,
    Message,
)
from oncekeeper.raft.proposals import Applied, Outcome, ProposalRefused, Proposals, Unknown
from oncekeeper.raft.replica_config import ReplicaConfig, ReplicaStatus
from oncekeeper.raft.storage.files import OS_FILES, Files
from oncekeeper.raft.storage.journal import RaftJournal
from oncekeeper.raft.storage.store import mark_initialised, open_store
from oncekeeper.raft.transport.transport import Transport

__all__ = [
    "Applied",
    "Outcome",
    "ProposalRefused",
    "Replica",
    "ReplicaConfig",
    "ReplicaStatus",
    "Unknown",
]

log = logging.getLogger(__name__)

SWITCH_S: Final = sys.getswitchinterval()
"""How often Python usually switches between threads."""
BUSY_SWITCH_S: Final = 0.001
"""How often it switches while one of our threads works, so that the event loop gets its turn sooner."""
SYNC_POINT_S: Final = 1.0
"""After each sync, the journal notes in a small file how far it is synced, so that damage can be told from an
unfinished write. That file itself is synced only this often."""
THREADS_MAX: Final = 16


@define(eq=False, slots=False)
class Replica:
    """One node's copy of the ledger, kept equal to the others by Raft.

    The last four arguments are for simulations: disk, links, clock (that of the loop) and random numbers."""

    config: ReplicaConfig
    machine: StateMachine
    """The ledger, to which the committed entries are applied."""
    on_applied: Callable[[int, bytes, Any], None] | None = None
    """Gets the index, the payload and the result of each command that the ledger applies, in order."""
    on_status: Callable[[ReplicaStatus], None] | None = None
    """Gets the status when role, term, leader, ``has_quorum``, readiness or links have changed, and at the stop."""
    on_fatal: Callable[[BaseException], None] | None = None
    """Gets the error that has stopped the replica."""
    on_restored: Callable[[int], None] | None = None
    """Gets the index of a leader's snapshot that has replaced the ledger's state."""
    on_members: Callable[[int, Members], None] | None = None
    """Gets the index of the newest applied list, and that list, whenever it may have changed. So a list may be
    repeated or skipped. The configured list is not reported."""
    _files: Files = OS_FILES
    _make_transport: Callable[..., Transport] = Transport
    _clock: Callable[[], float] = time.monotonic
    _draw: random.Random = field(factory=lambda: random.Random(secrets.randbits(128)))

    least_index = 0
    """A committed entry that this replica is known to have stored. Set it before ``start``."""
    fatal: BaseException | None = field(default=None, init=False)
    """The error that has stopped the replica, if any."""
    _is_initialised = False
    """Whether this process has recorded on disk that the store is in use, which it does once it is ready. Without
    that record, a store that was deleted would look like a new one, whose node may vote."""
    _engine: Engine | None = field(default=None, init=False)
    """Decides all of Raft. Like ``_transport``, ``_loop`` and ``_proposals``, it is None before the start."""
    _transport: Transport | None = field(default=None, init=False)
    _loop: asyncio.AbstractEventLoop | None = field(default=None, init=False)
    _woken = False
    """Whether a *step* (one round of the engine's work) is already scheduled on the loop."""
    _timer: asyncio.TimerHandle | None = field(default=None, init=False)
    """Fires when the engine may need its next step."""
    _timer_at = float("inf")
    """When ``_timer`` fires, by ``_clock``. Infinite if there is no timer."""
    _reported: tuple[object, ...] = field(default=(), init=False)
    """The facts with which ``_report`` last called ``on_status``."""
    _linked: tuple[str, ...] | None = field(default=None, init=False)
    """The names of the connected peers, for ``_report``. None: a link has changed, and they must be listed anew."""
    _background: set[asyncio.Future[Any]] = field(factory=set, init=False)
    """The work that threads are doing. ``stop`` waits for it."""
    _threads: ThreadPoolExecutor = field(factory=lambda: ThreadPoolExecutor(THREADS_MAX, "raft"), init=False)
    """Not the loop's own threads, because a sync must not wait behind the node's other work."""
    _closing: asyncio.Task[None] | None = field(default=None, init=False)
    """The task that closes the links, once the replica stops."""
    _proposals: Proposals | None = field(default=None, init=False)
    """This node's proposals that have no outcome yet."""
    _heard_list: tuple[int, Members] = field(default=(0, Members(())), init=False)
    """A committed list of members that another node has reported, and the index of its entry."""

    # --- start and stop -----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Opens the store, replays the journal, and begins to listen. If that raises, nothing is left running."""
        config = self.config
        self._loop = asyncio.get_running_loop()
        transport = self._make_transport(
            node_id=config.node_id,
            cluster_id=config.cluster_id,
            secret=config.secret,
            listen=config.listen,
            receiver=self,
            timings=config.links,
            server_ssl=config.server_ssl,
            client_ssl=config.client_ssl,
        )
        journal, snapshots = open_store(
            config.data_dir,
            config.cluster_id,
            has_peers=len(config.members.all) > 1,
            unborn=config.unborn,
            files=self._files,
        )
        try:
            self._engine = Engine(
                Ports(
                    node_id=config.node_id,
                    members=config.members,
                    machine=self.machine,
                    journal=journal,
                    snapshots=snapshots,
                    links=transport,
                    host=self,
                    clock=self._clock,
                    random=self._draw,
                    timings=config.timings,
                    limits=config.limits,
                    least_index=self.least_index,
                )
            )
            self._proposals = Proposals(
                self._loop,
                self.wake,
                self._engine.term_applied,
                config.pending_max,
                config.pending_bytes_max,
                self._draw.randrange(INDEX_MAX) + 1,
            )
            self._transport = transport
            self._follow_members()
            await transport.start()
        except BaseException:
            await transport.stop()
            journal._destroy()
            self._engine = None
            raise
        self._loop.call_later(SYNC_POINT_S, self._persist_sync_point, journal)
        self.wake()

    async def stop(self) -> None:
        """Closes the links and the store. Unsent proposals become ``ProposalRefused``, sent ones ``Unknown``."""
        self._shut("the replica was stopped")
        if self._closing is not None:
            await self._closing
        while self._background:
            await asyncio.wait(self._background)
        self._threads.shutdown(wait=False)

    def _shut(self, reason: str) -> None:
        engine = self._engine
        transport = self._transport
        if engine is None or engine.stopped:
            return
        if self._timer is not None:
            self._timer.cancel()
        try:
            engine.stop()
        except Exception as error:  # noqa: BLE001  # stopping goes on
            # After a failure the journal refuses to close cleanly. All that we acknowledged is synced already.
            log.warning("journal not closed cleanly: %s", error)
        if self._proposals is not None:
            self._proposals.close(reason)
        if transport is not None and self._loop is not None:
            self._closing = self._loop.create_task(transport.stop())
        self._report()

    def _fail(self, error: BaseException) -> None:
        """Stops the replica. Its engine raised, or a thread's work failed, so its state can no longer be
        trusted."""
        if self.fatal is not None or (self._engine is not None and self._engine.stopped):
            return
        self.fatal = error
        log.critical("replica %s stops: %s", self.config.node_id, error, exc_info=error)
        self._shut(f"the replica failed: {error}")
        if self.on_fatal is not None:
            self.on_fatal(error)

    @property
    def is_rolled_back(self) -> bool:
        """Whether the store ended before ``least_index`` at the start, and the replica has no vote yet."""
        return self._engine is not None and self._engine.is_rolled_back

    # --- proposing ----------------------------------------------------------------------------------------------

    def submit(
        self, payload: bytes, *, timeout_ms: int = 5000, kind: int = PAYLOAD
    ) -> asyncio.Future[Outcome]:
        """Proposes a payload, and returns the future of its outcome.

        The future never holds an exception. Cancelling it does not withdraw the proposal. ``kind`` is PAYLOAD,
        MEMBERS for a list, or VERSION if the payload raises the state machine's version (raft/messages.py).
        """
        if self._proposals is None:
            return _refusal("the replica is not running")
        return self._proposals.propose(kind, payload, timeout_ms)

    async def propose(self, payload: bytes, *, timeout_ms: int = 5000, kind: int = PAYLOAD) -> Outcome:
        return await self.submit(payload, timeout_ms=timeout_ms, kind=kind)

    async def barrier(self, timeout_ms: int = 5000) -> bool:
        """Waits until all entries that were committed before this call are applied here.

        Returns False if that takes too long. Callers at the same time share one log entry."""
        if self._proposals is None:
            return False
        waiting = self._proposals.barrier()
        done, _ = await asyncio.wait([waiting], timeout=timeout_ms / 1000)
        return bool(done) and isinstance(waiting.result(), Applied)

    def want_news(self) -> None:
        """Asks to learn of other nodes' entries at once, for the next second. Under steady traffic, the leader
        otherwise holds them back for a moment (raft/consensus/economy.py)."""
        if self._engine is not None:
            self._engine.want_news()

    @property
    def saves(self) -> bool:
        """Whether the leader holds back messages to save work (*economy*). It does so while entries come steadily,
        and no voter waits for those of other nodes."""
        return self._engine is not None and self._engine.saves

    # --- called by the engine (raft/consensus/base.py, Host) ----------------------------------------------------

    def wake(self) -> None:
        if not self._woken and self._loop is not None:
            self._woken = True
            self._loop.call_soon(self._step)

    def take(self, term: int, bytes_max: int) -> list[bytes]:
        return [] if self._proposals is None else self._proposals.take(term, bytes_max)

    def refused(self, tokens: list[bytes]) -> None:
        if self._proposals is not None:
            self._proposals.refused(tokens)

    def applied(self, index: int, term: int, command: bytes, result: object) -> None:
        if self._proposals is not None:
            self._proposals.applied(index, term, command, result)
        if self.on_applied is not None and command[0] in FOR_THE_MACHINE:
            self.on_applied(index, command[TOKEN_END:], result)

    def restored(self, index: int, term: int) -> None:
        if self._proposals is not None:
            self._proposals.restored(index, term)
        if self.on_restored is not None:
            self.on_restored(index)

    def members_changed(self) -> None:
        # A new list may close links, and the engine must not hear of that in the middle of its step. So do it
        # later.
        if self._loop is not None:
            self._loop.call_soon(self._follow_members)

    def background(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        """Runs ``work`` in a thread, and then ``done(result, error)`` on the event loop."""
        loop = self._loop
        if loop is None:
            return
        # A thread that computes holds the interpreter lock. By default, the event loop would wait 5 ms to get it
        # back after each system call.
        sys.setswitchinterval(BUSY_SWITCH_S)
        running = loop.run_in_executor(self._threads, work)
        self._background.add(running)

        def finish(future: asyncio.Future[Any]) -> None:
            self._background.discard(future)
            if not self._background:
                sys.setswitchinterval(SWITCH_S)
            error = future.exception()
            try:
                done(None if error else future.result(), error)
            except Exception as failure:  # noqa: BLE001  # a failed disk or snapshot stops the replica
                self._fail(failure)

        running.add_done_callback(finish)

    # --- called by the transport (raft/transport/connection.py, Receiver) ---------------------------------------

    def link_up(self, peer: str) -> None:
        self._linked = None
        if self._engine is None:
            return
        if self._proposals is not None:
            self._proposals.new_link()
        self._guarded(lambda engine: engine.connected(peer))

    def link_down(self, peer: str) -> None:
        self._linked = None
        self._guarded(lambda engine: engine.disconnected(peer))

    def message(self, peer: str, message: Message) -> None:
        engine = self._engine
        if engine is None or engine.stopped:
            return
        try:
            engine.receive(peer, message)
        except Exception as error:  # noqa: BLE001  # a broken invariant or a failed disk stops the replica
            self._fail(error)

    def writable(self, peer: str) -> None:
        self.wake()

    def _guarded(self, act: Callable[[Engine], None]) -> None:
        if self._engine is None or self._engine.stopped:
            return
        try:
            act(self._engine)
        except Exception as error:  # noqa: BLE001  # as in message()
            self._fail(error)

    # --- members ------------------------------------------------------------------------------------------------

    @property
    def members(self) -> tuple[int, Members]:
        """The index of the newest list that this replica has applied, and that list. Index 0: the configured
        one."""
        engine = self._engine
        if engine is None:
            return 0, self.config.members
        return engine.members_at(engine.applied_index)

    @property
    def heard_members(self) -> tuple[int, Members]:
        """The newest list that this replica has, or was told about. Nodes that find no leader ask for it over HTTP,
        and pass it to ``meet``."""
        return max(self.members, self._heard_list, key=lambda each: each[0])

    def meet(self, index: int, members: Members) -> None:
        """Also keeps links to the members of a list that another node has reported, until we have applied that
        list.

        If this node was away while members changed, the leader may be one that it does not know."""
        self._heard_list = (index, members)
        self._follow_members()

    def has_caught_up(self, name: str) -> bool:
        """Whether the node ``name`` may get a vote, or lead. Only the leader knows that."""
        return self._engine is not None and self._engine.has_caught_up(name)

    def hand_over(self, to: str) -> None:
        """If this replica leads, lets another voter lead."""
        self._guarded(lambda engine: engine.hand_over(to))

    def _follow_members(self) -> None:
        engine = self._engine
        transport = self._transport
        config = self.config
        if engine is None or transport is None or engine.stopped:
            return
        # A list that is not committed yet may be taken back, so keep the links of the list before it, too.
        lists = engine.lists_from(engine.applied_index)
        if self._heard_list[0] > self.members[0]:
            lists.append(self._heard_list[1])
        known = {member.name: member for members in lists for member in members.all}
        # A node that catches up applies older lists, which do not name it.
        me = known.pop(config.node_id, None) or config.members.get(config.node_id) or Member(config.node_id)
        # Prefer the addresses in our configuration, which may be other routes to the nodes, such as a proxy.
        ways = {member.name: member.raft for member in config.members.all}
        transport.follow(
            {
                name: ways.get(name, other.raft) if me.dials(other) else None
                for name, other in known.items()
                # Two members that permanently have no vote need no link, because neither ever leads.
                if not (me.observes and other.observes)
            }
        )
        if self.on_members is not None and self.members[0]:
            self.on_members(*self.members)

    # --- steps and timers ---------------------------------------------------------------------------------------

    def _step(self) -> None:
        self._woken = False
        engine = self._engine
        loop = self._loop
        if engine is None or engine.stopped or loop is None:
            return
        try:
            deadline = engine.step()
        except Exception as error:  # noqa: BLE001  # as in message()
            self._fail(error)
            return
        if deadline < self._timer_at:
            self._arm(deadline, loop)
        self._report()

    def _arm(self, at: float, loop: asyncio.AbstractEventLoop) -> None:
        # If the deadline became later, keep the old timer and set a new one when it fires. That is cheaper than
        # cancelling a timer at every step.
        if at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = at
            # uvloop rounds to milliseconds. A timer that fires early would be set again and again until its time.
            wait_s = math.ceil(max(0.0, at - self._clock()) * 1000) / 1000
            self._timer = loop.call_later(wait_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = float("inf")
        engine = self._engine
        loop = self._loop
        if engine is None or engine.stopped or loop is None:
            return
        at = engine.deadline()
        if at <= self._clock():
            self._step()
        elif at != float("inf"):
            self._arm(at, loop)

    def _persist_sync_point(self, journal: RaftJournal) -> None:
        """Makes the note of how far the journal is synced durable, in a thread, again and again until the replica
        stops."""

        def done(_: None, error: BaseException | None) -> None:
            if error is not None:
                raise error
            asyncio.get_running_loop().call_later(SYNC_POINT_S, self._persist_sync_point, journal)

        self._guarded(lambda _: self.background(journal.persist_sync_point, done))

    def _report(self) -> None:
        engine = self._engine
        transport = self._transport
        if engine is None or transport is None:
            return
        if engine.ready and not self._is_initialised:
            mark_initialised(self.config.data_dir, self._files, self.config.unborn)
            self._is_initialised = True
        if self.on_status is None:
            return
        if self._linked is None:
            self._linked = tuple(name for name, peer in transport.peers.items() if peer.connected)
        seen = (
            engine.role,
            engine.term,
            engine.leader_id,
            engine.has_quorum,
            engine.ready,
            engine.stopped,
            self._linked,
        )
        if seen != self._reported:
            self._reported = seen
            self.on_status(self.status())

    # --- reading ------------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self._engine is not None and not self._engine.stopped and self._engine.is_leader

    def status(self) -> ReplicaStatus:
        engine = self._engine
        transport = self._transport
        fatal = None if self.fatal is None else str(self.fatal)
        pending = 0 if self._proposals is None else len(self._proposals)
        if engine is None or transport is None or engine.stopped:
            return ReplicaStatus(node_id=self.config.node_id, role="stopped", pending=pending, fatal=fatal)
        return ReplicaStatus(
            node_id=self.config.node_id,
            role=engine.role,
            term=engine.term,
            leader=engine.leader_id,
            applied_index=engine.applied_index,
            commit_index=engine.commit_index,
            last_index=engine.last_index,
            snapshot_index=engine.snapshot_index,
            has_quorum=engine.has_quorum,
            ready=engine.ready,
            pending=pending,
            strangers=transport.strangers,
            fatal=fatal,
            links={name: peer.connected for name, peer in transport.peers.items()},
            refused=dict(transport.refused),
        )


def _refusal(reason: str) -> asyncio.Future[Outcome]:
    future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
    future.set_result(ProposalRefused(reason))
    return future
