"""One node's copy of the ledger, in a cluster in which a database orders the commands instead of Raft.

The *ledger* is the replicated record of tasks. A node of such a cluster has no disk; the manual calls it a
container. It uses this class as other nodes use a Raft replica (``ReplicaPort`` in raft/port.py). All nodes append
their commands as numbered *rows* to one table, *the list*, and apply the rows in that order. From the rows, each
replica computes the same answers to two questions (rows.py): which rows *count* (their commands are applied; rows
may be ignored after a restore, see below), and which node *leads* (it writes the snapshots, and does the cluster's
periodic jobs). The *term* grows with each new leader.

One coroutine does all. In each *exchange* with the database it appends the proposals that have gathered as one row,
and applies the rows that are new, its own among them. So a busy node pays one round trip and one commit for many
proposals.

The database stamps each row with its *origin*, a text that changes when the database is restored, copied or fails
over. It may then lack its last rows. So rows of a new origin count only once a node *confirms* that none are lost:
that node wrote a row just before the change, so it had read the latest rows, and the database still has the last
one that it has read. The new origin is *trusted* from then on. If no node or person does so in time, or a node
finds that a row is lost, a *recovery* begins. In it only the leader's rows count, and the leader puts the tasks in
doubt that may have run in the lost time. Each recovery begins a new *era*, and the nodes of the former era stop,
because their memory may be ahead of the list.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum, auto
from math import inf
from typing import Any, Final

from attrs import define, field

from oncekeeper.raft.consensus.base import MachineFailed, StateMachine
from oncekeeper.raft.members import Member, Members
from oncekeeper.raft.messages import APPEND_BYTES, FOR_THE_MACHINE, INDEX_MAX, PAYLOAD, TOKEN_END
from oncekeeper.raft.proposals import Outcome, ProposalRefused, Proposals
from oncekeeper.raft.replica_config import PENDING_BYTES_MAX, PENDING_MAX, ReplicaStatus
from oncekeeper.raft.stored.news import News
from oncekeeper.raft.stored.rows import LEAD_MS, Act, ListState, ListUnusable, Row, RowBody, decode, encode
from oncekeeper.raft.stored.snapshots import SnapshotWriter
from oncekeeper.raft.stored.store import NewRows, RowLost, RowStore, RowTrimmed, StoreAway

log = logging.getLogger(__name__)

WRITE_S: Final = 1.5
"""A replica writes a row at least so often: to keep or take the lead, and to show that it is active."""
AGAIN_S: Final = 0.25
"""How long to wait before another try, when the database gave no answer or our row did not count."""
APPLY_S: Final = 0.01
"""After applying rows for so long, the replica lets the rest of the event loop run."""
CONFIRM_WAIT_S: Final = 10.0
"""After the origin has changed, a replica waits this long for a node or a person to confirm that nothing was lost.
Then it begins a recovery."""
UNASKED: Final = "it has not answered yet"
"""The value of ``_trouble`` before the database has answered for the first time."""
SEALED: Final = "this cluster was moved to Raft nodes, so `oncekeeper run` cannot use its database any more"


class WentBack(Exception):
    """The database may lack rows, so what this node has in memory must not be used."""

    def __init__(self) -> None:
        super().__init__(
            "the database went back to an earlier state, or may have. The next container that starts recovers the "
            "cluster"
        )


class _Needs(Enum):
    """What the replica must do with the database next."""

    ROWS = auto()
    """Go on from the last row that it has read. This is the usual state."""
    SNAPSHOT = auto()
    """Load a snapshot first: it has just started, or the rows that it lacks were deleted as too old."""
    RECOVERY = auto()
    """Ask for a recovery and stop, because the database has lost a row that this replica has applied."""


@define(eq=False, slots=False)
class StoredReplica:
    """Only simulations set ``snapshot_rows``, ``clock`` and ``draw``."""

    node_id: str
    machine: StateMachine
    """The ledger, to which the commands are applied."""
    _store: RowStore
    """The database that has the list and the snapshots."""
    _nodes: Callable[[], Iterable[str]]
    """Returns the nodes that the ledger knows to be live."""
    on_applied: Callable[[int, bytes, Any], None]
    """Gets the index, the payload and the result of each command that is applied."""
    on_status: Callable[[ReplicaStatus], None]
    """Gets the status when the leader, the readiness or the contact with the database has changed, and at the
    stop."""
    on_fatal: Callable[[BaseException], None]
    """Gets the error that has stopped the replica."""
    on_restored: Callable[[int], None]
    """Gets the ledger's index when a replica that was ready has fallen behind, and has loaded a snapshot. The
    commands in between never reach ``on_applied``. This is not about a restore of the database."""
    on_members: Callable[[int, Members], None]
    """Gets ``members`` when they have changed."""
    _snapshot_rows: int = 2_000
    """About so many rows lie between two snapshots: fewer if they are large, more if the snapshot is."""
    _clock: Callable[[], float] = time.monotonic
    """Monotonic seconds. All times here that end in ``_s`` are by this clock."""
    _draw: random.Random = field(factory=lambda: random.Random(secrets.randbits(128)))
    """The source of the random numbers that identify rows and proposals."""

    saves = False
    """Whether the replica delays messages to save work, so that the node may delay its proposals, too. Only a Raft
    replica ever does."""
    fatal: BaseException | None = field(default=None, init=False)
    """The error that has stopped the replica, if any."""
    standing: ListState = field(factory=ListState, init=False)
    """How far this replica has read the list, and what follows from those rows: the leader, the era, the trusted
    origin, and whether a recovery is under way (``restored_ms``)."""
    members: tuple[int, Members] = field(default=(0, Members(())), init=False)
    """This node and the live ones, to which it may send requests. They come in Raft's form: first a number that
    grows with each change (here that of the last row read), then the nodes, all marked as non-voting."""
    _snapshots: SnapshotWriter = field(init=False)
    _proposals: Proposals | None = field(default=None, init=False)
    """This node's proposals that have no outcome yet. None before the start."""
    _running: asyncio.Task[None] | None = field(default=None, init=False)
    """The coroutine that does the exchanges. None before the start and after the end."""
    _woken: asyncio.Event = field(factory=asyncio.Event, init=False)
    """Set when that coroutine may have something to do."""
    _barriers: list[asyncio.Future[None]] = field(factory=list, init=False)
    """The futures that callers of ``barrier`` wait for. The next exchange completes them."""
    _news: News = field(init=False)
    """A node that has written a row may *announce* it by a notification, which wakes all others to read. This
    decides when we announce and when we read, so that many nodes do not wake each other all the time."""
    _era: int | None = field(default=None, init=False)
    """The era in which the node began to act on its ledger. The replica stops when the list has another. None
    before that, when a recovery does no harm."""
    _reported: tuple[object, ...] = field(default=(), init=False)
    """The facts with which ``_report`` last called ``on_status``. Empty until the first try of an exchange is
    over."""
    _needs = _Needs.SNAPSHOT
    _act = Act.NONE
    """What our rows tell the list besides their commands; usually nothing. When this node has finished a recovery,
    this is RECOVERED. A row may get lost or not count, so each of our rows repeats it until the list shows that the
    recovery has ended."""
    _may_lead = False
    """Whether our rows offer to lead."""
    _has_news = False
    """Whether it is time to read the rows that other nodes have written."""
    _is_ready = False
    """Whether a row of ours has come back with the trusted origin. Then we have read all rows before it."""
    _last_row_was_ignored = False
    """Whether our last row did not count. Then we wait AGAIN_S before we write again."""
    _wrote_ms = 0
    """When our last row that counted was appended, by the database's clock. Each row of ours carries it. If the
    origin changes, all replicas see from it whether we were active recently enough to confirm."""
    _took_ms = 0
    """How long the last exchange with a write took. It is the base of ``_patience_ms``."""
    _patience_ms = 0
    """A leader that writes no row for LEAD_MS is replaced. If our writes are slow, the leader's probably are, too.
    So our rows say that the leader may be silent for this much longer: twice the time of a write. If we lead, we
    trust our own lead for this much longer."""
    _write_at_s = -inf
    """When we write the next row, even if there are no proposals."""
    _wrote_s = -inf
    """When the last exchange with a write began. A leader trusts its lead only for LEAD_MS and ``_patience_ms``
    after that, because another node may then take it."""
    _unconfirmed_since_s = inf
    """Since when our rows have an origin that nobody has confirmed. Infinite if there is no such doubt."""
    _trouble = UNASKED
    """Why the database cannot be reached. Empty while it answers."""
    unused_origin = ""
    """During a recovery: the database's origin, if the list first trusted it in this recovery; otherwise empty. No
    task has run under that origin. So the recovery need not doubt the tasks that were submitted under it."""

    def __attrs_post_init__(self) -> None:
        self._snapshots = SnapshotWriter(self._store, self.machine, self._snapshot_rows)
        self._news = News(self._clock, self._read_news)

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        proposer = self._draw.randrange(INDEX_MAX) + 1
        # The 0 is a Raft term. With Raft, ``Proposals`` sees from a new term that a deposed leader has lost
        # proposals. Here proposals do not go through the leader, so the term is 0 in all calls.
        self._proposals = Proposals(loop, self._woken.set, 0, PENDING_MAX, PENDING_BYTES_MAX, proposer)
        self._running = loop.create_task(self._run(self._proposals))

    async def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait([self._running])

    # --- what the node asks -------------------------------------------------------------------------------------

    async def propose(self, payload: bytes, *, timeout_ms: int = 5000, kind: int = PAYLOAD) -> Outcome:
        if self._proposals is None:
            return ProposalRefused("the replica is not running")
        if kind not in FOR_THE_MACHINE:
            return ProposalRefused("containers join and leave by themselves")
        return await self._proposals.propose(kind, payload, timeout_ms)

    async def barrier(self, timeout_ms: int = 5000) -> bool:
        """Waits until this replica has applied all rows that the list had at this call. Returns False if that takes
        too long. It only reads, so it costs the database no commit."""
        if self._is_stopped:
            return False
        if not self._barriers:
            self._barriers.append(asyncio.get_running_loop().create_future())
        self._woken.set()
        done, _ = await asyncio.wait(self._barriers[-1:], timeout=timeout_ms / 1000)
        return bool(done)

    def want_news(self) -> None:
        """Makes the replica read and announce rows without delay for the next second, because a caller waits for
        what other nodes do."""
        self._news.want()

    def told(self, number: int) -> None:
        """The node has learned that the list has a row with this number, for example by polling. If the row is new,
        a read is planned (news.py)."""
        if number > self.standing.number:
            self._news.found()

    def announced(self, number: int) -> None:
        """Like ``told``, but the node has learned it from a notification. That has woken all other nodes, too, so
        our own next row may need none."""
        self._news.announced()
        self.told(number)

    def _read_news(self) -> None:
        self._has_news = True
        self._woken.set()

    def offer_to_lead(self, may_lead: bool = True) -> None:
        if may_lead != self._may_lead:
            self._may_lead = may_lead
            self._write_now()

    def stay_in_era(self) -> None:
        """From now on, stops the replica if a recovery begins. Call it before the node acts on its ledger."""
        self._era = self.standing.era

    @property
    def restored_ms(self) -> int:
        """When a node noticed that the database may have lost rows (database's clock); 0 if the ledger needs no
        recovery, or this node has just finished it."""
        return 0 if self._act is Act.RECOVERED else self.standing.restored_ms

    @property
    def confirm_wait_s(self) -> float | None:
        """How much longer this replica waits for the confirmation that nothing was lost; None if it needs none."""
        left_s = self._unconfirmed_since_s + CONFIRM_WAIT_S - self._clock()
        return None if left_s == inf else max(0, left_s)

    def end_recovery(self) -> None:
        self._act = Act.RECOVERED
        self._write_now()

    def _write_now(self) -> None:
        self._write_at_s = -inf
        self._woken.set()

    # --- exchanges ----------------------------------------------------------------------------------------------

    async def _run(self, proposals: Proposals) -> None:
        try:
            while True:
                await self._try_exchange(proposals)
                self._report()
                if self._trouble or self._last_row_was_ignored:
                    await asyncio.sleep(AGAIN_S)
                    self._write_now()
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(0, self._write_at_s - self._clock()) + 0.001):
                        await self._woken.wait()
        except Exception as error:  # noqa: BLE001  # the state can no longer be trusted
            self.fatal = error
            self.on_fatal(error)
        finally:
            self._running = None
            proposals.close(f"the replica failed: {self.fatal}" if self.fatal else "the replica was stopped")
            self._snapshots.cancel()
            self._store.close()
            self.on_status(self.status())

    async def _try_exchange(self, proposals: Proposals) -> None:
        try:
            await self._store.connect()
            if self._needs is _Needs.RECOVERY:
                await self._append(None, RowBody(self.node_id, self.standing.era, act=Act.RECOVER))
                raise WentBack
            if self._needs is _Needs.SNAPSHOT:
                await self._load_snapshot()
            await self._exchange(proposals)
        except StoreAway as error:
            if str(error) != self._trouble:
                log.error("the database cannot be reached: %s; trying again", error)
            self._trouble = str(error)
            proposals.unanswered(self._trouble)
        except (RowTrimmed, RowLost) as error:
            self._needs = _Needs.RECOVERY if isinstance(error, RowLost) else _Needs.SNAPSHOT
            proposals.unanswered("the row that this node read last is gone")
            self._write_now()
        else:
            if self._trouble not in ("", UNASKED):
                log.warning("the database can be reached again")
            self._trouble = ""

    async def _exchange(self, proposals: Proposals) -> None:
        self._woken.clear()
        began_s = self._clock()
        commands = proposals.take(0, APPEND_BYTES)
        writes = bool(commands) or began_s >= self._write_at_s
        if not (writes or self._barriers or self._has_news):
            return
        barriers = self._barriers
        self._barriers = []
        self._has_news = False
        self._news.read_s = began_s
        try:
            # The second argument is the *nonce*, a random number that identifies a new row. With 0 and no body, an
            # exchange appends nothing, and only reads.
            page = await (self._write(commands) if writes else self._store.exchange(self.standing, 0, None))
            await self._apply(page.rows, proposals)
            while self.standing.number < page.last:
                await self._apply((await self._store.exchange(self.standing, 0, None)).rows, proposals)
        except BaseException:
            self._barriers += barriers
            raise
        if writes:
            # If this process was frozen, ``is_leader`` has turned False by time alone, and the leader's jobs may
            # have stopped. Report that False now, before the new ``_wrote_s`` makes it True again. Otherwise
            # ``_report`` would see no change, and nobody would start the jobs anew.
            self._report()
            took_ms = int(1000 * (self._clock() - began_s))
            # The faster of the last two writes counts. One slow write may only mean that this process was frozen.
            self._patience_ms = 2 * min(took_ms, self._took_ms)
            self._wrote_s = began_s
            self._took_ms = took_ms
        for each in barriers:
            each.set_result(None)
        self._follow_nodes()
        # No snapshot during a recovery. A node that loaded it would not see the rows at which the origin
        # changed, and so could not know ``unused_origin``.
        if self.is_leader and not self.standing.restored_ms:
            self._snapshots.write_if_due(self.standing)

    async def _write(self, commands: list[bytes]) -> NewRows:
        self._write_at_s = self._clock() + WRITE_S
        act = Act.RECOVER if self._clock() > self._unconfirmed_since_s + CONFIRM_WAIT_S else self._act
        body = RowBody(
            self.node_id,
            self.standing.era,
            self._wrote_ms,
            self._may_lead,
            act,
            tuple(commands),
            self._patience_ms,
        )
        page = await self._append(self.standing, body)
        if self._news.must_announce:
            self._store.announce(page.last)
        return page

    async def _append(self, known: ListState | None, body: RowBody) -> NewRows:
        """Appends a row, if the list still has the last row of ``known``; without ``known``, in any case."""
        return await self._store.exchange(known, self._draw.randrange(INDEX_MAX) + 1, encode(body))

    async def _load_snapshot(self) -> None:
        found = await self._store.read_snapshot(self.machine.load)
        if found is not None and found[0].standing.number > self.standing.number:
            head, become = found
            self._check(head.standing)
            become()
            self.standing = head.standing
            self._snapshots.covers(head)
            if self._is_ready:
                self.on_restored(self.standing.index)
        elif self._reported:
            # The rows that we lack are gone, yet no snapshot is ahead of us. Do not ask again at full speed. At the
            # first try this is usual: a new cluster has no snapshot.
            await asyncio.sleep(AGAIN_S)
        self._needs = _Needs.ROWS

    # --- applying -----------------------------------------------------------------------------------------------

    async def _apply(self, rows: list[Row], proposals: Proposals) -> None:
        standing = self.standing
        rest_s = self._clock() + APPLY_S
        for row in rows:
            body = decode(row.body, RowBody)
            former_origin = standing.origin
            counts = standing.take(row, body)
            self._check(standing)
            if not standing.restored_ms:
                self.unused_origin = ""
            elif standing.origin != former_origin:
                self.unused_origin = standing.origin
            if row.origin == standing.origin:
                self._unconfirmed_since_s = inf
            if body.node == self.node_id:
                self._own_row_came_back(row, counts)
                if not counts:
                    # No replica applies this row, so its commands can safely be proposed again. These bytes are
                    # their ids.
                    proposals.refused([command[1:TOKEN_END] for command in body.commands])
            for command in body.commands if counts else ():
                self._apply_command(command, proposals)
            self._snapshots.applied(len(row.body))
            if self._clock() > rest_s:
                await asyncio.sleep(0)
                rest_s = self._clock() + APPLY_S

    def _apply_command(self, command: bytes, proposals: Proposals) -> None:
        index = self.standing.index = self.standing.index + 1
        payload = command[TOKEN_END:]
        try:
            result = self.machine.apply(index, payload)
        except Exception as error:
            raise MachineFailed(
                f"the state machine failed on the entry at index {index}: {error!r}"
            ) from error
        proposals.applied(index, 0, command, result)
        self.on_applied(index, payload, result)

    def _check(self, standing: ListState) -> None:
        if standing.is_sealed:
            raise ListUnusable(SEALED)
        if self._era not in (None, standing.era):
            raise WentBack

    def _own_row_came_back(self, row: Row, counts: bool) -> None:
        self._last_row_was_ignored = not counts
        if counts:
            self._wrote_ms = row.at_ms
        if not self.standing.restored_ms:
            self._act = Act.NONE
        if row.origin == self.standing.origin:
            self._is_ready = True
        elif self._unconfirmed_since_s == inf:
            self._unconfirmed_since_s = self._clock()
            log.warning(
                "the database was restored, moved or has failed over. Unless a running container confirms within "
                "%.0f s that nothing was lost, the cluster is recovered",
                CONFIRM_WAIT_S,
            )

    def _follow_nodes(self) -> None:
        names = tuple(sorted({self.node_id, *self._nodes()}))
        if names != self.members[1].names:
            self.members = self.standing.number, Members(tuple(Member(name, votes=False) for name in names))
            self._news.nodes = len(names)
            self.on_members(*self.members)

    # --- status -------------------------------------------------------------------------------------------------

    @property
    def _is_stopped(self) -> bool:
        return self._running is None or self._running.done()

    @property
    def is_leader(self) -> bool:
        """Like a deposed Raft leader, a node may believe this for a moment when another one leads."""
        is_recent = self._clock() < self._wrote_s + (LEAD_MS + self._patience_ms) / 1000
        return self.standing.leader == self.node_id and is_recent and not (self._trouble or self._is_stopped)

    def _report(self) -> None:
        seen = (self.is_leader, self.standing.term, self.standing.leader, self._is_ready, self._trouble)
        if seen != self._reported:
            self._reported = seen
            self.on_status(self.status())

    def status(self) -> ReplicaStatus:
        standing = self.standing
        return ReplicaStatus(
            node_id=self.node_id,
            role="stopped" if self._is_stopped else "leader" if self.is_leader else "follower",
            term=standing.term,
            leader=standing.leader or None,
            applied_index=standing.index,
            commit_index=standing.index,
            last_index=standing.index,
            snapshot_index=self._snapshots.index,
            has_quorum=not (self._trouble or self._is_stopped),
            ready=self._is_ready,
            pending=len(self._proposals or ()),
            fatal=None if self.fatal is None else str(self.fatal),
        )
