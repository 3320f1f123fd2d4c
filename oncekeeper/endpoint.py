# A private module that defines public names. Programs import those from `oncekeeper`.
"""Handlers in any language: the worker sends each task to an HTTP endpoint, which runs it and answers how it ended.

docs/reference/other-languages.md says what an endpoint gets and what its answers mean. A request that got no answer
may have taken effect, so the task is then in doubt. If the request cannot have arrived, the task has simply failed.
"""

from __future__ import annotations

import functools
import hashlib
import hmac
import math
import os
from asyncio import get_running_loop
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec

from oncekeeper.connection.pem_files import authorities_in
from oncekeeper.context import CurrentTask, current_task
from oncekeeper.conversion.flags import as_flag
from oncekeeper.conversion.signature import encode_json
from oncekeeper.errors import AlreadyExecuted, InDoubt
from oncekeeper.foreign import Foreign, ForeignError, result_of
from oncekeeper.foreign.endpoint_answers import ALREADY_DONE, FAILED, MARK, is_own
from oncekeeper.message.envelope import BODY_BYTES_MAX
from oncekeeper.raised.error_rule import no_effect
from oncekeeper.retries import AFTER_MS_MAX, GiveUp, Retry, http_date
from oncekeeper.text.cutting import cut_bytes
from oncekeeper.text.text_files import BadText
from oncekeeper.tracing import trace_context

if TYPE_CHECKING:
    import aiohttp


SIGNATURE = "Oncekeeper-Signature"
SECRET_BYTES_MIN = 16
CONNECT_S = 10.0
CHECK_S = 30.0
IDLE_S = 1.0
"""How long an unused connection stays open. Servers close theirs after two to five seconds. If a server closed the
connection just as a task is sent, the task would be in doubt."""
ANSWER_CHARS = 300  # of an answer in an error message

REFUSED = {400, 410, 422}
LATER = {408, 425, 429}
BUSY = 503


class EndpointError(ForeignError):
    """The endpoint did not run the task, or answered that the task failed. The task is tried again, except
    that a 500 counts like an unexpected error of a handler in Python."""

    status = 0
    """The status with which the endpoint answered a task; 0 if it did not."""


