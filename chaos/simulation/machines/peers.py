"""Replaces the HTTP requests between nodes (node/peers.py). They use the simulated links, and have a timeout."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from oncekeeper.chaos.simulation.machines.links import SimulatedLink
from oncekeeper.chaos.simulation.machines.loop import complete
from oncekeeper.chaos.simulation.world import NodeIncarnation, World
from oncekeeper.node.api import PeerAnswer, PeerUnreachable
from oncekeeper.node.effects import loan_asker
from oncekeeper.node.links import LinkBroken
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.operations.reschedule import ANSWER_PEER_MS


async def ask(
    world: World,
    process: NodeIncarnation,
    name: str,
    method: str,
    path: str,
    body: Any = None,
    *,
    timeout_ms: int,
) -> PeerAnswer:
    """Raises PeerUnreachable. A request or an answer on a link that is cut is lost."""
    scheduler = world.scheduler
    node = name
    name = name.partition("-")[0]
    if name == process.name:
        raise PeerUnreachable(f"{node} is a former container of this machine")
    there = world.network.path(process.name, name)
    back = world.network.path(name, process.name)
    answer: asyncio.Future[PeerAnswer] = process.loop.create_future()

    def arrive() -> None:
        peer = world.processes.get(name) if node == name else world.process_of(node)
        if not there.cut and peer is not None and peer.alive:
            # A held process handles the request when it continues.
            peer.loop.start_after(0, respond, peer)

    async def respond(peer: NodeIncarnation) -> None:
        if peer.node is not None:
            told = await _route(peer, path, body)
            scheduler.after(back.latency_s, world.driver, depart, told)

    def depart(told: PeerAnswer) -> None:
        if not back.cut and process.alive:
            scheduler.after(0, process.loop, process.loop.enter, complete, answer, told, None)

    scheduler.after(there.latency_s, world.driver, arrive)
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            return await answer
    except TimeoutError as error:
        raise PeerUnreachable(f"node {name}: no answer within {timeout_ms} ms") from error


async def connect(world: World, process: NodeIncarnation, name: str) -> SimulatedLink:
    """Connects to the gateway of another node. Raises LinkBroken."""
    peer = world.processes.get(name)
    if peer is None or peer.node is None:
        raise LinkBroken(f"{name} refuses the connection")
    gateway = peer.node.runners.gateway
    idle_s = world.session_ms / 1000 + 2.0  # as in reality, a little longer than a session needs to lapse

    async def serve(link: SimulatedLink) -> None:
        link.beat(idle_s)
        await gateway.serve_node(link)

    paths = world.network.path(process.name, name), world.network.path(name, process.name)
    link = await world.links.connect(process.loop, peer.loop, paths, serve)
    link.beat(idle_s)
    return link


async def _route(peer: NodeIncarnation, path: str, body: Any) -> PeerAnswer:
    """Does what node/http/routes.py does, for the requests that nodes send each other while they work."""
    assert peer.node is not None
    if path == "/v1/handlers":
        return PeerAnswer(200, {"handlers": [{"name": name} for name in peer.node.runners.handlers]})
    if path == "/v1/members/list":
        index, members = LocalNodeApi(peer.node).heard_members
        return PeerAnswer(200, {"index": index, "members": msgspec.to_builtins(members)})
    if path == loan_asker.PATH:
        return PeerAnswer(200, msgspec.to_builtins(loan_asker.packed_loan(peer.node.lend(body))))
    assert path == "/v1/delays/changed", path
    clear = await peer.node.delays.changed(frozenset(body["partitions"]), ANSWER_PEER_MS)
    return PeerAnswer(200, {"clear": clear})
