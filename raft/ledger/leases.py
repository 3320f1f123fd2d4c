"""The leases of remote workers.

A *lease* is a remote worker's registration in the *ledger* (the replicated record of tasks), as a *session* is a
node's. It holds *claims* (the right to run tasks) as a session does, but a worker sends no commands to the ledger
itself: a node claims tasks for the worker, and any node may renew the lease. So the claims of a worker outlive
every node. A lease that is not renewed within its ``timeout_ms`` *lapses*. While some of its claims allow their
tasks extra time to finish (``grace_ms``), it is only *absent*, and can become live again. When no such time is
left, it is closed (raft/ledger/absences.py). Leases are numbered above LEASES_FROM, so a holder's number tells
whether it is a lease or a session.

A worker's *incarnation* grows with each lease that it loses. Its *code* is the list of handlers that it declares,
known by a digest, and a newer code has a higher *rank*. The answer ``Gone`` tells a worker that the lease it asks
for has ended, or that its incarnation is outdated.
"""

from __future__ import annotations

from msgspec.structs import replace

from oncekeeper.dedup.claims import IdIndex
from oncekeeper.raft.ledger.absences import absent_named, close, resume
from oncekeeper.raft.ledger.answers import Done, Gone, Joined
from oncekeeper.raft.ledger.code_versions import RANKS_SINCE, rank_of_worker
from oncekeeper.raft.ledger.commands import Enlist, Keep
from oncekeeper.raft.ledger.events import LeaseOpened
from oncekeeper.raft.ledger.handler_queues import note_queues
from oncekeeper.raft.ledger.input_checks import check_name, check_number, check_text, reject
from oncekeeper.raft.ledger.records import WorkerLease
from oncekeeper.raft.ledger.state import LEASES_FROM, LedgerState
from oncekeeper.raft.ledger.worker_codes import forget_codes, new_code

LEASES_SINCE = 6
"""The first version of the ledger that knows remote workers."""
LEASES_MAX = 2_000
"""The most live leases; absent ones do not count. It also bounds how many one ``Keep`` may renew."""
DIGEST_BYTES = 16  # of a code's digest
QUEUES_MAX = 1024
"""The most queues that a worker may name in each of two lists: those whose tasks it takes (``queues``), and those
that its access key allows (``scope``)."""
MANY_QUEUES_SINCE = 8
"""The first version of the ledger in which a worker may name QUEUES_MAX queues."""
FEW_QUEUES_MAX = 64
"""How many queues a worker may name before MANY_QUEUES_SINCE."""


def enlist(state: LedgerState, command: Enlist) -> Joined | Gone:
    """Gives a remote worker a lease, or renews the one with the number ``command.continues``.

    If that is 0, the worker asks for a new lease. But if it has a live lease of the same incarnation, that is
    renewed instead. A live lease of a lower incarnation is closed first. An absent lease becomes live again only if
    the worker says that it can go on under it (``command.resumes``), in the same incarnation. While a worker has an
    absent lease, it gets no new one: a request with a higher incarnation, or with the same but without ``resumes``,
    closes the absent lease, and the answer is still Gone."""
    check_name("name", command.name)
    if isinstance(absent := absent_named(state, command.name), WorkerLease):
        if command.incarnation < absent.incarnation or command.continues not in (0, absent.session):
            return Gone(command.continues)
        if command.resumes and command.incarnation == absent.incarnation:
            _check_room(state)
            resume(state, absent)
            return _renew(state, absent)
        # The worker has begun anew, with a higher incarnation. Or it lacks ``resumes``, because it runs an older
        # Oncekeeper that cannot go on under an absent lease. In both cases it has killed its tasks, so their extra
        # time need not be awaited. Closing the lease puts them *in doubt*: nobody knows whether they took effect.
        close(state, absent, "lapsed")
        return Gone(command.continues)
    if command.continues:
        known = state.leases.get(command.continues)
        # Check the name, too: a ledger that was recovered from a backup has forgotten its latest leases, and may
        # have given this number to another worker since.
        if known is None or known.node != command.name:
            return Gone(command.continues)
        return _renew(state, known)
    _check(state, command)
    live = state.leases.get(state.lease_of.get(command.name, 0))
    if live is not None and live.incarnation >= command.incarnation:
        return _renew(state, live) if live.incarnation == command.incarnation else Gone(0)
    if live is None:
        _check_room(state)
    code = state.codes.get(command.code) or new_code(state, command)
    note_queues(state, command.handler_queues)
    if state.version >= RANKS_SINCE:
        rank = rank_of_worker(state, command.code, command.source)
        # A deploy may change the application's source (``command.source`` is its digest) and leave the list of
        # handlers as it is. Each source has its own rank, but they share one code, which gets the highest of these
        # ranks.
        code = replace(code, rank=max(rank, code.rank) if command.code in state.codes else rank)
    if live is not None:
        close(state, live, "replaced")
    state.leases_given += 1
    number = LEASES_FROM + state.leases_given
    state.codes[command.code] = code
    state.leases[number] = WorkerLease(
        session=number,
        node=command.name,
        incarnation=command.incarnation,
        timeout_ms=command.timeout_ms,
        expires_ms=state.now_ms + command.timeout_ms,
        since_ms=state.now_ms,
        queues=command.queues,
        code=command.code,
        host=command.host,
        release=command.release,
        source=command.source,
    )
    state.lease_of[command.name] = number
    state.open[number] = IdIndex()
    forget_codes(state)
    state.events.append(LeaseOpened(number, command.name, command.incarnation))
    return Joined(number, state.now_ms)


def _check_room(state: LedgerState) -> None:
    if len(state.leases) >= LEASES_MAX:
        reject(f"name: {len(state.leases)} workers are live, as many as there may be")


def _check(state: LedgerState, command: Enlist) -> None:
    limits = state.settings
    check_number("incarnation", command.incarnation, 0, 2**62)
    check_number(
        "timeout_ms", command.timeout_ms, limits.session_timeout_ms_min, limits.session_timeout_ms_max
    )
    check_number("the length of code", len(command.code), DIGEST_BYTES, DIGEST_BYTES)
    check_text("host", command.host, 256)
    check_text("release", command.release, 64)
    check_text("source", command.source, 64)
    most = QUEUES_MAX if state.version >= MANY_QUEUES_SINCE else FEW_QUEUES_MAX
    for field, queues in (("queues", command.queues), ("scope", command.scope)):
        check_number(f"the length of {field}", len(queues), 0, most)
        for queue in queues:
            check_name(field, queue)


def _renew(state: LedgerState, lease: WorkerLease) -> Joined:
    state.leases[lease.session] = replace(lease, expires_ms=state.now_ms + lease.timeout_ms)
    return Joined(lease.session, state.now_ms)


def keep(state: LedgerState, command: Keep) -> Done:
    """Renews those of the leases that are live. Only ``enlist`` brings an absent one back."""
    check_number("the length of leases", len(command.leases), 0, LEASES_MAX)
    for number in command.leases:
        if (lease := state.leases.get(number)) is not None:
            _renew(state, lease)
    return Done()
