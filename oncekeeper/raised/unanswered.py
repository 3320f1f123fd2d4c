"""Tells whether an error comes from a request that may have taken effect (``doubt_on="no_answer"``).

Such an error counts as unanswered unless it is known to be safe: the request was never sent, or the server has
refused it. So the lists here name only what is safe, and an unknown SDK makes a task wait instead of run twice.
oncekeeper/raised/request_signs.py tells the errors of requests from the handler's other errors.

Libraries wrap each other's errors: requests raises its ConnectionError both for a refused connection and for a
reset. So the errors that led to an error count, too.
"""

from __future__ import annotations

from http import HTTPStatus

from oncekeeper.raised import request_signs as signs
from oncekeeper.raised.reading import chain, field_of, frames, module_of, single
from oncekeeper.raised.request_signs import ServerReply, package_of


def _classes(**packages: str) -> frozenset[tuple[str, str]]:
    """Classes are named by their package and their name, so that no library has to be imported."""
    return frozenset((package, name) for package, names in packages.items() for name in names.split())


_OF_HTTPX = "ConnectError ConnectTimeout PoolTimeout ProxyError UnsupportedProtocol InvalidURL"
_NOT_SENT = _classes(
    aiohttp="ClientConnectorError ConnectionTimeoutError ClientHttpProxyError InvalidURL",
    botocore="EndpointConnectionError ConnectTimeoutError ParamValidationError NoCredentialsError NoRegionError",
    builtins="ConnectionRefusedError",
    http="InvalidURL",
    httpcore=_OF_HTTPX,
    httpx=_OF_HTTPX,
    oncekeeper="ResultTimeout",
    psycopg="ConnectionTimeout",
    psycopg_pool="PoolTimeout",
    requests="ConnectTimeout InvalidHeader InvalidSchema InvalidURL MissingSchema",
    smtplib="SMTPRecipientsRefused SMTPResponseException",  # the server has refused the mail
    socket="gaierror",
    sqlalchemy="TimeoutError",  # of its pool
    ssl="SSLCertVerificationError",
    urllib="URLError",  # urlopen wraps only the errors that come before the request is complete
    urllib3="ConnectTimeoutError NewConnectionError",
)
_REFUSED_STATEMENT = frozenset({"DataError", "IntegrityError", "NotSupportedError", "ProgrammingError"})
"""The names that PEP 249 gives to these errors in every driver of a database."""
_CUT_SHORT = _classes(
    asyncio="IncompleteReadError", billiard="SoftTimeLimitExceeded", subprocess="TimeoutExpired"
)
_REFUSED = frozenset({*(each.value for each in HTTPStatus if 400 <= each < 500), 307, 308, 501, 505, 511})
"""A 500 may come after the effect, a gateway answers 502 to 504 or a number of its own, and a server answers 302 or
303 when it has carried out a POST."""


def is_unanswered(error: BaseException) -> bool:
    """Never raises."""
    try:
        return _is_unanswered(error)
    except BaseException:  # noqa: BLE001 - an error that cannot be examined is not known to be safe
        return True


def _is_unanswered(error: BaseException) -> bool:
    application = signs.application_of(error)
    safe: set[int] = set()
    for each in chain(error):
        if _has_met_open_reply(each, application):
            return True
        if id(each) in safe:
            continue
        same = _same_failure(each)
        # The outermost error that says anything decides: a timeout is harmless within the error of a connect.
        verdict = next((said for said in map(_is_safe, same) if said is not None), None)
        if verdict:
            # A connect to several addresses fails with a group of errors.
            safe.update(id(part) for inner in same for part in (inner, *single(inner)))
        elif verdict is False or signs.is_of_client(each, application) or _has_lost_database(each):
            return True
    return False


def _same_failure(error: BaseException) -> list[BaseException]:
    """Returns the error, and those in place of which it was raised. The rest of its chain may be of earlier
    requests."""
    found = [error]
    while True:
        inner = field_of(BaseException, "__cause__", error)
        context = field_of(BaseException, "__context__", error)
        if inner is None and context is not None:
            catcher = [package_of(module_of(frame)) for frame in frames(context)[:1]]
            inner = context if catcher == [package_of(module_of(type(error)))] else None
        if inner is None or any(inner is each for each in found):
            return found
        found.append(error := inner)


def _is_safe(error: BaseException) -> bool | None:
    """Returns None if the error itself does not say how far a request has got."""
    names = _names(error)
    reply = signs.reply_of(error)
    if reply is not None and ("aiohttp", "ClientHttpProxyError") not in names:
        return _is_refusal(reply)  # urllib's HTTPError is a URLError, so the status goes first
    if not names.isdisjoint(_NOT_SENT) or any(name in _REFUSED_STATEMENT for _, name in names):
        return True
    return False if signs.is_of_socket(error) or not names.isdisjoint(_CUT_SHORT) else None


def _is_refusal(reply: ServerReply) -> bool:
    return reply.status in _REFUSED or (reply.status == HTTPStatus.SERVICE_UNAVAILABLE and reply.asks_to_wait)


def _has_met_open_reply(error: BaseException, application: str) -> bool:
    """Whether the error struck while code was busy with a response that is no refusal. That code may have read the
    page of a gateway as JSON, or followed a redirect. The handler itself may raise as it likes after a success."""
    for frame in frames(error):
        is_handlers = package_of(module_of(frame)) == application
        for reply in signs.replies_in(frame):
            if not _is_refusal(reply) and not (is_handlers and reply.status < HTTPStatus.BAD_REQUEST):
                return True
    return False


def _has_lost_database(error: BaseException) -> bool:
    """Whether psycopg has lost a connection. It has the same class for an answer of the server, which has a
    SQLSTATE, and for a failed ``connect``."""
    if _names(error).isdisjoint({("psycopg", "OperationalError"), ("psycopg2", "OperationalError")}):
        return False
    has_answer = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return not has_answer and all(frame.f_code.co_name != "connect" for frame in frames(error))


def _names(error: BaseException) -> set[tuple[str, str]]:
    kinds = field_of(type, "__mro__", type(error))
    return {(package_of(module_of(kind)), field_of(type, "__name__", kind)) for kind in kinds}
