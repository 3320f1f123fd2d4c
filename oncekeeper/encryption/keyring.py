"""What is stored of tasks can be encrypted: their bodies and keys, results and errors. This module says what a key
ring does. oncekeeper/encryption/aes_gcm.py encrypts, and is imported only if a cluster has keys.

A *sealed* text has two parts. Everybody can read the first one, which has what the cluster needs to find a task:
ids, queue, handler and times. The second part is encrypted. Both are authenticated together, so nobody can give one
task the body of another.

A text that was stored before the cluster had keys is not sealed, and is read as it is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

from oncekeeper.errors import LogUnusable
from oncekeeper.message.formats import too_new

MAGIC = b"\xfeok1"
"""Begins each sealed text; the digit is its format. No text in UTF-8 has the byte 0xfe."""
HEAD_BYTES = 40
"""After MAGIC: the key's id (4 bytes), a salt (16), a nonce (12), and the length of the readable part (4)."""
KEY_NAMED_BYTES = 8
"""The first bytes of a sealed text, which are MAGIC and the key's id."""


class KeyMissing(LogUnusable):
    """A text was encrypted with a key that this process does not have. Nothing is lost: add the key, and the tasks
    run."""


class KeyRing(Protocol):
    """Seals and opens texts. Safe for threads, and in a forked child."""

    @property
    def writes(self) -> str:
        """The id of the key that encrypts. Empty: new texts are stored as they are."""
        ...

    @property
    def ids(self) -> Sequence[str]:
        """The ids of all keys. Each of them decrypts."""
        ...

    @property
    def trouble(self) -> str:
        """Why the keys cannot be read any more, for people; empty if all is well."""
        ...

    def seal(self, parts: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
        """Returns a text for each pair of a readable part and a secret one."""
        ...

    def open(self, text: bytes) -> bytes:
        """Returns both parts, joined. A text that is not sealed is returned unchanged.

        Raises KeyMissing, and InvalidTask if the text was changed."""
        ...


class NoKeys:
    """The ring of a cluster that encrypts nothing."""

    writes = trouble = ""
    ids: Sequence[str] = ()

    def seal(self, parts: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
        return [readable + secret for readable, secret in parts]

    def open(self, text: bytes) -> bytes:
        if is_sealed(text):
            raise KeyMissing(
                f"this was encrypted with key {key_of(text)}, but cluster.json on this machine has no "
                "encryption_keys: set it there, and start the nodes and this program again"
            )
        return text


NO_KEYS: KeyRing = NoKeys()


def is_sealed(text: bytes) -> bool:
    """Also true for newer formats. Otherwise such tasks would be called damaged, and become dead letters."""
    return MAGIC <= text[:4] <= b"\xfeok9"


def check_format(sealed: bytes) -> None:
    """Raises KeyMissing if a newer release has sealed this text, so that its task waits for a newer node."""
    if why := too_new(int(sealed[3:4]), int(MAGIC[3:])):
        raise KeyMissing(f"this was encrypted in another way: {why}")


def key_of(text: bytes) -> str:
    """Returns the id of the key that a sealed text needs."""
    return text[4:8].hex()


def readable_part(text: bytes) -> bytes:
    """Returns the part of a sealed text that needs no key, and any other text as it is."""
    if not is_sealed(text):
        return text
    return text[HEAD_BYTES : HEAD_BYTES + int.from_bytes(text[36:HEAD_BYTES], "little")]


def keys_in(texts: Iterable[bytes]) -> set[str]:
    """Returns the ids of the keys that these texts need. KEY_NAMED_BYTES of each are enough."""
    return {key_of(text) for text in texts if is_sealed(text)}
