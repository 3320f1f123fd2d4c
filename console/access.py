"""Who may use the console: links that work once, and the sessions that they open.

There are no passwords. Everybody who has the cluster's token can make a link (``oncekeeper console``). The link
names a person, and says whether this person may act or only look. Other people may sign in with a key of their own
(``keys.py``), or at an OpenID Connect provider (``sign_in.py``). Both the link and the session's cookie are texts
that are signed with a key made from the token. So a session survives a restart of the console, and ends if the
token changes.

Containers keep their token in the database, so each copy of that has it, too. For them a signature is not enough: a
link or session must also be on the database's list (oncekeeper/diskless/passes.py).
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import secrets
from collections.abc import Callable
from typing import Protocol

import msgspec

from oncekeeper.console.store import Store
from oncekeeper.message.times import wall_ms

LINK = "l"
SESSION = "s"
LINK_S = 600
SESSION_S = 12 * 3600
LIVES_S = {LINK: LINK_S, SESSION: SESSION_S}
SIGNED_CHARS_MAX = 2000


class Person(msgspec.Struct, frozen=True):
    name: str
    may_act: bool = True
    is_admin: bool = True  # may do everything, including giving access to others
    revision: int = 0  # of the person's own key (keys.py); 0: signed in without a key


class _Pass(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What is signed. It is short, because links are printed in terminals."""

    kind: str  # LINK or SESSION
    name: str
    may_act: bool
    made_ms: int
    nonce: str
    is_admin: bool = False  # a signed text without this field gives no admin rights
    revision: int = 0

    @property
    def person(self) -> Person:
        return Person(self.name, self.may_act, self.may_act and self.is_admin, self.revision)


class Seal:
    """Signs texts that a browser keeps for us."""

    def __init__(self, token: str, purpose: bytes) -> None:
        """``token``: the cluster's token for the HTTP API. ``purpose``: at most 16 bytes; a text that was signed
        for one purpose is not valid for another."""
        self._key = hashlib.blake2b(token.encode(), digest_size=32, person=purpose).digest()

    def close(self, content: bytes) -> str:
        text = _base64(content).decode()
        return f"{text}.{self._mac(text).decode()}"

    def open(self, signed: str) -> bytes | None:
        """Returns the content, or None if it was changed."""
        if len(signed) > SIGNED_CHARS_MAX or not signed.isascii():  # a browser may send any bytes
            return None
        text, _, mac = signed.partition(".")
        if not hmac.compare_digest(self._mac(text), mac.encode()):
            return None
        return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))

    def _mac(self, text: str) -> bytes:
        return _base64(hashlib.blake2b(text.encode(), key=self._key, digest_size=16).digest())


class PassList(Protocol):
    """The links and sessions that were issued. Both methods may block, and raise LogUnusable."""

    def add(self, signed: str, lives_s: int) -> None: ...

    def has(self, signed: str) -> bool: ...


class Signer:
    def __init__(
        self, token: str, clock_ms: Callable[[], int] = wall_ms, passes: PassList | None = None
    ) -> None:
        """``token``: the cluster's token for the HTTP API."""
        self._passes = passes
        self._listed: set[str] = set()  # so that a session goes on while the database is away
        self._seal = Seal(token, b"oncekeeper-cons")
        self._clock_ms = clock_ms

    def link(self, person: Person) -> str:
        return self._sign(LINK, person)

    def session(self, person: Person) -> str:
        return self._sign(SESSION, person)

    def person_of(self, session: str) -> Person | None:
        found = self.check(SESSION, session)
        return found.person if found is not None else None

    async def is_issued(self, kind: str, signed: str) -> bool:
        """Whether it is valid, and was made for this cluster and not for a copy. Raises LogUnusable."""
        if self.check(kind, signed) is None:
            return False
        if self._passes is None or signed in self._listed:
            return True
        if not await asyncio.to_thread(self._passes.has, signed):
            return False
        self._listed = {each for each in self._listed if self.check(SESSION, each)} | {signed}
        return True

    def check(self, kind: str, signed: str) -> _Pass | None:
        """Returns what was signed, or None if it was changed, has ended, or is of another kind."""
        content = self._seal.open(signed)
        if content is None:
            return None
        found = msgspec.json.decode(content, type=_Pass)
        age_ms = self._clock_ms() - found.made_ms
        return found if found.kind == kind and age_ms < 1000 * LIVES_S[kind] else None

    def _sign(self, kind: str, person: Person) -> str:
        made = self._clock_ms(), secrets.token_urlsafe(6)
        content = _Pass(kind, person.name, person.may_act, *made, person.is_admin, person.revision)
        signed = self._seal.close(msgspec.json.encode(content))
        if self._passes is not None:
            self._passes.add(signed, LIVES_S[kind])
        return signed


def _base64(content: bytes) -> bytes:
    return base64.urlsafe_b64encode(content).rstrip(b"=")


class OneTimeLinks:
    """Accepts each link only once, even if the console restarts in between."""

    def __init__(self, signer: Signer, store: Store, clock_ms: Callable[[], int] = wall_ms) -> None:
        self._signer = signer
        self._store = store
        self._clock_ms = clock_ms
        self._since_ms = store.links_since(clock_ms())

    def enter(self, link: str) -> Person | None:
        """Returns the person whom the link names, or None if it is not valid any more.
        Raises NotStored if the use of the link could not be written to disk."""
        found = self._signer.check(LINK, link)
        if found is None or found.made_ms < self._since_ms:
            return None
        is_first = self._store.use_link(found.nonce, found.made_ms, self._clock_ms() - 1000 * LINK_S)
        return found.person if is_first else None
