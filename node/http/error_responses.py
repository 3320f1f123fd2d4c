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
            return _error_response(error)
        case NoCursor():
            return _error_response(ApiError(400, str(error), "after"))
        case RefusedCode():
            return _error_response(
                ApiError(403 if error.field == "signature" else 409, str(error), error.field)
            )
        case ConfigError():
            return _error_response(ApiError(400, str(error), error.field))
        case Unavailable() | LogUnusable() | Unsent():
            return _error_response(ApiError(503, str(error), unknown=False))
        case OutcomeUnknown() | UnknownAppend():
            return _error_response(ApiError(504, str(error), unknown=True))
        case web.HTTPException():
            # An error of aiohttp: 404 or 405 from its router, or 400 from its parser.
            response = _error_response(ApiError(error.status, f"{method} {cut(path, 200)}: {error.reason}"))
            if "Allow" in error.headers:
                response.headers["Allow"] = error.headers["Allow"]
            return response
        case _:
            _log.error("%s %s failed", method, path, exc_info=error)
            return _error_response(
                ApiError(500, "this is a fault of the node; its log tells more", unknown=True)
            )


def _error_response(error: ApiError) -> web.Response:
    """``{"error": text, "field": name or null}`` and the details of the error."""
    # Errors may quote what a handler's types say of a large body.
    text, field = cut(error.message, ERROR_CHARS_MAX), error.field and cut(error.field, ERROR_CHARS_MAX)
    response = reply({"error": text, "field": field, **error.details}, error.status)
    if error.status == 401:
        response.headers["WWW-Authenticate"] = 'Bearer realm="oncekeeper"'
    return response
