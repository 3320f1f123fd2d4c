# Public: programs import this module by its name.
"""Ready-made check strategies. They find out whether a task took effect although its process died.

``sql`` is for handlers that write to a database, and the most reliable one. It inserts the task's id as a *mark* in
the handler's own transaction. So the mark exists if, and only if, the effect was committed. It also prevents a
second effect: a transaction of a task that has a mark already cannot commit.

``django`` does the same for handlers that write through Django.

``file`` is for handlers whose effect is one file. The handler writes it under another name, and renames it when it
is complete.

``http`` is for handlers that call another service, if that service can be asked whether the effect exists.

You can write your own strategy: an object with the two methods of ``CheckStrategy``.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from oncekeeper.check_strategy import CheckStrategy, Found
from oncekeeper.context import CurrentTask
from oncekeeper.conversion.flags import as_flag
from oncekeeper.declarations.check_templates import filled_path, filled_url, has_task_id, verify_template
from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import InvalidHandler
from oncekeeper.host.libraries import require
from oncekeeper.message.times import Duration, duration_ms

if TYPE_CHECKING:
    from email.message import Message

    from sqlalchemy.engine import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

    from oncekeeper.django.marks import DjangoMarks
    from oncekeeper.handlers import Handler
    from oncekeeper.sql.marks import SqlMarks

__all__ = ["CheckStrategy", "Found", "django", "file", "http", "sql"]

ANSWER_BYTES_MAX = 1 << 20
ABSENT_S_MAX = 240
"""The limit of ``absent_after``. Nodes stop asking a check after five minutes (the setting ``check_wait_ms``)."""
TIMEOUT_S_MAX = 60
CACHE_HEADERS = ("Cache-Status", "X-Cache", "X-Cache-Status", "CF-Cache-Status")
ABSENT_TASKS_MAX = 131_072  # when a machine dies, all tasks that it had claimed may be in doubt at once


def sql(
    engine: Engine | AsyncEngine | str,
    table: str = "oncekeeper_effects",
    *,
    must_mark: bool = False,
    result: Callable[..., Any] | None = None,
) -> SqlMarks:
    """Records each task in the same transaction as its effect.

    When a handler with this strategy commits a transaction that wrote on ``engine``, the task's id is inserted into
    ``table`` ("name" or "schema.name") in that transaction. This row is the task's *mark*. Workers create the table
    when they start. ``engine`` is a SQLAlchemy engine for PostgreSQL or SQLite; an async handler needs an
    AsyncEngine. ``engine`` may also be a URL; then the handler must write through the attribute ``engine`` of the
    returned object. Rules:

    - A task has one writing transaction. A second one is rolled back, and raises SecondTransaction.
    - With ``strict``, it may also run in a thread pool, or on another engine of the same database. A write that
      cannot get the mark is refused, or a person decides after a crash.
    - Two-phase transactions and isolation_level="AUTOCOMMIT" are not possible.

    A handler that returns and wrote nothing on ``engine`` leaves no mark. ``oncekeeper why`` says so for the task,
    and each process logs its first such task. Give ``must_mark=True`` if the handler always writes: then such a
    task becomes a dead letter.

    ``result``: for a handler with ``keep_result=True``. If a worker dies between the commit and the end of the
    task, this function is called with the handler's arguments. It returns what the handler would have returned. It
    may be async.
    """
    require("sqlalchemy", by="checks.sql")
    # SQLAlchemy is slow to import.
    import oncekeeper.sql.engines  # noqa: F401
    from oncekeeper.sql.marks import SqlMarks

    return SqlMarks(engine, table, as_flag("must_mark", must_mark), result)


def django(
    using: str = "default", *, result: Callable[..., Any] | None = None, repeatable: Collection[str] = ()
) -> DjangoMarks:
    """Runs each task in one ``transaction.atomic(using)`` of Django, which also records the task's id.

    It needs ``oncekeeper.django``, PostgreSQL or SQLite, and a handler that is not async. The transaction has what
    the handler writes and submits in its own thread. A write to another of Django's databases is refused, unless
    ``repeatable`` names that database. If the worker dies while functions of ``on_commit`` run, the task stays in
    doubt. ``result``: as for ``checks.sql``.
    """
    from oncekeeper.django.marks import DjangoMarks  # only programs that use Django import it

    return DjangoMarks(using, result, repeatable)


class FileCheck:
    """Counts a task as having taken effect if a file exists. Its short name is ``checks.file``.

    ``path`` is a template with the handler's arguments and ``task_id``, as in ``"out/{order_id}.json"``, or a
    function that takes the handler's arguments by name and returns the path. The handler must write the file under
    another name and then rename it. Otherwise a half-written file counts as the whole effect.
    """

    absent_after = 0  # a handler that has ended writes no more files

    def __init__(self, path: str | Callable[..., str | os.PathLike[str]]) -> None:
        self._path = path
        self._checks_by_id = has_task_id(path)

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        return nullcontext()

    def verify(self, handler: Handler) -> None:
        if type(self) is FileCheck:  # a subclass may have no template, or fill it with other values
            verify_template(self._path, handler)

    def path(self, task: CurrentTask, arguments: Mapping[str, Any]) -> Path:
        if callable(self._path):
            return Path(self._path(**arguments))
        return Path(filled_path(self._path, arguments, task.id_text))

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | None:
        path = self.path(task, arguments)
        try:
            os.stat(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError:
            return None  # unknown: the share is not mounted, or the directory may not be read
        return True


class HttpCheck:
    """Asks a service by GET whether a task took effect there. Its short name is ``checks.http``.

    ``url`` is a template with the handler's arguments and ``task_id``, as in
    ``"https://partner.example/orders/{task_id}"``, or a function that takes the handler's arguments by name.
    Fields may be like ``{order.id}``, ``{items[0]}`` or ``{day:%Y/%m}``. Values are percent-encoded.

    - The status 200 means that the task took effect. Services that answer searches say 200 in any case: then
      ``found`` gets the decoded JSON, and returns whether the effect is in it.
    - If the effect is absent (404, or ``found`` returned False), the outcome is unknown at first: a request of the
      dead process may still be on its way. With ``absent_after="30s"`` the task runs again if the service says the
      same 30 seconds later. Without it, a person decides. An answer from a cache counts for the time when the cache
      got it (``Age``), and not at all if the cache does not tell that time.
    - After every other answer, also a redirect, the service is asked again.
    """

    def __init__(
        self,
        url: str | Callable[..., str],
        *,
        found: Callable[[Any], bool] | None = None,
        absent_after: Duration | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration = 10,
    ) -> None:
        self._url = url
        self._checks_by_id = has_task_id(url)
        self._found = found
        self.absent_after = (
            None if absent_after is None else _seconds("absent_after", absent_after, ABSENT_S_MAX)
        )
        self._headers = {"Cache-Control": "no-cache", **(headers or {})}
        self._timeout_s = _seconds("timeout", timeout, TIMEOUT_S_MAX)
        self._absent_since: dict[tuple[TaskId, int], float] = {}  # by task and fence

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        return nullcontext()

    def verify(self, handler: Handler) -> None:
        if type(self) is HttpCheck:  # as in FileCheck
            verify_template(self._url, handler)

    def url(self, task: CurrentTask, arguments: Mapping[str, Any]) -> str:
        if callable(self._url):
            return self._url(**arguments)
        return filled_url(self._url, arguments, task.id_text)

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | None:
        asked = time.monotonic()
        is_there, age_s = self._ask(self.url(task, arguments))
        if is_there is not False:
            return is_there
        if self.absent_after is None:
            return None  # then a person decides
        run = (task.id, task.fence)
        now = time.monotonic()
        if run not in self._absent_since and len(self._absent_since) >= ABSENT_TASKS_MAX:
            self._absent_since.clear()  # harmless: the forgotten tasks only wait longer
        return None if asked - age_s - self._absent_since.setdefault(run, now) < self.absent_after else False

    def _ask(self, url: str) -> tuple[bool | None, float]:
        """Returns what the service says, or None if its answer has no meaning; and how old the answer may be."""
        # Not at the top: importing this takes longer than all the rest.
        from urllib.error import HTTPError
        from urllib.request import HTTPRedirectHandler, Request, build_opener

        class NoRedirect(HTTPRedirectHandler):
            """A redirect may lead to a page for signing in, which also has the status 200."""

            def redirect_request(self, *_: Any) -> None:
                return None

        if not url.startswith(("https://", "http://")):
            raise InvalidHandler(f"url={url!r} must begin with https:// or http://")
        try:
            with build_opener(NoRedirect).open(
                Request(url, headers=self._headers), timeout=self._timeout_s
            ) as answer:
                if answer.status != 200:
                    return None, 0
                if self._found is None:
                    return True, 0
                is_there = bool(self._found(msgspec.json.decode(answer.read(ANSWER_BYTES_MAX))))
                return is_there, _age_s(answer.headers)
        except HTTPError as error:
            with error:
                return False if error.code == 404 else None, _age_s(error.headers)


def _age_s(headers: Message) -> float:
    """Returns for how long a cache has had this answer. Caches in front of a service often ignore ``no-cache``."""
    age = headers.get("Age", "").strip()  # RFC 9111
    if age.isascii() and age.isdigit():
        return float(age)
    said = " ".join(value for name in CACHE_HEADERS for value in headers.get_all(name, ())).lower()
    return math.inf if age or any(word in said for word in ("hit", "stale", "updating")) else 0


file = FileCheck
http = HttpCheck


def _seconds(name: str, given: Duration, most: int) -> float:
    try:
        seconds = duration_ms(given) / 1000
    except ValueError as error:
        raise InvalidHandler(f"checks.http: {name}: {error}") from None
    if not 0 < seconds <= most:
        raise InvalidHandler(f"checks.http: {name}={given!r} must be more than 0 and at most {most} s")
    return seconds
