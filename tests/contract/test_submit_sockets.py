"""A busy client submits through a WebSocket, with the same outcomes and rights as by requests."""

import asyncio
import os
import socket
from contextlib import closing
from unittest import mock

import msgspec
import pytest
from aiohttp import WSServerHandshakeError
from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side

from oncekeeper.connection import api_client, request_socket
from oncekeeper.connection.api_client import ApiClient
from oncekeeper.connection.discovery import role_token
from oncekeeper.errors import ClusterUnreachable, Refused
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.http import server as http_server
from oncekeeper.raft.ledger.commands import RaiseVersion
from tests.support.http_node import TOKEN


@pytest.fixture(autouse=True)
def messages(monkeypatch):
    """Counts the messages. Only the first submit of a client is a request."""
    monkeypatch.setattr(api_client, "SOCKET_AFTER", 1)
    with mock.patch.object(request_socket, "exchange", wraps=request_socket.exchange) as exchange:
        yield exchange


def client_of(port, token=TOKEN):
    return closing(ApiClient([f"127.0.0.1:{port}"], token))


async def submit(client, **fields):
    """Returns the answer, the status of a refusal, or what is known after a failure."""
    line = msgspec.json.encode({"handler": "shop.charge", "body": {}} | fields)
    options = {"kind": "application/x-ndjson", "timeout_s": 60, "connect_s": 60}
    try:
        return await asyncio.to_thread(client.ask, "POST", "/v1/tasks", line, **options)
    except Refused as error:
        return error.status
    except ClusterUnreachable as error:
        return "unknown" if error.maybe else "not stored"


async def test_a_message_has_the_outcome_of_a_request(node, call, messages):
    with client_of(call.port) as client:
        assert [(await submit(client, key="k"))["duplicates"] for _ in range(2)] == [0, 1]
        assert await submit(client, key="k", body={"a": 1}) == 409
        assert await submit(client, handler="other") == 400
        room = request_socket.SUBMIT_BYTES_MAX - len('{"handler":"shop.charge","body":{"a":""}}')
        for number, size in enumerate((84, 85, room, room + 1), 1):
            assert await submit(client, body={"a": "x" * size}) == {"ids": [str(number)], "duplicates": 0}
            assert node.log.find(number)[0].batch.bodies == (b'{"a":"%b"}' % (b"x" * size),)
        node.append = mock.AsyncMock(side_effect=[Unsent("full"), UnknownAppend("no answer")])
        assert [await submit(client), await submit(client)] == ["not stored", "unknown"]
    assert (messages.call_count, node.counts.requests["submit", "200"]) == (8, 6)


async def test_a_connection_needs_the_right_to_submit_and_loses_it_with_its_key(node, call, messages):
    url = f"http://127.0.0.1:{call.port}{request_socket.SUBMITS_PATH}"
    for token, status in (("wrong", 401), (role_token(TOKEN, "view"), 403)):
        with pytest.raises(WSServerHandshakeError) as refused:
            await call._session.ws_connect(url, headers={"Authorization": f"Bearer {token}"})
        assert refused.value.status == status
    for version in (2, 3, 4):
        node.apply(RaiseVersion(version, ()))
    key = (await call.ask("PUT", "/v1/access/ann", json={"role": "submit"})).body["key"]
    with client_of(call.port, key) as client:
        for _ in range(2):
            await submit(client, submitted_by="bob")
        await call.ask("DELETE", "/v1/access/ann")
        assert await submit(client) == 401
    assert node.log.find(2)[0].batch.submitted_by == "ann"
    assert (messages.call_count, sum(node.log.ends().values())) == (2, 2)


async def test_after_one_refusal_the_client_goes_on_with_requests(node, call, messages, monkeypatch):
    monkeypatch.setattr(request_socket, "SUBMITS_PATH", "/v1/unknown")
    with client_of(call.port) as client:
        assert [(await submit(client))["ids"] for _ in range(4)] == [["1"], ["2"], ["3"], ["4"]]
    assert (messages.call_count, node.counts.requests["none", "404"]) == (0, 1)


async def test_a_node_that_stops_answers_its_open_submit_and_waits_for_no_idle_client(
    node, messages, monkeypatch
):
    async def slowly(batches, append=node.append):
        stops.append(asyncio.create_task(server.stop()))
        await asyncio.to_thread(idle_socket.recv, 1, socket.MSG_PEEK)  # until the node has closed it
        return await append(batches)

    monkeypatch.setattr(http_server, "STOP_S", 600)
    server = http_server.HttpServer(node, Address("127.0.0.1", 0), TOKEN)
    stops = []
    port = await server.start()
    with closing(node.records), client_of(port) as idle, client_of(port) as busy:
        for client in (busy, idle, idle):
            await submit(client)
        idle_socket = messages.call_args.args[0]
        node.append = slowly
        assert await submit(busy) == {"ids": ["4"], "duplicates": 0}
        await asyncio.wait_for(stops[0], 60)
        assert [await submit(idle), await submit(busy), messages.call_count] == [
            "not stored",
            "not stored",
            2,
        ]


@pytest.mark.parametrize("size", [0, 124, 125, 70_000])
def test_an_answer_may_come_in_any_pieces_and_a_part_of_one_is_none(size):
    def answered(data):
        pieces = [*(data[at : at + 1] for at in range(min(30, len(data)))), data[30:], b""]
        return request_socket.exchange(mock.Mock(send=len, recv=mock.Mock(side_effect=pieces)), b"{}")

    frames = [
        Frame(Opcode.BINARY, b"20", False),
        Frame(Opcode.PING, b"?"),
        Frame(Opcode.CONT, b"0" + b"x" * size),
    ]
    data = b"".join(frame.serialize(mask=False) for frame in frames)
    assert answered(data) == (200, b"x" * size, True)
    for broken in (data[:-1], data[:4] + Frame(Opcode.CLOSE, b"00").serialize(mask=False)):
        with pytest.raises(ConnectionError):
            answered(broken)


@pytest.mark.parametrize("size", [1, 0xFFFF, 0x10000, 2 * 0xFFFF, 200_000])
def test_a_message_of_any_size_is_read_whole_by_another_implementation(size):
    body = os.urandom(size)
    server = Protocol(Side.SERVER, max_size=None)
    sock = mock.Mock(
        send=lambda data: server.receive_data(data) or len(data),
        sendall=server.receive_data,
        recv=lambda _: Frame(Opcode.BINARY, b"200{}").serialize(mask=False),
    )
    assert request_socket.exchange(sock, body) == (200, b"{}", True)
    frames = server.events_received()
    assert b"".join(frame.data for frame in frames) == body
    assert [frame.fin for frame in frames] == [False] * ((size - 1) // 0xFFFF) + [True]


def test_the_answer_to_an_upgrade_may_come_in_pieces_and_only_a_whole_one_opens_the_socket():
    def upgraded(*pieces):
        return request_socket.upgrade(mock.Mock(recv=mock.Mock(side_effect=[*pieces, b""])), b"GET /\r\n\r\n")

    assert upgraded(b"HTTP/1.", b"1 101 Switching Protocols\r\n", b"\r\n") == 101
    assert upgraded(b"HTTP/1.0 502 Bad Gateway\r\n\r\nno node") == 502
    for broken in (b"", b"SSH-2.0\r\n\r\n", b"HTTP/1.1 101 Switching Protocols\r\n"):
        with pytest.raises(ConnectionError):
            upgraded(broken)
