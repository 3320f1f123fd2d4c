"""Turns an error into the answer that a client gets."""

from __future__ import annotations

import logging

from aiohttp import web

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.node.api import ApiError, OutcomeUnknown, Unavailable
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.node.cluster.bundles import RefusedCode
from oncekeeper.node.history.model import NoCursor
from oncekeeper.node.http.requests import (
    reply,
)
from oncekeeper.text.cutting import cut

ERROR_CHARS_MAX = 10_000

_log = logging.getLogger("oncekeeper.http")


def response_to(error: Exception, method: str, path: str) -> web.Response:
    match error:
        case ApiError():
            return _response(error.status, error.message, error.field, **error.details)
        case NoCursor():
            return _response(400, str(error), "after")
        case RefusedCode():
            return _response(403 if error.field == "signature" else 409, str(error), error.field)
        case ConfigError():
            return _response(400, str(error), error.field)
        case Unavailable() | LogUnusable() | Unsent():
            return _response(503, str(error), unknown=False)
        case OutcomeUnknown() | UnknownAppend():
            return _response(504, str(error), unknown=True)
        case web.HTTPException():
            # An error of aiohttp: 404 or 405 from its router, or 400 from its parser.
            response = _response(error.status, f"{method} {cut(path, 200)}: {error.reason}")
            if "Allow" in error.headers:
                response.headers["Allow"] = error.headers["Allow"]
            return response
        case _:
            _log.error("%s %s failed", method, path, exc_info=error)
            return _response(500, "this is a fault of the node; its log tells more", unknown=True)


def _response(status: int, message: str, field: str | None = None, **details: object) -> web.Response:
    """``{"error": text, "field": name or null}`` and the details of the error."""
    # Errors may quote what a handler's types say of a large body.
    text = cut(message, ERROR_CHARS_MAX)
    field = field and cut(field, ERROR_CHARS_MAX)
    response = reply({"error": text, "field": field, **details}, status)
    if status == 401:
        response.headers["WWW-Authenticate"] = 'Bearer realm="oncekeeper"'
    return response
