"""What one process knows about its connections to one database, beyond the life of each.

oncekeeper/log/postgresql/server_connection.py writes it, and decides by it whether a connection may be replaced. A
container reads it for its probes, and to learn that its password is refused.
"""

from __future__ import annotations

import enum
import os
import re
import threading
import time
import weakref
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol

Purpose = Literal["ledger", "log", "listener", "history", "questions", "command"]

STUCK_S = 6.0
"""A connection that has waited this long for an answer is reported, although it is not given up yet."""
TOLD_S = 10.0
"""A failure is reported for this long. A part that needs its connection has tried again by then."""


class Hindrance(enum.Enum):
    """Why a connection does not work. The texts name no host and no user, because everybody may ask a probe."""

    AWAY = "the database cannot be reached"
    FULL = "the database has no free connection"
    SILENT = "the database does not answer"
    READ_ONLY = "the database is read-only"
    UNREPLICATED = "a commit waits for a synchronous standby"
    LINGERING = "the database does not end the connections that were given up"
    PASSWORD = "the database refuses the password"
    USER = "the database refuses the user"
    WRONG_URL = "the database refuses the URL's database, host or TLS settings"


# libpq gives no SQLSTATE for a refused connection. If a server says these in another language, it counts as away.
_HINDRANCES: Final = (
    ("server login has been failing", Hindrance.AWAY),  # PgBouncer's own login, of which it repeats the error
    ("certificate|pg_hba.conf", Hindrance.WRONG_URL),
    ("authentication failed|no password supplied", Hindrance.PASSWORD),
    ("not permitted to log in|role .* does not exist|no such user", Hindrance.USER),
    ("does not exist|no such database|does not support SSL|invalid .* value", Hindrance.WRONG_URL),
    ("too many (connections|clients)|connection slots|no more connections", Hindrance.FULL),
    ("session is read-only", Hindrance.READ_ONLY),
)
REFUSALS: Final = (Hindrance.PASSWORD, Hindrance.USER)


def hindrance_of(error: Exception) -> Hindrance:
    """Says why a login has failed."""
    return next(
        (hindrance for words, hindrance in _HINDRANCES if re.search(words, str(error))), Hindrance.AWAY
    )


class OpenConnection(Protocol):
    purpose: Purpose
    waits_since_s: float


@dataclass(frozen=True)
class ClosedConnection:
    """A connection whose backend may still be there."""

    tag: str  # the comment with which each of its statements began
    purpose: Purpose
    was_direct: bool  # if not, its backend is the pooler's again as soon as it is idle


@dataclass(frozen=True)
class NotedHindrance:
    hindrance: Hindrance
    at_s: float


class ServerRecord:
    """Safe for threads."""

    def __init__(self) -> None:
        self.demotions = 0
        """How often a write has found the server read-only."""
        self.refusal: NotedHindrance | None = None
        """The first refusal of the user or the password since the last login."""
        self.spare: Any = None
        """A ServerConnection that its owner has closed while logins were refused."""
        self._lock = threading.Lock()
        self._open = weakref.WeakSet[OpenConnection]()
        self._closed: set[ClosedConnection] = set()
        self._failed: dict[Purpose, NotedHindrance] = {}

    def watch(self, connection: OpenConnection) -> None:
        with self._lock:
            self._open.add(connection)

    def logged_in(self) -> None:
        with self._lock:
            self.refusal = None
            self._failed = {
                purpose: each for purpose, each in self._failed.items() if each.hindrance not in REFUSALS
            }

    def take_spare(self) -> Any:
        with self._lock:
            spare = self.spare
            self.spare = None
        return spare

    def is_open(self, purpose: Purpose) -> None:
        """Ends the report of a failure. Silence is still reported, because it may be that of a lock."""
        with self._lock:
            if purpose in self._failed and self._failed[purpose].hindrance is not Hindrance.SILENT:
                del self._failed[purpose]

    def failed(self, purpose: Purpose, hindrance: Hindrance) -> None:
        with self._lock:
            self._failed[purpose] = NotedHindrance(hindrance, time.monotonic())
            if hindrance in REFUSALS and self.refusal is None:
                self.refusal = self._failed[purpose]
            elif hindrance not in (*REFUSALS, Hindrance.SILENT):
                self.refusal = None  # an outage must not count as a part of a long refusal

    def last_hindrance(self, purpose: Purpose) -> NotedHindrance | None:
        return self._failed.get(purpose)

    def closed(self, connection: ClosedConnection) -> None:
        with self._lock:
            self._closed.add(connection)

    def unconfirmed(self) -> list[ClosedConnection]:
        """Returns the closed connections whose backends are not known to be gone."""
        with self._lock:
            return list(self._closed)

    def confirm_gone(self, connections: Iterable[ClosedConnection]) -> None:
        with self._lock:
            self._closed.difference_update(connections)

    def troubles(self) -> dict[Purpose, Hindrance]:
        now_s = time.monotonic()
        with self._lock:
            stuck = {
                each.purpose: Hindrance.SILENT
                for each in self._open
                if 0 < each.waits_since_s < now_s - STUCK_S
            }
            return stuck | {
                purpose: each.hindrance
                for purpose, each in self._failed.items()
                if now_s < each.at_s + TOLD_S
            }


_records: dict[tuple[str, ...], ServerRecord] = {}
os.register_at_fork(after_in_child=_records.clear)  # the parent's connections are not the child's


def record_of(parameters: Mapping[str, object]) -> ServerRecord:
    """``parameters``: of libpq."""
    names = ("service", "host", "hostaddr", "port", "dbname", "user")
    return _records.setdefault(tuple(str(parameters.get(name, "")) for name in names), ServerRecord())
