"""Gives this node's Works to remote workers, and tells the coordinator what comes of them.

A Work belongs to the session under which it was sent. When that session ends, or this node stops, the node only
stops following the Work. Its tasks run on under the worker's lease, and the next owner of their partition asks for
them.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.fleet_messages import NodeLoad, RemoteWorker
from oncekeeper.node.coordinator.base.slices import Seat
from oncekeeper.node.links import Link
from oncekeeper.node.pools.events import HandlerStats
from oncekeeper.node.pools.questions import Questions
from oncekeeper.node.remote.catalog import Catalog
from oncekeeper.node.remote.gateway import Gateway
from oncekeeper.node.remote.remote_outboxes import RemoteOutboxes
from oncekeeper.node.remote.routes import Routes
from oncekeeper.node.remote.sent_works import Sent, SentWorks
from oncekeeper.node.remote.worker_watch import WorkerWatch
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.worker import remote_messages as r
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work, readable
from oncekeeper.worker.output import PrintedLine

_log = logging.getLogger("oncekeeper.node")

FOLLOWED_POLL_MS: Final = 1_000
NO_WORKER_S: Final = 0.5
"""How long a check waits for a worker before it is returned, to be asked again."""
LOAD_S: Final = 0.01
"""The news of this node's load gathers for so long, and longer if it is large."""
LOAD_S_EACH: Final = 0.000_1
POLL_S: Final = 1.0
STOP_S: Final = 1.0

_from_worker = msgspec.msgpack.Decoder(r.WorkerSays)


