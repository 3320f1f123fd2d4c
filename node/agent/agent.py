"""A remote worker: keeps a connection to some node and a lease, and gives the work that comes to its pools.

The pools, their reapers and their journals are those of a node (node/pools/). So no task starts after the
lease has ended, and none runs after its grace, also if this process is paused (docs/internals/pauses.md). The lease
counts from when the worker *sent* its last confirmed ping, as a node's does (node/session/session.py).

If the ledger has closed the lease, the worker says what became of its tasks, and goes on under a new one.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, assert_never

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.agent.agent_pools import AgentPools
from oncekeeper.node.agent.failed_starts import FailedStarts
from oncekeeper.node.agent.first_link import first_link
from oncekeeper.node.agent.held_works import HeldWorks
from oncekeeper.node.links import Link, LinkBroken, LinkChannel, packed
from oncekeeper.node.pools.events import PoolEvent, Printed, WorkerFailed, WorkerStartError, log_event
from oncekeeper.text.words import counted
from oncekeeper.worker import remote_messages as r
from oncekeeper.worker.messages import Ended, Mode, Part, Report

_log = logging.getLogger("oncekeeper.worker")


ANSWER_S: Final = 5.0
"""How long a node may take to accept a worker that has no lease."""
ANSWERS_A_LEASE: Final = 5
"""A worker that has a lease waits for so many nodes in its time, one after the other."""
SILENT_PINGS: Final = 2.5
"""How long a gateway may be silent: until the next ping, and then long enough to answer it."""
TRIES: Final = 6
"""How many connections a worker begins while it waits for the first of them."""
PAUSE_S = 0.05
PAUSE_S_MAX = 2.0
SETTLE_S_MAX: Final = 5.0
"""How long a worker that stops waits until the nodes have settled its last tasks. Then it testifies instead."""
LEAVE_S_MAX: Final = 10.0
LEASE_OVER: Final = "the remote worker's lease ran out"
POLL_S: Final = 0.02
OUTBOX_S: Final = 5.0
UNCOLLECTED_MS: Final = 30_000
"""The least time that the nodes have to settle a task. Only they can put its result into the history."""

_from_gateway = msgspec.msgpack.Decoder(list[r.ToWorker])
_from_node = msgspec.msgpack.Decoder(r.NodeSays)


class NotWelcome(Exception):
    """The cluster refuses this worker, and another try would not help."""


class AgentSettings(msgspec.Struct, frozen=True, kw_only=True):
    host: str
    release: str
    secret: bytes
    queues: tuple[str, ...] = ()
    drain_s: float = 3600.0
    replaces_app: bool = False


class Agent[Pools: AgentPools]:
    """``connects``: one function for each address of the cluster. They raise LinkBroken or NotWelcome.
    ``clock_ms``: the clock of the pools' leases."""

    def __init__(
        self,
        settings: AgentSettings,
        connects: Sequence[Callable[[], Awaitable[Link]]],
        make_pools: Callable[[Callable[[list[Report]], None], Callable[[PoolEvent], None]], Pools],
        clock_ms: Callable[[], int],
    ) -> None:
        self._settings = settings
        self._connects = connects
        self._clock_ms = clock_ms
        self._random = random.Random(settings.secret)
        self.pools = make_pools(self._reported, self._pool_event)
        self._starts = FailedStarts(lambda kind: self.pools.slots(kind))
        self.lease = 0
        self.name = ""
        self._held = HeldWorks()
        self.incarnation = self._connections = 0
        self._lease_ms = self._deadline_ms = 0
        self._fence_timer: asyncio.TimerHandle | None = None
        self._former: r.Statement | None = None
        self._has_lapsed = self._is_told = False
        self._channel: LinkChannel[r.ToWorker] | None = None  # only after the Welcome
        self._confirmed_ms = 0  # when the last confirmed ping was sent
        self._open_claims = 0  # as of the last renewal
        self._uncollected_check_ms = 0
        self._rooms: dict[str, int] = {}
        self._has_reached = asyncio.Event()
        self._is_loaded = asyncio.Event()
        self._stop = asyncio.Event()
        self._is_leaving = False
        self._trouble = ""
        self._outbox_questions: dict[str, asyncio.Task[None]] = {}  # at the outbox, for each node
        self.unsettled: Callable[[], int] = lambda: 0
        """Returns for how many claims the worker must not exit, because nobody else could say how they ended."""

    # --- start and stop -----------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Lets the running tasks finish, and makes ``run`` end."""
        self._stop.set()
        self.tell_rooms()

    def interrupt(self) -> None:
        """As ``stop``, but kills the tasks if the worker is stopping already."""
        if self._stop.is_set():
            self.pools.kill_all("the remote worker was interrupted while it stopped")
        self.stop()

    async def run(self) -> None:
        """Raises WorkerStartError or NotWelcome."""
        connecting = asyncio.ensure_future(self._stay_connected())
        working = asyncio.ensure_future(self._work())
        try:
            await asyncio.wait((connecting, working), return_when=asyncio.FIRST_COMPLETED)
            (connecting if connecting.done() else working).result()
        finally:
            for task in (connecting, working, *self._outbox_questions.values()):
                task.cancel()
            await asyncio.gather(connecting, working, return_exceptions=True)
            # A worker that is refused later lets its tasks run for the rest of its lease.
            await self.pools.stop(max(0, self._deadline_ms - self._clock_ms()) / 1000)
            if self._fence_timer is not None:
                self._fence_timer.cancel()

    async def _work(self) -> None:
        starting = asyncio.ensure_future(self._load())
        stopping = asyncio.ensure_future(self._stop.wait())
        try:
            await asyncio.wait((starting, stopping), return_when=asyncio.FIRST_COMPLETED)
            if not starting.done():
                return
            starting.result()
            self._is_loaded.set()
            await stopping
        finally:
            starting.cancel()
            stopping.cancel()
        _log.info(
            "stopping: running tasks may finish for %g s; another Ctrl-C kills them", self._settings.drain_s
        )
        await self.pools.stop(self._settings.drain_s)
        await self._leave()
        if self._starts.is_hopeless:
            raise WorkerStartError(self._starts.trouble)
        _log.info("this worker has stopped")

    async def _load(self) -> None:
        """Starts the pools when a node has accepted the token. Their processes need a node, too
        (worker/remote_cluster.py), but they would give up after a minute, and could not say as clearly why."""
        await self._has_reached.wait()
        await self.pools.start()

    async def _leave(self) -> None:
        """Waits until the nodes have settled all, and gives the lease back."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_S_MAX):
                asked_ms = 0
                while self.lease and (not self._held.is_empty or self._open_claims or not asked_ms):
                    asked_ms = self._clock_ms()
                    self.renew()
                    await asyncio.sleep(POLL_S)
                    while self.lease and self._confirmed_ms < asked_ms:
                        await asyncio.sleep(POLL_S)
        self._is_leaving = True
        self._say_goodbye()
        while not await self._tells_all():
            if not (count := self.unsettled()):
                _log.warning("no node could be told that this worker ends: its lease will lapse")
                return
            _log.warning(
                "stopping: waiting for the database, to record how %s ended. After a kill they are in doubt",
                counted(count, "task"),
            )

    async def _tells_all(self) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_S_MAX):
                while not self.has_told_all:
                    await asyncio.sleep(POLL_S)
        return self.has_told_all

    @property
    def has_told_all(self) -> bool:
        """Whether it has no lease, and the ledger knows what became of the tasks of its last one."""
        return not self.lease and self._former is None

    def _say_goodbye(self) -> None:
        self._send(r.Goodbye(r.Statement(self.lease, self._held.outcomes())))

    # --- the connection -----------------------------------------------------------------------------------------

    async def _stay_connected(self) -> None:
        turn = self._random.randrange(len(self._connects))
        pause_s = 0.0
        connects = itertools.islice(itertools.cycle(self._connects), turn, None)
        while True:
            began_ms = self._clock_ms()
            try:
                await self._serve(connects)
            except (LinkBroken, TimeoutError) as error:
                self._tell(str(error) or "the node has not answered in time")
            if self._has_lapsed:
                await self._begin_anew()
            # At random, because all workers of a node that has died come at the same moment.
            is_steady = self._clock_ms() - began_ms > 1000 * PAUSE_S_MAX
            pause_s = (
                PAUSE_S if is_steady else min(PAUSE_S_MAX, self._answer_s / 4, max(PAUSE_S, 1.5 * pause_s))
            )
            await asyncio.sleep(pause_s * self._random.random())

    @property
    def _answer_s(self) -> float:
        """How long to wait for a node. Within one lease there must be time to notice one that is silent, and to
        try others."""
        has_lease = self._clock_ms() < self._deadline_ms
        return self._lease_ms / (1000 * ANSWERS_A_LEASE) if has_lease else ANSWER_S

    def _tell(self, trouble: str) -> None:
        if trouble != self._trouble and not self._is_leaving:
            _log.warning("no connection to the cluster, trying again: %s", trouble)
        self._trouble = trouble

    async def _serve(self, connects: Iterator[Callable[[], Awaitable[Link]]]) -> None:
        async with asyncio.timeout(self._answer_s):
            link = await first_link(connects, self._answer_s / TRIES)
        async with LinkChannel(link, _from_gateway) as channel:
            self._has_reached.set()
            await self._is_loaded.wait()
            pinging = None
            try:
                async with asyncio.timeout(self._answer_s) as patience:
                    sent_ms = self._greet(channel)
                    async for message in channel.messages():
                        if isinstance(message, r.Lapsed):
                            self._has_lapsed = True
                            self._is_told = message.is_told
                            return
                        if isinstance(message, r.Welcome):
                            self._welcomed(channel, message, sent_ms)
                            pinging = asyncio.ensure_future(self._ping())
                        else:
                            self._take(message)
                        if isinstance(message, r.Welcome | r.LeaseRenewed) and not patience.expired():
                            wait_s = SILENT_PINGS * self._lease_ms / r.PINGS / 1000
                            patience.reschedule(asyncio.get_running_loop().time() + wait_s)
            except TimeoutError:
                channel.abort()
                raise
            finally:
                self._channel = None
                if pinging is not None:
                    pinging.cancel()

    def _greet(self, channel: LinkChannel[r.ToWorker]) -> int:
        settings = self._settings
        now_ms = self._clock_ms()
        self._connections += 1
        self._rooms = self._present_rooms()
        hello = r.Enlistment(
            settings.host,
            settings.secret,
            self.incarnation,
            self.lease,
            self._connections,
            now_ms,
            settings.queues,
            packed(tuple(self.pools.handlers.values())),
            self._rooms,
            self._former,
            settings.replaces_app,
            self.pools.source,
            resumes=True,
            can_pace=True,
            can_withhold=True,
        )
        channel.send(r.Greeting(r.PROTOCOL, settings.release, packed(hello)))
        return now_ms

    def _welcomed(self, channel: LinkChannel[r.ToWorker], welcome: r.Welcome, sent_ms: int) -> None:
        queues = ", ".join(welcome.queues) or "all queues"
        _log.info(
            "worker %s is connected to node %s, and takes tasks of %s", welcome.name, welcome.gateway, queues
        )
        self.lease = welcome.lease
        self.name = welcome.name
        self._lease_ms = welcome.lease_ms
        self._channel = channel
        self._former = None
        self._trouble = ""
        self._confirmed(sent_ms, welcome.index)
        self.tell_rooms()
        if self._is_leaving:
            self._say_goodbye()

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(self._lease_ms / r.PINGS / 1000)
            self._send(r.LeasePing(self._clock_ms()))

    def renew(self) -> None:
        self._send(r.LeasePing(self._clock_ms(), is_urgent=True))

    def _send(self, message: r.FromWorker) -> None:
        if self._channel is not None:
            self._channel.send(message, is_urgent=isinstance(message, r.LeasePing))

    def _take(self, message: r.LeaseRenewed | r.TurnedAway | r.FromNode | r.Withhold) -> None:
        match message:
            case r.FromNode(node, lease, body):
                if lease == self.lease and not self._is_leaving:
                    self._obey(node, body)
            case r.LeaseRenewed():
                self._confirmed(message.clock_ms, message.index)
                self._held.forget_settled(message.index, message.open + message.doubted)
                if outcomes := self._held.testimony(message.doubted):
                    self._send(r.Uncollected(outcomes))
                self._open_claims = len(message.open) + len(message.doubted)
                self._tell_uncollected(message)
                self.pools.forget_doubts(self._held.fences)
                for task_id in message.stopped:
                    self.pools.stop_task(task_id)
            case r.Withhold(ids):
                self.pools.withhold(ids)
            case r.TurnedAway(why, is_final):
                raise NotWelcome(why) if is_final else LinkBroken(why)
            case _:
                assert_never(message)

    # --- the lease ----------------------------------------------------------------------------------------------

    def _confirmed(self, sent_ms: int, index: int) -> None:
        self._confirmed_ms = max(self._confirmed_ms, sent_ms)
        deadline_ms = sent_ms + self._lease_ms
        if deadline_ms <= max(self._deadline_ms, self._clock_ms()):
            return
        if self._deadline_ms <= self._clock_ms():  # claims from before this gap may have become suspects
            self._held.refuse_up_to(index)
            self.pools.return_waiting(LEASE_OVER)
        if self._fence_timer is not None:
            self._fence_timer.cancel()
        self._deadline_ms = deadline_ms
        self.pools.set_lease(deadline_ms * 1_000_000)
        self._check_lease()
        self.tell_rooms()

    def _check_lease(self) -> None:
        if (left_ms := self._deadline_ms - self._clock_ms()) > 0:
            self._fence_timer = asyncio.get_running_loop().call_later(left_ms / 1000, self._check_lease)
            return
        _log.warning("no node has renewed the lease in time: running tasks go on, and no others start")
        self._fence()

    def _fence(self) -> None:
        self.pools.return_waiting(LEASE_OVER)
        self._deadline_ms = 0
        if self._fence_timer is not None:
            self._fence_timer.cancel()
        self.tell_rooms()

    async def _begin_anew(self) -> None:
        """Ends all work of a lease that is gone, and keeps its outcomes for the next Enlistment."""
        if not self._is_leaving:
            _log.warning("the lease has lapsed: this worker begins anew")
        self.pools.kill_all(LEASE_OVER, spares_ended=True)
        self._fence()
        while not self._held.is_idle:  # the pools report when the processes and their programs are gone
            await asyncio.sleep(POLL_S)
        if self.lease and not self._is_told:
            self._former = r.Statement(self.lease, self._held.outcomes())
        self._held = HeldWorks()
        self.lease = 0
        self._open_claims = 0
        self._has_lapsed = False
        self.incarnation += 1
        if self._is_leaving and self._former is None:
            # Do not connect again, which would take a new lease. ``run`` cancels this wait.
            await asyncio.Event().wait()

    # --- work ---------------------------------------------------------------------------------------------------

    def _obey(self, node: str, body: msgspec.Raw) -> None:
        try:
            message = _from_node.decode(body)
        except UNDECODABLE as error:
            raise LinkBroken(f"node {node} has broken the protocol: {error}") from None
        match message:
            case r.RunWork():
                self._run(node, message)
            case r.Ask(session, number):
                reports = self._held.ask(node, message)
                if reports is None:
                    self._say(node, r.Followed(session, number))
                for report in reports or ():
                    self._say(node, r.Reports(session, (report,)))
            case r.StopTask(task_id):
                self.pools.stop_task(task_id)
            case r.AskProgress(number, task_id):
                held_ms = self._held.held_ms(task_id, self._clock_ms())
                self._say(node, r.ToldProgress(number, self.pools.progress(task_id), held_ms))
            case r.AskOutbox(number):
                if (earlier := self._outbox_questions.get(node)) is not None:
                    earlier.cancel()
                self._outbox_questions[node] = asyncio.ensure_future(self._tell_of_outbox(node, number))
            case r.AskAtWork():
                self._say(node, r.ToldAtWork(packed(self.pools.at_work())))
            case _:
                assert_never(message)

    async def _tell_of_outbox(self, node: str, number: int) -> None:
        while not self.pools.slots("io"):  # until then the pools may not know that there is an outbox
            await asyncio.sleep(POLL_S)
        self._say(node, r.ToldOutbox(number, await self.pools.outbox.look(OUTBOX_S)))

    def _tell_uncollected(self, renewed: r.LeaseRenewed) -> None:
        if self._channel is not None and self._channel.is_receiving:
            return  # on a slow link, tasks that seem to be lost may be on their way
        if (now_ms := self._clock_ms()) >= self._uncollected_check_ms:
            self._uncollected_check_ms = now_ms + UNCOLLECTED_MS
            if outcomes := self._held.uncollected(renewed.open):
                _log.warning("no node has settled some tasks of this worker: the gateway closes their claims")
                self._send(r.Uncollected(outcomes))

    def _run(self, node: str, run: r.RunWork) -> None:
        if why := self._refusal(run):
            part = Part(0, len(run.work.bodies), Ended.NOT_STARTED, None, why)
            self._say(node, r.Reports(run.session, (Report(run.work.number, (part,), 0, 0, 0, 0),)))
        else:
            self.pools.submit(self._held.take(node, run, self._clock_ms()))

    def _refusal(self, run: r.RunWork) -> str:
        if self._clock_ms() >= self._deadline_ms:
            return "the worker's lease ran out"
        if self._stop.is_set():
            return "the worker stops"
        if not self._held.may_take(run.work):
            return "it came after another node had asked for it"
        if run.work.mode is Mode.RUN and self._held.long[run.lane] >= self._rooms.get(run.lane, 0):
            return "the worker has no free slot"
        return self._starts.trouble

    def _say(self, node: str, message: r.WorkerSays) -> None:
        if self._channel is not None:
            self._channel.send(r.ForNode(node, packed(message)))

    def _reported(self, reports: list[Report]) -> None:
        for report in reports:
            for part in report.parts:
                self.pools.release(report.number, part.at, part.count)
            for follower, told in self._held.ended(report):
                self._say(follower.node, r.Reports(follower.session, (told,)))

    def _pool_event(self, event: PoolEvent) -> None:
        log_event(event, stopping=self._stop.is_set())
        self._starts.take(event)
        if isinstance(event, WorkerFailed) and self._starts.trouble:
            self.pools.return_waiting(self._starts.trouble)
            if self._starts.is_hopeless and self._channel is not None:  # processes also need a node to start
                self.stop()
        if not isinstance(event, Printed):
            asyncio.get_running_loop().call_soon(self.tell_rooms)
        elif event.line.task and (follower := self._held.follower_of(event.line.fence)) is not None:
            self._say(follower.node, r.Output(event.line))

    def _present_rooms(self) -> dict[str, int]:
        has_lease = self._clock_ms() < self._deadline_ms or self._channel is None
        return self.pools.rooms() if has_lease and not (self._stop.is_set() or self._starts.trouble) else {}

    def tell_rooms(self) -> None:
        if self._channel is not None and (rooms := self._present_rooms()) != self._rooms:
            self._rooms = rooms
            self._channel.send(r.RoomsChanged(rooms))
