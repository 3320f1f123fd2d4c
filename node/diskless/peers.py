"""Asks the other containers through the database, by the connection of the log's listener."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from concurrent.futures import CancelledError
from typing import Any

from oncekeeper.diskless.asker import Asker
from oncekeeper.diskless.questions import ANSWERED, ApiRequest
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import ClusterUnreachable, LogUnusable
from oncekeeper.log.postgresql.listener import LogListener
from oncekeeper.node.http_session import RequestFailed
from oncekeeper.node.peers import PeerClient


class _ListenerLine:
    """An AskingLine. Make it on the event loop."""

    def __init__(self, listener: LogListener, schema: str, container: str, ring: KeyRing) -> None:
        self.schema = self.channel = schema
        self.container = container
        self.ring = ring
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._woken = threading.Event()
        self._was_told = False
        listener.watch(ANSWERED, "false", lambda _: None, self._told)

    def _told(self, container: str) -> None:
        self._was_told = True
        if container == self.container:
            self.wake()

    def open(self) -> bool:
        return self._was_told

    def rows(self, statement: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        asking = self._listener.ask(statement, values)
        try:
            return asyncio.run_coroutine_threadsafe(asking, self._loop).result()
        except RuntimeError, CancelledError:  # the event loop has ended
            asking.close()
            raise LogUnusable("this container stops") from None

    def sleep(self, wait_s: float) -> None:
        self._woken.wait(wait_s)
        self._woken.clear()

    rest = sleep

    def wake(self) -> None:
        self._woken.set()

    def close(self) -> None:
        """The connection is the listener's."""


class ContainerPeers(PeerClient):
    def __init__(self, listener: LogListener, schema: str, container: str, ring: KeyRing) -> None:
        super().__init__({}, "")
        self._asker = Asker(_ListenerLine(listener, schema, container, ring), schema)

    def _named(self, node: str) -> str:
        return f"container {node}"

    async def _exchange(
        self, node: str, method: str, path: str, body: bytes | None, timeout_s: float
    ) -> tuple[int, bytes]:
        try:
            # Our timer begins first, so a silent container is known by the TimeoutError.
            async with asyncio.timeout(timeout_s):
                return await asyncio.wrap_future(
                    self._asker.ask(ApiRequest(method, path, body), timeout_s, node).reply
                )
        except (ClusterUnreachable, TimeoutError) as error:
            raise RequestFailed(error) from error

    async def close(self) -> None:
        await super().close()
        self._asker.close()
