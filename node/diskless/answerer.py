"""Takes questions from the database (oncekeeper/diskless/questions.py), and lets this container's HTTP server
answer them. It has no connection and no poll of its own: it uses those of the log's listener."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from oncekeeper.diskless.questions import ASKED, RENEW_S, ApiRequest, statements
from oncekeeper.errors import LogUnusable, OncekeeperError
from oncekeeper.host.background import keep_running
from oncekeeper.log.postgresql.listener import LogListener
from oncekeeper.node.api import NodeApi
from oncekeeper.node.http.server import HttpServer

YIELD_S = 0.15
"""A container that takes no work, because it starts or stops, leaves a question to the others for so long."""
STOP_S = 0.3

_log = logging.getLogger("oncekeeper.http")


class Answerer:
    """The node starts and stops it in place of the server."""

    def __init__(self, node: NodeApi, server: HttpServer, listener: LogListener, schema: str) -> None:
        self._node = node
        self._server = server
        self._listener = listener
        self._schema = schema
        self._may_have_work = asyncio.Event()
        self._has_taken = asyncio.Event()
        self._answering: dict[int, asyncio.Task[None]] = {}
        self._loops: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        await self._server.start(listens=False)
        self._name = self._node.identity.node
        self._sql = statements(self._schema, self._name)
        self._listener.watch(ASKED, self._sql.has_work, self._told, self._told)
        self._may_have_work.set()
        self._loops = [
            keep_running("taking questions", self._take),
            keep_running("renewing questions", self._renew),
        ]

    async def stop(self) -> None:
        """Sends the askers that still wait to other containers."""
        loops = self._loops
        self._loops = []
        for loop in loops:
            loop.cancel()
        if loops:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._rows(self._sql.leave), STOP_S)
        for _ in ("answers", "refusals"):
            if self._answering:
                for unfinished in (await asyncio.wait(self._answering.values(), timeout=STOP_S))[1]:
                    unfinished.cancel()
        await self._server.stop()

    def _told(self, container: str | None) -> None:
        if container == self._name or (container == "" and self._node.takes_work):
            self._may_have_work.set()
        elif container == "":
            asyncio.get_running_loop().call_later(YIELD_S, self._may_have_work.set)

    async def _take(self) -> None:
        while await self._may_have_work.wait():
            self._may_have_work.clear()
            for number, request in await self._rows(self._sql.take):
                self._answering[number] = asyncio.create_task(self._answer(number, request))
                self._has_taken.set()

    async def _renew(self) -> None:
        while await self._has_taken.wait():
            await asyncio.sleep(RENEW_S)
            if self._answering:
                await self._rows(self._sql.renew, (list(self._answering),))
            else:
                self._has_taken.clear()

    async def _answer(self, number: int, text: bytes) -> None:
        try:
            await self._rows(self._sql.answer, (number, *await self._reply_to(text)))
        finally:
            del self._answering[number]

    async def _reply_to(self, text: bytes) -> tuple[int, bytes]:
        ring = self._node.ring
        try:
            request = msgspec.msgpack.decode(ring.open(text), type=ApiRequest)
        except (OncekeeperError, msgspec.DecodeError) as error:
            return _refusal(f"it cannot read the request: {error}", is_unknown=False)
        try:
            status, content = await self._server.answer(request)
            return status, ring.seal([(b"", content)])[0]
        except asyncio.CancelledError:
            return _refusal("it stops", is_unknown=True)
        except (OSError, OncekeeperError) as error:
            return _refusal(str(error), is_unknown=True)

    async def _rows(self, statement: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        try:
            return await self._listener.ask(statement, values)
        except LogUnusable as error:
            # The listener reports it, connects again, and polls. Askers repeat the questions that we had taken.
            _log.debug("questions wait for the database: %s", error)
            return []


def _refusal(why: str, *, is_unknown: bool) -> tuple[int, bytes]:
    return 504 if is_unknown else 503, msgspec.json.encode(
        {"error": why, "field": None, "unknown": is_unknown}
    )