class Endpoint(Foreign):
    """An HTTP endpoint that runs tasks. It is also a check strategy, which asks the endpoint whether a task took
    effect: ``on_doubt=endpoint``.

    ``secret``: at least 16 bytes that the endpoint knows, too. Each request is signed with it. ``ca``: a file with
    the authority that signed the endpoint's certificate, if the system does not know it.

    ``proxy``: the URL of a proxy for the requests, or True for the one in ``HTTPS_PROXY`` or ``HTTP_PROXY``, unless
    ``NO_PROXY`` names the endpoint's host. By default there is none, because most endpoints are internal.

    ``marks_answers=True``: the endpoint's code puts the task's id into the header ``Oncekeeper-Task`` of its
    answers. Then an answer without this header never counts as "done" or "failed": the task is in doubt instead. By
    default such an answer counts, unless it looks like the error page of a server or proxy. With ``False``, those
    pages count, too.
    """

    def __init__(
        self,
        url: str,
        secret: str | bytes,
        *,
        ca: str | os.PathLike[str] | None = None,
        marks_answers: bool | None = None,
        proxy: str | bool = False,
    ) -> None:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.username or parts.fragment:
            raise ValueError("url must be http://HOST/PATH or https://HOST/PATH, without a name and password")
        self._secret = secret.encode() if isinstance(secret, str) else bytes(secret)
        if len(self._secret) < SECRET_BYTES_MIN:
            raise ValueError(
                f"secret must have at least {SECRET_BYTES_MIN} bytes; this one has {len(self._secret)}"
            )
        self.url = url
        self._ca = ca
        self._proxy = _checked_proxy(proxy) if isinstance(proxy, str) and proxy else bool(proxy)
        as_flag("marks_answers", marks_answers)  # only for its warning: None differs from False here
        self._marks_answers = marks_answers
        self._session: aiohttp.ClientSession | None = None
        self._loop: object = None

    def __repr__(self) -> str:
        return f"Endpoint({self.url!r})"

    def handler[**P, R](self, function: Callable[P, R]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Makes a handler whose tasks run at the endpoint. Only the name and the types of ``function`` count: its
        body is never run."""
        pack = self._packer(function)

        @functools.wraps(function)
        async def send(*args: P.args, **kwargs: P.kwargs) -> R:
            answer: R = await self._run(current_task(), pack(args, kwargs))
            return answer

        send.foreign = self  # type: ignore[attr-defined]
        return send

    async def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | None:
        """Asks the endpoint. Raises EndpointError if it does not answer as it should."""
        import aiohttp

        try:
            # End before the task's time limit is over, because then this process would be killed.
            timeout_s = min(CHECK_S, 0.9 * task.ttr_ms / 1000 or CHECK_S)
            status, headers, content = await self._post(task, "check", encode_json(arguments), timeout_s)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise EndpointError(f"{self.url}: {_text(error)}") from None
        if foreign := self._foreign(task, status, headers, content):
            raise EndpointError(foreign)
        if status == ALREADY_DONE:
            return True
        if status == 200:
            with suppress(msgspec.MsgspecError):
                return msgspec.json.decode(content, type=_Checked).done
        raise EndpointError(
            f'{self.url}: a check must be answered with {{"done": true}}, false or null, not {status}: '
            f"{_shown(content)}"
        )

    async def _run(self, task: CurrentTask, arguments: bytes) -> Any:
        import aiohttp

        try:
            status, headers, content = await self._post(task, "run", arguments, None)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.InvalidURL) as error:
            is_unused = self._proxy is False and _proxy_for(self.url)
            advice = (
                " (the environment names a proxy, which is only used with proxy=True)" if is_unused else ""
            )
            raise no_effect(EndpointError(f"{self.url} cannot be reached: {_text(error)}{advice}")) from None
        except aiohttp.ClientHttpProxyError as error:
            raise no_effect(EndpointError(f"{self.url} cannot be reached: {_text(error)}")) from None
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise InDoubt(f"{self.url} got the task and did not answer: {_text(error)}") from None
        if foreign := self._foreign(task, status, headers, content):
            raise InDoubt(foreign)
        if 200 <= status < 300:
            return result_of(content)
        if status == ALREADY_DONE:
            raise AlreadyExecuted(f"{self.url} has run task {task.id_text} before")
        said = f"{self.url} answered {status}: {_shown(content)}"
        after = headers.get("Retry-After", "")
        if status in LATER or (status == BUSY and after):
            raise Retry(said, after=_wait_s(after, headers.get("Date", "")))
        if 300 <= status < 400:
            raise GiveUp(f"{said} (redirects are not followed: name the final address)")
        if status in REFUSED:
            raise GiveUp(said)
        if status >= 500 and status not in FAILED:
            # nginx answers 502 and 504, Envoy and Heroku 503, Cloudflare 520 and 524.
            raise InDoubt(f"{said} (a proxy says so if the endpoint got the task and did not answer)")
        failure = EndpointError(said)
        failure.status = status
        # A framework answers 500 for any exception, also for one after the effect.
        raise failure if status == 500 else no_effect(failure)

    def _foreign(self, task: CurrentTask, status: int, headers: Mapping[str, str], content: bytes) -> str:
        """If the answer says how the task ended, but cannot be believed, returns why. Otherwise ""."""
        says_end = 200 <= status < 300 or status == ALREADY_DONE or status in FAILED
        if not says_end or is_own(task.id_text, status, headers, content, self._marks_answers):
            return ""
        return (
            f"{self.url} answered {status}, but a server or proxy in front of the endpoint may have said that, "
            f"because the answer lacks the header {MARK}: {task.id_text}. It said: {_shown(content)}"
        )

    async def _post(
        self, task: CurrentTask, mode: str, arguments: bytes, timeout_s: float | None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """``timeout_s=None``: the worker ends the request when the task's time limit is over."""
        import aiohttp

        now = datetime.now(UTC)
        body = encode_json(
            {
                "mode": mode,
                "task": task.id_text,
                "handler": task.handler,
                "attempt": task.attempt,
                "fence": task.fence,
                "sent": now,
                "deadline": now + timedelta(milliseconds=task.ttr_ms) if task.ttr_ms else None,
                "arguments": msgspec.Raw(arguments),
            }
        )
        signature = hmac.new(self._secret, body, hashlib.sha256).hexdigest()
        headers = {"Content-Type": "application/json", SIGNATURE: f"sha256={signature}"}
        span, state = trace_context()
        if not span:
            span = task.traceparent
            state = task.tracestate
        if span:
            headers |= {"traceparent": span} | ({"tracestate": state} if state else {})
        # A task that cannot be sent must fail before its time limit is over. Later it would be in doubt.
        connect_s = min(CONNECT_S, task.ttr_ms / 2000 or CONNECT_S)
        timeout = aiohttp.ClientTimeout(total=timeout_s, connect=connect_s)
        async with self._open_session().post(
            self.url, data=body, headers=headers, timeout=timeout, allow_redirects=False
        ) as answer:
            content = bytearray()
            async for chunk in answer.content.iter_any():
                content += chunk
                if len(content) > BODY_BYTES_MAX:
                    answer.close()  # the rest is not read
                    break
            return answer.status, answer.headers, bytes(content)

    def _open_session(self) -> aiohttp.ClientSession:
        import aiohttp

        loop = get_running_loop()
        if self._session is None or self._loop is not loop:
            # Not aiohttp's trust_env, which would also send passwords from ~/.netrc to the endpoint.
            proxy = self._proxy or ""
            if proxy is True:
                try:
                    proxy = (named := _proxy_for(self.url)) and _checked_proxy(named)
                except ValueError as error:
                    raise no_effect(EndpointError(f"{self.url}: the environment's {error}")) from None
            context: Any = True
            if self._ca:
                import ssl

                try:
                    context = ssl.create_default_context(**authorities_in(self._ca))
                except (OSError, BadText) as error:  # an SSLError, too, is an OSError
                    said = f"ca={os.path.abspath(self._ca)} has no certificates to use: {error}"
                    raise no_effect(EndpointError(said)) from None
            # The worker decides how many tasks run at once, so the connections need no limit of their own.
            connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_S, ssl=context)
            self._session = aiohttp.ClientSession(
                connector=connector, cookie_jar=aiohttp.DummyCookieJar(), proxy=proxy or None
            )
            self._loop = loop
        return self._session


