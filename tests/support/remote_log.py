"""A node's HTTP server on a real log, and clients as the processes of a remote worker have them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from oncekeeper import Client
from oncekeeper.connection.api_client import ApiClient
from oncekeeper.connection.discovery import Cluster, OwnCluster, role_token
from oncekeeper.log.group_commit import store_together
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.cluster.config import Address
from oncekeeper.node.http.server import HttpServer
from tests.support.cli_server import Asked, start_server
from tests.support.http_node import TOKEN, FakeNode

Answer = tuple[int, Any] | None


class LogNode(FakeNode):
    """Serves in a thread, so that a test can call a client that blocks."""

    address = ""

    def __init__(self, directory: Path, log: Any, stack: ExitStack) -> None:
        super().__init__(directory)
        self.log = log
        self._stack = stack

    async def append(self, batches: Sequence[TaskBatch]) -> Any:
        (outcome,) = await self.write_log(lambda log: store_together(log, [batches]).outcomes)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def client(self, *addresses: str, queues: Sequence[str] = ()) -> Client:
        cluster = Cluster(
            directory=None,
            urls=tuple(f"http://{address}" for address in addresses or [self.address]),
            token=role_token(TOKEN, "worker", queues),
            cluster_id=self.identity.cluster_id,
            own=OwnCluster(self.identity.cluster_id, self.log.costs.has_index),
        )
        return self._stack.enter_context(Client(cluster))

    def proxy(self, change: Callable[[Callable[[], Answer]], Answer], path: str = "/v1/log") -> str:
        """Starts a proxy, and returns its address. ``change`` gets a function that passes a call of the log on to
        this node, and returns the answer for the client; None closes the connection."""
        nodes = ApiClient([self.address], TOKEN)

        def answer(asked: Asked) -> Answer:
            def pass_on() -> Answer:
                return nodes.ask_one(
                    self.address, asked.method, asked.path, asked.body, timeout_s=60, connect_s=60
                )

            return change(pass_on) if asked.path == path else pass_on()

        server = start_server(answer)
        for end in (nodes.close, server.server_close, server.shutdown):
            self._stack.callback(end)
        return f"127.0.0.1:{server.server_address[1]}"

    def bodies(self) -> list[bytes]:
        """Returns the bodies of all tasks in a log of tables."""
        items = [item for at in range(self.log.partitions) for item in self.log.read(at, 0, 1 << 20, 1 << 30)]
        return sorted(body for item in items if isinstance(item, Fetched) for body in item.batch.bodies)


@contextmanager
def log_node(directory: Path, log: Any) -> Iterator[LogNode]:
    with ExitStack() as stack:
        node = LogNode(directory, log, stack)
        loop = asyncio.new_event_loop()
        server = HttpServer(node, Address("127.0.0.1", 0), TOKEN)
        node.address = f"127.0.0.1:{loop.run_until_complete(server.start())}"
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield node
        finally:
            stack.close()
            asyncio.run_coroutine_threadsafe(server.stop(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(loop.shutdown_default_executor())
            loop.close()
            node.records.close()
            log.close()
