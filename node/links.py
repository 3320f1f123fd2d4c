"""Connections that carry messages in order, until they break. Remote workers and the relay between nodes use
them.

The renewals of a worker's lease share its connection with tasks of many megabytes, and must not wait behind them.
So after ``pace``, a channel sends large packets in pieces, and urgent messages between these. That is not enough,
because the buffers of kernels and proxies would take all pieces at once. So the receiver sends receipts, and the
sender has only as much on its way as has arrived in the last AHEAD_S.

Pieces and receipts begin with a byte that MessagePack never uses. Earlier releases do not know them, so one side
calls ``pace`` when it has learned that the other does. The other side follows when it gets the first receipt.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Any, Final, Protocol

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.worker.frames import FRAME_BYTES_MAX

GATHERED_BYTES_MAX: Final = 1 << 20
PACKET_BYTES_MAX: Final = FRAME_BYTES_MAX + 2 * GATHERED_BYTES_MAX
CLOSE_S: Final = 1.0
SEND_S: Final = 60.0
"""How long one packet may take. Otherwise messages would pile up for a peer that talks, but does not read."""
PIECE_BYTES: Final = 16 * 1024
AHEAD_BYTES_MIN: Final = 4 * PIECE_BYTES
AHEAD_S: Final = 0.5

_PIECE = b"\xc1p"
_LAST_PIECE = b"\xc1l"
_RECEIPT = b"\xc1r"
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


class _Window:
    """Counts the bytes that are on their way."""

    def __init__(self) -> None:
        self.sent = self._arrived = self._arrived_before = 0
        self._receipts: deque[tuple[float, int]] = deque()

    def take_receipt(self, arrived: int, now_s: float) -> None:
        if self._arrived < arrived <= self.sent:
            self._arrived = arrived
            self._receipts.append((now_s, arrived))

    def has_room(self, now_s: float) -> bool:
        while self._receipts and self._receipts[0][0] < now_s - AHEAD_S:
            self._arrived_before = self._receipts.popleft()[1]
        return self.sent - self._arrived < AHEAD_BYTES_MIN + self._arrived - self._arrived_before


class LinkChannel[T]:
    """Sends and receives messages. All messages of one turn of the event loop share a packet."""

    def __init__(self, link: Link, decoder: msgspec.msgpack.Decoder[list[T]]) -> None:
        self._link = link
        self._decode = decoder.decode
        self._out: list[msgspec.Raw] = []
        self._urgent: list[msgspec.Raw] = []
        self._unsent = memoryview(b"")  # the rest of a packet that goes in pieces
        self._pieces = bytearray()  # of the packet that is arriving
        self._window = _Window()
        self._received = self._receipted = 0
        self._is_paced = self._owes_receipt = False
        self._has_more = asyncio.Event()
        self._is_closing = False
        self._writing = asyncio.get_running_loop().create_task(self._write())

    def pace(self) -> None:
        self._is_paced = self._owes_receipt = True
        self._has_more.set()

    @property
    def is_receiving(self) -> bool:
        """Whether a large packet has arrived only in part."""
        return bool(self._pieces)

    def send(self, message: object, is_urgent: bool = False) -> None:
        """Never waits. The message is lost if the connection breaks. An urgent one may overtake others."""
        if not self._is_closing:
            (self._urgent if is_urgent else self._out).append(packed(message))
            self._has_more.set()

    async def _write(self) -> None:
        loop = asyncio.get_running_loop()
        moved_s = loop.time()
        try:
            while True:
                self._has_more.clear()
                if packet := self._overtaking():
                    await self._send(packet)
                elif not (self._out or self._unsent):
                    if self._is_closing:
                        return
                    await self._has_more.wait()
                    moved_s = loop.time()
                # Nobody reads the receipts of a channel that is closing.
                elif self._is_closing or not self._is_paced or self._window.has_room(loop.time()):
                    await self._send(self._next_piece())
                    moved_s = loop.time()
                else:
                    async with asyncio.timeout_at(moved_s + SEND_S):
                        await self._has_more.wait()
        except LinkBroken, TimeoutError:
            self.abort()

    async def _send(self, packet: bytes) -> None:
        if not packet.startswith(_RECEIPT):
            self._window.sent += len(packet)
        async with asyncio.timeout(SEND_S):
            await self._link.send(packet)

    def _overtaking(self) -> bytes:
        if self._urgent:
            urgent = self._urgent
            self._urgent = []
            return _encoder.encode(urgent)
        if self._owes_receipt:
            self._owes_receipt = False
            self._receipted = self._received
            return _RECEIPT + self._received.to_bytes(8)
        return b""

    def _next_piece(self) -> bytes:
        if not self._unsent:
            packet = _encoder.encode(self._next_packet())
            if not self._is_paced or len(packet) <= PIECE_BYTES:
                return packet
            self._unsent = memoryview(packet)
        piece = self._unsent[:PIECE_BYTES]
        self._unsent = self._unsent[PIECE_BYTES:] or memoryview(b"")
        return (_PIECE if self._unsent else _LAST_PIECE) + piece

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
            if (packet := self._take(await self._link.receive())) is None:
                continue
            try:
                found = self._decode(packet)
            except UNDECODABLE as error:
                raise LinkBroken(f"the other side has broken the protocol: {error}") from None
            for message in found:
                yield message

    def _take(self, packet: bytes) -> bytes | None:
        """Returns a packet of messages, if one is complete now."""
        kind = packet[:2]
        if kind == _RECEIPT:
            self._window.take_receipt(int.from_bytes(packet[2:10]), asyncio.get_running_loop().time())
            if not self._is_paced:
                self.pace()
            self._has_more.set()
            return None
        self._received += len(packet)
        if self._is_paced and self._received - self._receipted >= PIECE_BYTES:
            self._owes_receipt = True
            self._has_more.set()
        if kind not in (_PIECE, _LAST_PIECE):
            return packet
        self._pieces += packet[2:]
        if len(self._pieces) > PACKET_BYTES_MAX:
            raise LinkBroken(f"the other side has sent a packet of more than {PACKET_BYTES_MAX} bytes")
        if kind == _PIECE:
            return None
        whole = bytes(self._pieces)
        self._pieces = bytearray()
        return whole

    def abort(self) -> None:
        self._is_closing = True
        self._out.clear()
        self._urgent.clear()
        self._unsent = memoryview(b"")
        self._owes_receipt = False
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
