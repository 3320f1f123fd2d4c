"""Gives people and programs access to the cluster, each with a role and a key of its own, and takes it away.

The ledger holds a digest of each key (raft/ledger/access.py). So a new or removed key takes effect on all nodes
at once. A key has 256 random bits. Unlike a password it cannot be guessed, so a fast hash is enough.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Collection, Mapping

from oncekeeper.connection.discovery import WORKER, role_text
from oncekeeper.node.api import ApiError, LedgerAndLog, fresh
from oncekeeper.node.operations.ledger_version import await_version
from oncekeeper.node.operations.proposals import propose_one
from oncekeeper.raft.ledger.access import QUEUES_SINCE
from oncekeeper.raft.ledger.commands import PutAccess
from oncekeeper.raft.ledger.records import Access

ADMIN = "admin"
ACCESS_SINCE = 4
"""The version of the ledger that knows people and programs."""
_WHAT = "access for people and programs"


def holder_of(access: Mapping[str, Access], key: str, now_ms: int) -> str:
    """Returns the name of the person or program that has this key; "" if nobody has it, or not any more."""
    name, _, _ = key.rpartition(".")
    known = access.get(name)
    if known is None or 0 < known.expires_ms <= now_ms:
        return ""
    return name if hmac.compare_digest(known.digest, _digest(key)) else ""


async def give_access(
    node: LedgerAndLog, name: str, role: str, queues: Collection[str], expires_ms: int, by: str
) -> str:
    """Returns the new key of a person or program. A former key is not valid any more.

    Raises ApiError 400 if the role cannot have queues, and as ``propose_all`` does."""
    if queues and role != WORKER:
        raise ApiError(400, f"queues: only the role {WORKER} can be limited to queues, not {role}", "queues")
    await await_version(node, ACCESS_SINCE, _WHAT)
    if queues:
        await await_version(node, QUEUES_SINCE, "a key for some queues", "queues")
    key = f"{name}.{secrets.token_urlsafe(32)}"
    put = PutAccess(name, role_text(role, queues), _digest(key), expires_ms, by)
    await propose_one(node, put, "the change")
    return key


async def take_access(node: LedgerAndLog, name: str, by: str) -> None:
    """Raises ApiError 404 if nobody has this name, and as ``propose_all`` does."""
    await fresh(node)
    if name not in node.ledger.access:
        raise ApiError(404, f"name: nobody is called {name}", "name")
    await propose_one(node, PutAccess(name, by=by), "the change")


def _digest(key: str) -> bytes:
    return hashlib.blake2b(key.encode(errors="replace"), digest_size=32, person=b"oncekeeper-key").digest()
