"""A shortcut past aiohttp, for the small submits of our own client (oncekeeper/connection/api_client.py).

For such a request, aiohttp costs more time than all the other work of the node. So this protocol gets the bytes
before aiohttp, and takes those requests that are byte for byte as our client writes them. They get the same
checks and answers as any other request.

The shortcut must know where a request begins, and that aiohttp has no answer left to send. So it tracks the other
requests of our client, too. After the first bytes that it does not know, it leaves the connection to aiohttp for
good.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import NamedTuple, cast

from aiohttp import web

from oncekeeper.node.http.submit_rounds import SMALL_BYTES

OPEN_S = 10.0
"""After this time, the next request goes to aiohttp again. Otherwise aiohttp would think that the connection is
idle, and close it."""

_HEAD = re.compile(
    rb"(?P<line>(?:GET|POST|PUT|DELETE) [!-~]+) HTTP/1\.1\r\n"
    rb"Host: (?P<host>[!-~]{1,300})\r\n"
    rb"Authorization: (?P<authorization>Bearer [!-~]{1,1000})\r\n"
    rb"Accept-Encoding: identity\r\n"
    rb"(?:Content-Type: (?P<kind>[!-~]+)\r\n)?"
    rb"(?:Content-Length: (?P<length>\d{1,9})\r\n)?\r\n"
)
_SUBMIT = b"POST /v1/tasks", b"application/x-ndjson"
_ANSWER = (
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nCache-Control: no-store\r\n"
    b"X-Content-Type-Options: nosniff\r\nContent-Length: %d\r\n\r\n%b"
)


class ShortSubmit(NamedTuple):
    """A request that has taken the shortcut. Nothing of it is checked yet."""

    connection: Shortcut
    host: str
    authorization: str
    body: bytes
    began_s: float  # perf_counter


class Shortcut(asyncio.Protocol):
    """One connection. ``usual``: aiohttp's protocol for it. ``take`` returns False to leave a request to aiohttp.
    If it returns True, it must call ``answer`` later."""

    def __init__(self, usual: asyncio.Protocol, take: Callable[[ShortSubmit], bool]) -> None:
        self.remote: str | None = None
        self._usual = usual
        self._take = take
        self._transport: asyncio.Transport | None = None
        self._is_off = False
        self._open_until_s = 0.0
        self._owed = 0  # answers that aiohttp has still to give
        self._left = 0  # bytes of a body that aiohttp has still to get
        self._is_busy = False  # a request has taken the shortcut, and has no answer yet
        self._early = b""  # what the client has sent meanwhile

    def data_received(self, data: bytes) -> None:
        if self._is_busy:
            assert self._transport is not None
            self._early += data
            self._transport.pause_reading()
        elif self._is_off or not self._takes(data):
            self._usual.data_received(data)

    def _takes(self, data: bytes) -> bool:
        if self._left:
            self._left -= len(data)
        elif head := _HEAD.match(data):
            body, now_s = data[head.end() :], time.perf_counter()
            self._left = int(head["length"] or 0) - len(body)
            is_free = not self._owed and now_s < self._open_until_s
            if (
                is_free
                and not self._left
                and len(body) <= SMALL_BYTES
                and head.group("line", "kind") == _SUBMIT
            ):
                submit = ShortSubmit(self, head["host"].decode(), head["authorization"].decode(), body, now_s)
                self._is_busy = self._take(submit)
            self._owed += not self._is_busy
        else:
            self._is_off = True
        self._is_off |= self._left < 0
        return self._is_busy

    def was_answered(self, is_proven: bool) -> None:
        """Call it when aiohttp is about to send an answer. ``is_proven``: the client has shown a valid token."""
        self._owed -= 1
        if is_proven:
            self._open_until_s = time.perf_counter() + OPEN_S

    def answer(self, answer: bytes | web.Response) -> None:
        """``answer``: JSON with the status 200, or an error."""
        self._is_busy = False
        if self._transport is None or self._transport.is_closing():
            return
        self._transport.write(
            _ANSWER % (len(answer), answer) if isinstance(answer, bytes) else _written(answer)
        )
        if early := self._early:
            self._early, self._is_off = b"", True
            self._transport.resume_reading()
            self._usual.data_received(early)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is no subclass of it
        self.remote = (transport.get_extra_info("peername") or (None,))[0]
        self._usual.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._usual.connection_lost(exc)

    def eof_received(self) -> bool | None:
        return self._usual.eof_received()

    def pause_writing(self) -> None:
        self._is_off = True  # the client does not read its answers; aiohttp knows how to wait for it
        self._usual.pause_writing()

    def resume_writing(self) -> None:
        self._usual.resume_writing()


def _written(response: web.Response) -> bytes:
    body = cast(bytes, response.body)
    lines = [
        f"HTTP/1.1 {response.status} {HTTPStatus(response.status).phrase}",
        f"Content-Length: {len(body)}",
    ]
    lines += (f"{name}: {value}" for name, value in response.headers.items())
    return "\r\n".join([*lines, "", ""]).encode() + body
