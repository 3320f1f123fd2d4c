"""Sends the small submits of a busy client as messages of a WebSocket, which cost far less than requests.

A message is the body of a ``POST /v1/tasks`` with a task in each line. The node answers it with one message: three
digits of the status, and the content (node/http/submit_sockets.py). A connection has one open submit at most.

The frames (RFC 6455, section 5.2) are written here, because importing a library would hold up a submit.
"""

from __future__ import annotations

import os
import socket
from base64 import b64encode
from typing import Final

PATH: Final = "/v1/submits"
MESSAGE_BYTES_MAX: Final = 16_000
_READ_BYTES: Final = 16 * 1024
_LAST: Final = 0x80
_MASKED: Final = 0x80
_BINARY = 2
_CLOSE = 8
_PING = 9


def upgrade(sock: socket.socket, request: bytes) -> bool:
    """Returns whether the connection is a WebSocket now; otherwise it must be closed. ``request``: a GET of
    PATH."""
    more = b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: "
    try:
        sock.sendall(b"%b%b%b\r\n\r\n" % (request[:-2], more, b64encode(os.urandom(16))))
        answer = sock.recv(_READ_BYTES)
    except OSError:
        return False
    return answer.startswith(b"HTTP/1.1 101 ") and answer.endswith(b"\r\n\r\n")


def exchange(sock: socket.socket, body: bytes) -> tuple[int, bytes, bool]:
    """Returns status and content of the answer, and whether the connection can be used again. Raises OSError."""
    frame = _frame(body)
    if (sent := sock.send(frame)) < len(frame):  # with TLS, ``sendall`` is slow
        sock.sendall(frame[sent:])
    data = answer = b""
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
            data = data[start + size :]
            if kind & ~_LAST >= _PING:  # of a proxy; if it insists on a pong, it closes the connection
                continue
            answer += content
            if kind & _LAST:
                if kind & _CLOSE or not answer[:3].isdigit():
                    raise ConnectionError("the WebSocket was closed without an answer")
                return int(answer[:3]), answer[3:], not data
    raise ConnectionError("the WebSocket has ended without an answer")


def _frame(body: bytes) -> bytes:
    size = len(body)
    mask = os.urandom(4)
    masked = (int.from_bytes(body) ^ int.from_bytes((mask * (size // 4 + 1))[:size])).to_bytes(size)
    if size < 126:
        return b"%c%c%b%b" % (_LAST | _BINARY, _MASKED | size, mask, masked)
    return b"%c%c%b%b%b" % (_LAST | _BINARY, _MASKED | 126, size.to_bytes(2), mask, masked)
