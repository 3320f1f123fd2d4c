"""Finds out which failures have the same cause.

Two failures have one cause if the same kind of exception was raised at the same place of the application, with the
same text. Numbers, ids, addresses, times, quoted text and the task's own arguments are left out of the text first:
"no address for dora" becomes "no address for <customer>". A quoted name that stands in the application's code
stays, because it is the same for all tasks, and often the only useful word: "KeyError: 'email'". The status
and the host of a failed HTTP request count, too: a 403 of one service needs another remedy than a 429 of another.

The worker that saw the exception names the cause, because only the worker has its frames.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Iterator
from operator import attrgetter
from typing import Any

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.raised.reading import application_frames, frames, is_ours, module_of
from oncekeeper.text.cutting import cut

VERSION = "v1"
"""The prefix of each cause's id. Change it if new rules below could give an old id to another cause."""
FRAMES_MAX = 8
CHAIN_MAX = 8
TITLE_CHARS_MAX = 300
HOST_CHARS_MAX = 100
ARGUMENT_CHARS_MIN = 3  # shorter arguments are found in many texts by chance
ARGUMENTS_MAX = 100
BODY_BYTES_MAX = 64 * 1024  # larger bodies are not searched for arguments

_TYPES = ("NoneType", "bool", "bytes", "dict", "float", "int", "list", "set", "str", "tuple")
_KEY = re.compile(r"[A-Za-z_][A-Za-z_-]{0,29}\d{0,2}")  # "email", "Content-Type", "line2"; hardly a secret

_VARIABLE = re.compile(
    r"""
    (?P<kept><\w+>)
    |(?P<text>(?<!\w)(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`[^`]*`)(?!\w))
    |(?P<time>\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?(?:Z|[+-]\d\d:?\d\d)?)?
        |\b\d?\d:\d\d:\d\d(?:[.,]\d+)?)
    |(?P<id>\b(?:0x[0-9a-f]+|k[0-9a-f]{32}|[0-9a-f]{8}-(?:[0-9a-f]{4}-){3}[0-9a-f]{12}
        |(?=[0-9]*[a-f])(?=[a-f]*[0-9])[0-9a-f]{8,})\b)
    |(?P<address>\b\d{1,3}(?:\.\d{1,3}){3}(?::\d+)?\b|[\w.+-]+@[\w-]+(?:\.[\w-]+)+
        |(?<![\w:])(?=[a-f:]*[0-9])(?:[0-9a-f]{0,4}:){2,7}[0-9a-f]{0,4}(?![\w:]))
    |(?P<n>(?:(?<!\w)[-+])?\d+(?:[.,:]\d+)*(?:e[-+]?\d+)?)
    """,
    re.VERBOSE | re.IGNORECASE,
)

# Where the errors of httpx, requests, aiohttp, urllib, and the clients built on them, have these two.
_STATUS_PATHS = ("response.status_code", "status_code", "status", "http_status")
_URL_PATHS = ("request.url", "response.url", "request_info.url", "url")
_HOST = re.compile(r"https?://(?:[^\s/]*@)?(\[[\da-f:]+\](?::\d+)?|[\w.-]*\w(?::\d+)?)", re.IGNORECASE)
_STATUS = re.compile(r"\b(?:HTTP(?: Error)?|status(?:[ _]code)?)[ :=]{1,3}([1-5]\d\d)\b", re.IGNORECASE)


class Cause(msgspec.Struct, frozen=True, array_like=True):
    id: str
    """A digest that is equal for all failures with this cause."""
    title: str
    """The error's text for people, without what differs from task to task."""
    place: str = ""  # the function of the application that raised; "" if there was no exception


def cause_of(error: BaseException, line: str, body: bytes = b"") -> Cause:
    """Returns the cause of an exception. ``line``: the exception as text. ``body``: the task's, as JSON.

    A handler may choose by itself which failures belong together: ``error.oncekeeper_cause = "bank is closed"``.
    """
    named = getattr(error, "oncekeeper_cause", None)
    if isinstance(named, str) and named:
        # A report cannot contain lone surrogates, nor subclasses of str.
        return Cause(
            _digest("named", named), cut(named.encode(errors="backslashreplace").decode(), TITLE_CHARS_MAX)
        )
    places = _places(error)
    # The handler's own frame counts only if the error was raised there. So handlers that fail in the same shared
    # function have the same cause.
    title = masked(line, body, _names_in_code(error))
    title = _with_request(title, line, _chain(error), body)
    types = (f"{type(each).__module__}.{type(each).__qualname__}" for each in _chain(error))
    return Cause(_digest(*types, *(places[1:] or places), title), title, places[-1] if places else "")


