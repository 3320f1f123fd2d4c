"""Reads requests and writes answers, as the signatures of the handlers say.

The handler of a route is a function such as ``async def get_task(node, id: TaskId, query: LocalQuery) -> …``.
The server checks path, query and body against these types, and the OpenAPI document is made from them. So what is
documented is what is checked.
"""

from __future__ import annotations

import asyncio
import json
import re
from codecs import BOM_UTF8
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import cache
from typing import Annotated, Any, NamedTuple, get_type_hints

import msgspec
from aiohttp import web
from msgspec import Meta, inspect

from oncekeeper.dedup.ids import parse_id
from oncekeeper.errors import InvalidTask
from oncekeeper.message.decoding_errors import UNDECODABLE, explain
from oncekeeper.message.envelope import NAME, parse_time
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.operations.submit import IdBlocks
from oncekeeper.text.cutting import QUOTED_CHARS, cut, quoted
from oncekeeper.text.strict_json import contradiction_in

Handler = Callable[..., Awaitable[Any]]

JSON = "application/json"
PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
HEALTH = "/v1/health"  # the only path that needs no token
REFUSED: web.AppKey[Counter[str]] = web.AppKey("refused")
"""TLS connections to the HTTP API that were refused, by reason."""
BLOCKS: web.AppKey[IdBlocks] = web.AppKey("blocks")
ROLE = web.RequestKey("role", str)
QUEUES: web.RequestKey[frozenset[str]] = web.RequestKey("queues")
"""The queues whose tasks a worker with this request's token may run; empty: all."""
WHO = web.RequestKey("who", str)
"""The person or program whose key came with the request; "" if it was another token."""
BODY_BYTES_MAX = 64 * 1024 * 1024  # of one request, which may submit many tasks
PLAIN_BYTES_MAX = 4 * 1024 * 1024  # of a request without tasks, results or code
PARSED_HERE_BYTES = 64 * 1024  # larger bodies are parsed in a thread, to keep the event loop free
CHECK_BYTES = 256 * 1024  # a body is checked while it arrives: at this size, and whenever it has doubled

PRINTABLE = r"^[^\x00-\x1f\x7f-\x9f\xad\u200b-\u200f\u2028-\u202f\u2060-\u206f\ufeff]*$(?!\n)"
"""Refuses characters that would change what a terminal shows, for example those that turn the writing
direction."""
Text = Annotated[str, Meta(max_length=200, pattern=PRINTABLE)]
After = Annotated[str, Meta(max_length=4000, description="the `next` of the page before")]
By = Annotated[Text, Meta(description="who does it, for the task's story")]


class EpochMs(int):
    """Milliseconds of the epoch; 0: none was given. In requests it is an ISO 8601 time."""


