"""Through which gateway this node reaches each remote worker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final

import msgspec
from attrs import define, field

from oncekeeper.node.coordinator.base.fleet_messages import NodeLoad
from oncekeeper.node.links import Link, LinkBroken, LinkChannel, packed
from oncekeeper.node.remote import relay_messages as relay
from oncekeeper.node.remote.gateway import Gateway
from oncekeeper.node.remote.relay_messages import FarClock
from oncekeeper.worker.remote_messages import NodeSays

_log = logging.getLogger("oncekeeper.node")

CONNECT_S: Final = 3.0
PAUSE_S: Final = 0.25
MEMBERS_POLL_S: Final = 1.0

_from_gateway = msgspec.msgpack.Decoder(list[relay.FromGateway])


class WorkerRoute(msgspec.Struct, eq=False):
    gateway: str
    connection: int
    rooms: dict[str, int]
    clock: FarClock


@define(eq=False, slots=False)
class Routes:
    """``on_changed`` gets the lease of a worker that came, went or has other rooms, and whether messages to or from
    it may have been lost. ``load`` returns what this node uses of the workers."""

    _node: str
    _peers: Collection[str]
    _gateway: Gateway
    _connect: Callable[[str], Awaitable[Link]] | None
    _clock_ms: Callable[[], int]
    _on_changed: Callable[[int, bool], None]
    _on_message: Callable[[int, msgspec.Raw], None]
    _load: Callable[[], NodeLoad]

    known: dict[int, WorkerRoute] = field(factory=dict, init=False)
    _channels: dict[str, LinkChannel[relay.FromGateway]] = field(factory=dict, init=False)

    def send(self, lease: int, message: NodeSays) -> None:
        """The message may be lost. Then ``on_changed`` says so, when the worker is reached again."""
        if (route := self.known.get(lease)) is None:
            return
        wrapped = relay.ForWorker(lease, packed(message))
        if route.gateway == self._node:
            self._gateway.pass_on(self._node, wrapped)
        else:
            self._channels[route.gateway].send(wrapped)

    def tell_load(self, load: NodeLoad) -> None:
        for channel in self._channels.values():
            channel.send(relay.Uses(load))

    async def run(self) -> None:
        """Keeps a connection to the gateway of each member."""
        self._gateway.listen(self._node, lambda message: self._take(self._node, message))
        async with asyncio.TaskGroup() as group:
            tasks: dict[str, asyncio.Task[None]] = {}
            while self._connect is not None:
                for peer in sorted(tasks.keys() - set(self._peers)):
                    tasks.pop(peer).cancel()
                for peer in sorted(set(self._peers) - tasks.keys()):
                    tasks[peer] = group.create_task(self._stay_connected(peer, self._connect))
                await asyncio.sleep(MEMBERS_POLL_S)

    async def _stay_connected(self, peer: str, connect: Callable[[str], Awaitable[Link]]) -> None:
        while True:
            try:
                async with asyncio.timeout(CONNECT_S):
                    link = await connect(peer)
                await self._serve(peer, link)
            except (LinkBroken, TimeoutError) as error:
                _log.debug("the remote workers of node %s cannot be reached: %s", peer, error)
            await asyncio.sleep(PAUSE_S)

    async def _serve(self, peer: str, link: Link) -> None:
        async with LinkChannel(link, _from_gateway) as channel:
            self._channels[peer] = channel
            try:
                channel.send(relay.Introduction(self._node))
                channel.send(relay.Uses(self._load()))
                async for message in channel.messages():
                    self._take(peer, message)
            finally:
                lost = [lease for lease, route in self.known.items() if route.gateway == peer]
                for lease in lost:
                    del self.known[lease]
                del self._channels[peer]
                for lease in lost:
                    self._on_changed(lease, True)

    def _take(self, gateway: str, message: relay.FromGateway) -> None:
        match message:
            case relay.OfWorker(lease, body):
                self._on_message(lease, body)
            case relay.Attached():
                self._attached(gateway, message)
            case relay.Detached(lease):
                if (route := self.known.get(lease)) is not None and route.gateway == gateway:
                    del self.known[lease]
                    self._on_changed(lease, True)
            case relay.Clocks(clocks_ms):
                for lease, clock_ms in clocks_ms.items():
                    if (route := self.known.get(lease)) is not None:
                        route.clock.heard(clock_ms, self._clock_ms())

    def _attached(self, gateway: str, news: relay.Attached) -> None:
        route = self.known.get(news.lease)
        if route is not None and route.connection > news.connection:
            return  # this gateway has not noticed yet that the worker has left it
        is_new = route is None or (route.gateway, route.connection) != (gateway, news.connection)
        clock = FarClock(news.clock_ms, self._clock_ms()) if route is None or is_new else route.clock
        self.known[news.lease] = WorkerRoute(gateway, news.connection, news.rooms, clock)
        self._on_changed(news.lease, is_new)
