"""Which of the application's versions is the newer one, and which node runs which.

A version is known by a digest of its handlers and its source. For a node, that digest is called its *code*. A
version that the *ledger*, the cluster's replicated state, sees for the first time is the newest, and gets the
highest *rank*, a number that sorts versions from old to new. It keeps its rank when its last node or remote worker
has gone. So a node that restarts with old code in the middle of a deploy does not look like the next deploy. If
nodes run several versions that share a handler, the leader takes the schedules from the one with the highest rank
(node/leader/declared_schedules.py).

``state.code_of`` has each node's code, ``state.node_codes`` the handlers of each such code, and ``state.ranks`` the
ranks of nodes' and workers' versions. A remote worker's ``code`` is a digest of its handlers without the source,
and is a key of ``state.codes``. A worker's *lease* is its registration in the ledger, and a node's is its
*session*.
"""

from __future__ import annotations

from typing import Final

from oncekeeper.raft.ledger.answers import Done
from oncekeeper.raft.ledger.commands import Declare
from oncekeeper.raft.ledger.handler_queues import note_queues
from oncekeeper.raft.ledger.input_checks import check_name, check_number
from oncekeeper.raft.ledger.records import NodeCode, WorkerLease
from oncekeeper.raft.ledger.state import LedgerState

RANKS_SINCE: Final = 8
"""The ledger's rules have versions of their own, which are numbers. This is the first that keeps ranks."""
RANKS_MAX: Final = 256
"""How many of the versions that no node or worker runs any more keep their ranks: the newest ones. An older one
that comes back gets a new rank, and so counts as the newest."""
VERSION_BYTES: Final = 16  # of a version's digest
CODE_BYTES_MAX: Final = 1 << 20  # of a version's encoded list of handlers


def declare(state: LedgerState, command: Declare) -> Done:
    """Notes which version a node runs. An empty ``code`` means that the node has no application."""
    check_name("node", command.node)
    if not command.code:
        state.code_of.pop(command.node, None)
        return Done()
    check_name("app", command.app)
    check_number("the length of code", len(command.code), VERSION_BYTES, VERSION_BYTES)
    check_number("the length of handlers", len(command.handlers), 1, CODE_BYTES_MAX)
    note_queues(state, command.handler_queues)
    # Forget the nodes that have gone. Nodes without disks get a new name at each start, so ``code_of`` would
    # otherwise grow for ever. A node that comes back declares its code again.
    running = running_nodes(state)
    state.code_of = {node: code for node, code in state.code_of.items() if node in running}
    state.code_of[command.node] = command.code
    rank = _rank(state, command.code)
    state.node_codes[command.code] = NodeCode(command.app, command.handlers, rank, command.handler_queues)
    # Keep an application's newest version even if no node runs it, until its rank is forgotten (RANKS_MAX), because
    # its nodes may only be restarting. Meanwhile the leader takes the schedules from an older version, and may
    # delete or change those of the newest. It sees from ``state.node_codes`` which schedules those are, and has the
    # ledger keep their former state (``state.set_aside``), so that they can go on when the nodes are back.
    by_rank = sorted(state.node_codes.items(), key=lambda each: each[1].rank)
    newest = {code.app: digest for digest, code in by_rank if digest in state.ranks}
    kept = {*state.code_of.values(), *newest.values()}
    state.node_codes = {digest: code for digest, code in by_rank if digest in kept}
    _forget_ranks(state)
    return Done()


def running_nodes(state: LedgerState) -> set[str]:
    """Returns the names of the nodes that have a live session, or are *absent*: silent, but their tasks may still
    run."""
    absent = (each.node for each in state.absent.values() if not isinstance(each, WorkerLease))
    return {*state.session_of, *absent}


def rank_of_worker(state: LedgerState, code: bytes, source: str) -> int:
    """Returns the rank of a remote worker's version, and remembers it. Its key in ``state.ranks`` is the digest of
    its handlers (``code``), followed by the digest of its source code (``source``)."""
    for lease in state.all_leases():  # a worker that joined before RANKS_SINCE is not in ``state.ranks`` yet
        state.ranks.setdefault(lease.code + lease.source.encode(), state.codes[lease.code].rank)
    rank = _rank(state, code + source.encode())
    _forget_ranks(state)
    return rank


def _rank(state: LedgerState, version: bytes) -> int:
    if version not in state.ranks:
        # The new rank must be above all others. A worker's code from before RANKS_SINCE may have its rank only in
        # ``state.codes``, so look there, too.
        known = (*state.ranks.values(), *(code.rank for code in state.codes.values()))
        state.ranks[version] = max(known, default=0) + 1
    return state.ranks[version]


def _forget_ranks(state: LedgerState) -> None:
    used = {*state.code_of.values(), *(lease.code + lease.source.encode() for lease in state.all_leases())}
    unused = sorted(state.ranks.keys() - used, key=lambda version: (state.ranks[version], version))
    for version in unused[:-RANKS_MAX]:
        del state.ranks[version]
