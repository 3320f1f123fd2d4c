"""The people and programs that may use the cluster: each has a name, a role, and a digest of its secret key.

The *ledger*, the cluster's replicated state, only keeps them. What a role may do, and how a caller proves that it
has a key, is decided by the nodes' HTTP API (node/http/server.py). Each node asks its own replica. So a key that
was taken away is refused as soon as the node has applied that Raft entry, and people can still sign in while Raft
has no majority of the nodes.
"""

from __future__ import annotations

from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import PutAccess
from oncekeeper.raft.ledger.input_checks import check_name, check_number, check_text, reject
from oncekeeper.raft.ledger.records import Access
from oncekeeper.raft.ledger.state import LedgerState

ACCESS_MAX = 1000  # the most people and programs together; one whose key has expired still counts
ROLE_CHARS_MAX = 40  # the longest role before the ledger's version QUEUES_SINCE, in bytes of UTF-8
QUEUES_SINCE = 6
"""A role is a text, such as "admin". From this version of the ledger's rules on, it may be long enough to list the
queues that a remote worker may serve, as in "worker/mail,video"."""
ROLE_WITH_QUEUES_CHARS_MAX = 2000  # the longest role from that version on, in bytes of UTF-8
DIGEST_BYTES = 32  # of a key's hash; no node stores the key itself


def put_access(state: LedgerState, command: PutAccess) -> Done:
    """Adds or replaces the access of this name; an empty role removes it. The key is valid until ``expires_ms``
    (wall clock; 0: for ever). ``by``: who makes the change."""
    check_name("name", command.name)
    check_text("by", command.by)
    if not command.role:
        state.access.pop(command.name, None)
        return Done()
    chars_max = ROLE_WITH_QUEUES_CHARS_MAX if state.version >= QUEUES_SINCE else ROLE_CHARS_MAX
    check_text("role", command.role, chars_max)
    check_number("expires_ms", command.expires_ms, 0, 2**63 - 1)
    if len(command.digest) != DIGEST_BYTES:
        reject(f"digest has {len(command.digest)} bytes, and must have {DIGEST_BYTES}")
    if command.name not in state.access and len(state.access) >= ACCESS_MAX:
        reject(f"name: {len(state.access)} people and programs are known, as many as there may be")
    state.access[command.name] = Access(
        command.role, command.digest, command.expires_ms, command.by, state.now_ms, state.index
    )
    return Done()
