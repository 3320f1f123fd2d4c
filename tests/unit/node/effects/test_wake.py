import asyncio

from oncekeeper.node.effects.wake import WakeListener


async def test_all_datagrams_of_one_turn_of_the_loop_wake_the_node_once():
    woken = []
    listener = WakeListener(woken.append)
    for data in (b"\x01\x00", b"\x02\x00\x01\x00", b"\x03\x00"):
        listener.datagram_received(data, None)
    await asyncio.sleep(0)
    for data in (b"\x01\x00", b"", b"odd"):
        listener.datagram_received(data, None)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert woken == [frozenset({1, 2, 3}), None]