def cause_of_text(line: str) -> Cause:
    """Returns the cause of a failure without an exception, for example if the worker was killed."""
    title = _with_request(masked(line), line, [], b"")
    return Cause(_digest(title), title)


def masked(line: str, body: bytes = b"", names: Container[str] = ()) -> str:
    """Returns an error's text with words such as ``<n>`` in the place of all that differs from task to task.

    ``names`` stay, although they are quoted."""

    def word(found: re.Match[str]) -> str:
        stays = found.lastgroup == "kept" or (found.lastgroup == "text" and found[0][1:-1] in names)
        return found[0] if stays else f"<{found.lastgroup}>"

    title = without_arguments(line, body)
    # A mask, or the cut, may lay bare what was part of a word: in "5'ann'" the quote counts only after "<n>".
    while (again := _VARIABLE.sub(word, title)[:TITLE_CHARS_MAX]) != title:
        title = again
    return title


def without_arguments(line: str, body: bytes) -> str:
    """Returns an error's text with the name of each text of the task's body in the place of that text."""
    for name, value in _arguments(line, body):
        pattern = rf"(?<![\w<])([\"'`]?){re.escape(value)}\1(?!\w)"
        line = re.sub(pattern, f"<{name}>", line)
    return line


def _with_request(title: str, line: str, errors: list[BaseException], body: bytes) -> str:
    """Adds the status and the host of a failed HTTP request to a title, if the errors or their text have them."""
    statuses = (each for each in _attributes(errors, _STATUS_PATHS) if isinstance(each, int))
    status = next((str(int(each)) for each in statuses if 100 <= each < 600), "")
    hosts = (found[1] for url in _attributes(errors, _URL_PATHS) if (found := _HOST.match(str(url))))
    host = next(hosts, "")
    if not status and (found := _STATUS.search(line)):
        status = found[1]
    if not host and (found := _HOST.search(line)) and found[1][0].isalpha():
        host = found[1]  # an address in a text is often that of one server among many
    if host.partition(":")[0].encode(errors="replace") in body:
        host = ""  # each task names its own, as for webhooks
    facts = " ".join(
        filter(None, (status and f"HTTP {status}", host and f"from {cut(host, HOST_CHARS_MAX)}"))
    )
    return f"{title[: TITLE_CHARS_MAX - len(facts) - 3]} ({facts})" if facts else title


def _attributes(errors: list[BaseException], paths: tuple[str, ...]) -> Iterator[object]:
    for error in errors:
        for path in paths:
            try:
                yield attrgetter(path)(error)
            except Exception:  # noqa: BLE001 - httpx raises RuntimeError if its error has no request
                continue


def _names_in_code(error: BaseException) -> set[str]:
    """Returns the names of attributes and modules, and the literal keys, of the functions in a traceback.

    Tuples of constants and longer texts are left out, because they may be data. The names of Python's own types are
    added, for errors such as "'NoneType' object has no attribute 'email'"."""
    names = set(_TYPES)
    for code in (frame.f_code for frame in frames(error) if not is_ours(frame)):
        names.update(
            code.co_names, (one for one in code.co_consts if type(one) is str and _KEY.fullmatch(one))
        )
    return names


def _arguments(line: str, body: bytes) -> list[tuple[str, str]]:
    """Returns the texts of a body that ``line`` contains, with the name of each, the longest first."""
    if not 2 < len(body) <= BODY_BYTES_MAX:
        return []
    try:
        texts = [each for each in _texts("text", msgspec.json.decode(body)) if each[1] in line]
    except UNDECODABLE:
        return []
    return sorted(texts[:ARGUMENTS_MAX], key=lambda one: -len(one[1]))


def _texts(name: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, str):
        if len(value) >= ARGUMENT_CHARS_MIN:
            yield name, value
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from _texts(key if re.fullmatch(r"\w+", key) else name, inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _texts(name, inner)


def _chain(error: BaseException | None) -> list[BaseException]:
    """Returns an exception, and those that led to it."""
    errors: list[BaseException] = []
    while error is not None and len(errors) < CHAIN_MAX:
        errors.append(error)
        before = None if error.__suppress_context__ else error.__context__
        error = before if error.__cause__ is None else error.__cause__  # an exception may be falsy
    return errors


def _places(error: BaseException) -> list[str]:
    """Returns the application's functions in a traceback, the innermost last. Line numbers are left out, because
    they change with every release."""
    return [
        f"{module_of(frame)}.{frame.f_code.co_qualname}" for frame in application_frames(error)[-FRAMES_MAX:]
    ]


def _digest(*parts: str) -> str:
    text = "\0".join(parts).encode(errors="replace")
    return f"{VERSION}:{hashlib.blake2b(text, digest_size=8, person=b'oncekeeper-cause').hexdigest()}"
