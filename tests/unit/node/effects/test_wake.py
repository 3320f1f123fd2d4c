import asyncio
import socket
from contextlib import asynccontextmanager, closing

from oncekeeper.log.wake import wake_socket
from oncekeeper.node.effects.wake import GATHERED_MAX, LoopbackWake


@asynccontextmanager
async def listening():
    """Yields a listener, what it has told, and a function that sends it a datagram."""
    woken = asyncio.Queue()
    wake = LoopbackWake(0, ())
    await wake.listen(woken.put_nowait)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        yield wake, woken, lambda data: sender.sendto(data, wake._receiver.getsockname())
    wake.close()


async def test_a_datagram_names_partitions_and_any_other_one_means_all():
    async with listening() as (_, woken, send):
        for data, told in ((b"\x02\x00\x01\x00", {1, 2}), (b"", None), (b"odd", None), (bytes(2000), None)):
            send(data)
            assert await woken.get() == told


async def test_datagrams_of_a_pause_are_told_at_its_end():
    async with listening() as (wake, woken, send):
        wake.pause()
        send(b"\x01\x00")
        send(b"\x02\x00")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert woken.empty()
        wake.resume()
        send(b"\x03\x00")
        assert [await woken.get() for _ in range(3)] == [{1}, {2}, {3}]


async def test_all_partitions_are_read_if_datagrams_of_a_pause_may_be_lost():
    async with listening() as (wake, woken, send):
        wake.pause()
        for _ in range(GATHERED_MAX):
            send(b"\x01\x00")
        wake.resume()
        assert [await woken.get() for _ in range(GATHERED_MAX + 1)] == [{1}] * GATHERED_MAX + [None]


def test_only_the_owners_of_a_partition_are_woken_and_all_nodes_if_it_has_none():
    with wake_socket() as one, wake_socket() as two:
        for each in (one, two):
            each.bind(("127.0.0.1", 0))
            each.settimeout(30)
        ports = [each.getsockname()[1] for each in (one, two)]
        with (
            closing(LoopbackWake(ports[0], ports)) as first,
            closing(LoopbackWake(ports[1], ports)) as second,
        ):
            first.own({1, 2, 3, 4})
            first.own({1, 3})
            second.own({2, 3})
            for partitions in ({1}, {2}, {3}, {4}, {1, 2}):
                first.wake(partitions)
        got = [[list(each.recv(9)[::2]) for _ in range(4)] for each in (one, two)]
    assert got == [[[1], [3], [4], [1, 2]], [[2], [3], [4], [1, 2]]]