class RemoteWorkers:
    """``take_load`` is the coordinator's. ``stats`` are those of the node's pools, which count these tasks, too."""

    def __init__(
        self,
        config: NodeConfig,
        ledger: Ledger,
        clock_ms: Callable[[], int],
        *,
        gateway: Gateway,
        catalog: Catalog,
        peers: Collection[str],
        connect: Callable[[str], Awaitable[Link]] | None,
        feed: Callable[..., None],
        take_load: Callable[[], NodeLoad],
        on_line: Callable[[PrintedLine], None],
        stats: dict[str, HandlerStats],
    ) -> None:
        self._config = config
        self._ledger = ledger
        self._catalog = catalog
        self._feed = feed
        self._take_load = take_load
        self._on_line = on_line
        self._stats = stats
        self.reaches_all = connect is not None
        self.routes = Routes(
            config.node_id, peers, gateway, connect, clock_ms, self._changed, self._heard, lambda: self._load
        )
        self.questions = Questions(self.submit_anywhere)
        self.workers: dict[int, RemoteWorker] = {}
        """Those that this node reaches, and whose leases its ledger has."""
        self.outboxes = RemoteOutboxes(
            catalog, self.workers, self._ask_outbox, self._is_outbox_declared, self.reaches_all
        )
        self.sent = SentWorks()
        self.watch = WorkerWatch(ledger, self.sent, self.routes.send, clock_ms)
        self._session = 0
        self.resumed_at = 0
        """The ledger's last entry when this node last went on with its session after a gap in its lease."""
        self._load = NodeLoad()
        self._others: dict[str, NodeLoad] = {}
        self._turns = itertools.count()
        self._progress_requests: dict[tuple[int, int], asyncio.Future[r.ToldProgress]] = {}
        self._events: list[m.Event] = []
        self._is_stopped = False

    def _tell(self, event: m.Event) -> None:
        """Feeds the events of one turn of the event loop together, so that they share a proposal."""
        if not self._events:
            asyncio.get_running_loop().call_soon(self._feed_all)
        self._events.append(event)

    def _feed_all(self) -> None:
        events = self._events
        self._events = []
        self._feed(*events)

    # --- workers ------------------------------------------------------------------------------------------------

    def joined(self, session: int) -> None:
        if session != self._session:
            self._give_up_all()  # other nodes may follow these tasks by now
        self.resumed_at = self._ledger.applied_index if session == self._session else 0
        self._session = session

    def release_after_pauses(self) -> None:
        for lease, sent in list(self.sent) if self.resumed_at or self._ledger.absent else ():
            if lease in self._ledger.absent:
                if not self._is_open(sent.work):
                    self._give_up(lease, sent, 0)
            elif sent.work.mode is Mode.RUN and sent.work.fence <= self.resumed_at:
                self._ask(lease, sent.work)  # another node may have begun to follow it, or be about to

    def _is_open(self, work: Work) -> bool:
        return work.mode is Mode.RUN and self._ledger.holds(work.ids, work.fence)

    def refresh(self, leases: Collection[int] | None = None) -> None:
        """Follows the ledger, in which these leases have begun or ended; None: perhaps any."""
        for lease in sorted(
            {*self.routes.known, *self.workers, *self.sent.leases()} if leases is None else leases
        ):
            self._changed(lease, False)

    def _changed(self, number: int, may_have_lost: bool) -> None:
        route = self.routes.known.get(number)
        lease = self._ledger.leases.get(number)
        worker = None
        if route is not None and lease is not None and (takes := self._catalog.takes(lease.code)) is not None:
            queues = frozenset(lease.queues)
            is_near = route.gateway == self._config.node_id
            worker = RemoteWorker(number, lease.node, queues, lease.code, takes, route.rooms, is_near)
        if worker != self.workers.get(number):
            if worker is None:
                del self.workers[number]
            else:
                self.workers[number] = worker
            self._tell(m.WorkerReached(number, worker))
        if lease is None:
            self.outboxes.forget(number)
        if may_have_lost:
            self.outboxes.ask_again(number)
        for sent in self.sent.of(number) if lease is None or may_have_lost else ():
            if sent.work.mode is not Mode.RUN or (lease is None and not self._is_open(sent.work)):
                self._give_up(number, sent, 0)
            else:
                self._ask(number, sent.work)

    def others_use(self, node: str, load: NodeLoad | None) -> None:
        """``load``: None if the connection of that node has ended."""
        if load is None:
            # Its tasks run on, and nobody counts them until its session has lapsed and others have asked for them.
            load = NodeLoad(self._others.get(node, NodeLoad()).parts)
            after_s = 1.5 * self._config.session_timeout_ms / 1000
            asyncio.get_running_loop().call_later(after_s, self._forget_load, node, load)
        self._others[node] = load
        self._tell(m.OthersUse(node, load))

    def _forget_load(self, node: str, last: NodeLoad) -> None:
        if self._others.get(node) is last:
            self.others_use(node, NodeLoad())

    def tell_load_soon(self) -> None:
        asyncio.get_running_loop().call_later(LOAD_S + LOAD_S_EACH * len(self._load.parts), self._tell_load)

    def _tell_load(self) -> None:
        if (load := self._take_load()) != self._load:
            self._load = load
            self.routes.tell_load(load)

    # --- work ---------------------------------------------------------------------------------------------------

    def submit(self, work: Work, seat: Seat, is_adopted: bool) -> None:
        """Sends a Work whose claim the seat's worker holds. Each position is reported or unfollowed exactly
        once."""
        route = self.routes.known.get(seat.lease)
        if is_adopted:
            self.sent.add(seat.lease, work)
            self._ask(seat.lease, work)
            if seat.lease not in self._ledger.leases or self._is_stopped:
                self._give_up(seat.lease, self.sent.of(seat.lease)[-1], 0)
        elif route is None or seat.lease not in self._ledger.leases or self._is_stopped:
            self._return(work, [(0, len(work.bodies))], "its worker has gone")
        else:
            self.sent.add(seat.lease, work)
            start_by_ms = work.start_by_ms and max(1, route.clock.at(work.start_by_ms))
            self.routes.send(
                seat.lease, r.RunWork(self._session, seat.lane, replace(work, start_by_ms=start_by_ms))
            )

    def able(self, handler: str, queue: str) -> list[RemoteWorker]:
        """Returns the workers that may get such tasks now: those with the newest code, if there are any.

        A node without links may own a task in doubt of any queue, and can ask only its own worker for the check."""
        able = [
            worker
            for worker in self.workers.values()
            if worker.rooms
            and handler in worker.takes
            and (not worker.queues or queue in worker.queues or not self.reaches_all)
        ]
        newest = self._catalog.handlers.get(handler)
        return [worker for worker in able if newest and worker.takes[handler] == newest.takes] or able

    def submit_anywhere(self, work: Work) -> None:
        """Sends a check or a validation, which needs no claim, to some worker of the tasks' queue."""
        able = self.able(work.handler, work.queue)
        if not able or self._is_stopped:
            whole = [(0, len(work.bodies))]
            asyncio.get_running_loop().call_later(
                NO_WORKER_S, self._return, work, whole, "no worker is connected"
            )
            return
        turn = next(self._turns) % len(able)
        worker = min(able[turn:] + able[:turn], key=lambda each: self._ledger.claimed_by(each.lease))
        self.sent.add(worker.lease, work)
        self.routes.send(worker.lease, r.RunWork(self._session, "", work))

    def _ask(self, lease: int, work: Work) -> None:
        live = tuple(self._ledger.sessions)
        ask = r.Ask(self._session, work.number, work.fence, work.ids, live, self._ledger.last_session)
        self.routes.send(lease, ask)

    def _give_up(self, lease: int, sent: Sent, wait_ms: int) -> None:
        self.sent.remove(lease, sent.work.number)
        if sent.work.mode is Mode.RUN:
            self._tell(m.Unfollowed(sent.work.number, tuple(sent.untold()), wait_ms))
        else:  # it has no effect, so it may be asked again while it runs
            self._return(sent.work, sent.untold(), "its worker has gone")

    def _give_up_all(self) -> None:
        for lease, sent in list(self.sent):
            self._give_up(lease, sent, 0)

    def _return(self, work: Work, runs: list[tuple[int, int]], why: str) -> None:
        parts = tuple(Part(at, count, Ended.NOT_STARTED, None, why) for at, count in runs)
        asyncio.get_running_loop().call_soon(self._report, Report(work.number, parts, 0, 0, 0, 0))

    def _report(self, report: Report) -> None:
        if self.questions.answered((report,)):
            self._tell(m.Reported((report,)))

    async def stop(self) -> None:
        """Waits a moment for short tasks, and leaves the others to the next owners of their partitions."""
        self._is_stopped = True
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                while any(not sent.work.is_long for _, sent in self.sent):
                    await asyncio.sleep(0.01)
        self._give_up_all()

    # --- what workers say ---------------------------------------------------------------------------------------

    def _heard(self, lease: int, body: msgspec.Raw) -> None:
        try:
            message = _from_worker.decode(body)
        except UNDECODABLE as error:
            _log.error("a remote worker has broken the protocol: %s", error)
            return
        match message:
            case r.Reports(session, reports) if session == self._session:
                for report in reports:
                    if (found := self.sent.take(lease, report)) is not None:
                        self._count(*found)
                        self._report(readable(found[1]))
            case r.Followed(session, number) if session == self._session:
                if (sent := self.sent.remove(lease, number)) is not None:
                    self._give_up(lease, sent, FOLLOWED_POLL_MS)
            case r.ToldOutbox():
                self.outboxes.heard(lease, message)
            case r.ToldAtWork():
                self.watch.heard(lease, message)
            case r.Output(line):
                self._on_line(line)
            case r.ToldProgress(number) if (
                seen := self._progress_requests.pop((lease, number), None)
            ) is not None and not seen.done():
                seen.set_result(message)
            case _:
                pass  # it answers what an earlier session of this node has sent

    def _count(self, work: Work, report: Report) -> None:
        if work.mode is Mode.RUN:
            self._stats.setdefault(work.handler, HandlerStats()).add_parts(report.parts, report.busy_us)
            self.watch.reported(work, report)

    # --- what people ask ----------------------------------------------------------------------------------------

    def _is_outbox_declared(self) -> bool:
        # Nodes with an application move the rows themselves after the last remote worker has gone.
        is_unwatched = self._config.coordinate_only and self._catalog.unwatched_outboxes()
        return bool(is_unwatched or self._catalog.outbox_leases())

    def _ask_outbox(self, lease: int, ask: r.AskOutbox) -> None:
        self.routes.send(lease, ask)

    def stop_task(self, task_id: TaskId) -> None:
        """If this is lost, the worker learns of it with the next renewal of its lease."""
        self.routes.send(self._ledger.describe(task_id).session, r.StopTask(task_id))

    async def progress(self, task_id: TaskId) -> r.ToldProgress | None:
        """Asks the remote worker that runs the task. Returns None if there is none, or if it does not answer."""
        lease = self._ledger.describe(task_id).session
        number = next(self._turns)
        if lease not in self.routes.known:
            return None
        seen: asyncio.Future[r.ToldProgress] = asyncio.get_running_loop().create_future()
        self._progress_requests[lease, number] = seen
        self.routes.send(lease, r.AskProgress(number, task_id))
        try:
            async with asyncio.timeout(POLL_S):
                return await seen
        except TimeoutError:
            return None
        finally:
            self._progress_requests.pop((lease, number), None)
