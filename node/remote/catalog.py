"""The handlers that remote workers have declared, as the ledger keeps them (raft/ledger/leases.py)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping

import msgspec

from oncekeeper.raft.ledger.leases import DIGEST_BYTES
from oncekeeper.raft.ledger.reads import LedgerReads
from oncekeeper.worker.messages import HandlerInfo

decode_handlers = msgspec.msgpack.Decoder(tuple[HandlerInfo, ...]).decode


def encode_code(handlers: Iterable[HandlerInfo], scope: tuple[str, ...]) -> tuple[bytes, bytes]:
    """Returns the digest of a code, and its handlers as the ledger stores them."""
    encoded = msgspec.msgpack.encode(sorted(handlers, key=lambda info: info.name))
    return hashlib.blake2b(encoded + repr(scope).encode(), digest_size=DIGEST_BYTES).digest(), encoded


class Catalog:
    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self._codes: dict[bytes, tuple[HandlerInfo, ...]] = {}  # the oldest first
        self._takes: dict[bytes, dict[str, str]] = {}
        self.handlers: dict[str, HandlerInfo] = {}
        """Those of all codes. Of two with the same name, that of the newer code counts."""

    def look(self) -> bool:
        """Follows the ledger. Returns whether the codes have changed."""
        codes = self._ledger.codes
        digests = sorted(codes, key=lambda digest: codes[digest].rank)
        if digests == list(self._codes):
            return False
        self._codes = {
            each: self._codes.get(each) or decode_handlers(codes[each].handlers) for each in digests
        }
        self._takes = {each: {info.name: info.takes for info in infos} for each, infos in self._codes.items()}
        self.handlers = {info.name: info for infos in self._codes.values() for info in infos}
        return True

    def takes(self, code: bytes) -> Mapping[str, str] | None:
        """Returns ``HandlerInfo.takes`` of each handler; None until ``look`` has found the code."""
        return self._takes.get(code)
