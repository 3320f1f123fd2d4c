"""How a session or a remote worker's lease ends. docs/internals/pauses.md has the argument.

    live --silent for its timeout--> absent --no claim is left, or it is known to be dead--> closed
         <--------heard again-------

A *holder* is the registration of a node (*session*) or of a remote worker (*lease*) in the *ledger*, the replicated
record of tasks. It holds the *claims* to run tasks, and must be renewed before its ``expires_ms``. That is in
*ledger time*, which is no wall clock: it begins at 0, and moves in steps as a node reports how much time has passed
(sessions.py). By ledger time alone, a silent session would end one or two such steps after its timeout. So the
cluster's leader also measures each node's silence by its own clock, and proposes the command ``Lapse`` when the
timeout is over. That can make a session absent or closed before its ``expires_ms``, which stays as it is. This is
safe, because a node whose heartbeats are not confirmed has stopped starting tasks by then
(node/leader/silent_nodes.py).

An absent holder gets no claims and owns no partitions of the task log. But its tasks may still run, for a time that
each claim carries: its *grace*, counted from ``expires_ms``. After that time, or when the holder is closed, the
claim becomes a *suspect*: its task is *in doubt*, because it may or may not have taken effect. A silent holder that
has no claim with grace left is closed at once, without being absent. Before version 7 of the ledger's rules no
claim has a grace, so nobody is ever absent.
"""

from __future__ import annotations

from oncekeeper.dedup.claims import OpenClaim
from oncekeeper.raft.ledger.answers import Done, Gone
from oncekeeper.raft.ledger.commands import Abandon
from oncekeeper.raft.ledger.events import LeaseClosed, ReachChanged, SessionClosed
from oncekeeper.raft.ledger.records import Session, WorkerLease
from oncekeeper.raft.ledger.state import LedgerCorrupt, LedgerState
from oncekeeper.raft.ledger.suspects import open_claims, suspect_claim
from oncekeeper.raft.ledger.worker_codes import forget_codes

GRACES_SINCE = 7
"""The first version of the ledger in which claims have a grace."""
DRIFT_PARTS = 50
"""A holder that cannot reach the ledger kills its task when the grace is over by its own clock. That clock may be
slower than the leader's by one part in this many (2 %). So the ledger waits that much longer before it puts the
task in doubt. The task is dead by then, unless the holder's whole machine is frozen."""

Holder = Session | WorkerLease
"""In both classes, ``session`` is the holder's number, ``node`` is the name of the node or remote worker, and
``incarnation`` grows each time that this node or worker registers anew."""


def deadline_ms(holder: Holder, claim: OpenClaim) -> int:
    """Returns the ledger time at which the claim of an absent holder becomes a suspect; 0 without a grace."""
    return claim.grace_ms and holder.expires_ms + claim.grace_ms + claim.grace_ms // DRIFT_PARTS


def absent_named(state: LedgerState, name: str) -> Holder | None:
    return next((holder for holder in state.absent.values() if holder.node == name), None)


def lose(state: LedgerState, holder: Holder) -> None:
    """Makes a silent holder absent, and puts those claims in doubt whose grace is over. Closes it if no claim is
    left."""
    claims = open_claims(state, holder.session)
    over = [(ids, claim) for ids, claim in claims if deadline_ms(holder, claim) <= state.now_ms]
    if len(over) == len(claims):
        close(state, holder, "lapsed")
        return
    if holder.session not in state.absent:
        _unlist(state, holder)
        state.absent[holder.session] = holder
        state.events.append(ReachChanged(holder.session, holder.node, holder.incarnation, is_absent=True))
    for ids, claim in over:
        suspect_claim(state, holder, ids, claim, "lapsed")


def lose_silent(state: LedgerState) -> None:
    """Applies ``lose`` to each holder that is absent or has expired. Call it when ledger time has moved."""
    live: list[Holder] = [*state.sessions.values(), *state.leases.values()]
    silent = [holder for holder in live if holder.expires_ms <= state.now_ms]
    for holder in sorted([*state.absent.values(), *silent], key=lambda each: each.session):
        lose(state, holder)


def resume(state: LedgerState, holder: Holder) -> None:
    """Makes an absent holder live again. The caller must give it a new ``expires_ms``."""
    del state.absent[holder.session]
    if isinstance(holder, Session):
        state.sessions[holder.session] = holder
        state.session_of[holder.node] = holder.session
    else:
        state.leases[holder.session] = holder
        state.lease_of[holder.node] = holder.session
    state.events.append(ReachChanged(holder.session, holder.node, holder.incarnation, is_absent=False))


def abandon(state: LedgerState, command: Abandon) -> Done | Gone:
    """Closes an absent holder before its graces are over, because a person knows that it runs nothing any more."""
    if (holder := state.absent.get(command.session)) is None:
        return Gone(command.session)
    close(state, holder, "lapsed")
    return Done()


def close(state: LedgerState, holder: Holder, why: str) -> None:
    """Closes a holder. Its open claims become suspects at once, whatever their grace. ``why`` is "left" if it was
    signed off, "lapsed" if it was silent, or "replaced" if it has registered anew. An absent holder that a person
    abandons counts as "lapsed", and so does an absent remote worker that registers anew: that request gets no new
    lease, so nothing replaces the old one (leases.py). "lapsed" and "replaced" differ only in what people are
    told."""
    if state.absent.pop(holder.session, None) is None:
        _unlist(state, holder)
    closed = SessionClosed if isinstance(holder, Session) else LeaseClosed
    state.events.append(closed(holder.session, holder.node, holder.incarnation, why))
    for ids, claim in open_claims(state, holder.session):
        suspect_claim(state, holder, ids, claim, why)
    if left := state.open.pop(holder.session).count:
        raise LedgerCorrupt(f"session {holder.session} was closed with {left} claims that no map holds")
    # ``state.codes`` has each version of the remote workers' list of handlers (a *code*), and this may have been
    # the last worker with its code. Nodes must know a queue's handlers even while the queue has no worker. So a
    # code without a worker is forgotten only if one other code covers all its queues (those that its worker's
    # access key allows), or while the ledger has more than 64 codes (raft/ledger/worker_codes.py). The last code
    # always stays.
    if isinstance(holder, WorkerLease) and len(state.codes) > 1:
        forget_codes(state)


def _unlist(state: LedgerState, holder: Holder) -> None:
    """Removes the holder from the tables of live sessions or leases.

    A session is also removed from two more tables. ``heard`` has its last ``Heartbeat`` command, which tells other
    nodes, for example, which queues the node serves and which versions of the ledger it knows. ``clocks`` has the
    node's wall clock (ms) at that heartbeat. The leader compares these clocks before it moves a schedule back."""
    if isinstance(holder, Session):
        del state.sessions[holder.session], state.session_of[holder.node]
        state.heard.pop(holder.session, None)
        state.clocks.pop(holder.session, None)
    else:
        del state.leases[holder.session], state.lease_of[holder.node]
