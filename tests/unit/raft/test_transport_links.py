"""Links between two transports in one process, and strangers at the door."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from dataclasses import replace
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.raft.messages import (
    AppendReply,
    Challenge,
    FrameReader,
    Hello,
    Proof,
    SnapshotChunk,
    StaleTerm,
    decode_handshake,
    encode,
)
from oncekeeper.raft.transport.connection import ROLE
from tests.support.links import CLUSTER, NO_TIMERS, linked, make, running, two
from tests.support.raft_bomb import BOMB, went_off

pytestmark = pytest.mark.usefixtures("run")


async def test_two_voters_make_one_link_and_messages_pass_both_ways_in_order():
    async with linked() as (one, ear_one, other, ear_other):
        for term in range(100):
            assert one.send("n2", StaleTerm(term))
            assert other.send("n1", AppendReply(term, 0, 0))
        await eventually_async(
            "all messages arrive", lambda: len(ear_one.heard) == len(ear_other.heard) == 100
        )
        assert ear_other.heard == [("n1", StaleTerm(term)) for term in range(100)]
        assert ear_one.heard == [("n2", AppendReply(term, 0, 0)) for term in range(100)]
        assert (ear_one.events, ear_other.events) == ([("up", "n2")], [("up", "n1")])
        assert (one.strangers, other.strangers) == (0, 0)


@pytest.mark.parametrize("dials_at_first", [False, True])
async def test_a_node_begins_to_dial_when_it_learns_that_this_is_its_part(dials_at_first):
    ports = two()
    one, _ = make("n1", ports)
    other, _ = make("n2", ports)
    if not dials_at_first:
        other.follow({"n1": None})
    async with running(other):
        other.follow({"n1": None})
        await asyncio.sleep(0)
        async with running(one):
            other.follow({"n1": ("127.0.0.1", ports["n1"])})
            await eventually_async("the link is up", lambda: one.has_room("n2") and other.has_room("n1"))


async def test_a_node_that_is_removed_during_its_handshake_gets_no_link(monkeypatch):
    ports = two()
    one, ear = make("n1", ports)
    other, _ = make("n2", ports)
    prove = other.proof

    def removed_first(*arguments):
        one.follow({})
        return prove(*arguments)

    monkeypatch.setattr(other, "proof", removed_first)
    async with running(one, other):
        await eventually_async("it is refused, or linked", lambda: one.strangers or ear.events)
        assert ear.events == []


async def test_a_link_that_breaks_is_reported_on_both_sides_and_made_again():
    async with linked() as (one, ear_one, _, ear_other):
        connection = one.peers["n2"].connection
        assert connection is not None
        connection.close()
        await eventually_async(
            "n1 is linked again", lambda: ear_one.events == [("up", "n2"), ("down", "n2"), ("up", "n2")]
        )
        await eventually_async(
            "n2 is linked again", lambda: ear_other.events == [("up", "n1"), ("down", "n1"), ("up", "n1")]
        )


async def test_a_write_to_a_socket_that_is_closed_already_ends_the_link_and_not_the_node():
    class Closed:
        def __init__(self, transport: Any) -> None:
            self.abort = transport.abort

        def write(self, data: bytes) -> None:
            raise RuntimeError(
                "unable to perform operation on <TCPTransport closed=True>; the handler is closed"
            )

    one, ear_one = make("n1", ports := two())
    other, _ = make("n2", ports)
    async with running(one, other):
        await eventually_async("the link is up", lambda: one.has_room("n2"))
        connection: Any = one.peers["n2"].connection
        connection._transport = Closed(connection._transport)
        one.send("n2", StaleTerm(1))
        await eventually_async(
            "n1 is linked again", lambda: ear_one.events == [("up", "n2"), ("down", "n2"), ("up", "n2")]
        )


@pytest.mark.parametrize(
    "changes",
    [
        {"secret": b"x" * 32},
        {"cluster_id": "another"},
        {"node_id": "n9"},
    ],
    ids=["secret", "cluster", "unknown id"],
)
async def test_who_is_not_a_peer_gets_no_link(changes: dict[str, Any]):
    ports = two()
    one, ear_one = make("n1", ports)
    other, ear_other = make("n2", ports, **changes)
    async with running(one, other):
        await eventually_async("it is refused three times", lambda: one.strangers >= 3)
        assert (ear_one.events, ear_other.events) == ([], [])
        assert (ear_one.heard, ear_other.heard) == ([], [])


@pytest.mark.parametrize(
    "data",
    [
        BOMB,
        struct.pack("<i", 200) + BOMB,
        struct.pack(">IB", 0x7FFFFFFF, 1) + bytes(1000),
        struct.pack(">IB", 2000, 1) + bytes(1000),
        b"GET /v1/status HTTP/1.1\r\n\r\n",
        bytes(100),
        encode(StaleTerm(10**6)),
        encode(Proof(bytes(32))),
        encode(Hello(CLUSTER, "n2", ROLE, "n3", bytes(32))),
        encode(Hello(CLUSTER, "n2", ROLE, "n1", b"short")),
    ],
    ids=[
        "pickle",
        "framed pickle",
        "length",
        "handshake length",
        "http",
        "zeros",
        "message",
        "proof",
        "to",
        "nonce",
    ],
)
async def test_a_strangers_bytes_close_the_connection_run_nothing_and_get_no_answer(data: bytes):
    one, ear = make("n1", two())
    async with running(one):
        reader, writer = await asyncio.open_connection("127.0.0.1", one.listen[1])
        writer.write(data)
        with contextlib.suppress(ConnectionResetError):  # closed with our bytes unread: as good
            assert await reader.read() == b""
        await eventually_async("it is refused", lambda: one.strangers == 1)
        assert (ear.events, ear.heard, went_off()) == ([], [], False)
        writer.close()


async def test_a_stranger_who_says_nothing_is_closed_after_the_handshake_time():
    one, _ = make("n1", two(), timings=replace(NO_TIMERS, handshake_ms=300, ping_ms=100))
    async with running(one):
        reader, writer = await asyncio.open_connection("127.0.0.1", one.listen[1])
        with contextlib.suppress(ConnectionResetError):  # as above
            assert await reader.read() == b""
        assert one.strangers == 1
        writer.close()


async def test_a_recorded_handshake_proves_nothing_a_second_time():
    ports = two()
    one, ear = make("n1", ports)
    forger, _ = make("n2", ports)
    async with running(one):
        hello = Hello(CLUSTER, "n2", ROLE, "n1", b"n" * 32)

        async def dial(proof: bytes | None) -> bytes:
            reader, writer = await asyncio.open_connection("127.0.0.1", one.listen[1])
            writer.write(encode(hello))
            frames = FrameReader(2000)
            while (part := frames.next()) is None:
                frames.feed(await reader.readexactly(1))
            answer = decode_handshake(part)
            assert isinstance(answer, Challenge)
            mine = proof or forger.proof(b"dial", hello, answer.node_id, answer.nonce)
            writer.write(encode(Proof(mine)))
            await eventually_async("it is let in or refused", lambda: ear.events or one.strangers)
            writer.close()
            return mine

        recorded = await dial(None)
        assert ear.events == [("up", "n2")]
        await eventually_async("the link is down", lambda: len(ear.events) == 2)
        ear.events.clear()
        await dial(recorded)
        await eventually_async("it is refused", lambda: one.strangers == 1)
        assert ear.events == []


async def test_a_peers_malformed_frame_closes_its_link():
    async with linked() as (_, ear, other, _):
        connection = other.peers["n1"].connection
        assert connection is not None
        connection.write(struct.pack(">IB", 5, 1) + b"\xc1\xc1\xc1\xc1")
        await eventually_async(
            "the link is up again", lambda: ear.events[-2:] == [("down", "n2"), ("up", "n2")]
        )
        assert ear.heard == []


async def test_a_silent_link_is_closed_and_a_quiet_one_is_kept():
    async with linked(timings=replace(NO_TIMERS, ping_ms=100)) as (one, ear, other, _):
        heard_at = one.peers["n2"].connection.heard_at  # type: ignore[union-attr]
        await eventually_async("the peer is heard", lambda: one.peers["n2"].connection.heard_at > heard_at)  # type: ignore[union-attr]
        assert ear.events == [("up", "n2")]
        # The other goes mute, as behind a black hole.
        assert other._pinger is not None
        other._pinger.cancel()
        one.timings = replace(one.timings, idle_ms=500)
        await eventually_async("the link is down", lambda: ("down", "n2") in ear.events)


async def test_the_send_window_holds_back_and_its_reopening_is_told():
    async with linked(timings=replace(NO_TIMERS, window_bytes=100_000)) as (one, ear, other, ear_other):
        reading = other.peers["n1"].connection._transport  # type: ignore[union-attr]
        assert reading is not None
        reading.pause_reading()
        sent = 0
        big = AppendReply(1, 1, 1)
        while one.has_room("n2"):
            one.send("n2", SnapshotChunk(1, 1, 1, 1, 10**6, 0, 0, bytes(50_000 + sent)))
            sent += 1
            assert sent < 1000
        reading.resume_reading()
        await eventually_async("there is room again", lambda: ear.writables == 1)
        one.send("n2", big)
        await eventually_async("all messages arrive", lambda: len(ear_other.heard) == sent + 1)


async def test_a_dial_whose_first_packet_is_dropped_is_given_up_and_tried_again():
    # A listener whose backlog is full drops further first packets.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as hole:
        port = hole.getsockname()[1]
        fillers = []
        for _ in range(4):
            filler = socket.socket()
            filler.setblocking(False)
            filler.connect_ex(("127.0.0.1", port))
            fillers.append(filler)
        await asyncio.sleep(0)
        ports = {"n1": port, "n2": free_ports(1)[0]}
        other, _ = make("n2", ports, timings=replace(NO_TIMERS, connect_ms=200))
        dials = 0
        dial = other._dial

        async def counted(peer: Any) -> Any:
            nonlocal dials
            result = await dial(peer)
            dials += 1
            return result

        other._dial = counted  # type: ignore[method-assign]
        async with running(other):
            await eventually_async("two dials are given up", lambda: dials >= 2)
        for filler in fillers:
            filler.close()
