"""Reads requests of the page, and writes answers."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from aiohttp import web

from oncekeeper.console.access import Person
from oncekeeper.console.node_client import Answer
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.text.strict_json import contradiction_in

PERSON = web.RequestKey("person", Person)


class RequestRefused(Exception):
    def __init__(self, status: int, message: str, field: str | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.field = field


async def decode[T](request: web.Request, kind: type[T]) -> T:
    if request.content_type != "application/json":
        raise RequestRefused(415, "Content-Type: must be application/json", "Content-Type")
    raw = await request.read() or b"{}"
    try:
        decoded = msgspec.json.decode(raw, type=kind)
    except UNDECODABLE as error:
        raise RequestRefused(400, f"body: {error}", "body") from None
    if twice := await asyncio.to_thread(contradiction_in, raw):
        raise RequestRefused(400, f"body: {twice}", "body")
    return decoded


def reply(content: Any, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(content), status=status, content_type="application/json")


def pass_on(answer: Answer) -> web.Response:
    """Returns a node's answer unchanged as the console's response."""
    return web.Response(body=answer.body, status=answer.status, content_type="application/json")
