"""Finds the signs that an error comes from a request to another service. No function here raises.

Every SDK has errors of its own, so a list of classes could never be complete. But nearly all SDKs are built on a
few clients, and their errors carry a status, or have passed through code that uses such a client.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from operator import attrgetter
from types import FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from oncekeeper.raised.reading import application_frames, field_of, frames, is_a, module_of

_CLIENTS = re.compile(
    r"(socket|ssl|http\.client|urllib\.(request|error)|xmlrpc\.client|smtplib|ftplib|imaplib"
    r"|aiohttp|curl_cffi|grpc|grpclib|h11|h2|httpcore\d*|httplib2|httpx\d*|niquests|pycurl|requests|urllib3"
    r"|websockets?)(\.|$)"
)
_TELLING_NAME = re.compile(r"Connection|Disconnect|Gateway|Network|Transport|Unavailable|Timed?[Oo]ut")
_STATUS_PATHS = (
    "response.status_code",
    "response.status",
    "status_code",
    "http_status",
    "status",
    "code",
    "errcode",
)
_HEADER_PATHS = ("response.headers", "headers")
_REQUEST_FIELDS = frozenset({"request", "response", "status_code", "http_status"})
_OF_NETWORKS = frozenset(
    {errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETRESET, errno.ENETUNREACH}
)


class ServerReply(NamedTuple):
    """What a server has answered to a request."""

    status: int
    asks_to_wait: bool  # it has the header Retry-After


def package_of(module: str) -> str:
    """Returns the first part of a module's name. The forks of httpx have its classes, so they count as httpx."""
    return re.sub(r"^(httpx|httpcore)\d+$", r"\1", module.partition(".")[0])


def application_of(error: BaseException) -> str:
    """Returns the package of the handler that has raised the error; "" if it has no traceback."""
    found = application_frames(error)
    return package_of(module_of(found[0])) if found else ""


def reply_of(carrier: Any) -> ServerReply | None:
    """Returns the HTTP status that an error or a response has, if any."""
    statuses = (int(each) for each in _values(carrier, _STATUS_PATHS) if is_a(each, int))
    status = next((each for each in statuses if 100 <= each < 600), 0)
    all_headers = list(_values(carrier, _HEADER_PATHS)) if status else []
    with suppress(Exception):  # botocore keeps the response as a dict
        metadata = carrier.response["ResponseMetadata"]
        status = status or int(metadata["HTTPStatusCode"])
        all_headers.append(metadata["HTTPHeaders"])
    if not status:
        return None
    for headers in all_headers:
        with suppress(Exception):  # None, or a list
            return ServerReply(status, "retry-after" in (name.lower() for name in headers))
    return ServerReply(status, False)


def replies_in(frame: FrameType) -> Iterator[ServerReply]:
    """Yields the responses that a function had in its variables when the error passed through it."""
    for value in list(frame.f_locals.values()):
        # Go by the name of its class, because reading an attribute of a lazy object could run a query.
        if field_of(type, "__name__", type(value)).endswith("Response") and (reply := reply_of(value)):
            yield reply


def is_of_socket(error: BaseException) -> bool:
    """Whether it is an error that the system gives for a connection."""
    if is_a(error, ConnectionError, TimeoutError):
        return True
    number = field_of(OSError, "errno", error) if is_a(error, OSError) else None
    return type(number) is int and number in _OF_NETWORKS


def is_of_client(error: BaseException, application: str) -> bool:
    """Whether a client or an SDK has raised the error. ``application``: as ``application_of``."""
    kinds = field_of(type, "__mro__", type(error))
    if any(_CLIENTS.match(module_of(kind)) for kind in kinds):
        return True
    package = package_of(module_of(type(error)))
    if package == "oncekeeper" or not is_a(error, Exception):
        return False
    if package == "builtins":
        return any(map(_uses_client, _library_call(error)))  # an SDK may stumble over a response
    if any(_TELLING_NAME.search(field_of(type, "__name__", kind)) for kind in kinds):
        return True
    if not _REQUEST_FIELDS.isdisjoint(field_of(BaseException, "__dict__", error)):
        return True
    own_frames = (frame for frame in frames(error) if package_of(module_of(frame)) == package)
    return package != application and any(map(_uses_client, own_frames))


def _library_call(error: BaseException) -> list[FrameType]:
    """Returns the frames below the last one of the application. An event loop is no client."""
    own = application_frames(error)
    below = takewhile(lambda frame: frame not in own, reversed(frames(error)))
    return [frame for frame in below if package_of(module_of(frame)) not in ("asyncio", "oncekeeper")]


def _uses_client(frame: FrameType) -> bool:
    """Whether the function's module has imported a client, or something of it."""
    imported = (each for each in list(frame.f_globals.values()) if is_a(each, ModuleType, type, FunctionType))
    return any(_CLIENTS.match(module_of(each)) for each in imported)


def _values(carrier: object, paths: tuple[str, ...]) -> Iterator[Any]:
    for path in paths:
        try:
            yield attrgetter(path)(carrier)
        except Exception:  # noqa: BLE001 - it has no such attribute, or a property that raises
            continue
