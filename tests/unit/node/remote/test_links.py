"""A channel does not gather messages for ever."""

import asyncio
from unittest.mock import Mock

import msgspec

from oncekeeper.node import links


def test_a_peer_that_does_not_read_loses_its_connection(monkeypatch):
    monkeypatch.setattr(links, "SEND_S", 0.001)

    async def talk():
        aborted = asyncio.Event()
        link = Mock(send=lambda packet: asyncio.Event().wait(), abort=aborted.set)
        links.LinkChannel(link, msgspec.msgpack.Decoder(list[int])).send(1)
        return await asyncio.wait_for(aborted.wait(), 30)

    assert asyncio.run(talk())
