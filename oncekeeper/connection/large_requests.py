"""Sends a request as one message of a WebSocket, because a proxy has refused it as too large.

What a handler has submitted is stored all or none, so it cannot be divided among requests: a load balancer would
give them to different nodes. A proxy in front of remote workers carries WebSockets in any case. The node's answer
is one message: three digits of its status, and its content (node/http/workers.py).
"""

from __future__ import annotations

import socket

from websockets.client import ClientProtocol
from websockets.exceptions import InvalidStatus
from websockets.frames import DATA_OPCODES, Frame
from websockets.protocol import State
from websockets.uri import parse_uri

PIECE_BYTES = 64 * 1024
_FOR_GOOD = (400, 403, 404, 405, 426)


def exchange(sock: socket.socket, url: str, token: str, body: bytes) -> tuple[int, bytes] | None:
    """Returns status and content of the answer; None if the WebSocket is refused. Raises OSError."""
    protocol = ClientProtocol(parse_uri(url), max_size=None)
    request = protocol.connect()
    request.headers["Authorization"] = f"Bearer {token}"
    protocol.send_request(request)
    while protocol.state is State.CONNECTING and protocol.handshake_exc is None:
        _send(sock, protocol)
        _receive(sock, protocol)
    if protocol.state is not State.OPEN:
        refusal = protocol.handshake_exc
        if isinstance(refusal, InvalidStatus) and refusal.response.status_code in _FOR_GOOD:
            return None
        raise ConnectionError(f"the WebSocket could not be opened: {refusal}")
    for at in range(0, len(body), PIECE_BYTES):
        send = protocol.send_continuation if at else protocol.send_binary
        send(body[at : at + PIECE_BYTES], at + PIECE_BYTES >= len(body))
        _send(sock, protocol)
    answer = bytearray()
    while protocol.state is State.OPEN:
        _receive(sock, protocol)
        for frame in protocol.events_received():
            if isinstance(frame, Frame) and frame.opcode in DATA_OPCODES:
                answer += frame.data
                if frame.fin and answer[:3].isdigit():
                    return int(answer[:3]), bytes(answer[3:])
    raise ConnectionError("the WebSocket has ended without an answer")


def _send(sock: socket.socket, protocol: ClientProtocol) -> None:
    sock.sendall(b"".join(protocol.data_to_send()))


def _receive(sock: socket.socket, protocol: ClientProtocol) -> None:
    if data := sock.recv(PIECE_BYTES):
        protocol.receive_data(data)
    else:
        protocol.receive_eof()
