"""Sends requests as messages of a WebSocket. There are two reasons for that:

- A message costs far less than an HTTP request. So a busy client sends its small submits in this way
  (node/http/submit_sockets.py).
- A proxy may refuse a call of a remote worker as too large, but it carries the worker's WebSockets in any case
  (node/http/workers.py). What a handler has submitted is stored all or none, so it cannot be divided among
  requests: a load balancer would give them to different nodes.

A message is the body of the request. The node answers it with one message: three digits of the status, and the
content. A connection has one open request at most.

The frames (RFC 6455, section 5.2) are written here, because importing a library would hold up a submit.
"""

from __future__ import annotations

import os
import re
import socket
from base64 import b64encode
from typing import Final

SUBMITS_PATH: Final = "/v1/submits"
SUBMIT_BYTES_MAX: Final = 16_000
"""The largest message on that path."""
OPENED: Final = 101
"""The HTTP status with which a connection becomes a WebSocket."""
FRAME_BYTES_MAX: Final = 0xFFFF
"""A longer message is sent in several frames."""
_READ_BYTES: Final = 16 * 1024
_HEAD_BYTES_MAX: Final = 64 * 1024
_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3})")
_LAST: Final = 0x80
_MASKED: Final = 0x80
_CONTINUED = 0
_BINARY = 2
_CLOSE = 8
_PING = 9


def upgrade(sock: socket.socket, request: bytes) -> int:
    """Asks for a WebSocket, and returns the status of the answer. ``request``: a GET of the WebSocket's path.

    Unless the status is OPENED, the connection must be closed. Raises OSError."""
    more = b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: "
    sock.sendall(b"%b%b%b\r\n\r\n" % (request[:-2], more, b64encode(os.urandom(16))))
    answer = b""
    while b"\r\n\r\n" not in answer and len(answer) < _HEAD_BYTES_MAX and (data := sock.recv(_READ_BYTES)):
        answer += data
    if (found := _STATUS.match(answer)) is None:
        raise ConnectionError("the WebSocket could not be opened: there was no HTTP answer")
    status = int(found[1])
    if status == OPENED and not answer.endswith(b"\r\n\r\n"):
        raise ConnectionError(
            "the WebSocket could not be opened: its answer is cut off, or a frame follows it"
        )
    return status


def exchange(sock: socket.socket, body: bytes) -> tuple[int, bytes, bool]:
    """Returns status and content of the answer, and whether the connection can be used again. Raises OSError."""
    kind = _BINARY
    at = 0
    while len(body) - at > FRAME_BYTES_MAX:
        sock.sendall(_frame(kind, body[at : at + FRAME_BYTES_MAX]))
        kind = _CONTINUED
        at += FRAME_BYTES_MAX
    frame = _frame(_LAST | kind, body[at:])
    if (sent := sock.send(frame)) < len(frame):  # with TLS, ``sendall`` is slow
        sock.sendall(frame[sent:])
    return _answer(sock)


def _answer(sock: socket.socket) -> tuple[int, bytes, bool]:
    data = bytearray()
    answer = bytearray()
    while more := sock.recv(_READ_BYTES):
        data += more
        while len(data) >= 2:
            kind = data[0]
            start = 2
            size = data[1]
            if size >= 126:
                start = 4 if size == 126 else 10
                size = int.from_bytes(data[2:start])
            if len(data) < start + size:
                break
            content = data[start : start + size]
            del data[: start + size]
            if kind & ~_LAST >= _PING:  # of a proxy; if it insists on a pong, it closes the connection
                continue
            answer += content
            if kind & _LAST:
                if kind & _CLOSE or not answer[:3].isdigit():
                    raise ConnectionError("the WebSocket was closed without an answer")
                return int(answer[:3]), bytes(answer[3:]), not data
    raise ConnectionError("the WebSocket has ended without an answer")


def _frame(kind: int, body: bytes) -> bytes:
    size = len(body)
    mask = os.urandom(4)
    masked = (int.from_bytes(body) ^ int.from_bytes((mask * (size // 4 + 1))[:size])).to_bytes(size)
    if size < 126:
        return b"%c%c%b%b" % (kind, _MASKED | size, mask, masked)
    return b"%c%c%b%b%b" % (kind, _MASKED | 126, size.to_bytes(2), mask, masked)
