"""Encrypts the users' data in the history: results, texts of errors, and reasons
(oncekeeper/encryption/keyring.py).

An encrypted text is a text again, in base64 behind ``PREFIX``, because PostgreSQL's columns take nothing else.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from contextlib import suppress

from oncekeeper.encryption.keyring import NO_KEYS, KeyMissing, KeyRing, is_sealed
from oncekeeper.errors import InvalidTask

PREFIX = "encrypted:"
HEAD_CHARS = len(PREFIX) + 12
"""The first characters of an encrypted text, which name its key."""
NO_RESULT = "its result cannot be decrypted"
"""The start of the error text for an attempt whose result cannot be read, because the key is lost."""


def heads(texts: Iterable[str | bytes]) -> Iterator[bytes]:
    """Converts the beginnings of texts for ``keyring.keys_in``."""
    for text in texts:
        if isinstance(text, bytes):
            yield text
        elif text.startswith(PREFIX):
            with suppress(ValueError):
                yield b64decode(text[len(PREFIX) : HEAD_CHARS], validate=True)


class SealedTexts:
    """Without keys, all texts stay as they are."""

    def __init__(self, ring: KeyRing = NO_KEYS) -> None:
        self.ring = ring

    def seal(self, text: str) -> str:
        if not text or not self.ring.writes:
            return text
        sealed = self.seal_bytes(text.encode(errors="replace"))
        # It is not sealed if the keys have changed to "plain" since we asked.
        return PREFIX + b64encode(sealed).decode() if is_sealed(sealed) else text

    def open(self, text: str) -> str:
        """Raises KeyMissing, and InvalidTask if the key is lost or the text was changed."""
        if not text.startswith(PREFIX):
            return text
        try:
            sealed = b64decode(text[len(PREFIX) :], validate=True)
        except ValueError:
            sealed = b""
        # If it is not sealed, it is a user's plain text that happens to begin with PREFIX.
        return self.ring.open(sealed).decode() if is_sealed(sealed) else text

    def show(self, text: str, waits: bool = False) -> str:
        """Like ``open``. But if the text cannot be decrypted, returns a note that says why, because one such row
        must not make a whole list fail. With ``waits``, raises KeyMissing as long as the key may still come."""
        try:
            return self.open(text)
        except KeyMissing as error:
            if waits:
                raise
            return f"({error})"
        except InvalidTask as error:
            return f"(this cannot be decrypted: {error.rule})"

    def seal_bytes(self, text: bytes) -> bytes:
        return self.ring.seal([(b"", text)])[0]
