"""Strangers at a port: however many they are, who belongs there gets in."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.raft.transport.listener import TOO_MANY, TOO_SLOW, Listener, StrangerLimits

pytestmark = pytest.mark.usefixtures("run")
PATIENT = {"unheard_ms": 60_000, "heard_ms": 60_000}


class Port:
    """Whoever says b"friend" proves himself, and is answered."""

    def __init__(self, **limits: Any) -> None:
        self.refused: Counter[str] = Counter()
        self.heard = 0
        self.listener = Listener(lambda: Guest(self), self._refuse, StrangerLimits(**limits))

    def _refuse(self, reason: str) -> None:
        self.refused[reason] += 1


class Guest(asyncio.Protocol):
    def __init__(self, port: Port) -> None:
        self.port = port

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.port.heard += 1

    def data_received(self, data: bytes) -> None:
        if data == b"friend":
            self.port.listener.proven(self.transport)
            self.transport.write(b"welcome")


@contextlib.asynccontextmanager
async def strangers(
    number: int, count: int, say: bytes = b"", source: str = "127.0.0.1"
) -> AsyncIterator[list[asyncio.StreamReader]]:
    ends = [await asyncio.open_connection("127.0.0.1", number, local_addr=(source, 0)) for _ in range(count)]
    for _, writer in ends:
        writer.write(say)
    yield [reader for reader, _ in ends]
    for _, writer in ends:
        writer.close()


async def greeted(number: int) -> bytes:
    async with strangers(number, 1, b"friend") as (reader,):
        return await asyncio.wait_for(reader.read(7), 20)


async def test_of_too_many_silent_strangers_the_oldest_are_closed_and_a_friend_gets_in():
    port = Port(unheard_max=3, **PATIENT)
    number = await port.listener.start("127.0.0.1", 0)
    async with strangers(number, 6) as ends:
        await eventually_async("three are refused", lambda: port.refused == {TOO_MANY: 3})
        assert [await reader.read() for reader in ends[:3]] == [b""] * 3
        assert await greeted(number) == b"welcome"
        assert port.heard == 1
    port.listener.close()


async def test_a_friend_is_heard_before_strangers_who_have_waited_longer():
    port = Port(burst=2, heard_per_s=5.0, **PATIENT)
    number = await port.listener.start("127.0.0.1", 0)
    async with strangers(number, 40, b"stranger"):
        await eventually_async("two are heard", lambda: port.heard >= 2)
        assert await greeted(number) == b"welcome"
        assert port.heard < 40
    port.listener.close()


async def test_a_friend_from_another_address_is_heard_before_newer_strangers():
    port = Port(burst=1, heard_per_s=5.0, **PATIENT)
    number = await port.listener.start("127.0.0.1", 0)
    async with (
        strangers(number, 20, b"stranger"),
        strangers(number, 1, b"friend", "127.0.0.2") as (friend,),
        strangers(number, 20, b"stranger"),
    ):
        before = port.heard
        assert await friend.read(7) == b"welcome"
        assert port.heard - before <= 3
    port.listener.close()


async def test_friends_do_not_wait_for_each_other():
    port = Port(burst=1, heard_per_s=0.001, **PATIENT)
    number = await port.listener.start("127.0.0.1", 0)
    assert [await greeted(number) for _ in range(20)] == [b"welcome"] * 20
    port.listener.close()


@pytest.mark.parametrize("say", [b"", b"stranger"], ids=["silent", "spoken"])
async def test_a_stranger_who_proves_nothing_is_closed_in_time(say: bytes):
    port = Port(unheard_ms=50, heard_ms=50)
    number = await port.listener.start("127.0.0.1", 0)
    async with strangers(number, 2, say) as ends:
        assert [await asyncio.wait_for(reader.read(), 20) for reader in ends] == [b"", b""]
        assert port.refused == {TOO_SLOW: 2}
    port.listener.close()


async def test_who_has_proved_himself_may_be_silent_for_as_long_as_he_likes():
    port = Port(**PATIENT)
    number = await port.listener.start("127.0.0.1", 0)
    async with strangers(number, 1, b"friend") as (friend,):
        assert await friend.read(7) == b"welcome"
        port.listener._limits = StrangerLimits(unheard_ms=50, heard_ms=50)
        async with strangers(number, 1) as (stranger,):
            assert await stranger.read() == b""
        assert not friend.at_eof()
        assert port.refused == {TOO_SLOW: 1}
    port.listener.close()
