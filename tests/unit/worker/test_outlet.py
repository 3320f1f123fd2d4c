import asyncio
import socket

import pytest
import uvloop

from oncekeeper.worker.outlet import Outlet


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_what_a_thread_writes_arrives_whole_and_in_order_also_if_the_socket_is_full(run):
    parts = [bytes([number]) * (1 << 20 if number % 50 == 3 else 9) for number in range(200)]

    async def exchange():
        loop = asyncio.get_running_loop()
        ours, theirs = socket.socketpair()
        transport, _ = await loop.create_unix_connection(asyncio.Protocol, sock=ours)
        outlet = Outlet(loop, ours, transport)
        with theirs, theirs.makefile("rb") as stream:
            await asyncio.to_thread(lambda: [*map(outlet.write, parts[:10])])
            reading = loop.run_in_executor(None, stream.read)
            for part in parts[10:]:
                await asyncio.to_thread(outlet.write, part)
            outlet.close()
            return await reading

    assert run(exchange()) == b"".join(parts)
