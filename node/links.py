"""Connections that carry messages in order, until they break. Remote workers and the relay between nodes use
them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.worker.frames import FRAME_BYTES_MAX

T = TypeVar("T")

GATHERED_BYTES_MAX: Final = 1 << 20
PACKET_BYTES_MAX: Final = FRAME_BYTES_MAX + 2 * GATHERED_BYTES_MAX
CLOSE_S: Final = 1.0
SEND_S: Final = 60.0
"""How long one packet may take. Otherwise messages would pile up for a peer that talks, but does not read."""

_encoder = msgspec.msgpack.Encoder()


class LinkBroken(Exception):
    """The connection could not be made, or has ended. The text says why."""


class Link(Protocol):
    """A WebSocket, or what the simulation has in its place."""

    async def send(self, packet: bytes) -> None:
        """Raises LinkBroken."""
        ...

    async def receive(self) -> bytes:
        """Raises LinkBroken."""
        ...

    async def close(self) -> None:
        """Delivers what was sent, if it can, and ends the connection."""
        ...

    def abort(self) -> None:
        """Ends the connection at once."""
        ...


def packed(message: object) -> msgspec.Raw:
    """Encodes a message that a node passes on without reading it."""
    return msgspec.Raw(_encoder.encode(message))


class LinkChannel(Generic[T]):
    """Sends and receives messages. All messages of one turn of the event loop share a packet."""

    def __init__(self, link: Link, decoder: msgspec.msgpack.Decoder[list[T]]) -> None:
        self._link = link
        self._decode = decoder.decode
        self._out: list[msgspec.Raw] = []
        self._has_more = asyncio.Event()
        self._is_closing = False
        self._writing = asyncio.get_running_loop().create_task(self._write())

    def send(self, message: object) -> None:
        """Never waits. The message is lost if the connection breaks."""
        if not self._is_closing:
            self._out.append(packed(message))
            self._has_more.set()

    async def _write(self) -> None:
        try:
            while self._out or not self._is_closing:
                await self._has_more.wait()
                self._has_more.clear()
                while self._out:
                    async with asyncio.timeout(SEND_S):
                        await self._link.send(_encoder.encode(self._next_packet()))
        except (LinkBroken, TimeoutError):
            self.abort()

    def _next_packet(self) -> list[msgspec.Raw]:
        count = size = 0
        while count < len(self._out) and size < GATHERED_BYTES_MAX:
            size += len(self._out[count])
            count += 1
        some = self._out[:count]
        del self._out[:count]
        return some

    async def messages(self) -> AsyncIterator[T]:
        """Yields messages until it raises LinkBroken."""
        while True:
            packet = await self._link.receive()
            try:
                found = self._decode(packet)
            except UNDECODABLE as error:
                raise LinkBroken(f"the other side has broken the protocol: {error}") from None
            for message in found:
                yield message

    def abort(self) -> None:
        self._is_closing = True
        self._out.clear()
        self._has_more.set()
        self._link.abort()

    async def __aenter__(self) -> LinkChannel[T]:
        return self

    async def __aexit__(self, *_: Any) -> None:
        """Sends the last messages, unless that takes long."""
        self._is_closing = True
        self._has_more.set()
        try:
            async with asyncio.timeout(CLOSE_S):
                await self._writing
                await self._link.close()
        except TimeoutError:
            pass
        finally:
            self.abort()
            self._writing.cancel()