class _Checked(msgspec.Struct):
    done: bool | None


def _proxy_for(url: str) -> str:
    """Returns the proxy that the environment names for this URL; "" if there is none."""
    from urllib.request import getproxies, proxy_bypass

    parts = urlsplit(url)
    proxy = "" if proxy_bypass(parts.netloc) else getproxies().get(parts.scheme, "")
    return proxy if "://" in proxy or not proxy else f"http://{proxy}"


def _checked_proxy(url: str) -> str:
    """Returns ``url`` or raises ValueError. The error leaves out the URL, which may contain a password."""
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return url
    raise ValueError("proxy must be http://HOST:PORT or https://HOST:PORT, perhaps with NAME:PASSWORD@")


def _wait_s(after: str, date: str) -> int | None:
    """Returns the seconds that a header ``Retry-After`` asks for; None if it is unusable.

    A date in it is compared with the answer's own ``date``, because the endpoint's clock may differ from ours."""
    if after.isascii() and after.isdigit() and len(after) < 20:
        seconds = int(after)
    elif (then := http_date(after)) is not None:
        seconds = max(0, math.ceil((then - (http_date(date) or datetime.now(UTC))).total_seconds()))
    else:
        return None
    return seconds if seconds * 1000 <= AFTER_MS_MAX else None


def _text(error: BaseException) -> str:
    import aiohttp

    # The error's own text has the proxy's URL, with the password.
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return f"the proxy answered {error.status}"
    return f"{type(error).__name__}: {error}".rstrip(": ")


def _shown(content: bytes) -> str:
    return " ".join(cut_bytes(content, ANSWER_CHARS, "replace").split()) or "nothing"
