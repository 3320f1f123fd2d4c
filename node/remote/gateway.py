"""Serves the remote workers that are connected to this node: admits them, renews their leases, and passes on what
they and the nodes say to each other (worker/remote_messages.py). It knows nothing of their tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from attrs import define

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.port import MARKS_SINCE
from oncekeeper.node.api import Unavailable
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.coordinator.base.fleet_messages import NodeLoad
from oncekeeper.node.links import Link, LinkBroken, LinkChannel
from oncekeeper.node.remote import relay_messages as relay
from oncekeeper.node.remote.admission import Unwelcome, enlisting, name_of, read_hello
from oncekeeper.node.remote.lease_keeper import LeaseKeeper
from oncekeeper.node.remote.relay_messages import FarClock
from oncekeeper.node.views.cluster.old_workers import TOO_OLD
from oncekeeper.raft.ledger.answers import Joined, Rejected
from oncekeeper.raft.ledger.commands import Command, Keep, Leave
from oncekeeper.raft.ledger.events import Effects
from oncekeeper.raft.ledger.leases import FEW_QUEUES_MAX, LEASES_SINCE, MANY_QUEUES_SINCE
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.worker import remote_messages as r
from oncekeeper.worker.messages import HandlerInfo

GREETING_S: Final = 10.0
SILENT_PINGS: Final = 3
"""A worker that has missed so many pings gets no more work, and its connection is closed."""

_from_worker = msgspec.msgpack.Decoder(list[r.FromWorker])
_from_node = msgspec.msgpack.Decoder(list[relay.ToGateway])


class _Worker(msgspec.Struct, eq=False):
    lease: int
    name: str
    channel: LinkChannel[r.FromWorker]
    connection: int
    rooms: dict[str, int]
    clock: FarClock
    is_allowed: Callable[[], bool]
    release: str
    can_withhold: bool = False


@define(eq=False, slots=False)
class Gateway:
    """``handlers`` returns those that the cluster has. ``is_ready``: whether this node's ledger can be trusted.
    ``on_load`` gets what another node uses of the workers; None when its connection has ended.
    ``hides_marks_from``: as in LogPart (node/ports.py)."""

    _config: NodeConfig
    _ledger: Ledger
    _clock_ms: Callable[[], int]
    _propose: Callable[[tuple[Command, ...], int], Awaitable[Effects]]
    _recovered_until: Callable[[], Awaitable[int]]
    _handlers: Callable[[], Mapping[str, HandlerInfo]]
    _is_ready: Callable[[], bool]
    _on_load: Callable[[str, NodeLoad | None], None]
    _hides_marks_from: Callable[[str], bool]

    def __attrs_post_init__(self) -> None:
        self._lease_ms = self._config.worker_lease_ms
        round_ms = self._lease_ms // r.PINGS // 2
        self.keeper = LeaseKeeper(self._ledger, self._propose, self._recovered_until, self._renewed, round_ms)
        self._workers: dict[int, _Worker] = {}
        self._nodes: dict[str, Callable[[relay.FromGateway], None]] = {}
        self._channels: dict[LinkChannel[r.FromWorker], None] = {}  # ordered, so that simulations repeat
        self._relays: dict[LinkChannel[relay.ToGateway], None] = {}  # ordered, so that simulations repeat
        self._is_closed = False

    def close(self) -> None:
        """Sends the workers to other nodes."""
        self._is_closed = True
        for channel in list(self._channels):
            channel.abort()

    def close_relays(self) -> None:
        for channel in list(self._relays):
            channel.abort()

    # --- workers ------------------------------------------------------------------------------------------------

    async def serve_worker(self, link: Link, allowed: frozenset[str], is_allowed: Callable[[], bool]) -> None:
        """Returns when the connection has ended. ``allowed``: the queues of the worker's token; empty: all.
        ``is_allowed``: whether the token is still valid."""
        async with LinkChannel(link, _from_worker) as channel:
            self._channels[channel] = None
            try:
                await self._serve(channel, allowed, is_allowed)
            except Unwelcome as error:
                channel.send(r.TurnedAway(str(error), error.is_final))
            except Unavailable as error:
                channel.send(r.TurnedAway(str(error), is_final=False))
            except LinkBroken, TimeoutError:
                channel.abort()
            finally:
                del self._channels[channel]

    async def _serve(
        self, channel: LinkChannel[r.FromWorker], allowed: frozenset[str], is_allowed: Callable[[], bool]
    ) -> None:
        messages = channel.messages()
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(GREETING_S):
            greeting = await anext(messages)
        if not isinstance(greeting, r.Greeting):
            raise Unwelcome("the worker has broken the protocol: it must greet first")
        hello = read_hello(greeting)
        if hello.can_pace:
            channel.pace()
        clock = FarClock(hello.clock_ms, self._clock_ms())
        if not (lease := await self._admit(hello, greeting.release, allowed)):
            channel.send(r.Lapsed())
            return
        worker = _Worker(
            lease, name_of(hello), channel, hello.connection, hello.rooms, clock, is_allowed, greeting.release
        )
        worker.can_withhold = hello.can_withhold
        silent_s = SILENT_PINGS * self._attach(worker) / r.PINGS / 1000
        try:
            async with asyncio.timeout(silent_s) as patience:
                async for message in messages:
                    if isinstance(message, r.Goodbye):
                        break
                    self._take(worker, message)
                    if isinstance(message, r.LeasePing) and not patience.expired():
                        patience.reschedule(loop.time() + silent_s)
        finally:
            self._detach(worker)
        assert isinstance(message, r.Goodbye)
        await self.keeper.ask(Leave(lease))
        await self.keeper.testify(worker.name, message.statement)
        channel.send(r.Lapsed(is_told=True))

    async def _admit(self, hello: r.Enlistment, release: str, allowed: frozenset[str]) -> int:
        """Returns the worker's lease; 0 if the one that it had is gone. Raises Unwelcome or Unavailable."""
        self._check_ready(hello)
        self._check_release(release)
        command = enlisting(hello, release, allowed, self._handlers(), self._lease_ms)
        if len(command.queues) > FEW_QUEUES_MAX:
            self._check_version(MANY_QUEUES_SINCE, f"workers with more than {FEW_QUEUES_MAX} queues")
        if hello.former is not None:
            await self.keeper.ask(Keep(()))  # this node's ledger may not have the end of the former lease yet
            await self.keeper.testify(command.name, hello.former)
        answer = await self.keeper.ask(command)
        self._check_ready(hello)
        if isinstance(answer, Rejected):
            raise Unwelcome(answer.reason, is_final=False)
        lease = self._ledger.leases.get(answer.session) if isinstance(answer, Joined) else None
        if lease is not None and allowed and not (lease.queues and allowed.issuperset(lease.queues)):
            raise Unwelcome("the token allows fewer queues than the worker has")
        return 0 if lease is None else lease.session

    def _check_ready(self, hello: r.Enlistment) -> None:
        node = self._config.node_id
        if self._is_closed or not self._is_ready():
            raise Unavailable(f"node {node} is starting or stopping")
        self._check_version(LEASES_SINCE, "remote workers")
        if not (hello.lease or self._config.takes_tasks or self._ledger.served_queues()):
            raise Unwelcome(
                "no node takes tasks from the log: give the nodes an application, or the setting coordinate_only",
                is_final=False,
            )

    def _check_release(self, release: str) -> None:
        if self._ledger.version >= MARKS_SINCE and self._hides_marks_from(release):
            raise Unwelcome(TOO_OLD)

    def _check_version(self, version: int, needed_by: str) -> None:
        if self._ledger.version < version:
            is_held_back = any(heard.speaks < version for heard in self._ledger.heard.values())
            raise Unwelcome(
                f"{needed_by} need all nodes to run this release, and its rules: upgrade the nodes, and run "
                "`oncekeeper cluster upgrade --finish`",
                is_final=is_held_back,
            )

    def _attach(self, worker: _Worker) -> int:
        """Returns the time of the worker's lease."""
        if (former := self._workers.get(worker.lease)) is not None:
            if former.connection > worker.connection:
                raise LinkBroken("the worker has a newer connection")
            former.channel.abort()
        lease = self._ledger.leases[worker.lease]
        lease_ms = lease.timeout_ms - self._ledger.settings.advance_ms_max
        work_ms = lease_ms - min(self._config.fence_margin_ms, lease_ms // 2)
        worker.channel.send(
            r.Welcome(
                worker.lease,
                worker.name,
                self._config.node_id,
                lease.queues,
                work_ms,
                self._ledger.applied_index,
            )
        )
        self._workers[worker.lease] = worker
        self._tell_all(self._attached(worker))
        return work_ms

    def _attached(self, worker: _Worker) -> relay.Attached:
        return relay.Attached(
            worker.lease, worker.connection, worker.rooms, worker.clock.at(self._clock_ms())
        )

    def _detach(self, worker: _Worker) -> None:
        if self._workers.get(worker.lease) is worker:
            del self._workers[worker.lease]
            self._tell_all(relay.Detached(worker.lease))

    def _take(self, worker: _Worker, message: r.FromWorker) -> None:
        if self._workers.get(worker.lease) is not worker:
            raise LinkBroken("the worker has a newer connection")
        match message:
            case r.ForNode(node, body):
                if (send := self._nodes.get(node)) is not None:  # else that node asks when it is back
                    send(relay.OfWorker(worker.lease, body))
            case r.LeasePing(clock_ms, is_urgent):
                if not worker.is_allowed():
                    raise Unwelcome("the worker's key was taken away, or has expired")
                self._check_release(worker.release)  # it may have come just as the version was raised
                worker.clock.heard(clock_ms, self._clock_ms())
                self.keeper.renew(worker.lease, clock_ms, is_urgent)
            case r.Uncollected(outcomes):
                self.keeper.close_claims(worker.lease, outcomes)
            case r.RoomsChanged(rooms):
                worker.rooms = rooms
                self._tell_all(self._attached(worker))
            case _:
                raise Unwelcome("the worker has broken the protocol: it greets twice")

    def withhold(self, task_ids: Sequence[TaskId], lease: int) -> None:
        """Tells the worker not to start these tasks, if it is connected here."""
        if task_ids and (worker := self._workers.get(lease)) is not None and worker.can_withhold:
            worker.channel.send(r.Withhold(tuple(task_ids)), is_urgent=True)

    def _renewed(self, pings: dict[int, int]) -> None:
        ledger = self._ledger
        clocks_ms = {}
        for lease, clock_ms in pings.items():
            if (worker := self._workers.get(lease)) is None:
                continue
            if lease in ledger.absent:
                worker.channel.abort()  # its next Enlistment resumes the lease
                continue
            if lease not in ledger.leases:
                worker.channel.send(r.Lapsed())
                continue
            claims = tuple((fence, ids) for ids, fence, _ in ledger.open_claims(lease))
            stopped = ledger.stopped_of(lease)
            doubted = self.keeper.doubted(ledger.leases[lease])
            worker.channel.send(
                r.LeaseRenewed(clock_ms, ledger.applied_index, claims, stopped, doubted), is_urgent=True
            )
            self.withhold(
                ledger.last_attempts_of(lease), lease
            )  # the work may have come after the first word
            clocks_ms[lease] = worker.clock.at(self._clock_ms())
        if clocks_ms:
            self._tell_all(relay.Clocks(clocks_ms))

    # --- nodes --------------------------------------------------------------------------------------------------

    async def serve_node(self, link: Link) -> None:
        """Returns when the connection has ended."""
        async with LinkChannel(link, _from_node) as channel:
            self._relays[channel] = None
            node = ""
            send = channel.send
            try:
                with suppress(LinkBroken):
                    async for message in channel.messages():
                        if isinstance(message, relay.Introduction):
                            node = message.node
                            self.listen(node, send)
                        elif self._nodes.get(node) is not send:
                            return  # the node has a newer connection
                        elif isinstance(message, relay.Uses):
                            self._on_load(node, message.load)
                        else:
                            self.pass_on(node, message)
            finally:
                del self._relays[channel]
                if self._nodes.get(node) is send:
                    del self._nodes[node]
                    self._on_load(node, None)

    def listen(self, node: str, send: Callable[[relay.FromGateway], None]) -> None:
        self._nodes[node] = send
        for worker in list(self._workers.values()):
            send(self._attached(worker))

    def pass_on(self, node: str, message: relay.ForWorker) -> None:
        if (worker := self._workers.get(message.lease)) is not None:
            worker.channel.send(r.FromNode(node, message.lease, message.body))

    def _tell_all(self, message: relay.FromGateway) -> None:
        for send in list(self._nodes.values()):
            send(message)
