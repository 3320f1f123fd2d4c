"""Encrypts with AES-256-GCM. See oncekeeper/encryption/keyring.py for what a sealed text is.

A key of the ring never encrypts a text itself. Each process draws a salt, and derives its own key from the ring's
key and the salt (HKDF, RFC 5869). Each text gets a random nonce of 96 bits. With one key, 2^32 such nonces are safe
(NIST SP 800-38D, 8.3). A process takes a new salt long before it reaches that number. So a key of the ring stays
safe, however many tasks there are. Nonces are random, so neither a fork nor a copied machine repeats a nonce.
"""

from __future__ import annotations

import logging
import os
import struct
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from math import inf
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from oncekeeper.encryption.key_source import KEY_BYTES, PLAIN, Source
from oncekeeper.encryption.keyring import (
    HEAD_BYTES,
    MAGIC,
    NO_KEYS,
    KeyMissing,
    check_format,
    is_sealed,
    key_of,
)
from oncekeeper.errors import InvalidTask, LogUnusable

_log = logging.getLogger("oncekeeper.log")

RELOAD_S = {"file": 1.0, "env": inf, "command": 60.0}
"""How often the source is read again. This lets people change keys while the cluster runs. The environment of a
process cannot change, so keys from "env" need a restart."""
MISSING_RELOAD_S = {"file": 0.2, "env": inf, "command": 5.0}
"""The same while a key is missing."""
STALE_S = {"file": 2.0, "env": inf, "command": 3600.0}
"""If the keys are older than this, the program reads the source again before it uses them. Otherwise its next task
could be encrypted with a key that was deleted long ago, and nobody could read it. Commands are slow, so their limit
is much higher."""
STALE_WAIT_S = 5.0
TEXTS_MAX = 1 << 24  # the most texts that one derived key encrypts
READERS_MAX = 4096  # derived keys that are remembered, for reading
_SALT_BYTES = 16
_NONCE_BYTES = 12
_READER_BYTES = 24  # MAGIC, the key's id and the salt
_length_at = struct.Struct("<I").unpack_from

Crypt = Callable[[bytes, bytes, bytes], bytes]
"""Takes a nonce, the text, and what is authenticated with it."""


class _Writer(NamedTuple):
    """What this process encrypts with."""

    key_id: str
    encrypt: Crypt
    head: bytes


class AesGcmRing:
    """A KeyRing (oncekeeper/encryption/keyring.py) that reads its source again from time to time. Raises
    LogUnusable if the first read fails. If a later read fails, the ring keeps its keys and logs the reason."""

    def __init__(self, source: Source, clock_s: Callable[[], float] = time.monotonic) -> None:
        self.source = source
        self._clock_s = clock_s
        self._keys = source.read()
        self._reloaded_s = clock_s()
        self.trouble = ""
        self._reading = threading.Thread()  # not started, so not alive
        self._stale_until_s = -inf  # until then, nobody uses the keys before they were read again
        self._writer: _Writer | None = None
        self._left = 0  # how many texts the writer may still encrypt
        self._readers: dict[bytes, Crypt] = {}

    @property
    def writes(self) -> str:
        self._reload_if_due(RELOAD_S)
        return next(iter(self._keys)).removesuffix(PLAIN)

    @property
    def ids(self) -> Sequence[str]:
        self._reload_if_due(RELOAD_S)
        return tuple(key_id for key_id, key in self._keys.items() if key)

    def seal(self, parts: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
        self._reload_if_due(RELOAD_S)
        key_id, key = next(iter(self._keys.items()))
        if key_id == PLAIN:
            return NO_KEYS.seal(parts)
        # Without a lock, threads may miss some texts in this count. TEXTS_MAX is far enough below the limit.
        self._left -= len(parts)
        writer = self._writer
        if writer is None or self._left < 0 or writer.key_id != key_id:
            writer = self._writer = _new_writer(key_id, key)
            self._left = TEXTS_MAX
        _, encrypt, head = writer
        nonces = os.urandom(_NONCE_BYTES * len(parts))
        sealed = []
        for at, (readable, secret) in enumerate(parts):
            nonce = nonces[at * _NONCE_BYTES : (at + 1) * _NONCE_BYTES]
            bound = b"%b%b%b%b" % (head, nonce, len(readable).to_bytes(4, "little"), readable)
            sealed.append(bound + encrypt(nonce, secret, bound))
        return sealed

    def open(self, text: bytes) -> bytes:
        decrypt = self._readers.get(text[:_READER_BYTES])
        if decrypt is None:
            if not is_sealed(text):
                return text
            decrypt = self._new_reader(text)
        try:
            end = HEAD_BYTES + _length_at(text, 36)[0]
            secret = decrypt(text[24:36], text[end:], text[:end])
        except InvalidTag, ValueError, struct.error:  # the last two: it is too short
            rule = f"it was changed after it was encrypted with key {key_of(text)}"
            raise InvalidTask("message", rule) from None
        return text[HEAD_BYTES:end] + secret

    def _new_reader(self, text: bytes) -> Crypt:
        check_format(text)
        key = self._keys.get(key_id := key_of(text))
        if key is None:
            self._reload_if_due(MISSING_RELOAD_S)
            key = self._keys.get(key_id)
        if key is None:
            raise KeyMissing(
                f"this was encrypted with key {key_id}, which is not in {self.source}: add it there. "
                "Until then the tasks that need it wait"
            )
        if not key:
            raise InvalidTask("message", f"it was encrypted with key {key_id}, which is lost")
        if len(self._readers) >= READERS_MAX:
            self._readers = {}
        reader = self._readers[text[:_READER_BYTES]] = _derived(key, text[8:_READER_BYTES]).decrypt
        return reader

    # --- following the source -------------------------------------------------------------------------------------

    def _reload_if_due(self, every_s: dict[str, float]) -> None:
        """Reads the source again if the last time was this long ago.

        A thread does it: a command or a lost file server takes long, and a node's event loop may wait here. A node
        looks so often that its keys are never stale."""
        now_s = self._clock_s()
        age_s = now_s - self._reloaded_s
        if age_s >= every_s[self.source.kind] and not self._reading.is_alive():
            reading = threading.Thread(target=self._read_again, name="oncekeeper-keys", daemon=True)
            with suppress(RuntimeError):  # the program ends, or may have no more threads
                reading.start()
                self._reading = reading
                if age_s > STALE_S[self.source.kind]:
                    self._stale_until_s = now_s + STALE_WAIT_S
            self._reloaded_s = now_s  # last, so that no other thread goes on with stale keys
        if now_s < self._stale_until_s:
            self._reading.join(self._stale_until_s - now_s)

    def _read_again(self) -> None:
        try:
            keys = self.source.read()
            trouble = ""
            if list(keys.items()) != list(self._keys.items()):  # lists, because the order matters
                self._keys = keys
                self._readers = {}
        except LogUnusable as error:
            trouble = f"{error}. The keys are still in memory: restart nothing before this is mended"
        if trouble and trouble != self.trouble:
            _log.error("%s", trouble)
        self.trouble = trouble


@lru_cache(maxsize=16)
def shared_ring(source: Source) -> AesGcmRing:
    return AesGcmRing(source)


def _new_writer(key_id: str, key: bytes) -> _Writer:
    salt = os.urandom(_SALT_BYTES)
    return _Writer(key_id, _derived(key, salt).encrypt, MAGIC + bytes.fromhex(key_id) + salt)


def _derived(key: bytes, salt: bytes) -> AESGCM:
    return AESGCM(HKDF(SHA256(), KEY_BYTES, salt, b"oncekeeper sealed text").derive(key))
