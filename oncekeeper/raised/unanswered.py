"""Tells by an error's type whether a request may have reached another service, and got no answer.

Classes are named by their package and their name, so that no library has to be imported. Libraries wrap each
other's errors: requests raises its ConnectionError both for a refused connection and for a reset. So the errors
that led to an error count, too.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from oncekeeper.raised.reading import causes, field_of


def _classes(**packages: str) -> frozenset[tuple[str, str]]:
    return frozenset((package, name) for package, names in packages.items() for name in names.split())


_OF_HTTPX = "ReadTimeout WriteTimeout ReadError WriteError RemoteProtocolError"
_SENT = _classes(
    aiohttp="ServerTimeoutError ServerDisconnectedError ClientOSError ClientPayloadError",
    billiard="SoftTimeLimitExceeded",
    http="IncompleteRead BadStatusLine",
    httpcore=_OF_HTTPX,
    httpx=_OF_HTTPX,
    requests="ReadTimeout ChunkedEncodingError",
    smtplib="SMTPServerDisconnected",
    subprocess="TimeoutExpired",
    urllib3="ReadTimeoutError ProtocolError",
)
_OF_SOCKETS = _classes(
    asyncio="IncompleteReadError",
    builtins="TimeoutError ConnectionResetError ConnectionAbortedError BrokenPipeError",
    ssl="SSLEOFError",
)
"""These also happen while a connection is made. They count unless an error of _NOT_SENT explains them."""
_NOT_SENT = _classes(
    aiohttp="ClientConnectorError ConnectionTimeoutError ClientHttpProxyError",
    httpcore="ConnectError ConnectTimeout PoolTimeout",
    httpx="ConnectError ConnectTimeout PoolTimeout",
    oncekeeper="ResultTimeout",
    requests="ConnectTimeout",
    urllib="URLError",  # urlopen wraps only the errors that come before the request is complete
    urllib3="ConnectTimeoutError NewConnectionError",
)
_WITH_STATUS = _classes(
    aiohttp="ClientResponseError", httpx="HTTPStatusError", requests="HTTPError", urllib="HTTPError"
)
_OF_GATEWAYS = (502, 504)  # a proxy has got no answer


def is_unanswered(error: BaseException) -> bool:
    """Never raises."""
    seen: set[tuple[int, bool]] = set()
    waiting = [(error, False)]
    while waiting:
        each, is_explained = waiting.pop()
        if (id(each), is_explained) in seen:
            continue
        seen.add((id(each), is_explained))
        names = [_name_of(kind) for kind in field_of(type, "__mro__", type(each))]
        for name in names:  # the most special class decides
            if name in _WITH_STATUS:
                if _is_of_gateway(each):
                    return True
                break
            if name in _NOT_SENT:
                is_explained = True
                break
            if name in _SENT or (name in _OF_SOCKETS and not is_explained):
                return True
        if names[0][0] in ("builtins", "socket", "ssl"):
            is_explained = False  # this was the socket's own error, so earlier ones belong to another request
        waiting += ((cause, is_explained) for cause in causes(each))
    return False


def _name_of(kind: type) -> tuple[str, str]:
    module = field_of(type, "__module__", kind)
    return module.partition(".")[0] if type(module) is str else "", field_of(type, "__name__", kind)


def _is_of_gateway(error: Any) -> bool:
    with suppress(Exception):  # the application has made the error itself, without an answer
        return (error.status if hasattr(error, "status") else error.response.status_code) in _OF_GATEWAYS
    return False