class Query(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The query of a request that takes no parameters, and the base of those that take some."""


class LocalQuery(Query):
    local: Annotated[
        bool, Meta(description="1: only what this node knows itself; nodes ask each other so")
    ] = False


class ActBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request that only names the person who makes it."""

    by: By = ""

    def name(self) -> str:
        return self.by or "http"


def _read_name(text: str) -> str:
    if not NAME.fullmatch(text):
        raise ValueError(f"must match {NAME.pattern}, not {quoted(text)}")
    return text


PATH: Mapping[str, tuple[str, Callable[[str], Any]]] = {
    "id": ("[1-9][0-9]{0,18}|k[0-9a-f]{32}", parse_id),
    "name": (NAME.pattern, _read_name),
    "queue": (NAME.pattern, _read_name),
}
"""The parameters that paths can have: the pattern for the document, and the function that reads it."""


class Route(NamedTuple):
    method: str
    path: str
    name: str
    handler: Handler
    may: str
    """The rights that allow this route; a token needs one of them (oncekeeper/connection/discovery.py). If it is
    empty, only the role admin is allowed."""
    errors: tuple[int, ...] = ()
    accepts: tuple[Any, ...] = ()
    """The types of a body that the handler reads itself."""
    bytes_max: int = PLAIN_BYTES_MAX
    has_results: bool = False
    """Results are taken even if an object in them says two things, because their tasks have had their effects."""
    needs_handlers: bool = False
    """It waits until the node has joined its cluster, and so knows the application's handlers. Before that, it
    would for example cancel a task without telling ``on_cancelled``. And a node joins only after a recovery, which
    could miss that a changed task has run since the backup, or leave out the missed runs of a changed schedule."""


class HandlerSignature:
    def __init__(self, route: Route) -> None:
        hints = get_type_hints(route.handler, include_extras=True)
        self.answer: Any = hints.pop("return")
        self.takes = tuple(hints)
        self.path: list[str] = re.findall(r"{(\w+)}", route.path)
        self.query: type[Query] = hints.get("query", Query)
        self.body: type[msgspec.Struct] | None = hints.get("body")
        self._route = route
        self._needs_query = any(field.required for field in msgspec.structs.fields(self.query))

    async def read(self, node: NodeApi, request: web.Request) -> dict[str, Any]:
        """Returns the arguments of the handler. Raises ApiError 400, which names the field and the rule."""
        given: dict[str, Any] = {"node": node, "request": request}
        for name in self.path:
            given[name] = _read_path(name, request.match_info[name])
        if request.query_string or self._needs_query:
            given["query"] = _signed(read_query(request.query, self.query), request[WHO])
        else:
            given["query"] = _signed(self.query(), request[WHO])
        if self.body is not None:
            raw = without_mark(await read_bytes(request, self._route.bytes_max))
            given["body"] = _signed(read_body(raw, self.body), request[WHO])
            if not self._route.has_results:
                await _check_clear(raw)
        return {name: given[name] for name in self.takes}


async def _check_clear(raw: bytes) -> None:
    """Raises ApiError if an object in this valid JSON says two things."""
    is_short = len(raw) <= PARSED_HERE_BYTES
    if twice := contradiction_in(raw) if is_short else await asyncio.to_thread(contradiction_in, raw):
        raise ApiError(400, f"body: {twice}", "body")


def _signed[S: msgspec.Struct](given: S, who: str) -> S:
    """Makes ``who`` the author, whatever the request says. If ``who`` is "", the token belongs to no person or
    program, and nothing changes."""
    return msgspec.structs.replace(given, by=who) if who and hasattr(given, "by") else given


def _read_path(name: str, text: str) -> Any:
    try:
        return PATH[name][1](text)
    except ValueError as error:
        rule = str(error)
        raise ApiError(400, rule if rule.startswith(name) else f"{name}: {rule}", name) from None


def read_query[S: msgspec.Struct](query: Any, kind: type[S]) -> S:
    for name in query:
        if name not in kind.__struct_fields__:
            allowed = ", ".join(sorted(kind.__struct_fields__)) or "none"
            raise ApiError(
                400, f"{cut(name, 40)}: unknown parameter; this path takes: {allowed}", cut(name, 40)
            )
        if len(query.getall(name)) > 1:
            raise ApiError(400, f"{name}: was given more than once", name)
    given = {name: text for name, text in query.items() if text}
    try:
        return msgspec.convert(given, kind, strict=False, dec_hook=_read_special)
    except msgspec.ValidationError as error:
        raise _wrong(error, kind, given) from None


async def read_bytes(
    request: web.Request, bytes_max: int, check: Callable[[bytes], Awaitable[object]] | None = None
) -> bytes:
    """Returns the body of a request. Raises ApiError 413 as soon as it is known to be too long.

    ``check`` gets the beginning of a long body now and then, and may refuse it by raising."""
    # With Content-Encoding the length is that of the compressed body, which is not much longer than the body.
    size = request.content_length or 0
    read = bytearray()
    check_at = CHECK_BYTES
    while size <= bytes_max:
        if not (more := await request.content.readany()):
            return bytes(read)
        read += more
        size = len(read)
        if check is not None and check_at <= size <= bytes_max:
            await check(bytes(read))
            check_at = 2 * size
    raise ApiError(413, f"body: the request has more than {bytes_max} bytes", "body")


def without_mark(raw: bytes) -> bytes:
    """Drops the byte order mark that editors on Windows write. Raises ApiError for UTF-16, as from PowerShell."""
    raw = raw.removeprefix(BOM_UTF8)
    if raw[:2] != b'{"' and json.detect_encoding(raw[:4]).startswith("utf-16"):
        raise ApiError(400, "body: must be UTF-8, and is UTF-16", "body")
    return raw


def read_body[S: msgspec.Struct](raw: bytes, kind: type[S]) -> S:
    """Decodes a JSON body. An empty one counts as an empty object."""
    try:
        return msgspec.json.decode(raw or b"{}", type=kind, dec_hook=_read_special)
    except UNDECODABLE as error:
        raise _wrong(error, kind, {}) from None


def _read_special(kind: type, given: Any) -> Any:
    if not isinstance(given, str):
        raise ValueError(f"must be text, an ISO 8601 time, not {cut(str(given), QUOTED_CHARS)}")
    try:
        return EpochMs(parse_time(given, ""))
    except InvalidTask as error:
        raise ValueError(error.rule) from None


def _wrong(error: Exception, kind: type[msgspec.Struct], given: Mapping[str, str]) -> ApiError:
    field, text = explain(error, "body")
    # For a body, "expected int, got str" is clear enough. In a query every value is text, so state the rule
    # instead.
    broken = text.startswith(("expected", "invalid enum")) and (field in given or ", got" not in text)
    if broken and (rule := rules_of(kind).get(field)):
        text = rule + (f", not {quoted(given[field])}" if field in given else "")
    return ApiError(400, f"{field}: {text}", field)


@cache
def rules_of(kind: type[msgspec.Struct]) -> dict[str, str]:
    """Returns the limits of each field in words."""
    info = inspect.type_info(kind)
    assert isinstance(info, inspect.StructType)
    return {each.name: _rule(each.type) for each in info.fields}


def _rule(kind: inspect.Type) -> str:
    match kind:
        case inspect.Metadata(type=inner):
            return _rule(inner)
        case inspect.IntType(ge=low, le=high):
            return "must be a whole number" + (f" from {low} to {high}" if high is not None else "")
        case inspect.BoolType():
            return "must be 0 or 1"
        case inspect.LiteralType(values=values):
            return f"must be one of {', '.join(str(value) for value in values if value)}"
        case inspect.StrType(max_length=most) if most is not None:
            return f"must have at most {most} printable characters"
        case inspect.ListType(min_length=least, max_length=most):
            return f"must be a list of {least or 0} to {most}"
        case _:
            return ""


# --- answers ------------------------------------------------------------------------------------------------


def reply(body: Any, status: int = 200) -> web.Response:
    if isinstance(body, str):
        response = web.Response(body=body.encode(), headers={"Content-Type": PROMETHEUS})
    else:
        response = web.Response(body=msgspec.json.encode(body), status=status, content_type=JSON)
    # Answers may contain the bodies of tasks, so no browser or proxy may cache them.
    response.headers["Cache-Control"] = "no-store"
    response.headers["X-Content-Type-Options"] = "nosniff"
    return response
