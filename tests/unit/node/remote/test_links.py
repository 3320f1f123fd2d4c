"""A channel does not gather messages for ever, and lets urgent ones overtake large ones."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from oncekeeper.node import links


def test_a_peer_that_does_not_read_loses_its_connection(monkeypatch):
    monkeypatch.setattr(links, "SEND_S", 0.001)

    async def talk():
        aborted = asyncio.Event()
        link = Mock(send=lambda packet: asyncio.Event().wait(), abort=aborted.set)
        links.LinkChannel(link, msgspec.msgpack.Decoder(list[int])).send(1)
        return await asyncio.wait_for(aborted.wait(), 30)

    assert asyncio.run(talk())


@pytest.mark.parametrize(("is_paced", "place"), [(True, 0), (False, 2)])
async def test_only_a_paced_channel_keeps_a_large_message_out_of_the_buffers(is_paced, place):
    there = asyncio.Queue()
    back = asyncio.Queue()
    decoder = msgspec.msgpack.Decoder(list[str])
    sent = ["x" * 2_000_000, "small"]
    async with (
        links.LinkChannel(Mock(send=there.put, receive=back.get, close=AsyncMock()), decoder) as sender,
        links.LinkChannel(Mock(send=back.put, receive=there.get, close=AsyncMock()), decoder) as receiver,
    ):
        if is_paced:
            sender.pace()
        for each in sent:
            sender.send(each)
        await asyncio.sleep(0)  # the sender writes all that it may
        sender.send("urgent", is_urgent=True)
        answer = asyncio.ensure_future(anext(sender.messages()))
        messages = receiver.messages()
        assert [await anext(messages) for _ in range(3)] == [*sent[:place], "urgent", *sent[place:]]
        receiver.send("thanks")
        assert await answer == "thanks"


async def test_a_peer_that_sends_no_receipts_loses_its_connection(monkeypatch):
    monkeypatch.setattr(links, "SEND_S", 0.001)
    aborted = asyncio.Event()
    channel = links.LinkChannel(Mock(send=AsyncMock(), abort=aborted.set), msgspec.msgpack.Decoder(list[str]))
    channel.pace()
    channel.send("x" * 1_000_000)
    assert await asyncio.wait_for(aborted.wait(), 30)
